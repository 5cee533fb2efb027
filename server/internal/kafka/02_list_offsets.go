package kafka

import (
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
)

// ListOffsets returns the start or the end of partitions, or their first record since a time. Right: describe on each topic.
//
//   - Any node answers, after a barrier.
func init() {
	register(api{
		key: kmsg.ListOffsets, min: 1, max: 6, answer: reply(listOffsets),
		layout: []field{fixed(4), fixed(1).since(2), structs(text, structs(fixed(12), fixed(4).since(4)))},
	})
}

func listOffsets(s *session, r *kmsg.ListOffsetsRequest, a *kmsg.ListOffsetsResponse) error {
	_, stale := s.caller.Barrier(0)
	for _, t := range r.Topics {
		topic := kmsg.ListOffsetsResponseTopic{Topic: t.Topic}
		for _, p := range t.Partitions {
			out := kmsg.NewListOffsetsResponseTopicPartition()
			out.Partition, out.Offset, out.Timestamp, out.ErrorCode = p.Partition, -1, -1, code(stale)
			if stale == nil {
				out.ErrorCode = code(findOffset(&s.caller, broker.Named(t.Topic, p.Partition), p.Timestamp, &out))
			}
			topic.Partitions = append(topic.Partitions, out)
		}
		a.Topics = append(a.Topics, topic)
	}
	return nil
}

// findOffset finds the offset for a time, or for one of Kafka's special values. If it finds none, out is unchanged.
func findOffset(c *broker.Caller, p broker.PartitionRef, ms int64, out *kmsg.ListOffsetsResponseTopicPartition) error {
	const latest, earliest = -1, -2
	if ms >= 0 {
		offset, at, err := c.OffsetForTime(p, ms)
		if err == nil && at != broker.NoTime {
			out.Offset, out.Timestamp = int64(offset), at
		}
		return err
	}
	bounds, err := c.Bounds(p)
	switch {
	case err != nil:
		return err
	case ms == latest:
		out.Offset = int64(bounds.End)
	case ms == earliest:
		out.Offset = int64(bounds.Start)
	default:
		return kerr.UnsupportedForMessageFormat
	}
	return nil
}
