// Package watermark decides when a record may leave a node's files, and when the files of two nodes may be mixed.
//
// Each node cleans its own log at its own pace, but a repair or a state transfer copies cleaned segments from one node to another. Without
// rules, the result could have an old value without the tombstone that deleted it, a batch whose abort nobody remembers, or a gap whose
// tiered object the node does not know. The rules compare watermarks, which are all indexes of log entries.
// docs/internals/watermarks.md explains each one with an example.
//
// The cleaner records its progress in a [Tracker]. A [Node] saves this progress and reports it. The leader derives a [Grant] from the reports
// with a [Plan], and appends it to the log, from which each node's catalog computes the [Limits] and a [View].
//
// The package has no I/O, clock or goroutines. Its types are comparable values, and are not safe for concurrent use.
package watermark

import "github.com/zue-log/zue/replication/planted"

// Limits says what the nodes of a cluster may remove. It is a function of the log, and the zero value permits nothing.
type Limits struct {
	// Clean is the index up to which segments may be rewritten. It never decreases.
	Clean uint64
	// Tombstones says how far all members have compacted each topic, except for members that are away. It never decreases.
	Tombstones PerTopic
	// LastRaise is the index of the last entry that has raised Tombstones, or 0. Other types identify a raise by this number.
	LastRaise uint64
}

// Grant has the [Limits] that a leader appends to the log. A value below the current limit has no effect.
type Grant struct {
	Clean      uint64
	Tombstones PerTopic
}

// Apply updates the limits with the grant in the entry with this index.
func (l *Limits) Apply(index uint64, g Grant) {
	l.Clean = max(l.Clean, g.Clean)
	if !l.Tombstones.Covers(g.Tombstones) {
		l.Tombstones = l.Tombstones.Max(g.Tombstones)
		l.LastRaise = index
	}
}

// Bootstrap updates the limits of a log that ends at index last, and becomes the log of a new cluster. What the former members had
// compacted no longer counts. The log may be missing tombstones, so the bootstrap counts as a raise, which every log meets.
func (l *Limits) Bootstrap(last uint64) {
	*l = Limits{Clean: last, LastRaise: last + 1}
}

// RaisedBy reports whether a grant permits more than the limits do.
func (l Limits) RaisedBy(g Grant) bool {
	return g.Clean > l.Clean || !l.Tombstones.Covers(g.Tombstones)
}

// Cleanable returns the index up to which a node may rewrite its segments. committed is the node's commit index. keep is the first entry
// from which it would load its catalog after a crash, or 0 if it has saved none.
func (l Limits) Cleanable(keep, committed uint64) uint64 {
	if keep == 0 {
		return min(l.Clean, committed)
	}
	return min(l.Clean, committed, keep-1)
}

// RequiredCompaction returns the index up to which a node must compact its log without delay, or 0 if it has done so. Until then,
// it keeps the limit for tombstones from rising, and may be unable to serve repairs.
func (l Limits) RequiredCompaction(compacted PerTopic) uint64 {
	if compacted.Covers(l.Tombstones) {
		return 0
	}
	return l.Tombstones.Highest()
}

// View has the cluster's watermarks as far as one node's catalog has applied the log. After a restart or a state transfer, the view can be
// older than the limits with which the node's files were cleaned.
type View struct {
	Limits
	// Forgotten is the index of the last entry that had a batch of an aborted range that the catalog has forgotten, or 0.
	Forgotten uint64
	// Recorded is the index of the last entry from which the catalog has learned a tiered object, or 0.
	Recorded uint64
	// Applied is the index of the last entry that the catalog has applied.
	Applied uint64
	// Complete is false while a catalog that began in the middle of the log has not read a whole checkpoint.
	Complete bool
}

// PermittedTombstones says how far the cluster permits a node with this durable state to remove tombstones.
// aged is the value that v.Tombstones had one delete.retention.ms ago. [Topic.Removable] adds the other conditions.
func (v View) PermittedTombstones(durable State, aged PerTopic) PerTopic {
	if durable.UsedRaise < v.LastRaise {
		planted.Rare("cleaner: keeps tombstones until the raise is saved")
		return PerTopic{} // after a crash, the node would not know that tombstones are missing
	}
	// Only the saved Compacted allows for the old records that an unfinished repair has admitted, but has not written yet.
	return aged.Min(v.Tombstones).Min(durable.Compacted)
}

// Outdated reports whether a log with this value of [Progress.Purged] may have aborted batches that the catalog no longer recognizes.
func (v View) Outdated(purged uint64) bool { return v.Forgotten > purged }

// KnowsOutcomes reports whether the catalog recognizes each aborted batch in the log of a node with this durable state.
func (v View) KnowsOutcomes(durable State) bool { return v.Complete && !v.Outdated(durable.Purged) }

// KnowsObjects reports whether the catalog has the object of each tiered batch that has left the log of a node with this durable state.
func (v View) KnowsObjects(durable State) bool {
	return durable.Tiered == 0 || v.Complete && v.Applied >= durable.Tiered
}
