package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
)

// DescribeConfigs returns the settings of topics. Right: describe on each topic.
//
//   - The nodes have no settings that Kafka's tools know.
func init() {
	register(api{
		key: kmsg.DescribeConfigs, min: 0, max: 4, answer: reply(describeConfigs),
		layout: []field{structs(fixed(1), text, values(text)), fixed(1).since(1), fixed(1).since(3)},
	})
}

func describeConfigs(s *session, r *kmsg.DescribeConfigsRequest, a *kmsg.DescribeConfigsResponse) error {
	if err := s.Meter.Take(len(r.Resources) * settingsMemory); err != nil {
		return err
	}
	s.catchUp()
	b := s.brokers()
	for _, in := range r.Resources {
		var settings []wire.Setting
		var err error
		switch in.ResourceType {
		case kmsg.ConfigResourceTypeBroker:
		case kmsg.ConfigResourceTypeTopic:
			if settings, err = s.caller.Settings(in.ResourceName); err == nil {
				settings = b.withFixedSettings(settings)
			}
		default:
			err = kerr.InvalidRequest
		}
		out := kmsg.DescribeConfigsResponseResource{ResourceType: in.ResourceType, ResourceName: in.ResourceName}
		out.ErrorCode, out.ErrorMessage = codeAndText(err)
		for _, setting := range settings {
			if in.ConfigNames == nil || slices.Contains(in.ConfigNames, setting.Name) {
				out.Configs = append(out.Configs, kmsg.DescribeConfigsResponseResourceConfig{
					Name: setting.Name, Value: &setting.Value, IsDefault: !setting.Own, Source: sourceOf(setting),
				})
			}
		}
		a.Resources = append(a.Resources, out)
	}
	return nil
}
