package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// DescribeConfigs returns the settings of topics, groups and this node. Required permission: describe-configs on the
// topic, group or cluster.
//
//   - A node describes only the settings that mean something in Zue. Only those of the cluster can change.
//   - Broker loggers and client metrics subscriptions have no settings.
func init() {
	register(requestType{
		key: kmsg.DescribeConfigs, minVersion: 0, maxVersion: 4,
		handle: reply(describeConfigs),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: resources with their config names, include synonyms, include documentation.
		layout: []field{structs(fixed(1), text, values(text)), fixed(1).since(1), fixed(1).since(3)},
	})
}

// Memory, in bytes, for a setting in the response, and for its synonyms and documentation.
const (
	configMemory = 250
	extrasMemory = 350
)

// describeConfigs handles DescribeConfigs, for topics, groups and this broker.
func describeConfigs(s *session, r *kmsg.DescribeConfigsRequest, resp *kmsg.DescribeConfigsResponse) error {
	// Wait briefly until this node has the leader's latest topic changes.
	s.catchUp()
	cluster := s.clusterView()
	topics := s.options.Topics.Settings(&s.caller)
	defaults := topics.Defaults()
	node := s.nodeConfigs(&cluster, defaults)
	// Count the response against the memory limit.
	if err := s.Meter.Take(describeConfigsMemory(r, len(defaults), len(node))); err != nil {
		return err
	}
	for _, in := range r.Resources {
		all, err := s.resourceConfigs(configResource{in.ResourceType, in.ResourceName}, &cluster, topics, node)
		out := kmsg.DescribeConfigsResponseResource{
			ResourceType: in.ResourceType,
			ResourceName: in.ResourceName,
			ErrorMessage: new(""),
		}
		if err != nil {
			out.ErrorCode, out.ErrorMessage = codeAndMessage(err)
		}
		if len(in.ConfigNames) == 0 {
			out.Configs = slices.Grow(out.Configs, len(all))
		}
		for i := range all {
			if len(in.ConfigNames) == 0 || slices.Contains(in.ConfigNames, all[i].name) {
				out.Configs = append(out.Configs, all[i].describe(r))
			}
		}
		resp.Resources = append(resp.Resources, out)
	}
	return nil
}

// describeConfigsMemory estimates the bytes of memory for the response to r, given how many settings a topic and a
// broker have. Other resources are estimated like topics.
func describeConfigsMemory(r *kmsg.DescribeConfigsRequest, settingsPerTopic, settingsPerBroker int) (size int) {
	bytesPerSetting := configMemory
	if r.IncludeSynonyms || r.IncludeDocumentation {
		bytesPerSetting += extrasMemory
	}
	for i := range r.Resources {
		count := settingsPerTopic
		if r.Resources[i].ResourceType == kmsg.ConfigResourceTypeBroker {
			count = settingsPerBroker
		}
		if wanted := len(r.Resources[i].ConfigNames); wanted > 0 {
			count = min(count, wanted)
		}
		size += count * bytesPerSetting
	}
	return size
}

// resourceConfigs returns all settings of a resource in a DescribeConfigs request. node holds this node's settings,
// which the caller computes once for the whole request.
func (s *session) resourceConfigs(
	r configResource, cluster *clusterView, topics *admin.Settings, node []config,
) ([]config, error) {
	if r.kind == kmsg.ConfigResourceTypeTopic {
		settings, err := topics.Of(r.name)
		if err != nil {
			return nil, err
		}
		limitMinInSync(settings, cluster.limitFactor(s.options.Topics.ReplicationFactorOf(r.name)))
		configs := make([]config, len(settings))
		for i := range settings {
			configs[i] = topicConfig(&settings[i])
		}
		return configs, nil
	}
	switch err := s.checkResource(r, api.PermissionDescribeConfigs, cluster); {
	case err != nil:
		return nil, err
	case r.kind == kmsg.ConfigResourceTypeGroupConfig:
		return s.groupConfigs(r.name)
	case r.kind != kmsg.ConfigResourceTypeBroker:
		return nil, nil
	case r.name == "": // the settings of the whole cluster
		perNode := func(c config) bool { return c.source != kmsg.ConfigSourceDynamicDefaultBrokerConfig }
		return slices.DeleteFunc(slices.Clone(node), perNode), nil
	}
	return node, nil
}

// groupConfigs gets a group's settings from the leader.
func (s *session) groupConfigs(group string) (configs []config, err error) {
	all, err := broker.Call(&s.caller, api.DescribeGroupSettings, api.GroupName{Group: group})
	if err != nil {
		return nil, err
	}
	for i := range all.Settings {
		configs = append(configs, groupConfig(&all.Settings[i]))
	}
	return configs, nil
}

// configResource identifies the topic, group, broker or other resource to which a config request refers.
type configResource struct {
	kind kmsg.ConfigResourceType
	name string
}

// checkResource validates the name of a config resource other than a topic, and checks that the user has the given
// permission on it.
func (s *session) checkResource(r configResource, permission api.Permission, cluster *clusterView) error {
	var err error
	switch r.kind {
	case kmsg.ConfigResourceTypeBroker, kmsg.ConfigResourceTypeBrokerLogger:
		err = s.caller.CheckCluster(permission)
		wholeCluster := r.name == "" && r.kind == kmsg.ConfigResourceTypeBroker
		if err == nil && !wholeCluster && !cluster.isSelf(r.name) {
			return errcode.New(errcode.InvalidRequest,
				"node %q: this is node %d, and each node handles only its own settings", r.name, cluster.self)
		}
		return err
	case kmsg.ConfigResourceTypeGroupConfig:
		err = s.caller.CheckGroup(permission, r.name)
	case kmsg.ConfigResourceTypeClientMetrics:
		err = s.caller.CheckCluster(permission)
	default:
		return errcode.New(errcode.InvalidRequest, "unknown type of resource %d", r.kind)
	}
	if err == nil && r.name == "" {
		return errcode.New(errcode.InvalidRequest, "the name of the resource is empty")
	}
	return err
}

// describe converts c for a DescribeConfigs response, with synonyms and documentation if r asks for them.
func (c *config) describe(r *kmsg.DescribeConfigsRequest) kmsg.DescribeConfigsResponseResourceConfig {
	out := kmsg.DescribeConfigsResponseResourceConfig{
		Name: c.name, Value: new(c.value), ReadOnly: c.readOnly, Source: c.source, ConfigType: c.kind,
		// Only version 0 has IsDefault. A topic's or group's setting is a default unless it is overridden. A broker's
		// setting must also have the built-in value.
		IsDefault: !c.overridden() && (c.source == kmsg.ConfigSourceDefaultConfig || c.topic != nil || c.group != nil),
	}
	if r.IncludeSynonyms {
		out.ConfigSynonyms = c.synonyms()
	}
	if r.IncludeDocumentation {
		out.Documentation = new(c.doc)
	}
	return out
}
