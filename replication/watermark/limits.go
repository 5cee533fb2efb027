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
	// LastRaise is the index of the last entry that has raised Tombstones, or 0. Other types identify a raise by this
	// number.
	LastRaise uint64
}

// Grant is the leader's permission, appended to the log, to rewrite segments up to index Clean and to remove tombstones
// up to the indexes in Tombstones. A value below the current [Limits] has no effect.
type Grant struct {
	Clean      uint64
	Tombstones PerTopic
}

// Apply raises the cleaning limits to those that the leader has granted in the log entry with this index.
func (l *Limits) Apply(index uint64, g Grant) {
	l.Clean = max(l.Clean, g.Clean)
	if !l.Tombstones.Covers(g.Tombstones) {
		l.Tombstones = l.Tombstones.Max(g.Tombstones)
		l.LastRaise = index
	}
}

// Bootstrap resets the limits when a log that ends at index last starts a new cluster, as in a restore. What the former
// members had compacted no longer counts, so the tombstone limit becomes 0. LastRaise is set nevertheless, because the
// log may already be missing tombstones.
func (l *Limits) Bootstrap(last uint64) {
	*l = Limits{Clean: last, LastRaise: last + 1}
}

// RaisedBy reports whether g permits more cleaning than l does.
func (l Limits) RaisedBy(g Grant) bool {
	return g.Clean > l.Clean || !l.Tombstones.Covers(g.Tombstones)
}

// Cleanable returns the index up to which a node may rewrite its segments. committed is the node's commit index. keep
// is the first entry from which it would load its catalog after a crash, or 0 if it has saved none.
func (l Limits) Cleanable(keep, committed uint64) uint64 {
	if keep == 0 {
		return min(l.Clean, committed)
	}
	return min(l.Clean, committed, keep-1)
}

// RequiredCompaction returns the index up to which a node must compact its log without delay, or 0 if it has done so.
// Until then, it keeps the limit for tombstones from rising, and may be unable to serve repairs.
func (l Limits) RequiredCompaction(compacted PerTopic) uint64 {
	if compacted.Covers(l.Tombstones) {
		return 0
	}
	return l.Tombstones.Highest()
}

// View holds the cluster's cleaning limits as one node knows them from the entries that its catalog has applied. After
// a restart or a state transfer, the view can be older than the limits under which the node's files were cleaned.
type View struct {
	Limits
	// Forgotten is the index of the last entry with a batch of an aborted transaction that the catalog has dropped, or
	// 0.
	Forgotten uint64
	// Recorded is the index of the last entry from which the catalog has learned a tiered object, or 0.
	Recorded uint64
	// Applied is the index of the last entry that the catalog has applied.
	Applied uint64
	// Complete is false while a catalog that began in the middle of the log has not read a whole checkpoint.
	Complete bool
}

// PermittedTombstones returns, for each topic, the entry index up to which a node with this saved state may remove
// tombstones. aged is the value that v.Tombstones had one delete.retention.ms ago. [Topic.Removable] adds the other
// conditions.
func (v View) PermittedTombstones(durable State, aged PerTopic) PerTopic {
	if durable.UsedRaise < v.LastRaise {
		planted.Rare("cleaner: keeps tombstones until the raise is saved")
		return PerTopic{} // after a crash, the node would not know that tombstones are missing
	}
	// An unfinished repair may be about to write old records, and only the saved Compacted accounts for them.
	return aged.Min(v.Tombstones).Min(durable.Compacted)
}

// Outdated reports whether a log whose aborted batches were removed only up to index purged may still contain some
// whose transactions the catalog has forgotten. Readers would take such batches for committed ones.
func (v View) Outdated(purged uint64) bool { return v.Forgotten > purged }

// KnowsOutcomes reports whether the catalog recognizes each aborted batch in the log of a node with this durable state.
func (v View) KnowsOutcomes(durable State) bool { return v.Complete && !v.Outdated(durable.Purged) }

// KnowsObjects reports whether the catalog knows the tiered object of every batch that a node with this saved state has
// removed from its disk because of tiering.
func (v View) KnowsObjects(durable State) bool {
	return durable.Tiered == 0 || v.Complete && v.Applied >= durable.Tiered
}
