package kafka

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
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

const (
	minInSync = "min.insync.replicas"
	// settingsMemory is the memory, in bytes, for the settings of a topic in an answer.
	settingsMemory = 4 << 10
)

// addSetting adds a setting to a change of a topic. An empty value removes the setting. Settings that only Kafka has are not
// stored, and refused if the cluster cannot keep them.
func (b *brokers) addSetting(c *broker.Change, name, value string) {
	n, notNumber := strconv.ParseInt(value, 10, 64)
	least, ofSegments := segmentSettings[name]
	fixed := slices.IndexFunc(fixedSettings, func(s wire.Setting) bool { return s.Name == name })
	problem := ""
	switch {
	case name != minInSync && !ofSegments && fixed < 0:
		c.Settings = append(c.Settings, wire.SettingChange{Name: name, Value: value})
	case value == "":
	case name == minInSync && (notNumber != nil || n < 1 || n > int64(b.quorum)):
		problem = fmt.Sprintf("each record is on %d nodes before it is acknowledged", b.quorum)
	case ofSegments && (notNumber != nil || n < least):
		problem = fmt.Sprintf("must be a number from %d on", least)
	case fixed >= 0 && value != fixedSettings[fixed].Value:
		problem = "must be " + fixedSettings[fixed].Value
	}
	if problem != "" && c.Err == nil {
		c.Err = fault.New(fault.InvalidSetting, "%s=%s: %s", name, value, problem)
	}
}

// withFixedSettings returns all settings that Kafka's clients see of a topic with these ones.
func (b *brokers) withFixedSettings(settings []wire.Setting) []wire.Setting {
	return append(append(settings, fixedSettings...), wire.Setting{Name: minInSync, Value: strconv.Itoa(b.quorum)})
}

func sourceOf(s wire.Setting) kmsg.ConfigSource {
	if s.Own {
		return kmsg.ConfigSourceDynamicTopicConfig
	}
	return kmsg.ConfigSourceDefaultConfig
}
