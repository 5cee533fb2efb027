package core

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// Config configures a [Core].
type Config struct {
	// Self is the number of this node. Nodes are the cluster's initial voters, as in cluster.conf, including Self. With
	// one node, it is a single server. Nodes matters only until the node is in a cluster: see [Core.Nodes].
	Self  NodeID
	Nodes []Node
	// Join makes a new node wait until the leader of an existing cluster contacts it, instead of bootstrapping a
	// cluster. Nodes must then list only this node.
	Join bool
	// MayBootstrap, if set, reports whether the node may take part in the first start of a cluster of several nodes.
	// While it returns false, the node can only join a cluster that exists.
	MayBootstrap func() bool
	// MaxLevel is the highest format level that the node supports. 0 means catalog.MaxLevel. With a lower level, the
	// node behaves like an older version of Zue, so that one simulation can mix versions. Below catalog.MinLevel, it
	// accepts appends at any level, and so produces the logs that later versions must raise.
	MaxLevel catalog.Level
	// Preferred is the node that campaigns first in a new cluster.
	Preferred NodeID
	// Quorum is the number of voters on which an append must be durable before it is acknowledged: at least a majority
	// of Nodes. It is never less than a majority of the current voters, which is the default. It has no effect with
	// one voter.
	Quorum int
	// MaxLag is the number of records by which a follower may be behind and still count as in sync. Records that were
	// appended during the last [SlowStepTimeouts] election timeouts do not count.
	MaxLag uint64
	// Tick is the interval at which the caller calls [Core.Tick]. 0 means 100 ms.
	Tick time.Duration
	// ElectionTicks is the election timeout in ticks, at least 3. raft adds a random time of up to the same length. A
	// leader sends heartbeats every tick.
	ElectionTicks int
	// ReportTicks is the interval between the reports of a follower. A follower that was silent for twice as long is
	// not in sync.
	ReportTicks int
	// TimeoutTicks is the time after which a pending append or read index request fails.
	TimeoutTicks int
	// MaxInFlightBytes bounds the appends in flight: the core accepts an append of any size while they have fewer
	// bytes. Half of it bounds, in the same way, the entries that a follower was sent and has not written yet. 0 means
	// 32 MiB.
	MaxInFlightBytes int
	// RecentBytes bounds the newest entries that are kept in memory, for followers that lag only a little. 0 means 4
	// MiB. The last entry is always kept.
	RecentBytes int

	// MaxPartitions bounds the number of partitions of all topics together. 0 means DefaultMaxPartitions.
	MaxPartitions int
	// CheckpointBytes is the number of bytes appended between checkpoints of the catalog; more if the catalog is large.
	// A restart reads the log from the newest checkpoint on, and retention removes nothing after it. 0 means
	// DefaultCheckpointBytes.
	CheckpointBytes int
	// Defaults is how long records are kept in topics without settings of their own. The zero value means
	// catalog.DefaultPolicy. A leader applies its retention only if a majority of the voters have the same or a shorter
	// one.
	Defaults catalog.Policy
	// BackupRetention is how far back this node wants restores from a bucket to go: see [Core.MayPruneBucket].
	// Negative: it has no bucket.
	BackupRetention time.Duration
	// OffsetsRetention and TransactionalIDRetention say how long this node keeps unused offsets and transactional ids
	// while it leads. The core only compares them between voters and standbys. 0 means forever.
	OffsetsRetention, TransactionalIDRetention time.Duration
	// ReservedTopics are the server's internal topics. They still accept records when the disks are too full for other
	// topics (see [FreeSpace]), and other topics cannot keep them from being compacted.
	ReservedTopics []string
	// RetentionTicks is the minimum time between two clock entries, in which the leader tells all nodes the time and
	// what they may remove. 0 means 100.
	RetentionTicks int
	// AwayTicks is how long the other nodes keep the entries that a member is missing while it makes no progress. After
	// that, the member needs a state transfer. It also limits how far a standby may lag. 0 means 864,000, which is a
	// day at 10 ticks per second.
	AwayTicks int
	// BackedUpIndex, if set, returns the index after which the continuous backup still needs the entries. The leader
	// lets no member clean beyond it, unless a disk is full or too many aborted transactions wait to be purged.
	BackedUpIndex func() uint64
	// SegmentBytes is the size of the log's segments. It should be the same on all nodes. 0 means
	// storage.DefaultSegmentBytes.
	SegmentBytes int64
	// Now returns the time since 1970, and the time of a clock that never jumps, which starts above 0. Default: the
	// clocks of the machine.
	Now func() (unix, uptime time.Duration)

	// Log is the node's log, opened with ManualCommit. The core does not close it.
	Log *storage.Log
	// Unsynced reports that the log does not sync each append. BootID, of at most 64 bytes, identifies the current boot
	// of the machine. It is needed if this run or the previous one is unsynced, so always set it.
	Unsynced bool
	BootID   string
	// Rand is the source of incarnations, of the cluster id, and of the ids of terms.
	Rand *rand.Rand
}

// Defaults of Config.
const (
	DefaultCheckpointBytes = 64 << 20
	DefaultMaxPartitions   = 200_000
)

