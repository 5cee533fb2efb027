package comparison

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	ofTopic   = kmsg.ConfigResourceTypeTopic
	ofNode    = kmsg.ConfigResourceTypeBroker
	ofLogger  = kmsg.ConfigResourceTypeBrokerLogger
	ofMetrics = kmsg.ConfigResourceTypeClientMetrics
	ofGroup   = kmsg.ConfigResourceTypeGroupConfig
)

func configsOf(kind kmsg.ConfigResourceType, name string, settings ...string) *kmsg.DescribeConfigsRequest {
	return &kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{
		{ResourceType: kind, ResourceName: name, ConfigNames: settings},
	}}
}

// topicConfigs returns all settings of a topic, in the order of their names.
func (s *script) topicConfigs(name string) []kmsg.DescribeConfigsResponseResourceConfig {
	out := s.send(configsOf(ofTopic, name)).(*kmsg.DescribeConfigsResponse).Resources[0]
	require.NoError(s.t, kerr.ErrorForCode(out.ErrorCode))
	slices.SortFunc(out.Configs, func(a, b kmsg.DescribeConfigsResponseResourceConfig) int {
		return strings.Compare(a.Name, b.Name)
	})
	return out.Configs
}

// expectOwn makes the settings that a topic has itself a case.
func (s *script) expectOwn(name string, t topic) {
	s.topic(fmt.Sprint("later", len(s.cases)), 1) // Kafka applies changes in order
	var own struct{ Settings []string }
	for _, c := range s.topicConfigs(t.name) {
		if c.Source == kmsg.ConfigSourceDynamicTopicConfig {
			own.Settings = append(own.Settings, c.Name+"="+*c.Value)
		}
	}
	s.expect(name, own)
}

// trialValues are tried for each setting. Among them are the bounds of all settings, and their neighbours.
var trialValues = []string{
	"", " ", "x", "-9223372036854775809", "-9223372036854775808", "-131073", "-131072", "-3", "-2", "-1", "0", "1", " +01 ", "3", "4", "9", "10",
	"17", "18", "22", "23", "1048575", "1048576", "2147483639", "2147483640", "2147483647", "2147483648", "9223372036854775807",
	"9223372036854775808", "1_0", "0x1", "1.0", "1.01", ".5f", "1e-4", "-0.1", "Infinity", "nan", "true", " False", "yes", "delete", "Delete",
	"compact , delete", "compact,compact", "compact,", ",", "CreateTime", "LogAppendTime ", "logappendtime", "producer", "uncompressed", "none",
	"gzip", "snappy", "lz4", "zstd", "GZIP", "*", "*,*", "0:1", "0:1, 12:3,", "0:", "*,0:1",
}

// TestSettingValues tries many values of each setting.
func TestSettingValues(t *testing.T) {
	compare(t, plain, kmsg.IncrementalAlterConfigs, func(s *script) { // the values do not depend on a version
		s.use(kmsg.CreateTopics, 4) // the newest one whose responses have no settings
		names := []string{
			"internal.segment.bytes", "message.format.version", "message.timestamp.difference.max.ms", "Retention.ms",
		}
		for _, c := range s.topicConfigs(s.topic("orders", 1).name) {
			names = append(names, c.Name)
		}
		for _, name := range names {
			r := changed(createTopics(), func(r *kmsg.CreateTopicsRequest) { r.ValidateOnly = true })
			for i, value := range trialValues {
				r.Topics = append(r.Topics, newTopic(s.name(fmt.Sprint(i)), 1, 1, name+"="+value))
			}
			type value struct{ Name string }
			var accepted struct{ Values []value }
			for i, out := range s.send(r).(*kmsg.CreateTopicsResponse).Topics {
				require.Equal(s.t, r.Topics[i].Topic, out.Topic)
				require.Contains(s.t, []int16{0, kerr.InvalidConfig.Code}, out.ErrorCode)
				if out.ErrorCode == 0 {
					accepted.Values = append(accepted.Values, value{"'" + trialValues[i] + "'"})
				}
			}
			s.expect(name, accepted)
		}
		for i, lags := range [][2]string{{"5", "4"}, {"5", "5"}, {"604800000", "9223372036854775807"}} {
			topic := newTopic(s.name(fmt.Sprint("lags", i)), 1, 1, "min.compaction.lag.ms="+lags[0],
				"max.compaction.lag.ms="+lags[1])
			s.ask(fmt.Sprint("lags ", i), createTopics(topic))
		}
		s.expectOwn("read back", s.topic("unusual", 1, "retention.ms= +01 ", "preallocate= TRUE", "min.cleanable.dirty.ratio=1e-4",
			"cleanup.policy=delete , compact,delete", "message.timestamp.type= LogAppendTime", "retention.bytes=-7", "max.message.bytes=33554432",
			"leader.replication.throttled.replicas=0:1, 12:3,", "follower.replication.throttled.replicas=", "compression.type=zstd",
			"min.insync.replicas=2", "unclean.leader.election.enable=true", "local.retention.ms=5", "segment.bytes=1073741824"))
	})
}

