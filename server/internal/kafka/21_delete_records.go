package kafka

import (
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
)

// DeleteRecords removes the records of partitions before an offset. Right: delete on each topic.
//
//   - The offset -1 means the partition's end.
//   - A topic that is only compacted refuses it, as in Kafka.
//   - Only the leader answers.
func init() {
	register(api{key: kmsg.DeleteRecords, min: 0, max: 2, answer: reply(deleteRecords), layout: []field{structs(text, structs(fixed(12))), fixed(4)}})
}

func deleteRecords(s *session, r *kmsg.DeleteRecordsRequest, a *kmsg.DeleteRecordsResponse) error {
	asked := newPartitionSet[kmsg.DeleteRecordsRequestTopicPartition]()
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			asked.add(t.Topic, p.Partition, p)
		}
	}
	for _, t := range asked.topics {
		topic := kmsg.DeleteRecordsResponseTopic{Topic: t.name}
		for _, p := range t.partitions {
			start, err := trim(&s.caller, broker.Named(t.name, p.Partition), p.Offset)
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

// trim removes the records before an offset, and returns the partition's new start.
func trim(c *broker.Caller, p broker.PartitionRef, offset int64) (start uint64, err error) {
	if c.OnlyCompacted(p) {
		return 0, kerr.PolicyViolation
	}
	before := uint64(offset) // other negative offsets are beyond the end
	if bounds, err := c.Bounds(p); err == nil && offset == latestOffset {
		before = bounds.End
	}
	return c.Trim(p, before)
}