// Defaults for the fields of Config.
const (
	defaultTick             = 100 * time.Millisecond
	defaultMaxInFlightBytes = 32 << 20
	defaultRecentBytes      = 4 << 20 // size of the cache of the newest entries
	defaultRetentionTicks   = 100     // minimum interval between entries that tell the nodes what they may remove
	defaultAwayTicks        = 864_000 // how long entries are kept for a stuck member: a day at 10 ticks per second
)

// withDefaults replaces zero fields with their defaults.
func (c Config) withDefaults() Config {
	c.Tick = cmp.Or(c.Tick, defaultTick)
	c.MaxLevel = cmp.Or(c.MaxLevel, catalog.MaxLevel)
	c.MaxInFlightBytes = cmp.Or(c.MaxInFlightBytes, defaultMaxInFlightBytes)
	c.RecentBytes = cmp.Or(c.RecentBytes, defaultRecentBytes)
	c.MaxPartitions = cmp.Or(c.MaxPartitions, DefaultMaxPartitions)
	c.CheckpointBytes = cmp.Or(c.CheckpointBytes, DefaultCheckpointBytes)
	c.Defaults = cmp.Or(c.Defaults, catalog.DefaultPolicy)
	c.RetentionTicks = cmp.Or(c.RetentionTicks, defaultRetentionTicks)
	c.AwayTicks = cmp.Or(c.AwayTicks, defaultAwayTicks)
	c.SegmentBytes = cmp.Or(c.SegmentBytes, storage.DefaultSegmentBytes)
	if c.Now == nil {
		start := time.Now()
		c.Now = func() (unix, uptime time.Duration) {
			now := time.Now()
			// Add a nanosecond, because the uptime must never be 0.
			return time.Duration(now.UnixNano()), now.Sub(start) + 1
		}
	}
	c.Nodes = slices.SortedFunc(slices.Values(c.Nodes), compareNodes)
	return c
}

// minLevel returns the lowest format level at which the node accepts appends, and starts a new cluster.
func (c *Config) minLevel() catalog.Level {
	if c.MaxLevel < catalog.MinLevel {
		return catalog.FirstLevel
	}
	return catalog.MinLevel
}

// awayTicks returns AwayTicks, unless the log has a value for it.
func (c *Config) awayTicks(topics *catalog.Catalog) uint64 {
	if stored := topics.Reader().Config(); stored.Overrides(catalog.MaxDowntime) {
		return uint64(max(stored.Duration(catalog.MaxDowntime, 0)/c.Tick, 1))
	}
	return uint64(c.AwayTicks)
}

// hasBackup reports whether the log is continuously backed up.
func (c *Config) hasBackup() bool { return c.BackedUpIndex != nil }

// Validate returns all errors of the configuration, joined.
func (c *Config) Validate() error {
	var errs []error
	failIf := func(is bool, format string, args ...any) {
		if is {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	seen := map[NodeID]bool{}
	for _, n := range c.Nodes {
		failIf(n.ID < 1 || n.ID > MaxNodeID, "node %d: must be between 1 and %d", n.ID, MaxNodeID)
		failIf(len(n.Address) > maxAddress, "node %d: the address has more than %d bytes", n.ID, maxAddress)
		failIf(seen[n.ID], "node %d is listed twice", n.ID)
		seen[n.ID] = true
	}
	failIf(!seen[c.Self], "node %d is not among the nodes %v", c.Self, c.Nodes)
	failIf(!seen[c.Preferred], "leader %d is not among the nodes %v", c.Preferred, c.Nodes)
	listBytes := len(appendList(nil, &nodeList{nodes: c.Nodes}))
	failIf(listBytes > maxListBytes, "%d nodes: their addresses are too long", len(c.Nodes))
	failIf(c.MaxLevel > catalog.MaxLevel, "MaxLevel %d: must be at most %d", c.MaxLevel, catalog.MaxLevel)
	failIf(c.Join && len(c.Nodes) > 1, "Join: Nodes must have only this node")
	majority := len(c.Nodes)/2 + 1
	failIf(c.Quorum != 0 && c.Quorum < majority || c.Quorum > len(c.Nodes),
		"quorum %d: must be between %d and %d", c.Quorum, majority, len(c.Nodes))
	failIf(c.ElectionTicks < 3 || c.ReportTicks < 1 || c.TimeoutTicks < 1,
		"ElectionTicks must be at least 3, ReportTicks and TimeoutTicks at least 1")
	failIf(c.MaxInFlightBytes < 0, "MaxInFlightBytes %d: must not be negative", c.MaxInFlightBytes)
	failIf(c.RecentBytes < 0, "RecentBytes %d: must not be negative", c.RecentBytes)
	failIf(c.MaxPartitions < 0 || c.CheckpointBytes < 0,
		"MaxPartitions %d, CheckpointBytes %d: must not be negative", c.MaxPartitions, c.CheckpointBytes)
	failIf(c.RetentionTicks < 0 || c.AwayTicks < 0 || c.SegmentBytes < 0,
		"RetentionTicks %d, AwayTicks %d, SegmentBytes %d: must not be negative",
		c.RetentionTicks, c.AwayTicks, c.SegmentBytes)
	failIf(c.Defaults.Compact,
		"Defaults: compaction must be a setting of each topic, because all nodes must agree on it")
	failIf(c.Log == nil || c.Rand == nil, "Log and Rand must be set")
	failIf(len(c.BootID) > maxBootID, "BootID has %d bytes: must have at most %d", len(c.BootID), maxBootID)
	return errors.Join(errs...)
}
