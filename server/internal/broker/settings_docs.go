package broker

import (
	"maps"
	"slices"
	"strings"
)

// SettingDoc explains a topic setting. It is the source of the reference, of the console's texts, and of the
// documentation in Kafka's DescribeConfigs.
type SettingDoc struct {
	// Meaning is empty if Zue only stores the setting, and there is nothing more to say about that.
	Meaning string
	// Special has the meanings of the values that do not stand for a duration or a size. It must not be modified.
	Special map[string]string
}

// String returns the meaning, followed by the special values, as in "Records are removed ... -1: no limit."
func (d SettingDoc) String() string {
	text := d.Meaning
	for _, value := range slices.Sorted(maps.Keys(d.Special)) {
		text += " " + value + ": " + d.Special[value] + "."
	}
	return text
}

// NoEffect is the explanation of the settings whose [SettingDoc] has no meaning.
const NoEffect = "No effect: Zue only stores the value."

// DocOf returns the explanation of a topic setting.
func DocOf(setting string) SettingDoc { return settingDocs[setting] }

// UnitOf returns "milliseconds", "bytes" or "" for a setting of topics or groups. Kafka's names end with their unit.
func UnitOf(setting string) string {
	switch {
	case strings.HasSuffix(setting, ".ms"):
		return "milliseconds"
	case strings.HasSuffix(setting, ".bytes"):
		return "bytes"
	}
	return ""
}

var settingDocs = map[string]SettingDoc{
	"retention.ms": {
		"Records are removed this long after their append, whatever their timestamps say.",
		map[string]string{"-1": "no limit"},
	},
	"retention.bytes": {
		"A partition's oldest records are removed while at least this many bytes would remain.",
		map[string]string{"-1": "no limit"},
	},
	"local.retention.ms": {
		"Records of a tiered topic move to the bucket this long after their append.",
		map[string]string{"-1": "no limit", "-2": "same as retention.ms, so no record moves because of its age"},
	},
	"local.retention.bytes": {
		"A tiered partition's oldest records move to the bucket while at least this many bytes would remain on disk.",
		map[string]string{"-1": "no limit", "-2": "same as retention.bytes, so no record moves because of the size"},
	},
	"cleanup.policy":        {Meaning: "delete: retention applies. compact: the last record of each key stays."},
	"delete.retention.ms":   {Meaning: "Compaction keeps tombstones this long."},
	"min.compaction.lag.ms": {Meaning: "Compaction keeps records that are younger than this."},
	"max.compaction.lag.ms": {Meaning: "Overwritten records are erased from disk within this time."},
	"segment.ms":            {Meaning: "Removed records are erased from disk within this time."},
	"segment.bytes":         {Meaning: "Limits the size of the objects of a tiered topic."},

	"confluent.key.schema.validation": {Meaning: "Each key must have the id of a schema of the subject <topic>-key."},
	"confluent.value.schema.validation": {
		Meaning: "Each value must have the id of a schema of the subject <topic>-value.",
	},
	"max.message.bytes": {
		Meaning: "The maximum size of a batch. Values above the default are treated as the default.",
	},
	"max.decompressed.message.bytes": {Meaning: "The maximum size of a record in a compressed batch."},

	"message.timestamp.type":          {Meaning: "Whether the producer or the leader sets the timestamps."},
	"message.timestamp.before.max.ms": {Meaning: "How far a timestamp may be before the leader's clock."},
	"message.timestamp.after.max.ms":  {Meaning: "How far a timestamp may be after the leader's clock."},

	"storage": {
		Meaning: "local: records are on the disks of all nodes. direct: Kafka's producers write them to the bucket, " +
			"through any node. It can be set only when the topic is created.",
	},
	"remote.storage.enable":   {Meaning: "Records move to the bucket when they have outlived the local retention."},
	"remote.log.copy.disable": {Meaning: "No further records move to the bucket."},
	"remote.log.delete.on.disable": {
		Meaning: "Permits remote.storage.enable=false, which deletes the records in the bucket.",
	},

	"min.insync.replicas": {Meaning: "A record is acknowledged only once it is stored on a quorum of the nodes."},
	"compression.type":    {Meaning: "No effect: each batch keeps the codec of its producer."},
	"unclean.leader.election.enable": {
		Meaning: "No effect: a node that is missing committed records never becomes the leader.",
	},
}