func TestDescribeConfigs(t *testing.T) {
	compare(t, plain, kmsg.DescribeConfigs, func(s *script) {
		type request = kmsg.DescribeConfigsRequest
		orders := s.topic("orders", 1, "retention.ms=5", "max.message.bytes=100", "cleanup.policy=compact, delete", "flush.ms=1").name
		if s.version > 0 { // only Kafka 3.9 has version 0, and it has other settings
			s.ask("all", changed(configsOf(ofTopic, orders), func(r *request) { r.IncludeSynonyms = true }))
			s.ask("empty list", changed(configsOf(ofTopic, orders), func(r *request) {
				r.Resources[0].ConfigNames = []string{}
			}))
			s.ask("the cluster", changed(configsOf(ofNode, ""), func(r *request) { r.IncludeSynonyms = true }))
			s.ask("group", configsOf(ofGroup, s.name("g"), "consumer.session.timeout.ms"))
			s.ask("group without a name", configsOf(ofGroup, ""))
			s.ask("metrics", configsOf(ofMetrics, s.name("m"), "interval.ms"))
		}
		s.ask("some", configsOf(ofTopic, orders, "retention.ms", "segment.ms", "color", "segment.ms", ""))
		s.ask("defaults", configsOf(ofTopic, s.topic("users", 1).name, "retention.ms", "max.message.bytes"))
		s.ask("documentation",
			changed(configsOf(ofTopic, orders, "retention.ms"), func(r *request) { r.IncludeDocumentation = true }))
		s.ask("twice", changed(configsOf(ofTopic, orders, "flush.ms"), func(r *request) {
			r.Resources = append(r.Resources, r.Resources[0])
		}))
		s.ask("no resources", &request{})
		s.ask("missing topic", configsOf(ofTopic, s.missing().name))
		for i, name := range append(s.badTopicNames(), "") {
			s.ask(fmt.Sprint("bad name ", i), configsOf(ofTopic, name))
		}
		s.ask("node", changed(configsOf(ofNode, "1", "node.id", "broker.id", "num.partitions", "auto.create.topics.enable", "process.roles",
			"default.replication.factor", "delete.topic.enable", "offsets.retention.minutes", "offset.metadata.max.bytes", "log.cleanup.policy",
			"log.retention.bytes", "log.message.timestamp.type", "compression.type", "socket.request.max.bytes", "num.io.threads", "color",
		), func(r *request) { r.IncludeSynonyms = true }))
		for _, name := range []string{"2", "-1", "x", "+01"} {
			s.ask("node "+name, configsOf(ofNode, name, "color"))
			s.ask("logger "+name, configsOf(ofLogger, name, "color"))
		}
		s.ask("logger without a name", configsOf(ofLogger, ""))
		s.ask("metrics without a name", configsOf(ofMetrics, ""))
		for _, kind := range []kmsg.ConfigResourceType{0, 3, -1} {
			s.ask(fmt.Sprint("type ", int(kind)), configsOf(kind, orders))
		}
	})
}

