package kafka

import (
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/settings"
)

// IncrementalAlterConfigs changes some settings of topics, groups and the cluster. Required permission: alter-configs
// on each resource, and an administrator for the cluster's settings. See alterConfigs for the rules.
func init() {
	register(requestType{
		key: kmsg.IncrementalAlterConfigs, minVersion: 0, maxVersion: 1,
		handle: reply(incrementalAlterConfigs),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: resources with their config operations, validate only.
		layout: []field{structs(fixed(1), text, structs(text, fixed(1), text)), fixed(1)},
	})
}

func incrementalAlterConfigs(
	s *session, r *kmsg.IncrementalAlterConfigsRequest, resp *kmsg.IncrementalAlterConfigsResponse,
) error {
	all := make([]alteration, len(r.Resources))
	for i, in := range r.Resources {
		all[i].configResource = configResource{in.ResourceType, in.ResourceName}
		for _, c := range in.Configs {
			all[i].add(c.Name, c.Op, c.Value)
		}
	}
	for i, err := range s.alterConfigs(all, r.ValidateOnly) {
		out := kmsg.IncrementalAlterConfigsResponseResource{ResourceType: all[i].kind, ResourceName: all[i].name}
		out.ErrorCode, out.ErrorMessage = changeError(err)
		resp.Resources = append(resp.Resources, out)
	}
	return nil
}

// alteration holds the changes that an AlterConfigs or IncrementalAlterConfigs request makes to one resource.
type alteration struct {
	configResource
	settings []admin.SettingChange
	replace  bool  // removes all other settings
	invalid  error // why the request for this resource is malformed
}

var settingOps = map[kmsg.IncrementalAlterConfigOp]admin.SettingOp{
	kmsg.IncrementalAlterConfigOpSet:      admin.SetSetting,
	kmsg.IncrementalAlterConfigOpDelete:   admin.UnsetSetting,
	kmsg.IncrementalAlterConfigOpAppend:   admin.AppendToList,
	kmsg.IncrementalAlterConfigOpSubtract: admin.RemoveFromList,
}

// add records an operation on one setting. If the operation is malformed, add sets a.invalid instead.
func (a *alteration) add(name string, kafkaOp kmsg.IncrementalAlterConfigOp, value *string) {
	op, known := settingOps[kafkaOp]
	switch {
	case a.invalid != nil:
	case !known:
		a.invalid = errcode.New(errcode.InvalidRequest, "%s: unknown operation %d", name, kafkaOp)
	case value == nil && op != admin.UnsetSetting:
		a.invalid = errcode.New(errcode.InvalidRequest, "%s: the value is null", name)
	default:
		a.settings = append(a.settings, admin.SettingChange{Name: name, Value: orEmpty(value), Op: op})
	}
}

// alterConfigs applies the alterations, or only validates them if dryRun is set, and returns nil or an error for each.
// All topic changes are committed in one log entry, and those of each group and of the cluster in an entry of their
// own. Other resources have no settings that clients can change: see checkIgnorable.
func (s *session) alterConfigs(all []alteration, dryRun bool) []error {
	var changes []admin.Change
	var positions []int // positions[i] is the index in all from which changes[i] comes
	cluster := s.clusterView()
	_, repeated := deduplicate(all, func(a *alteration) configResource { return a.configResource })
	errs := make([]error, len(all))
	for i := range all {
		a := &all[i]
		distinctSettings, _ := deduplicate(a.settings, func(c *admin.SettingChange) string { return c.Name })
		switch {
		case repeated[a.configResource]:
			errs[i] = errcode.New(errcode.InvalidRequest, "the request names this resource more than once")
		case a.invalid != nil:
			errs[i] = a.invalid
		case len(distinctSettings) < len(a.settings):
			errs[i] = errcode.New(errcode.InvalidRequest, "the request names a setting of this resource more than once")
		case a.kind == kmsg.ConfigResourceTypeGroupConfig:
			errs[i] = s.alterGroup(a, &cluster, dryRun)
		case a.configResource == configResource{kind: kmsg.ConfigResourceTypeBroker}:
			errs[i] = alterCluster(s, a, &cluster, dryRun)
		case a.kind != kmsg.ConfigResourceTypeTopic:
			errs[i] = s.checkIgnorable(a, &cluster)
		case a.name == "":
			errs[i] = errcode.New(errcode.InvalidRequest, "the name of the topic is empty")
		default:
			changes = append(changes, admin.Change{
				Op:       api.AlterTopic,
				Name:     a.name,
				Settings: slices.DeleteFunc(a.settings, removesUnknown),
				Replace:  a.replace,
			})
			positions = append(positions, i)
		}
	}
	_ = s.options.Topics.Change(&s.caller, changes, dryRun) // errors are stored in each change
	for i, at := range positions {
		errs[at] = changes[i].Err
	}
	return errs
}

