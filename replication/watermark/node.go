package watermark

import "github.com/zue-log/zue/replication/planted"

// State records how far a node's own files have been cleaned. The node saves it in its state file. A raise is a log
// entry that increases the index up to which tombstones may be removed, and is identified by its own index.
type State struct {
	// Progress may understate the real progress. The saved Purged is also a promise that the log will never again
	// accept an aborted batch up to that index.
	Progress
	// UsedRaise is the newest raise with whose limit the files may have lost tombstones, on this node or on the source
	// of a state transfer.
	UsedRaise uint64
	// MetRaise is the newest raise up to whose limit the log has been compacted. Unlike Compacted, it survives a
	// repair, and a state transfer inherits it.
	MetRaise uint64
	// Tiered is the index of the last entry that records tiered objects whose batches may have been removed from the
	// files.
	Tiered uint64
	// CleanedAsOf is the highest [Source.CleanedAsOf] of the entries that the node has copied from others. Until the
	// log reaches this index, it may have neither the old nor the new value of a compacted key.
	CleanedAsOf uint64

	setbacks uint64 // grows when Compacted falls or the log is emptied; the state file does not have it
}

// BootstrapState returns the cleaning state for the first node of a cluster that is formed from an existing log. That
// log must have no batches of aborted transactions that the catalog has forgotten. The node compacts the whole log
// again, because earlier compactions ignored trimmed records, and the new log may end before the trim.
func BootstrapState(v View) State {
	return State{Progress: Progress{Purged: v.Forgotten}, Tiered: v.Recorded}
}

// ForBackup returns the part of the state that a backup must include: how far aborted and tiered batches have been
// removed from the files.
func (s State) ForBackup() State {
	return State{Progress: Progress{Purged: s.Purged}, Tiered: s.Tiered}
}

// MayDropTiered reports whether a node with this saved state may remove its local copy of the batches in a tiered
// object. index is the log entry that has recorded the object.
func (s State) MayDropTiered(index uint64) bool { return index <= s.Tiered }

// Node tracks how far one node's log has been cleaned, both in memory and as saved on disk, and decides whether the
// node may exchange cleaned segments with others. Its methods take the current [View] of the node's catalog.
type Node struct {
	current  State   // what the next save writes
	saving   State   // the last result of BeginSave
	durable  State   // what the node would start with after a crash
	replaced Ceiling // how far entries from other nodes are compacted, until TakeReplaced is called
}

// NewNode returns a Node that starts from the cleaning state in the node's state file.
func NewNode(saved State) Node { return Node{current: saved, saving: saved, durable: saved} }

// Current returns the present state, which may not be saved yet.
func (n *Node) Current() State { return n.current }

// Durable returns the state that survives a crash.
func (n *Node) Durable() State { return n.durable }

// Report returns the cleaning progress to report to the leader. It holds both now and after a crash.
func (n *Node) Report() Progress {
	return Progress{Compacted: n.current.Compacted.Min(n.durable.Compacted), Purged: n.durable.Purged}
}

// NoteProgress records the progress p of the node's cleaner. repair is the running repair of a damaged segment, or nil,
// and transferring is true while the node copies the log from others. Both can still add records that the cleaner has
// not seen, so they limit how much of p counts.
func (n *Node) NoteProgress(v View, p Progress, repair *Repair, transferring bool) {
	p.Compacted = n.replaced.limit(p.Compacted) // the tracker does not know yet
	if repair != nil {
		planted.Rare("cleaner: reports its progress during a repair")
		p.Compacted = repair.admitted.limit(p.Compacted)
	}
	// After a state transfer, the cleaner begins at 0. Without this rule, all topics would wait until it has finished
	// the slowest one.
	n.noteMetRaise(v)
	if n.current.MetRaise == v.LastRaise {
		p.Compacted = p.Compacted.Max(v.Tombstones)
	}
	n.setCompacted(p.Compacted)

	receiving := n.replaced.set || repair != nil || transferring
	if !receiving && !n.Outdated(v) { // the cleaner of an outdated log cannot recognize all aborted batches
		n.current.Purged = max(n.current.Purged, p.Purged)
	}
}

// TakeReplaced returns how far the entries accepted from other nodes since the last call are compacted, so that the
// cleaner can lower its progress. The caller must pass the result to [Tracker.Replaced] before it writes these entries,
// and before the next [Node.NoteProgress].
func (n *Node) TakeReplaced() Ceiling {
	c := n.replaced
	n.replaced = Ceiling{}
	return c
}