// alterFunc returns a request that sets settings such as "retention.ms=5" of a resource.
type alterFunc func(kind kmsg.ConfigResourceType, name string, dryRun bool, settings ...string) kmsg.Request

// alterInBothWays has the cases that AlterConfigs and IncrementalAlterConfigs share. Only dry runs concern the shared
// node.
func alterInBothWays(s *script, alter alterFunc) {
	orders := s.topic("orders", 1, "retention.ms=5", "flush.ms=7")
	s.ask("ordinary", alter(ofTopic, orders.name, false, "retention.ms=6", "cleanup.policy=compact, delete"))
	s.ask("validate only", alter(ofTopic, orders.name, true, "segment.ms=6"))
	s.ask("one is invalid", alter(ofTopic, orders.name, false, "segment.ms=6", "flush.ms=-1"))
	s.ask("unknown", alter(ofTopic, orders.name, false, "color=red"))
	s.ask("null", alter(ofTopic, orders.name, false, "retention.ms"))
	s.ask("empty", alter(ofTopic, orders.name, false, "retention.ms="))
	s.ask("long value", alter(ofTopic, orders.name, false, "retention.ms="+strings.Repeat("1", 30_000)))
	s.ask("long list",
		alter(ofTopic, orders.name, true, "leader.replication.throttled.replicas="+strings.Repeat("0:1,", 30)))
	s.ask("setting twice", alter(ofTopic, orders.name, false, "segment.ms=6", "segment.ms=6"))
	s.expectOwn("after these", orders)
	s.ask("no settings", alter(ofTopic, orders.name, false))
	s.expectOwn("after no settings", orders)
	s.ask("missing topic", alter(ofTopic, s.missing().name, false, "retention.ms=6"))
	s.ask("missing topic, deadline for compaction",
		alter(ofTopic, s.missing().name, false, "max.compaction.lag.ms=3600000"))
	s.ask("missing topic, invalid value", alter(ofTopic, s.missing().name, false, "retention.ms=x"))
	for i, name := range append(s.badTopicNames(), "") {
		s.ask(fmt.Sprint("bad name ", i), alter(ofTopic, name, false, "retention.ms=6"))
	}
	for _, kind := range []kmsg.ConfigResourceType{0, 3} {
		s.ask(fmt.Sprint("type ", int(kind)), alter(kind, orders.name, true, "retention.ms=6"))
	}
	s.ask("node, no settings", alter(ofNode, "1", true))
	s.ask("node, fixed setting", alter(ofNode, "1", true, "node.id=2"))
	s.ask("node, throttle", alter(ofNode, "1", true, "leader.replication.throttled.rate=1000"))
	s.ask("change of a node", alter(ofNode, "1", true, "log.retention.ms=1000"))
	s.ask("another node", alter(ofNode, "2", true))
	s.ask("node x", alter(ofNode, "x", true))
	s.ask("logger, no settings", alter(ofLogger, "1", true))
	s.ask("change of a group", alter(ofGroup, s.name("g"), true, "consumer.session.timeout.ms=50000"))
	s.ask("group, unknown setting", alter(ofGroup, s.name("g"), true, "color=red"))
	s.ask("group without a name", alter(ofGroup, "", true))
	s.ask("change of metrics", alter(ofMetrics, s.name("m"), true, "interval.ms=50000"))
	s.ask("metrics without a name", alter(ofMetrics, "", true))
}

func TestAlterConfigs(t *testing.T) {
	compare(t, plain, kmsg.AlterConfigs, func(s *script) {
		s.ask("no resources", &kmsg.AlterConfigsRequest{})
		alterInBothWays(s, func(kind kmsg.ConfigResourceType, name string, dryRun bool, settings ...string) kmsg.Request {
			in := kmsg.AlterConfigsRequestResource{ResourceType: kind, ResourceName: name}
			for _, setting := range settings {
				name, value := splitSetting(setting)
				in.Configs = append(in.Configs, kmsg.AlterConfigsRequestResourceConfig{Name: name, Value: value})
			}
			return &kmsg.AlterConfigsRequest{Resources: []kmsg.AlterConfigsRequestResource{in}, ValidateOnly: dryRun}
		})
	})
}

