package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
)

// OffsetDelete deletes a group's offsets in some partitions. Required permission: delete on the group, and read on each
// topic.
//
//   - A group with members must be a group of consumers. It keeps its offsets in the topics that they subscribe to.
func init() {
	register(requestType{
		key: kmsg.OffsetDelete, minVersion: 0, maxVersion: 0,
		handle: reply(offsetDelete),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: group, topics with their partitions.
		layout: []field{text, structs(text, structs(fixed(4)))},
	})
}

// offsetDelete handles OffsetDelete, which deletes a group's committed offsets in the given partitions.
func offsetDelete(s *session, r *kmsg.OffsetDeleteRequest, resp *kmsg.OffsetDeleteResponse) error {
	var offsets []coordinator.Offset
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			offsets = append(offsets, coordinator.Offset{Partition: broker.Named(t.Topic, p.Partition)})
		}
	}
	resp.ErrorCode = errorCode(s.options.Coordinator.DeleteOffsets(&s.caller, r.Group, offsets))
	if resp.ErrorCode != 0 {
		return nil
	}
	for _, t := range r.Topics {
		// Like Kafka, omit a readable topic for which the request lists no partitions.
		if len(t.Partitions) == 0 && s.mayRead(broker.Named(t.Topic, 0)) {
			continue
		}
		topic := kmsg.OffsetDeleteResponseTopic{Topic: t.Topic}
		for i, p := range t.Partitions {
			topic.Partitions = append(topic.Partitions, kmsg.OffsetDeleteResponseTopicPartition{
				Partition: p.Partition,
				ErrorCode: errorCode(offsets[i].Err),
			})
		}
		resp.Topics = append(resp.Topics, topic)
		offsets = offsets[len(t.Partitions):]
	}
	return nil
}
