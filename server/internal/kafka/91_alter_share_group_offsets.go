package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/groups"
)

// AlterShareGroupOffsets makes a share group without members continue at other offsets. It creates a missing group. Right: read on the
// group, and on each topic.
//
//   - It is also refused while a worker without membership has a lock.
func init() {
	register(requestType{
		key: kmsg.AlterShareGroupOffsets, min: 0, max: 0, answer: reply(alterShareGroupOffsets),
		layout: []field{text, structs(text, structs(fixed(12)))},
	})
}

func alterShareGroupOffsets(s *session, r *kmsg.AlterShareGroupOffsetsRequest, a *kmsg.AlterShareGroupOffsetsResponse) error {
	var offsets []coordinator.Offset
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			offsets = append(offsets, coordinator.Offset{Partition: broker.Named(t.Topic, p.Partition), Offset: groups.Offset{Next: p.StartOffset}})
		}
	}
	if err := s.options.Coordinator.MoveQueues(&s.caller, r.GroupID, offsets); err != nil {
		a.ErrorCode, a.ErrorMessage = codeAndText(err)
		return nil
	}
	for _, in := range r.Topics {
		t, _ := s.caller.Topic(in.Topic) // an unknown or hidden topic has no id
		out := kmsg.AlterShareGroupOffsetsResponseTopic{Topic: in.Topic, TopicID: s.caller.TopicID(t)}
		for _, p := range in.Partitions {
			result := kmsg.AlterShareGroupOffsetsResponseTopicPartition{Partition: p.Partition}
			result.ErrorCode, result.ErrorMessage = codeAndText(offsets[0].Err)
			out.Partitions, offsets = append(out.Partitions, result), offsets[1:]
		}
		a.Topics = append(a.Topics, out)
	}
	return nil
}
