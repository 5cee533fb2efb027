// Package watermark decides when a record may be removed from a node's files, and when one node may use cleaned
// segments of another. Its watermarks are unrelated to Kafka's high watermark.
//
// Each node cleans its own log at its own pace, but a repair or a state transfer copies cleaned segments from one node
// to another. Without rules, the result could have an old value without the tombstone that deleted it, a batch whose
// abort nobody remembers, or a gap whose tiered object the node does not know. The rules compare watermarks, which are
// all indexes of log entries. docs/internals/watermarks.md explains each one with an example.
//
// The most important watermark is the tombstone limit: the index up to which all members have compacted a topic, so
// that its tombstones up to there may be removed. The limit's version is the index of the log entry that last increased
// it. A node has met a version when it has compacted up to that limit, and has used it when it may have removed
// tombstones under it.
//
// The cleaner records its progress in a [Tracker]. A [Node] saves this progress and reports it. The leader derives a
// [Grant] from the reports with a [Plan], and appends it to the log, from which each node's catalog computes the
// [Limits] and a [View].
//
// The package has no I/O, clock or goroutines. Its types are comparable values, and are not safe for concurrent use.
package watermark

import "github.com/zue-log/zue/replication/planted"

// Limits says how far the nodes of a cluster may clean their logs. Each node derives it from the log. The zero value
// permits nothing.
type Limits struct {
	// CleanableUpTo is the index up to which segments may be rewritten. It never decreases.
	CleanableUpTo uint64
	// TombstoneLimit is the index up to which all members have compacted each topic, not counting
	// members for which the leader has stopped waiting. Later tombstones must stay. It never decreases.
	TombstoneLimit PerTopic
	// TombstoneLimitVersion is the index of the last log entry that increased TombstoneLimit, or 0. It serves as the
	// version number of the tombstone limit.
	TombstoneLimitVersion uint64
}

// Grant is the leader's permission, appended to the log, to rewrite segments up to index CleanableUpTo and to remove
// tombstones up to the indexes in TombstoneLimit. A value below the current [Limits] has no effect.
type Grant struct {
	CleanableUpTo  uint64
	TombstoneLimit PerTopic
}

// Apply takes over the permissions g that the leader has granted in the log entry with this index: how far nodes may
// rewrite segments, and how far they may remove each topic's tombstones. Neither limit ever falls.
func (l *Limits) Apply(index uint64, g Grant) {
	l.CleanableUpTo = max(l.CleanableUpTo, g.CleanableUpTo)
	if !l.TombstoneLimit.AllAtLeast(g.TombstoneLimit) {
		l.TombstoneLimit = l.TombstoneLimit.Max(g.TombstoneLimit)
		l.TombstoneLimitVersion = index // the limit has risen for at least one topic
	}
}

// Bootstrap resets the cleaning limits when a new cluster is formed from a log that ends at lastIndex, as in a restore.
// All existing entries may be rewritten. No tombstone may be removed until the new members have compacted their logs.
func (l *Limits) Bootstrap(lastIndex uint64) {
	*l = Limits{
		CleanableUpTo: lastIndex,
		// The version is an entry index, here that of the new cluster's first entry. A 0 would claim that no tombstone
		// was ever removed, but the old cluster may have removed some.
		TombstoneLimitVersion: lastIndex + 1,
	}
}

// ExtendedBy reports whether the leader's new permission g goes beyond the current limits l: it lets nodes rewrite more
// entries, or remove more tombstones of some topic.
func (l Limits) ExtendedBy(g Grant) bool {
	return g.CleanableUpTo > l.CleanableUpTo || !l.TombstoneLimit.AllAtLeast(g.TombstoneLimit)
}

