package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
)

// IncrementalAlterConfigs sets and deletes settings of topics. Right: admin on each topic.
//
//   - All topics of a request share one entry. validate_only makes the same checks.
//   - Lists cannot be extended or shortened.
func init() {
	register(api{
		key: kmsg.IncrementalAlterConfigs, min: 0, max: 1, answer: reply(incrementalAlterConfigs),
		layout: []field{structs(fixed(1), text, structs(text, fixed(1), text)), fixed(1)},
	})
}

func incrementalAlterConfigs(s *session, r *kmsg.IncrementalAlterConfigsRequest, a *kmsg.IncrementalAlterConfigsResponse) error {
	b, changes := s.brokers(), make([]broker.Change, len(r.Resources))
	for i, in := range r.Resources {
		c := &changes[i]
		c.TopicChange = wire.TopicChange{Op: wire.AlterTopic, Name: in.ResourceName}
		if in.ResourceType != kmsg.ConfigResourceTypeTopic {
			c.Err = fault.New(fault.InvalidRequest, "only topics have settings that can be changed")
			continue
		}
		for _, setting := range in.Configs {
			switch setting.Op {
			case kmsg.IncrementalAlterConfigOpSet:
				b.addSetting(c, setting.Name, orEmpty(setting.Value))
			case kmsg.IncrementalAlterConfigOpDelete:
				b.addSetting(c, setting.Name, "")
			default:
				c.Err = fault.New(fault.InvalidRequest, "values can only be set and deleted")
			}
		}
	}
	_ = s.caller.ChangeTopics(changes, r.ValidateOnly) // each change has the error
	for i := range changes {
		out := kmsg.IncrementalAlterConfigsResponseResource{ResourceType: r.Resources[i].ResourceType, ResourceName: changes[i].Name}
		out.ErrorCode, out.ErrorMessage = changeError(&changes[i])
		a.Resources = append(a.Resources, out)
	}
	return nil
}