// setCompacted sets the node's compaction progress. It counts each decrease, which invalidates reads that are in
// progress for other nodes: see [Source.Confirm].
func (n *Node) setCompacted(c PerTopic) {
	if !c.Covers(n.current.Compacted) {
		n.current.setbacks++
	}
	n.current.Compacted = c
}

// lowerCompacted caps the node's compaction progress, because the log receives entries that are compacted only this
// far.
func (n *Node) lowerCompacted(to PerTopic) {
	n.setCompacted(n.current.Compacted.Min(to))
	n.replaced = n.replaced.with(to)
}

// Behind reports whether the log may have a record whose tombstone is gone on another node, as far as this node knows.
func (n *Node) Behind(v View) bool {
	return n.current.MetRaise < v.LastRaise && !n.meetsNewRaise(v)
}

// meetsNewRaise reports whether the log is compacted up to the cluster's latest limit for removing tombstones, but
// State.MetRaise does not record that yet.
func (n *Node) meetsNewRaise(v View) bool {
	return n.current.MetRaise < v.LastRaise && n.current.Compacted.Covers(v.Tombstones)
}

// noteMetRaise updates State.MetRaise if the log is compacted up to the cluster's latest limit for removing tombstones.
func (n *Node) noteMetRaise(v View) {
	if n.meetsNewRaise(v) {
		n.current.MetRaise = v.LastRaise
	}
}

// Outdated reports whether the log may have batches of aborted transactions that the catalog has already forgotten.
// They would look committed, so the node must not continue with this log.
func (n *Node) Outdated(v View) bool { return v.Outdated(n.current.Purged) }

// NeedsSave reports whether the node should write its state file, because its cleaning state has changed in a way that
// the cleaner or the leader is waiting for. The log's entries are durable up to durableIndex.
func (n *Node) NeedsSave(v View, durableIndex uint64) bool {
	return n.current.Progress != n.saving.Progress || n.stateToSave(v, durableIndex) != n.current
}

// stateToSave returns the current state, updated with the latest tombstone limit and the tiered objects that v knows.
// The log's entries are durable up to durableIndex.
func (n *Node) stateToSave(v View, durableIndex uint64) State {
	s := n.current
	if n.meetsNewRaise(v) {
		s.MetRaise = v.LastRaise
	}
	s.UsedRaise = max(s.UsedRaise, v.LastRaise)
	// The entry that records an object must survive a crash before the object's batches are removed.
	s.Tiered = max(s.Tiered, min(v.Recorded, durableIndex))
	return s
}

// BeginSave returns the state to write to the node's state file. The log's entries are durable up to durableIndex. Pass
// the result to [Node.FinishSave] when the write is durable.
func (n *Node) BeginSave(v View, durableIndex uint64) State {
	n.current = n.stateToSave(v, durableIndex)
	n.saving = n.current
	return n.saving
}

// BeginReset returns the state to save when the node empties its log, which then continues after index after. Otherwise
// it is like [Node.BeginSave].
func (n *Node) BeginReset(v View, durableIndex, after uint64) State {
	n.current = n.stateToSave(v, durableIndex)
	n.lowerCompacted(NewPerTopic(after))
	n.current.setbacks++
	n.current.MetRaise = 0
	n.current.Purged = max(n.current.Purged, after)
	n.saving = n.current
	return n.saving
}

// FinishSave records that a state has become durable. Saves must finish in the order in which they began.
func (n *Node) FinishSave(s State) { n.durable = s }

// Rejoin resets the index up to which the log is promised to be free of aborted batches. Call it when the node rejoins
// the cluster under a new Raft identity, and is about to receive all entries again.
func (n *Node) Rejoin() { n.current.Purged = 0 }

// ResumeAlone is called when a cluster's only voter starts with a log that ends at index last. No other node can
// replace entries that it has lost, so its cleaning progress is capped at last. The catalog may treat the returned
// state as saved, because the next start would compute it again. ok is false if the lost entries have recorded tiered
// objects whose batches the node may already have removed.
func (n *Node) ResumeAlone(last uint64) (durable State, ok bool) {
	s := &n.current
	if last < s.Tiered {
		return State{}, false
	}
	if s.Compacted.Highest() > last {
		n.lowerCompacted(NewPerTopic(last))
	}
	s.UsedRaise = min(s.UsedRaise, last)
	s.MetRaise = min(s.MetRaise, last)
	s.Purged = min(s.Purged, last)
	durable = n.durable
	durable.Purged = s.Purged
	return durable, true
}
