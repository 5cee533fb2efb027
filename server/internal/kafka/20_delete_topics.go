package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
)

// DeleteTopics deletes topics with their records. Right: admin on each topic.
//
//   - All topics of a request share one entry.
func init() {
	register(api{key: kmsg.DeleteTopics, min: 1, max: 4, answer: reply(deleteTopics), layout: []field{values(text), fixed(4)}})
}

func deleteTopics(s *session, r *kmsg.DeleteTopicsRequest, a *kmsg.DeleteTopicsResponse) error {
	changes := make([]broker.Change, len(r.TopicNames))
	for i, name := range r.TopicNames {
		changes[i].TopicChange = wire.TopicChange{Op: wire.DeleteTopic, Name: name}
	}
	_ = s.caller.ChangeTopics(changes, false) // each change has the error
	for i := range changes {
		out := kmsg.DeleteTopicsResponseTopic{Topic: &changes[i].Name}
		out.ErrorCode, out.ErrorMessage = changeError(&changes[i])
		a.Topics = append(a.Topics, out)
	}
	return nil
}
