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

// Limits says what the nodes of a cluster may remove. It is a function of the log, and the zero value permits nothing.
type Limits struct {
	// Clean is the index up to which segments may be rewritten. It never decreases.
	Clean uint64
	// Tombstones is the index up to which all members have compacted their logs in this epoch, except for members that are away.
	Tombstones uint64
	// Epoch is the index of the last entry that turned compaction on for an existing topic, or 0. Earlier compactions have skipped
	// that topic, so progress counts only within one epoch.
	Epoch uint64
	// LastRaise outlives its epoch, because the tombstones that it has let go stay removed.
	LastRaise Raise
}

// Raise describes an entry that has raised [Limits.Tombstones]. It is zero if there was none.
type Raise struct {
	Index      uint64 // of the entry; other types identify a raise by this number
	Epoch      uint64 // in which it took effect
	Tombstones uint64 // the highest limit of this raise and all earlier ones
}

// Grant has the limits that a leader appends to the log.
type Grant struct {
	Clean, Tombstones uint64 // as in Limits; a value below the current limit has no effect
	Epoch             uint64 // of the reports from which Tombstones follows
}

// Apply updates the limits with the grant in the entry with this index. It ignores g.Tombstones if a new epoch has begun
// since the leader computed the grant.
func (l *Limits) Apply(index uint64, g Grant) {
	l.Clean = max(l.Clean, g.Clean)
	if g.Epoch == l.Epoch && g.Tombstones > l.Tombstones {
		l.Tombstones = g.Tombstones
		l.LastRaise = Raise{Index: index, Epoch: l.Epoch, Tombstones: max(l.LastRaise.Tombstones, g.Tombstones)}
	}
}

// BeginEpoch updates the limits with the entry at this index, which turns compaction on for an existing topic.
func (l *Limits) BeginEpoch(index uint64) {
	l.Tombstones = 0
	l.Epoch = index
}

// Bootstrap updates the limits of a log that ends at index last, and becomes the log of a new cluster. What the former members had
// compacted no longer counts. The log may be missing tombstones, so the bootstrap counts as a raise, which every log meets.
func (l *Limits) Bootstrap(last uint64) {
	*l = Limits{Clean: last, Epoch: l.Epoch, LastRaise: Raise{Index: last + 1}}
}

// RaisedBy reports whether a grant permits more than the limits do.
func (l Limits) RaisedBy(g Grant) bool { return g.Clean > l.Clean || g.Tombstones > l.Tombstones }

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
func (l Limits) RequiredCompaction(done Compacted) uint64 {
	if done.Index >= l.LastRaise.Tombstones {
		return 0
	}
	return l.LastRaise.Tombstones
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

// PermittedTombstones returns the index up to which the cluster permits a node with this durable state to remove the tombstones of a topic.
// aged is the value that v.Tombstones had when the topic's delete.retention.ms began to count. [Compacted.Removable] adds the cleaner's own condition.
func (v View) PermittedTombstones(durable State, aged uint64) uint64 {
	if durable.UsedRaise < v.LastRaise.Index {
		return 0 // after a crash, the node would not know that tombstones are missing
	}
	// Only the saved Compacted allows for the old records that an unfinished repair has admitted, but has not written yet.
	return min(aged, v.Tombstones, durable.Compacted.In(v.Epoch))
}

// MayClean reports whether a cleaner with this progress may run on a log that ends at index last. While the catalog replays entries from
// before the cleaner's epoch, an old epoch would look like a new one, and the cleaner would discard progress on which the cluster relies.
// An epoch beyond the end of the log never arrives: the log was restored to an earlier entry.
func (v View) MayClean(done Compacted, last uint64) bool {
	replaying := v.Applied < done.Epoch && done.Epoch <= last
	return v.Complete && !replaying
}

// Outdated reports whether a log with this value of [Progress.Purged] may have aborted batches that the catalog no longer recognizes.
func (v View) Outdated(purged uint64) bool { return v.Forgotten > purged }

// KnowsOutcomes reports whether the catalog recognizes each aborted batch in the log of a node with this durable state.
func (v View) KnowsOutcomes(durable State) bool { return v.Complete && !v.Outdated(durable.Purged) }

// KnowsObjects reports whether the catalog has the object of each tiered batch that has left the log of a node with this durable state.
func (v View) KnowsObjects(durable State) bool {
	return durable.Tiered == 0 || v.Complete && v.Applied >= durable.Tiered
}
