package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/groups"
)

// AlterShareGroupOffsets sets the start offsets of a share group that has no members, creating the group if necessary.
// Required permission: read on the group, and on each topic.
//
//   - It also fails while a worker that is not a member, such as an HTTP client, has a record locked.
func init() {
	register(requestType{
		key: kmsg.AlterShareGroupOffsets, minVersion: 0, maxVersion: 0,
		handle: reply(alterShareGroupOffsets),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: group, topics with their partitions and start offsets.
		layout: []field{text, structs(text, structs(fixed(12)))},
	})
}

// alterShareGroupOffsets handles AlterShareGroupOffsets, which sets a share group's start offset in each given
// partition.
func alterShareGroupOffsets(
	s *session, r *kmsg.AlterShareGroupOffsetsRequest, resp *kmsg.AlterShareGroupOffsetsResponse,
) error {
	var offsets []coordinator.Offset
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			offsets = append(offsets, coordinator.Offset{
				Partition: broker.Named(t.Topic, p.Partition),
				Offset:    groups.Offset{Next: p.StartOffset},
			})
		}
	}
	if err := s.options.Coordinator.MoveQueues(&s.caller, r.GroupID, offsets); err != nil {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		return nil
	}
	for _, in := range r.Topics {
		t, _ := s.caller.Topic(in.Topic) // an unknown or hidden topic has no id
		out := kmsg.AlterShareGroupOffsetsResponseTopic{Topic: in.Topic, TopicID: s.caller.TopicID(t)}
		for _, p := range in.Partitions {
			result := kmsg.AlterShareGroupOffsetsResponseTopicPartition{Partition: p.Partition}
			result.ErrorCode, result.ErrorMessage = codeAndMessage(offsets[0].Err)
			out.Partitions = append(out.Partitions, result)
			offsets = offsets[1:]
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}
