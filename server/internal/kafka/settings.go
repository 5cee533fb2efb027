package kafka

import (
	"cmp"
	"fmt"
	"net"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/settings"
)

// config is a setting of a topic, a group or a node, as Kafka's clients see it.
type config struct {
	name, value string
	kind        kmsg.ConfigType
	source      kmsg.ConfigSource
	readOnly    bool
	doc         string
	// The setting from which this was converted. Both are nil for a node's setting.
	topic *admin.Setting
	group *api.GroupSetting
}

var configTypes = map[admin.SettingType]kmsg.ConfigType{
	admin.BooleanSetting: kmsg.ConfigTypeBoolean,
	admin.WordSetting:    kmsg.ConfigTypeString,
	admin.Int32Setting:   kmsg.ConfigTypeInt,
	admin.Int64Setting:   kmsg.ConfigTypeLong,
	admin.RatioSetting:   kmsg.ConfigTypeDouble,
	admin.ListSetting:    kmsg.ConfigTypeList,
}

const minInSync = "min.insync.replicas"

// defaultSource returns the source that DescribeConfigs reports for a topic setting that is not overridden: the cluster
// for min.insync.replicas and for stored values, the static broker configuration if the server's options set the
// default, and otherwise the built-in default.
func defaultSource(s *admin.Setting) kmsg.ConfigSource {
	switch {
	case s.Name == minInSync, s.Stored:
		return kmsg.ConfigSourceDynamicDefaultBrokerConfig
	case s.Configured:
		return kmsg.ConfigSourceStaticBrokerConfig
	}
	return kmsg.ConfigSourceDefaultConfig
}

// topicConfig converts a topic's setting to the form that DescribeConfigs reports.
func topicConfig(s *admin.Setting) config {
	c := config{
		name: s.Name, value: s.Value, kind: configTypes[s.ID.Type()], source: defaultSource(s), topic: s,
		doc: cmp.Or(s.ID.Doc(), admin.NoEffect),
		// Mirrors do not copy read-only settings. A mirror with this one would append each record a second time.
		readOnly: s.Name == api.ScheduleSetting,
	}
	if s.Overridden {
		c.source = kmsg.ConfigSourceDynamicTopicConfig
	}
	return c
}

var groupConfigTypes = map[string]kmsg.ConfigType{
	groups.Number: kmsg.ConfigTypeInt, groups.Boolean: kmsg.ConfigTypeBoolean, groups.Text: kmsg.ConfigTypeString,
}

// groupConfig converts a group's setting to the form that DescribeConfigs reports.
func groupConfig(s *api.GroupSetting) config {
	c := config{
		name:   s.Name,
		value:  s.Value,
		kind:   groupConfigTypes[s.Type],
		source: kmsg.ConfigSourceDefaultConfig,
		doc:    s.Doc,
		group:  s,
	}
	if s.Overridden {
		c.source = kmsg.ConfigSourceGroupConfig
	}
	return c
}

// groupDefaultsOfBrokers has the settings of groups for which Kafka has a broker setting, whose name begins with "group.".
var groupDefaultsOfBrokers = []string{
	"consumer.heartbeat.interval.ms", "consumer.session.timeout.ms", "share.heartbeat.interval.ms",
	"share.session.timeout.ms", "share.delivery.count.limit", "share.partition.max.record.locks",
	"share.record.lock.duration.ms",
}

type synonym = kmsg.DescribeConfigsResponseResourceConfigConfigSynonym

// overridden reports whether the value was set on the topic or group itself, rather than being a default.
func (c *config) overridden() bool {
	return c.source == kmsg.ConfigSourceDynamicTopicConfig || c.source == kmsg.ConfigSourceGroupConfig
}

// synonyms returns the config synonyms for DescribeConfigs: the settings from which the value could come, in order of
// precedence.
func (c *config) synonyms() (all []synonym) {
	ownValue := synonym{Name: c.name, Value: new(c.value), Source: c.source}
	if isBrokerSetting := c.topic == nil && c.group == nil; isBrokerSetting {
		return []synonym{ownValue}
	}
	if c.overridden() {
		all = append(all, ownValue)
	}
	// The broker setting that provides the default follows.
	if c.group != nil {
		name := c.name // Kafka repeats the name of a setting whose default no broker setting provides
		if slices.Contains(groupDefaultsOfBrokers, name) {
			name = "group." + name
		}
		return append(all, synonym{Name: name, Value: new(c.group.Default), Source: kmsg.ConfigSourceDefaultConfig})
	}
	name := c.topic.ID.BrokerName()
	source := defaultSource(c.topic)
	// Kafka takes these two defaults from log.retention.hours and log.roll.hours, and lists no synonym for them.
	defaultIsInHours := c.name == "retention.ms" || c.name == "segment.ms"
	if name == "" || (defaultIsInHours && source == kmsg.ConfigSourceDefaultConfig) {
		return all
	}
	all = append(all, synonym{Name: name, Value: new(c.topic.Default), Source: source})
	if c.name == minInSync {
		// Kafka also lists its built-in default, after the cluster-wide value.
		all = append(all, synonym{Name: name, Value: new("1"), Source: kmsg.ConfigSourceDefaultConfig})
	}
	return all
}

