package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
)

// DeleteShareGroupOffsets makes a share group without members forget topics. Right: delete on the group, and read on each topic.
//
//   - It is also refused while a worker without membership has a lock.
func init() {
	register(requestType{key: kmsg.DeleteShareGroupOffsets, min: 0, max: 0, answer: reply(deleteShareGroupOffsets), layout: []field{text, structs(text)}})
}

func deleteShareGroupOffsets(s *session, r *kmsg.DeleteShareGroupOffsetsRequest, a *kmsg.DeleteShareGroupOffsetsResponse) error {
	topics := make([]coordinator.RemovedTopic, len(r.Topics))
	for i, t := range r.Topics {
		topics[i].Name = t.Topic
	}
	if err := s.options.Coordinator.RemoveQueues(&s.caller, r.GroupID, topics); err != nil {
		a.ErrorCode, a.ErrorMessage = codeAndText(err)
		return nil
	}
	for _, t := range topics {
		out := kmsg.DeleteShareGroupOffsetsResponseTopic{Topic: t.Name, TopicID: t.ID}
		out.ErrorCode, out.ErrorMessage = codeAndText(t.Err)
		a.Topics = append(a.Topics, out)
	}
	return nil
}
