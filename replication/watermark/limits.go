// Package watermark decides when a record may be removed from a node's files, and when one node may use cleaned
// segments of another. Its watermarks are unrelated to Kafka's high watermark.
//
// Each node cleans its own log at its own pace, but a repair or a state transfer copies cleaned segments from one node
// to another. Without rules, the result could have an old value without the tombstone that deleted it, a batch whose
// abort nobody remembers, or a gap whose tiered object the node does not know. The rules compare watermarks, which are
// all indexes of log entries. docs/internals/watermarks.md explains each one with an example.
//
// The most important watermark is the tombstone limit: the index up to which all members have compacted a topic, so
// that its tombstones up to there may be removed. A raise is a log entry that increases this limit, and is identified
// by its index. A node has met a raise when it has compacted up to that limit, and has used a raise when it may have
// removed tombstones under it.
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
	// Clean is the index up to which segments may be rewritten. It never decreases.
	Clean uint64
	// Tombstones is the tombstone limit: the index up to which all members have compacted each topic, not counting
	// members for which the leader has stopped waiting. Later tombstones must stay. It never decreases.
	Tombstones PerTopic
	// LastRaise is the index of the last log entry that increased Tombstones, or 0. It serves as the version number of
	// the tombstone limit.
	LastRaise uint64
}

// Grant is the leader's permission, appended to the log, to rewrite segments up to index Clean and to remove tombstones
// up to the indexes in Tombstones. A value below the current [Limits] has no effect.
type Grant struct {
	Clean      uint64
	Tombstones PerTopic
}

// Apply takes over the permissions g that the leader has granted in the log entry with this index: how far nodes may
// rewrite segments (Clean), and how far they may remove each topic's tombstones. Neither limit ever falls.
func (l *Limits) Apply(index uint64, g Grant) {
	l.Clean = max(l.Clean, g.Clean)
	if !l.Tombstones.Covers(g.Tombstones) {
		l.Tombstones = l.Tombstones.Max(g.Tombstones)
		l.LastRaise = index // the limit has risen for at least one topic
	}
}

// Bootstrap resets the cleaning limits when a new cluster is formed from a log that ends at lastIndex, as in a restore.
// All existing entries may be rewritten. No tombstone may be removed until the new members have compacted their logs.
// LastRaise, the entry that last allowed more tombstones to be removed, is set to the new cluster's first entry. A 0
// there would claim that no tombstone was ever removed, but the old cluster may have removed some.
func (l *Limits) Bootstrap(lastIndex uint64) {
	*l = Limits{Clean: lastIndex, LastRaise: lastIndex + 1}
}

// RaisedBy reports whether the leader's new permission g goes beyond the current limits l: it lets nodes rewrite more
// entries, or remove more tombstones of some topic.
func (l Limits) RaisedBy(g Grant) bool {
	return g.Clean > l.Clean || !l.Tombstones.Covers(g.Tombstones)
}

// Cleanable returns the entry index up to which a node may rewrite its segments. The leader must have permitted that,
// and the entries must be committed. The entries from keepIndex on must stay, because the node would rebuild its
// metadata from them after a crash. keepIndex is 0 if the node has saved no such index.
func (l Limits) Cleanable(keepIndex, commitIndex uint64) uint64 {
	if keepIndex == 0 {
		return min(l.Clean, commitIndex)
	}
	return min(l.Clean, commitIndex, keepIndex-1)
}

// RequiredCompaction returns the entry index up to which a node must compact at once, or 0 if it need not. compacted
// is the node's progress in each topic.
//
// Other nodes may have removed tombstones up to l.Tombstones. A node that has compacted less may still have old values
// of those deleted keys. Until it catches up, the cluster removes no further tombstones, and the node may be unable to
// help repair other nodes' logs.
func (l Limits) RequiredCompaction(compacted PerTopic) uint64 {
	if compacted.Covers(l.Tombstones) {
		return 0
	}
	return l.Tombstones.Highest()
}

// View holds what one node's catalog (the metadata that it derives from the log) says about which records may be
// removed. After a restart, the node rebuilds the catalog by replaying its log. Until that is done, its files may
// already be cleaned further than the view permits.
type View struct {
	Limits
	// Forgotten is the entry index up to which the catalog no longer remembers which batches were aborted, or 0.
	Forgotten uint64
	// Recorded is the index of the last applied entry that records an upload to tiered storage, or 0.
	Recorded uint64
	// Applied is the index of the last entry that the catalog has applied.
	Applied uint64
	// Complete is false while the catalog is still loading.
	Complete bool
}

// PermittedTombstones returns, for each topic, the entry index up to which this node may remove tombstones. That is the
// lowest of three indexes: the cluster's limit now, its limit one delete.retention.ms ago (agedLimit), and how far the
// node has compacted according to its state on disk. [Topic.Removable] adds the conditions of single topics.
func (v View) PermittedTombstones(durable State, agedLimit PerTopic) PerTopic {
	// The cluster's limit has risen, but the node's state file does not say so yet. If the node removed tombstones now
	// and crashed, it would not know afterwards that they are missing.
	if durable.UsedRaise < v.LastRaise {
		planted.Rare("cleaner: keeps tombstones until the raise is saved")
		return PerTopic{}
	}
	// A repair can bring back old values from a node that has compacted less, and their tombstones must then still
	// exist. Only the progress on disk accounts for such a repair, so use that and not the progress in memory.
	return agedLimit.Min(v.Tombstones).Min(durable.Compacted)
}

// Outdated reports whether a log may still contain aborted batches that readers would mistake for committed ones,
// because the cluster has forgotten their transactions. The log is free of aborted batches only up to purgedIndex.
func (v View) Outdated(purgedIndex uint64) bool { return v.Forgotten > purgedIndex }

// KnowsOutcomes reports whether the node can tell which batches in its log were aborted. It looks them up in the list
// of aborted transactions in its metadata, so that must be fully loaded. The list also drops old transactions, which is
// safe only up to durable.Purged, the entry index up to which the node has removed their batches.
func (v View) KnowsOutcomes(durable State) bool { return v.Complete && !v.Outdated(durable.Purged) }

// KnowsObjects reports whether the node knows where to find every batch that has moved from its disk to tiered storage.
// Suppose that entry 60 announces an upload. The node saves durable.Tiered = 60, deletes its own copy of the batches,
// and restarts. It cannot find them until it has applied entry 60 again. A Tiered of 0 means that nothing was deleted.
func (v View) KnowsObjects(durable State) bool {
	return durable.Tiered == 0 || v.Complete && v.Applied >= durable.Tiered
}
