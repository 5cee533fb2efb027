package server

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
)

// fixedSettings are Kafka's settings of topics that always have the same value here.
var fixedSettings = []wire.Setting{
	{Name: "compression.type", Value: "producer"},
	{Name: "message.timestamp.type", Value: "CreateTime"},
	{Name: "unclean.leader.election.enable", Value: "false"},
}

// segmentSettings are Kafka's settings for the files of a topic, with their lowest values. They are accepted and have no
// effect, because all topics share their segments.
var segmentSettings = map[string]int64{
	"segment.bytes": 1 << 20, "segment.ms": 1, "segment.jitter.ms": 0, "segment.index.bytes": 4, "index.interval.bytes": 0,
}

const minInSync = "min.insync.replicas"

// addSetting adds a setting to a change of a topic. It refuses settings that the cluster cannot keep.
func (b *brokers) addSetting(c *wire.TopicChange, name string, value *string) error {
	to := wire.SettingChange{Name: name}
	if value != nil {
		to.Value = *value
	}
	if name == minInSync {
		if n, err := strconv.Atoi(to.Value); to.Value != "" && (err != nil || n < 1 || n > b.quorum) {
			return fmt.Errorf("%w: %s=%s: each record is on %d nodes before it is acknowledged", kerr.InvalidConfig, name, to.Value, b.quorum)
		}
		return nil
	}
	if least, known := segmentSettings[name]; known {
		if n, err := strconv.ParseInt(to.Value, 10, 64); to.Value != "" && (err != nil || n < least) {
			return fmt.Errorf("%w: %s=%s: must be a number from %d on", kerr.InvalidConfig, name, to.Value, least)
		}
		return nil
	}
	if i := slices.IndexFunc(fixedSettings, func(s wire.Setting) bool { return s.Name == name }); i >= 0 {
		if to.Value != "" && to.Value != fixedSettings[i].Value {
			return fmt.Errorf("%w: %s=%s: must be %s", kerr.InvalidConfig, name, to.Value, fixedSettings[i].Value)
		}
		return nil
	}
	if _, err := catalog.ParseSetting(name, to.Value); err != nil {
		return fmt.Errorf("%w: %w", kerr.InvalidConfig, err)
	}
	if len(c.Settings) == wire.MaxSettings || len(to.Value) > wire.MaxSettingText { // the leader could not parse the change
		return fmt.Errorf("%w: %s: a change can have %d settings with values of %d bytes", kerr.InvalidConfig, name, wire.MaxSettings, wire.MaxSettingText)
	}
	c.Settings = append(c.Settings, to)
	return nil
}

// Kafka's numbers for the kind of a resource, for the source of a setting, and for the operations on it.
const (
	topicResource  = 2
	brokerResource = 4

	topicSource   = 1
	defaultSource = 5

	setConfig    = 0
	deleteConfig = 1
)

// describeConfigs answers requests for the settings of topics. The nodes have none that Kafka's tools know.
func (k *kafkaSession) describeConfigs(r *kmsg.DescribeConfigsRequest, a *kmsg.DescribeConfigsResponse) error {
	if err := k.take(len(r.Resources) * kafkaSettingsMemory); err != nil {
		return err
	}
	k.catchUp()
	b := k.brokers()
	for i := range r.Resources {
		in, out := &r.Resources[i], kmsg.NewDescribeConfigsResponseResource()
		out.ResourceType, out.ResourceName = in.ResourceType, in.ResourceName
		settings, err := k.topicSettings(&b, in)
		out.ErrorCode, out.ErrorMessage = k.server.kafkaError(err)
		for _, s := range settings {
			if in.ConfigNames != nil && !slices.Contains(in.ConfigNames, s.Name) {
				continue
			}
			c := kmsg.NewDescribeConfigsResponseResourceConfig()
			c.Name, c.Value, c.IsDefault, c.Source = s.Name, &s.Value, !s.Own, defaultSource
			if s.Own {
				c.Source = topicSource
			}
			out.Configs = append(out.Configs, c)
		}
		a.Resources = append(a.Resources, out)
	}
	return nil
}

// kafkaSettingsMemory is the memory, in bytes, for the settings of a topic in an answer.
const kafkaSettingsMemory = 4 << 10

// createdSettings returns the settings of a topic that was created with these changes, which are valid.
func (k *kafkaSession) createdSettings(b *brokers, changes []wire.SettingChange) (configs []kmsg.CreateTopicsResponseTopicConfig) {
	own, _ := parseSettings(changes)
	own = slices.DeleteFunc(own, func(v catalog.SettingValue) bool { return v.Value == catalog.Unset })
	for _, s := range k.kafkaSettings(b, own) {
		c := kmsg.NewCreateTopicsResponseTopicConfig()
		c.Name, c.Value, c.Source = s.Name, &s.Value, defaultSource
		if s.Own {
			c.Source = topicSource
		}
		configs = append(configs, c)
	}
	return configs
}

// kafkaSettings returns all settings that Kafka's clients see of a topic with these own ones.
func (k *kafkaSession) kafkaSettings(b *brokers, own []catalog.SettingValue) []wire.Setting {
	all := append(allSettings(own, k.server.node.Catalog().Defaults()), fixedSettings...)
	return append(all, wire.Setting{Name: minInSync, Value: strconv.Itoa(b.quorum)})
}

func (k *kafkaSession) topicSettings(b *brokers, in *kmsg.DescribeConfigsRequestResource) ([]wire.Setting, error) {
	if in.ResourceType == brokerResource {
		return nil, nil
	}
	if in.ResourceType != topicResource {
		return nil, kerr.InvalidRequest
	}
	if err := k.caller.Check(wire.RightDescribe, in.ResourceName); err != nil {
		return nil, err
	}
	own, exists := k.server.node.Catalog().Settings(in.ResourceName)
	if !exists {
		return nil, kerr.UnknownTopicOrPartition
	}
	return k.kafkaSettings(b, own), nil
}

// alterConfigs changes single settings of topics.
func (k *kafkaSession) alterConfigs(r *kmsg.IncrementalAlterConfigsRequest, a *kmsg.IncrementalAlterConfigsResponse) {
	k.catchUp()
	b := k.brokers()
	for i := range r.Resources {
		in, out := &r.Resources[i], kmsg.NewIncrementalAlterConfigsResponseResource()
		out.ResourceType, out.ResourceName = in.ResourceType, in.ResourceName
		c := wire.TopicChange{Op: wire.TopicOp(catalog.Alter), Name: in.ResourceName}
		err := k.caller.Check(wire.RightAdmin, in.ResourceName)
		if in.ResourceType != topicResource {
			err = fmt.Errorf("%w: only topics have settings that can be changed", kerr.InvalidRequest)
		} else if _, exists := k.server.node.Catalog().Settings(in.ResourceName); err == nil && !exists {
			err = kerr.UnknownTopicOrPartition
		}
		for _, s := range in.Configs {
			switch {
			case err != nil:
			case s.Op == setConfig:
				err = b.addSetting(&c, s.Name, s.Value)
			case s.Op == deleteConfig:
				err = b.addSetting(&c, s.Name, nil)
			default:
				err = fmt.Errorf("%w: values can only be set and deleted", kerr.InvalidRequest)
			}
		}
		if err == nil && !r.ValidateOnly && len(c.Settings) > 0 {
			err = k.change(c)
		}
		out.ErrorCode, out.ErrorMessage = k.server.kafkaError(err)
		a.Resources = append(a.Resources, out)
	}
}
