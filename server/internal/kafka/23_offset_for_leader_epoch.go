package kafka

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
)

// OffsetForLeaderEpoch tells clients whether records were replaced after a change of leader. Right: describe on each topic.
//
//   - Committed records are never replaced, so each epoch ends at the end of the partition.
func init() {
	register(api{
		key: kmsg.OffsetForLeaderEpoch, min: 2, max: 4, answer: reply(offsetForLeaderEpoch),
		layout: []field{fixed(4).since(3), structs(text, structs(fixed(12)))},
	})
}

func offsetForLeaderEpoch(s *session, r *kmsg.OffsetForLeaderEpochRequest, a *kmsg.OffsetForLeaderEpochResponse) error {
	_, stale := s.caller.Barrier(0)
	for _, t := range r.Topics {
		topic := kmsg.OffsetForLeaderEpochResponseTopic{Topic: t.Topic}
		for _, p := range t.Partitions {
			bounds, err := s.caller.Bounds(broker.Named(t.Topic, p.Partition))
			out := kmsg.OffsetForLeaderEpochResponseTopicPartition{Partition: p.Partition, LeaderEpoch: p.LeaderEpoch, EndOffset: int64(bounds.End)}
			if err := cmp.Or(stale, err); err != nil {
				out.ErrorCode, out.LeaderEpoch, out.EndOffset = code(err), -1, -1
			}
			topic.Partitions = append(topic.Partitions, out)
		}
		a.Topics = append(a.Topics, topic)
	}
	return nil
}
