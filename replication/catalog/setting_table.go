package catalog

import (
	"math"
	"strconv"

	"github.com/zue-log/zue/storage"
)

// settingInfo is all that Zue knows about a topic setting.
type settingInfo struct {
	name string
	// brokerName is the setting of Kafka's brokers that provides the default, if there is one.
	brokerName string
	hidden     bool // clients can neither see nor set it
	values     valueSet
	// zueDefault is the value in [DefaultPolicy], if it differs from Kafka's default.
	kafkaDefault, zueDefault string

	// A setting with an effect has one of the next three. number returns its field in a policy, apply stores a valid
	// value in a policy, and inTiering says that it is parsed together with the others of [Tiering].
	number    func(*Policy) *int64
	apply     func(p *Policy, value string)
	inTiering bool
	// format is the reverse of apply. It is nil if no server can change the default.
	format func(*Policy) string

	// meaning explains the setting in the reference, the console and Kafka's DescribeConfigs. It is empty if Zue only
	// stores the setting, and there is nothing more to say about that.
	meaning string
	// special has the meanings of the values that do not stand for a duration or a size.
	special map[string]string
}

// valueSet describes the values that a setting allows.
type valueSet struct {
	kind     ValueType
	min, max int64    // of an integer
	words    []string // allowed values or list elements; if nil, a List holds replicas, and a Word may be any word
}

var (
	booleans = valueSet{kind: Boolean}
	ratios   = valueSet{kind: Ratio}
)

func int32s(minimum, maximum int64) valueSet {
	return valueSet{kind: Int32, min: minimum, max: maximum}
}
func int64s(minimum int64) valueSet   { return valueSet{kind: Int64, min: minimum, max: math.MaxInt64} }
func oneOf(words ...string) valueSet  { return valueSet{kind: Word, words: words} }
func listOf(words ...string) valueSet { return valueSet{kind: List, words: words} }

const (
	// forever is math.MaxInt64 as text, which Kafka uses as the default of settings without a limit.
	forever = "9223372036854775807"
	oneDay  = "86400000"

	lastSetting = Setting(len(settingInfos) - 1)
)

