package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"
)

// AlterConfigs replaces all settings of topics and groups. Required permission: alter-configs on each resource. See
// alterConfigs for the rules.
func init() {
	register(requestType{
		key: kmsg.AlterConfigs, minVersion: 0, maxVersion: 2,
		handle: reply(replaceConfigs),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: resources with their configs, validate only.
		layout: []field{structs(fixed(1), text, structs(text, text)), fixed(1)},
	})
}

// replaceConfigs handles AlterConfigs, which resets every setting that the request does not list.
func replaceConfigs(s *session, r *kmsg.AlterConfigsRequest, resp *kmsg.AlterConfigsResponse) error {
	all := make([]alteration, len(r.Resources))
	for i, in := range r.Resources {
		all[i] = alteration{configResource: configResource{in.ResourceType, in.ResourceName}, replace: true}
		for _, c := range in.Configs {
			all[i].add(c.Name, kmsg.IncrementalAlterConfigOpSet, c.Value)
		}
	}
	for i, err := range s.alterConfigs(all, r.ValidateOnly) {
		out := kmsg.AlterConfigsResponseResource{ResourceType: all[i].kind, ResourceName: all[i].name}
		out.ErrorCode, out.ErrorMessage = changeError(err)
		resp.Resources = append(resp.Resources, out)
	}
	return nil
}
