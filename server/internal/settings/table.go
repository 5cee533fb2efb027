package settings

import (
	"time"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/slow"
)

// Defaults that package server also publishes.
const (
	DefaultDeadline                 = 24 * time.Hour
	DefaultMaxDowntime              = 24 * time.Hour
	DefaultTransactionalIDRetention = 7 * 24 * time.Hour
	DefaultMaxTransactionTimeout    = time.Hour
	DefaultSlowRequestThreshold     = slow.DefaultThreshold
)

const millisecond = int64(time.Millisecond)

// The settings of the cluster. A new one needs a row here, a catalog.ConfigKey, and a field in server.MemberOptions.
var (
	RetentionAge = declare(Setting{
		Name: "retention-age", Key: catalog.RetentionAge, Kind: Duration, Min: millisecond, ZeroIsNever: true,
		KafkaName: "log.retention.ms", Deletes: Records,
		Doc: "default of retention.ms: remove records that are older than this (default never)",
	})
	RetentionSize = declare(Setting{
		Name: "retention-size", Key: catalog.RetentionSize, Kind: Size, ZeroIsNever: true,
		KafkaName: "log.retention.bytes", Deletes: Records,
		Doc: "default of retention.bytes: remove the oldest records of a partition as long as this much remains " +
			"(default never)",
	})
	SegmentAge = declare(Setting{
		Name: "segment-age", Key: catalog.SegmentAge, Kind: Duration, Min: millisecond,
		Default: int64(DefaultDeadline), KafkaName: "log.roll.ms", Deletes: DeletedTopics,
		Doc: "default of segment.ms: deleted records are erased from disk within this time",
	})
	MaxCompactionLag = declare(Setting{
		Name: "max-compaction-lag", Key: catalog.MaxCompactionLag, Kind: Duration, Min: millisecond,
		Default: int64(DefaultDeadline), KafkaName: "log.cleaner.max.compaction.lag.ms",
		Doc: "default of max.compaction.lag.ms: overwritten records are erased from disk within this time",
	})
	AutoCreateTopics = declare(Setting{
		Name: "auto-create-topics", Key: catalog.AutoCreateTopics, Kind: Switch, Default: 1,
		KafkaName: "auto.create.topics.enable",
		Doc:       "create topics when Kafka clients first use them",
	})
	DefaultPartitions = declare(Setting{
		Name: "default-partitions", Key: catalog.DefaultPartitions, Kind: Count, Min: 1, Max: catalog.MaxPartitions,
		Default: 1, KafkaName: "num.partitions",
		Doc: "`number` of partitions of a new topic if the Kafka client does not specify one",
	})
	MaxPartitions = declare(Setting{
		Name: "max-partitions", Key: catalog.PartitionLimit, Kind: Count, Min: 1, Default: core.DefaultMaxPartitions,
		Deletes: DeletedTopics,
		Doc:     "maximum `number` of partitions of all topics together",
	})
	OffsetsRetention = declare(Setting{
		Name: "offsets-retention", Key: catalog.OffsetsRetention, Kind: Duration, Min: millisecond, ZeroIsNever: true,
		KafkaName: "offsets.retention.minutes", Deletes: Offsets,
		Doc: "delete the committed offsets of a consumer group that has had no members for this long, as Kafka does " +
			"(default: after 7 days, and only if their memory is short)",
	})
	TransactionalIDRetention = declare(Setting{
		Name: "transactional-id-retention", Key: catalog.TransactionalIDRetention, Kind: Duration, Min: millisecond,
		Default: int64(DefaultTransactionalIDRetention), KafkaName: "transactional.id.expiration.ms",
		Doc: "keep an unused transactional id this long",
	})
	MaxTransactionTimeout = declare(Setting{
		Name: "max-transaction-timeout", Key: catalog.MaxTransactionTimeout, Kind: Duration, Min: millisecond,
		Default: int64(DefaultMaxTransactionTimeout), KafkaName: "transaction.max.timeout.ms",
		Doc: "refuse producers with a longer transaction.timeout.ms",
	})
	MaxDowntime = declare(Setting{
		Name: "max-downtime", Key: catalog.MaxDowntime, Kind: Duration, Min: millisecond,
		Default: int64(DefaultMaxDowntime),
		Doc:     "keep removed records this long for a node that is down; after that, it copies the whole remaining log",
	})
	BucketInterval = declare(Setting{
		Name: "bucket-interval", Key: catalog.BucketInterval, Kind: Duration, Min: 100 * millisecond,
		Max: int64(time.Hour), Default: int64(replication.DefaultBackupInterval),
		Doc: "upload each acknowledged record to the bucket within this time",
	})
	BucketKeep = declare(Setting{
		Name: "bucket-keep", Key: catalog.BucketKeep, Kind: Duration, Min: int64(time.Second),
		Default: int64(replication.DefaultBackupKeep), Deletes: Backups,
		Doc: "how far back in time a restore from the bucket can go",
	})
	SpreadReplays = declare(Setting{
		Name: "spread-replays", Key: catalog.SpreadReplays, Kind: Switch, Default: 1,
		Doc: "send Kafka consumers that are far behind to followers, until they have caught up",
	})
	SlowRequestThreshold = declare(Setting{
		Name: "slow-request-threshold", Key: catalog.SlowRequestThreshold, Kind: Duration, Min: millisecond,
		Default: int64(DefaultSlowRequestThreshold),
		Doc:     "record a request as slow if it takes this long",
	})
)