// settingInfos declares the topic settings, by their numbers. A new setting needs a row, and a field in [Policy] if it
// has an effect. It needs a constant only if other code refers to it.
var settingInfos = [...]settingInfo{
	RetentionMillis: {
		name: "retention.ms", brokerName: "log.retention.ms", values: int64s(-1), kafkaDefault: "604800000",
		zueDefault: "-1", number: func(p *Policy) *int64 { return &p.RetentionMillis },
		meaning: "Records are removed this long after their append, whatever their timestamps say.",
		special: map[string]string{"-1": "no limit"},
	},
	RetentionBytes: {
		name: "retention.bytes", brokerName: "log.retention.bytes", values: int64s(math.MinInt64), kafkaDefault: "-1",
		number:  func(p *Policy) *int64 { return &p.RetentionBytes },
		meaning: "A partition's oldest records are removed while at least this many bytes would remain.",
		special: map[string]string{"-1": "no limit"},
	},
	CleanupPolicy: {
		name: "cleanup.policy", brokerName: "log.cleanup.policy",
		values: listOf("delete", "compact"), kafkaDefault: "delete",
		apply: (*Policy).setCleanup, format: (*Policy).cleanup,
		meaning: "delete: retention applies. compact: the last record of each key stays.",
	},
	DeleteRetentionMillis: {
		name: "delete.retention.ms", brokerName: "log.cleaner.delete.retention.ms",
		values: int64s(0), kafkaDefault: "86400000",
		number:  func(p *Policy) *int64 { return &p.DeleteRetentionMillis },
		meaning: "Compaction keeps tombstones this long.",
	},
	MinCompactionLagMillis: {
		name: "min.compaction.lag.ms", brokerName: "log.cleaner.min.compaction.lag.ms",
		values: int64s(0), kafkaDefault: "0",
		number:  func(p *Policy) *int64 { return &p.MinCompactionLagMillis },
		meaning: "Compaction keeps records that are younger than this.",
	},
	MaxMessageBytes: {
		name: "max.message.bytes", brokerName: "message.max.bytes",
		values: int32s(0, math.MaxInt32), kafkaDefault: "1048588",
		zueDefault: strconv.Itoa(storage.MaxEntryBytes),
		number:     func(p *Policy) *int64 { return &p.MaxMessageBytes },
		meaning:    "The maximum size of a batch. Values above the default are treated as the default.",
	},
	TimestampType: {
		name: "message.timestamp.type", brokerName: "log.message.timestamp.type",
		values: oneOf("CreateTime", logAppendTime), kafkaDefault: "CreateTime",
		apply:   func(p *Policy, value string) { p.LogAppendTime = value == logAppendTime },
		format:  (*Policy).timestampType,
		meaning: "Whether the producer or the leader sets the timestamps.",
	},
	TimestampBeforeMillis: {
		name: "message.timestamp.before.max.ms", brokerName: "log.message.timestamp.before.max.ms",
		values: int64s(0), kafkaDefault: forever,
		number:  func(p *Policy) *int64 { return &p.TimestampBeforeMillis },
		meaning: "How far a timestamp may be before the leader's clock.",
	},
	TimestampAfterMillis: {
		name: "message.timestamp.after.max.ms", brokerName: "log.message.timestamp.after.max.ms",
		values: int64s(0), kafkaDefault: "3600000",
		number:  func(p *Policy) *int64 { return &p.TimestampAfterMillis },
		meaning: "How far a timestamp may be after the leader's clock.",
	},
	MaxDecompressedMessageBytes: {
		name: "max.decompressed.message.bytes", brokerName: "max.decompressed.message.bytes",
		values: int32s(1, maxRecordBytes), kafkaDefault: "2147483639",
		number:  func(p *Policy) *int64 { return &p.MaxDecompressedMessageBytes },
		meaning: "The maximum size of a record in a compressed batch.",
	},
	MinInSyncReplicas: {
		name: "min.insync.replicas", brokerName: "min.insync.replicas",
		values: int32s(1, math.MaxInt32), kafkaDefault: "1",
		meaning: "A record is acknowledged only once it is stored on a quorum of the nodes.",
	},
	MaxCompactionLagMillis: {
		name: "max.compaction.lag.ms", brokerName: "log.cleaner.max.compaction.lag.ms",
		values: int64s(1), kafkaDefault: forever,
		zueDefault: oneDay, number: func(p *Policy) *int64 { return &p.MaxCompactionLagMillis },
		meaning: "Overwritten records are erased from disk within this time.",
	},
	SegmentMillis: {
		name: "segment.ms", brokerName: "log.roll.ms", values: int64s(1), kafkaDefault: "604800000",
		zueDefault: oneDay, number: func(p *Policy) *int64 { return &p.SegmentMillis },
		meaning: "Removed records are erased from disk within this time.",
	},
	RemoteStorage: {
		name: "remote.storage.enable", values: booleans, kafkaDefault: "false",
		inTiering: true,
		meaning:   "Records move to the bucket when they have outlived the local retention.",
	},
	SegmentBytes: {
		name: "segment.bytes", brokerName: "log.segment.bytes",
		values: int32s(1<<20, math.MaxInt32), kafkaDefault: "1073741824",
		inTiering: true,
		meaning:   "Limits the size of the objects of a tiered topic.",
	},
	LocalRetentionMillis: {
		name: "local.retention.ms", brokerName: "log.local.retention.ms", values: int64s(-2), kafkaDefault: "-2",
		inTiering: true,
		meaning:   "Records of a tiered topic move to the bucket this long after their append.",
		special: map[string]string{
			"-1": "no limit", "-2": "same as retention.ms, so no record moves because of its age",
		},
	},
	LocalRetentionBytes: {
		name: "local.retention.bytes", brokerName: "log.local.retention.bytes",
		values: int64s(-2), kafkaDefault: "-2",
		inTiering: true,
		meaning: "A tiered partition's oldest records move to the bucket while at least this many bytes would " +
			"remain on disk.",
		special: map[string]string{
			"-1": "no limit", "-2": "same as retention.bytes, so no record moves because of the size",
		},
	},
	RemoteCopyDisable: {
		name: "remote.log.copy.disable", values: booleans, kafkaDefault: "false",
		inTiering: true,
		meaning:   "No further records move to the bucket.",
	},
	RemoteDeleteOnDisable: {
		name: "remote.log.delete.on.disable", values: booleans, kafkaDefault: "false",
		inTiering: true,
		meaning:   "Permits remote.storage.enable=false, which deletes the records in the bucket.",
	},
	KeySchemaValidation: {
		name: "confluent.key.schema.validation", values: booleans, kafkaDefault: "false",
		apply:   func(p *Policy, value string) { p.ValidateKeys = value == "true" },
		meaning: "Each key must have the id of a schema of the subject <topic>-key.",
	},
	ValueSchemaValidation: {
		name: "confluent.value.schema.validation", values: booleans, kafkaDefault: "false",
		apply:   func(p *Policy, value string) { p.ValidateValues = value == "true" },
		meaning: "Each value must have the id of a schema of the subject <topic>-value.",
	},
	Storage: {
		name: "storage", values: oneOf(localStorage, directStorage), kafkaDefault: localStorage,
		apply: func(p *Policy, value string) { p.Direct = value == directStorage },
		meaning: "local: records are on the disks of all nodes. direct: Kafka's producers write them to the bucket, " +
			"through any node. It can be set only when the topic is created.",
	},
	DeletionProtection: {
		name: "deletion.protection", values: booleans, kafkaDefault: "false",
		meaning: "Nobody can delete the topic or trim its partitions. Retention and compaction still apply.",
	},
	ScheduleEnable: {
		name: "schedule.enable", values: booleans, kafkaDefault: "false",
		meaning: "The topic NAME" + ScheduleSuffix + " holds records that the leader appends to the topic NAME when they " +
			"are due. It can be chosen only when the topic is created.",
	},

	// These settings are accepted for compatibility with Kafka. The catalog only stores them.
	14: {
		name: "compression.type", brokerName: "compression.type",
		values: oneOf("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"), kafkaDefault: "producer",
		meaning: "No effect: each batch keeps the codec of its producer.",
	},
	15: {
		name: "compression.gzip.level", brokerName: "compression.gzip.level",
		values: int32s(1, 9), kafkaDefault: "-1",
	},
	16: {
		name: "compression.lz4.level", brokerName: "compression.lz4.level", values: int32s(1, 17), kafkaDefault: "9",
	},
	17: {
		name: "compression.zstd.level", brokerName: "compression.zstd.level",
		values: int32s(-131072, 22), kafkaDefault: "3",
	},
	20: {name: "segment.jitter.ms", values: int64s(0), kafkaDefault: "0"},
	21: {
		name: "segment.index.bytes", brokerName: "log.index.size.max.bytes",
		values: int32s(4, math.MaxInt32), kafkaDefault: "10485760",
	},
	22: {
		name: "index.interval.bytes", brokerName: "log.index.interval.bytes",
		values: int32s(0, math.MaxInt32), kafkaDefault: "4096",
	},
	23: {name: "preallocate", brokerName: "log.preallocate", values: booleans, kafkaDefault: "false"},
	24: {
		name: "file.delete.delay.ms", brokerName: "log.segment.delete.delay.ms",
		values: int64s(0), kafkaDefault: "60000",
	},
	25: {
		name: "flush.messages", brokerName: "log.flush.interval.messages", values: int64s(1), kafkaDefault: forever,
	},
	26: {name: "flush.ms", values: int64s(0), kafkaDefault: forever},
	27: {
		name: "min.cleanable.dirty.ratio", brokerName: "log.cleaner.min.cleanable.ratio",
		values: ratios, kafkaDefault: "0.5",
	},
	28: {
		name: "unclean.leader.election.enable", brokerName: "unclean.leader.election.enable",
		values: booleans, kafkaDefault: "false",
		meaning: "No effect: a node that is missing committed records never becomes the leader.",
	},
	29: {name: "leader.replication.throttled.replicas", values: listOf()},
	30: {name: "follower.replication.throttled.replicas", values: listOf()},
	35: {name: "remote.copy.lag.ms", brokerName: "log.remote.copy.lag.ms", values: int64s(-1), kafkaDefault: "0"},
	36: {
		name: "remote.copy.lag.bytes", brokerName: "log.remote.copy.lag.bytes",
		values: int64s(-1), kafkaDefault: "-1",
	},
	37: {name: "errors.deadletterqueue.group.enable", values: booleans, kafkaDefault: "false"},

	// These settings are internal, and hidden from clients.
	importSource: {
		name: "the source of the import", hidden: true, values: oneOf(),
		apply: func(p *Policy, _ string) { p.Importing = true },
	},
	importEnd: {
		name: "the end of the import", hidden: true, values: int64s(0), kafkaDefault: "0",
		apply: func(p *Policy, value string) { // comes after importSource
			p.Importing = false
			p.ImportEnd, _ = strconv.ParseUint(value, 10, 64)
		},
	},
	compactedSince: {
		name: "the entry that turned compaction on", hidden: true, values: int64s(0), kafkaDefault: "0",
	},
	frozenTombstones: {name: "the frozen limit for tombstones", hidden: true, values: int64s(0), kafkaDefault: "0"},
	hiddenAt:         {name: "the time of the deletion", hidden: true, values: int64s(0), kafkaDefault: "0"},
	renames:          {name: "the number of renames", hidden: true, values: int64s(0), kafkaDefault: "0"},
	scheduleTarget:   {name: "the target of the schedule", hidden: true, values: int64s(0), kafkaDefault: "0"},
	scheduleAuthor:   {name: "the author of the schedule", hidden: true, values: oneOf()},
	schedulePaused:   {name: "the pause of the schedule", hidden: true, values: booleans, kafkaDefault: "false"},
	replicationFactor: {
		name: "the replication factor", hidden: true, values: int32s(1, math.MaxUint16), kafkaDefault: "0",
		apply: func(p *Policy, value string) {
			n, _ := strconv.ParseUint(value, 10, 16)
			p.ReplicationFactor = uint16(n)
		},
	},
}