// CleanableIndex returns the entry index up to which a node may rewrite its segments. The leader must have permitted
// that, and the entries must be committed. The entries from keepIndex on must stay, because the node would rebuild its
// metadata from them after a crash. keepIndex is 0 if the node has saved no such index.
func (l Limits) CleanableIndex(keepIndex, commitIndex uint64) uint64 {
	if keepIndex == 0 {
		return min(l.CleanableUpTo, commitIndex)
	}
	return min(l.CleanableUpTo, commitIndex, keepIndex-1)
}

// MustCompactUpTo returns the entry index up to which a node must compact at once, or 0 if it need not. compacted
// is the node's progress in each topic.
//
// Other nodes may have removed tombstones up to l.TombstoneLimit. A node that has compacted less may still have old
// values of those deleted keys. Until it catches up, the cluster removes no further tombstones, and the node may be
// unable to help repair other nodes' logs.
func (l Limits) MustCompactUpTo(compacted PerTopic) uint64 {
	if compacted.AllAtLeast(l.TombstoneLimit) {
		return 0
	}
	return l.TombstoneLimit.Highest()
}

// View holds what one node's catalog (the metadata that it derives from the log) says about which records may be
// removed. After a restart, the node rebuilds the catalog by replaying its log. Until that is done, its files may
// already be cleaned further than the view permits.
type View struct {
	Limits
	// AbortsForgottenUpTo is the entry index up to which the catalog no longer remembers which batches were aborted, or
	// 0.
	AbortsForgottenUpTo uint64
	// LastUploadIndex is the index of the last applied entry that records an upload to tiered storage, or 0.
	LastUploadIndex uint64
	// AppliedIndex is the index of the last entry that the catalog has applied.
	AppliedIndex uint64
	// FullyLoaded is false while the catalog is still loading.
	FullyLoaded bool
}

// PermittedTombstones returns, for each topic, the entry index up to which this node may remove tombstones. That is the
// lowest of three indexes: the cluster's limit now, its limit one delete.retention.ms ago (agedLimit), and how far the
// node has compacted according to its state on disk. [Topic.TombstonesRemovableUpTo] adds the conditions of single
// topics.
func (v View) PermittedTombstones(durable State, agedLimit PerTopic) PerTopic {
	// The leader has raised the limit, but the node's state file does not say so yet. If the node removed tombstones
	// now and crashed, it would not know afterwards that they are missing.
	if durable.UsedLimitVersion < v.TombstoneLimitVersion {
		planted.Rare("cleaner: keeps tombstones until the limit version is saved")
		return PerTopic{}
	}
	// A repair can bring back old values from a node that has compacted less, and their tombstones must then still
	// exist. Only the progress on disk accounts for such a repair, so use that and not the progress in memory.
	return agedLimit.Min(v.TombstoneLimit).Min(durable.CompactedUpTo)
}

// ForgotAbortsAfter reports whether a log may still contain aborted batches that readers would mistake for committed
// ones, because the cluster has forgotten their transactions. The log is free of aborted batches only up to
// purgedIndex.
func (v View) ForgotAbortsAfter(purgedIndex uint64) bool { return v.AbortsForgottenUpTo > purgedIndex }

// KnowsAllAborts reports whether the node can tell which batches in its log were aborted. It looks them up in the list
// of aborted transactions in its metadata, so that must be fully loaded. The list also drops old transactions, which is
// safe only up to durable.AbortsPurgedUpTo, the entry index up to which the node has removed their batches.
func (v View) KnowsAllAborts(durable State) bool {
	return v.FullyLoaded && !v.ForgotAbortsAfter(durable.AbortsPurgedUpTo)
}

// KnowsTieredObjects reports whether the node knows where to find every batch that has moved from its disk to tiered
// storage. Suppose that entry 60 announces an upload. The node saves durable.TieredUpTo = 60, deletes its own copy of
// the batches, and restarts. It cannot find them until it has applied entry 60 again. A TieredUpTo of 0 means that
// nothing was deleted.
func (v View) KnowsTieredObjects(durable State) bool {
	return durable.TieredUpTo == 0 || v.FullyLoaded && v.AppliedIndex >= durable.TieredUpTo
}
