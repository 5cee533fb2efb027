package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
)

// DeleteShareGroupOffsets deletes the offsets that a share group without members has in some topics. Required
// permission: delete on the group, and read on each topic.
//
//   - It also fails while a worker that is not a member, such as an HTTP client, has a record locked.
func init() {
	register(requestType{
		key: kmsg.DeleteShareGroupOffsets, minVersion: 0, maxVersion: 0,
		handle: reply(deleteShareGroupOffsets),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{text, structs(text)},
	})
}

// deleteShareGroupOffsets handles DeleteShareGroupOffsets, which deletes a share group's state in the given topics.
func deleteShareGroupOffsets(
	s *session, r *kmsg.DeleteShareGroupOffsetsRequest, resp *kmsg.DeleteShareGroupOffsetsResponse,
) error {
	topics := make([]coordinator.RemovedTopic, len(r.Topics))
	for i, t := range r.Topics {
		topics[i].Name = t.Topic
	}
	if err := s.options.Coordinator.RemoveQueues(&s.caller, r.GroupID, topics); err != nil {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		return nil
	}
	for _, t := range topics {
		out := kmsg.DeleteShareGroupOffsetsResponseTopic{Topic: t.Name, TopicID: t.ID}
		out.ErrorCode, out.ErrorMessage = codeAndMessage(t.Err)
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}