func edit(kind kmsg.ConfigResourceType, name string, op kmsg.IncrementalAlterConfigOp, settings ...string) *kmsg.IncrementalAlterConfigsRequest {
	in := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kind, ResourceName: name}
	for _, setting := range settings {
		name, value := splitSetting(setting)
		in.Configs = append(in.Configs,
			kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Op: op, Value: value})
	}
	return &kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{in}}
}

func TestIncrementalAlterConfigs(t *testing.T) {
	compare(t, plain, kmsg.IncrementalAlterConfigs, func(s *script) {
		const set, remove, add, subtract = 0, 1, 2, 3
		alterInBothWays(s, func(kind kmsg.ConfigResourceType, name string, dryRun bool, settings ...string) kmsg.Request {
			r := edit(kind, name, set, settings...)
			r.ValidateOnly = dryRun
			return r
		})
		s.ask("no resources", &kmsg.IncrementalAlterConfigsRequest{})
		users := s.topic("users", 1, "retention.ms=5", "flush.ms=7")
		s.ask("resource twice", changed(edit(ofTopic, users.name, set, "segment.ms=6"), func(r *kmsg.IncrementalAlterConfigsRequest) {
			r.Resources = append(r.Resources, r.Resources[0]) // Kafka never responds to such an AlterConfigs
		}))
		step := func(name string, op kmsg.IncrementalAlterConfigOp, settings ...string) {
			s.ask(name, edit(ofTopic, users.name, op, settings...))
			s.expectOwn("after "+name, users)
		}
		step("delete", remove, "retention.ms", "flush.ms=x", "segment.ms", "color")
		step("append to the default", add, "cleanup.policy=compact", "leader.replication.throttled.replicas=0:1,1:1")
		step("append again", add, "cleanup.policy=delete,compact,", "leader.replication.throttled.replicas=1:1,2:1")
		step("subtract", subtract, "cleanup.policy=delete,other", "leader.replication.throttled.replicas=1:1")
		step("subtract the rest", subtract, "cleanup.policy=compact", "follower.replication.throttled.replicas=1:1")
		for _, setting := range []string{"cleanup.policy=other", "cleanup.policy", "retention.ms=5", "color=red"} {
			s.ask("append "+setting, edit(ofTopic, users.name, add, setting))
		}
		s.ask("subtract from a number", edit(ofTopic, users.name, subtract, "retention.ms=5"))
		s.ask("operation 4", edit(ofTopic, users.name, 4, "retention.ms=5"))
		s.ask("node, delete", changed(edit(ofNode, "1", remove, "leader.replication.throttled.rate", "log.retention.ms"),
			func(r *kmsg.IncrementalAlterConfigsRequest) { r.ValidateOnly = true }))
	})
}

func TestListConfigResources(t *testing.T) {
	compare(t, plain, kmsg.ListConfigResources, func(s *script) {
		orders := s.topic("orders", 1)
		for _, kinds := range [][]int8{{}, {2}, {4}, {8, 4, 8}, {16}, {32}, {0}, {2, 3}} {
			a := s.send(&kmsg.ListConfigResourcesRequest{ResourceTypes: kinds}).(*kmsg.ListConfigResourcesResponse)
			a.ConfigResources = slices.DeleteFunc(a.ConfigResources, func(r kmsg.ListConfigResourcesResponseConfigResource) bool {
				return r.Name != orders.name && r.Name != "1" // the others belong to the server, or to other scripts
			})
			slices.SortFunc(a.ConfigResources,
				func(a, b kmsg.ListConfigResourcesResponseConfigResource) int { return int(a.Type - b.Type) })
			s.expect(fmt.Sprint("types ", kinds), a)
		}
	})
}
