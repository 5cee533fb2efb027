package kafka

import (
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/settings"
)

// The stored settings of the cluster are what Kafka calls dynamic default broker configs.

// clusterConfigs returns the settings of the cluster that Kafka has too.
func clusterConfigs(values settings.Values) (all []config) {
	for _, s := range settings.All {
		if s.KafkaName == "" {
			continue
		}
		c := config{name: s.KafkaName, value: s.ToKafka(values.Get(s)), kind: kmsg.ConfigTypeInt, doc: s.Meaning()}
		switch {
		case s.Kind == settings.Switch:
			c.kind = kmsg.ConfigTypeBoolean
		case strings.HasPrefix(s.KafkaName, "log."):
			c.kind = kmsg.ConfigTypeLong
		}
		switch {
		case values.IsStored(s):
			c.source = kmsg.ConfigSourceDynamicDefaultBrokerConfig
		case values.Flag(s) != s.Default:
			c.source = kmsg.ConfigSourceStaticBrokerConfig
		default:
			c.source = kmsg.ConfigSourceDefaultConfig
		}
		all = append(all, c)
	}
	return all
}

// takeClusterSettings removes the changes of the cluster's settings from a, and returns them.
func takeClusterSettings(a *alteration, values settings.Values) (map[string]*string, error) {
	changes := map[string]*string{}
	for _, s := range settings.All {
		if a.replace && s.KafkaName != "" && values.IsStored(s) {
			changes[s.Name] = nil
		}
	}
	var others []admin.SettingChange
	for _, c := range a.settings {
		switch s := settings.FindKafka(c.Name); {
		case s == nil:
			others = append(others, c)
		case c.Op == admin.UnsetSetting:
			changes[s.Name] = nil
		case c.Op != admin.SetSetting:
			return nil, errcode.New(errcode.InvalidSetting, "%s is not a list: it can only be set or removed", c.Name)
		default:
			value, err := s.FromKafka(c.Value)
			if err != nil {
				return nil, errcode.New(errcode.InvalidSetting, "%s=%.100s: %w", c.Name, c.Value, err)
			}
			changes[s.Name] = &value
		}
	}
	a.settings = others
	return changes, nil
}

// alterCluster handles an alteration of the default broker resource.
func alterCluster(s *session, a *alteration, cluster *clusterView, dryRun bool) error {
	if err := s.checkResource(a.configResource, api.PermissionAlterConfigs, cluster); err != nil {
		return err
	}
	if a.replace {
		s.catchUp()
	}
	changes, err := takeClusterSettings(a, s.options.Settings)
	if err != nil {
		return err
	}
	if err := s.checkIgnorable(a, cluster); err != nil || len(changes) == 0 {
		return err
	}
	result, err := broker.Call(&s.caller, api.ChangeConfig, api.ConfigChange{Settings: changes, DryRun: dryRun})
	for _, changed := range result.Changes {
		if err == nil && dryRun && changed.Deletes != "" { // the real request would be refused
			err = errcode.New(errcode.PolicyRefusal, "%s=%s would delete %s", changed.Name, changed.To, changed.Deletes)
		}
	}
	return err
}