// alterGroup changes the settings of a group.
func (s *session) alterGroup(a *alteration, cluster *clusterView, dryRun bool) error {
	if err := s.checkResource(a.configResource, api.PermissionAlterConfigs, cluster); err != nil {
		return err
	}
	change := api.GroupChange{Group: a.name, Settings: map[string]*string{}, Replace: a.replace, DryRun: dryRun}
	for _, c := range a.settings {
		switch c.Op {
		case admin.SetSetting:
			change.Settings[c.Name] = &c.Value
		case admin.UnsetSetting:
			change.Settings[c.Name] = nil
		default:
			return errcode.New(errcode.InvalidSetting, "%s: no setting of a group is a list", c.Name)
		}
	}
	_, err := broker.Call(&s.caller, api.AlterGroup, change)
	return err
}

// removesUnknown reports whether a change removes a setting that does not exist, which Kafka allows.
func removesUnknown(c admin.SettingChange) bool {
	return c.Op == admin.UnsetSetting && !admin.IsSetting(c.Name)
}

// ignoredNodeSettings holds the name prefixes of broker settings for features that Zue does not have. A node accepts
// any value for such a setting, and discards it.
var ignoredNodeSettings = []string{
	"leader.replication.throttled.rate", "follower.replication.throttled.rate",
	"replica.alter.log.dirs.io.max.bytes.per.second",
	"sasl.kerberos.",
}

// checkIgnorable handles an alteration of a resource other than a topic or a group. Zue cannot change such settings, so
// it accepts only changes that it can safely ignore, such as the replication throttles that kafka-reassign-partitions
// sets and removes.
func (s *session) checkIgnorable(a *alteration, cluster *clusterView) error {
	if err := s.checkResource(a.configResource, api.PermissionAlterConfigs, cluster); err != nil {
		return err
	}
	if a.kind == kmsg.ConfigResourceTypeBrokerLogger && a.replace {
		return errcode.New(errcode.InvalidRequest, "this request is not for loggers")
	}
	for _, c := range a.settings {
		matches := func(prefix string) bool { return strings.HasPrefix(c.Name, prefix) }
		ignored := slices.ContainsFunc(ignoredNodeSettings, matches)
		switch {
		case c.Op == admin.UnsetSetting, a.kind == kmsg.ConfigResourceTypeBroker && ignored:
		case a.kind == kmsg.ConfigResourceTypeBroker && settings.FindKafka(c.Name) != nil:
			return errcode.New(errcode.InvalidRequest,
				"%s is the same on all nodes: change it with --entity-default instead of for one broker", c.Name)
		case a.kind == kmsg.ConfigResourceTypeBroker, a.kind == kmsg.ConfigResourceTypeBrokerLogger:
			return errcode.New(errcode.InvalidRequest,
				"%s cannot change while the node runs: set a flag of zue-server, or change a topic", c.Name)
		default:
			return errcode.New(errcode.InvalidSetting,
				"unknown setting %q: only topics and groups have settings that clients can change", c.Name)
		}
	}
	return nil
}
