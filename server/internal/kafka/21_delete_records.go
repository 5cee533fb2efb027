package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
)

// DeleteRecords removes the records of partitions before an offset. Right: admin on each topic.
//
//   - The offset -1 means the partition's end.
//   - Only the leader answers.
func init() {
	register(api{key: kmsg.DeleteRecords, min: 0, max: 2, answer: reply(deleteRecords), layout: []field{structs(text, structs(fixed(12))), fixed(4)}})
}

func deleteRecords(s *session, r *kmsg.DeleteRecordsRequest, a *kmsg.DeleteRecordsResponse) error {
	for _, t := range r.Topics {
		topic := kmsg.DeleteRecordsResponseTopic{Topic: t.Topic}
		for _, p := range t.Partitions {
			ref, before := broker.Named(t.Topic, p.Partition), uint64(p.Offset) // other negative offsets are beyond the end
			if bounds, err := s.caller.Bounds(ref); err == nil && p.Offset == -1 {
				before = bounds.End
			}
			start, err := s.caller.Trim(ref, before)
			out := kmsg.DeleteRecordsResponseTopicPartition{Partition: p.Partition, LowWatermark: int64(start), ErrorCode: code(err)}
			if err != nil {
				out.LowWatermark = -1
			}
			topic.Partitions = append(topic.Partitions, out)
		}
		a.Topics = append(a.Topics, topic)
	}
	return nil
}