// topicDefaultConfigs presents the defaults of topic settings as broker settings, such as log.retention.ms for
// retention.ms.
func topicDefaultConfigs(defaults []admin.Setting) (all []config) {
	for i := range defaults {
		d := &defaults[i]
		name, doc := d.ID.BrokerName(), d.ID.Doc()
		meaningfulInZue := doc != ""
		// A node's log.segment.bytes is not a topic default: it comes from --segment-size.
		if name != "" && meaningfulInZue && d.Name != "segment.bytes" && settings.FindKafka(name) == nil {
			all = append(all, config{
				name:     name,
				value:    d.Value,
				kind:     configTypes[d.ID.Type()],
				source:   defaultSource(d),
				readOnly: true,
				doc:      doc,
			})
		}
	}
	return all
}

// nodeConfigs returns the settings of this node, under the names that they have in Kafka.
func (s *session) nodeConfigs(cluster *clusterView, defaults []admin.Setting) []config {
	all := append(topicDefaultConfigs(defaults), clusterConfigs(s.options.Settings)...)
	// add adds a setting. Its source is reported as DEFAULT_CONFIG if the value equals Kafka's default.
	add := func(name string, kind kmsg.ConfigType, value, kafkaDefault any, doc string) {
		c := config{
			name:     name,
			value:    fmt.Sprint(value),
			kind:     kind,
			source:   kmsg.ConfigSourceStaticBrokerConfig,
			readOnly: true,
			doc:      doc,
		}
		if c.value == fmt.Sprint(kafkaDefault) {
			c.source = kmsg.ConfigSourceDefaultConfig
		}
		all = append(all, c)
	}
	const boolean, list = kmsg.ConfigTypeBoolean, kmsg.ConfigTypeList
	const short, integer, long = kmsg.ConfigTypeShort, kmsg.ConfigTypeInt, kmsg.ConfigTypeLong
	o := s.options
	add("node.id", integer, cluster.self, nil, "The number of this node.")
	add("broker.id", integer, cluster.self, nil, "The number of this node.")
	add("process.roles", list, "broker,controller", nil, "Each node has both roles.")
	add("advertised.listeners", list, s.listener(cluster), nil, "The address at which clients reach this node.")
	add("default.replication.factor", integer, len(cluster.voters), 1, "Each voter has a copy of each partition.")
	add("delete.topic.enable", boolean, true, true, "Topics can be deleted.")
	add("log.segment.bytes", integer, o.SegmentBytes, 1<<30, "--segment-size. All topics share the segments.")
	add("log.retention.check.interval.ms", long, o.CleanInterval.Milliseconds(), 300_000, "--clean-interval")
	add("log.cleaner.enable", boolean, true, true, "Compaction is always on.")
	add("remote.log.storage.system.enable", boolean, s.caller.HasBucket(), false, "Whether the node has --bucket.")
	add("socket.request.max.bytes", integer, s.maxRequestBytes(), maxRequest,
		"The maximum size of a request, derived from --max-memory.")
	add("max.connections", integer, s.Limits().Plan.Connections, nil, "--max-connections")
	add("offsets.topic.num.partitions", integer, 1, nil, "The partitions of "+wire.OffsetsTopic+".")
	add("offsets.topic.replication.factor", short, len(cluster.voters), 3, "Each voter has a copy of each partition.")
	add("offset.metadata.max.bytes", integer, groups.MaxMetadata, 4096,
		"The maximum size of a committed offset's metadata.")
	add("group.coordinator.rebalance.protocols", list, "classic,consumer", nil, "The protocols of groups.")
	add("group.consumer.assignors", list, "uniform,range", "uniform,range",
		"The assignors of the consumer protocol. The first one is the default.")
	add("group.consumer.migration.policy", kmsg.ConfigTypeString, "bidirectional", "bidirectional",
		"A running group can change its protocol, in both directions.")
	return all
}

// listener returns this node's address in the format of advertised.listeners, such as "SASL_SSL://host:9092", with the
// security protocol of this connection.
func (s *session) listener(cluster *clusterView) string {
	protocol := "PLAINTEXT"
	if s.Encrypted() {
		protocol = "SSL"
	}
	if s.Identity.Name != "" {
		protocol = "SASL_" + protocol
	}
	if n := cluster.find(cluster.self); n != nil {
		return protocol + "://" + net.JoinHostPort(n.Host, strconv.Itoa(int(n.Port)))
	}
	return ""
}
