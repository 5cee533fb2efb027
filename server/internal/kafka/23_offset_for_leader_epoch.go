package kafka

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
)

// OffsetForLeaderEpoch returns where leader epochs have ended in partitions. Consumers ask after each change of leader, and so
// notice that a restore has lost records. Right: describe on each topic.
//
//   - Any node answers, after a barrier.
//   - Each epoch up to the current one exists in each partition, perhaps without records.
func init() {
	register(api{
		key: kmsg.OffsetForLeaderEpoch, min: 0, max: 4, answer: reply(offsetForLeaderEpoch),
		layout: []field{fixed(4).since(3), structs(text, structs(fixed(8), fixed(4).since(2)))},
	})
}

func offsetForLeaderEpoch(s *session, r *kmsg.OffsetForLeaderEpochRequest, a *kmsg.OffsetForLeaderEpochResponse) error {
	c := &s.caller
	_, stale := c.Barrier(0)
	for _, t := range r.Topics {
		topic := kmsg.OffsetForLeaderEpochResponseTopic{Topic: t.Topic}
		for _, p := range t.Partitions {
			ref, out := broker.Named(t.Topic, p.Partition), kmsg.NewOffsetForLeaderEpochResponseTopicPartition()
			_, err := c.Bounds(ref)
			if err = cmp.Or(stale, err, c.CheckEpoch(p.CurrentLeaderEpoch)); err == nil {
				out.EndOffset, err = c.EndOfEpoch(ref, p.LeaderEpoch)
			}
			if out.EndOffset >= 0 {
				out.LeaderEpoch = p.LeaderEpoch
			}
			out.Partition, out.ErrorCode = p.Partition, code(err)
			topic.Partitions = append(topic.Partitions, out)
		}
		a.Topics = append(a.Topics, topic)
	}
	return nil
}
