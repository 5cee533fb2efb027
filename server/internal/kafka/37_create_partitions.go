package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
)

// CreatePartitions adds partitions to topics. Right: admin on each topic.
//
//   - All topics of a request share one entry. validate_only makes the same checks.
//   - As with Kafka, the count must be greater than the present one.
func init() {
	register(api{
		key: kmsg.CreatePartitions, min: 0, max: 3, answer: reply(createPartitions),
		layout: []field{structs(text, fixed(4), structs(values(fixed(4)))), fixed(5)},
	})
}

func createPartitions(s *session, r *kmsg.CreatePartitionsRequest, a *kmsg.CreatePartitionsResponse) error {
	changes := make([]broker.Change, len(r.Topics))
	for i, in := range r.Topics {
		c := &changes[i]
		c.TopicChange = wire.TopicChange{Op: wire.GrowTopic, Name: in.Topic, Partitions: uint32(max(in.Count, 0))}
		if t, err := s.caller.Topic(in.Topic); err == nil && int(in.Count) == len(t.Partitions) {
			c.Err = fault.New(fault.InvalidPartitions, "the topic has %d partitions", len(t.Partitions))
		} else if len(in.Assignment) > 0 {
			c.Err = errAssignment
		}
	}
	_ = s.caller.ChangeTopics(changes, r.ValidateOnly) // each change has the error
	for i := range changes {
		out := kmsg.CreatePartitionsResponseTopic{Topic: changes[i].Name}
		out.ErrorCode, out.ErrorMessage = changeError(&changes[i])
		a.Topics = append(a.Topics, out)
	}
	return nil
}
