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
	if i := slices.IndexFunc(fixedSettings, func(s wire.Setting) bool { return s.Name == name }); i >= 0 {
		if to.Value != "" && to.Value != fixedSettings[i].Value {
			return fmt.Errorf("%w: %s=%s: must be %s", kerr.InvalidConfig, name, to.Value, fixedSettings[i].Value)
		}
		return nil
	}
	if _, err := catalog.ParseSetting(name, to.Value); err != nil {
		return fmt.Errorf("%w: %w", kerr.InvalidConfig, err)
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
func (k *kafkaSession) describeConfigs(r *kmsg.DescribeConfigsRequest, a *kmsg.DescribeConfigsResponse) {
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
	topics := k.server.node.Catalog()
	own, exists := topics.Settings(in.ResourceName)
	if !exists {
		return nil, kerr.UnknownTopicOrPartition
	}
	return append(append(allSettings(own, topics.Defaults()), fixedSettings...), wire.Setting{Name: minInSync, Value: strconv.Itoa(b.quorum)}), nil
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
