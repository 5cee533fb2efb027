package watermark

import "github.com/zue-log/zue/replication/planted"

// State has the watermarks that a node saves in its state file. They describe its own files.
type State struct {
	// Progress may be lower than the truth. The saved Purged is also a promise: the log never gets an aborted batch up to there again.
	Progress
	// UsedRaise is the newest raise with whose limit the files may have lost tombstones, on this node or on the source of a state transfer.
	UsedRaise uint64
	// MetRaise is the newest raise up to whose limit the log has been compacted. Unlike Compacted, it survives a repair,
	// and a state transfer inherits it.
	MetRaise uint64
	// Tiered is the index of the last entry with objects whose batches may have left the files.
	Tiered uint64

	setbacks uint64 // grows when Compacted falls or the log is emptied; the state file does not have it
}

// BootstrapState returns the state of the first node of a new cluster, whose log has no aborted batches of forgotten ranges. The node
// compacts the whole log again, because earlier compactions ignored trimmed records, and the new log may end before that trim.
func BootstrapState(v View) State {
	return State{Progress: Progress{Purged: v.Forgotten}, Tiered: v.Recorded}
}

// ForBackup returns the part of the state that a restore needs in order to judge a copy of the files.
func (s State) ForBackup() State {
	return State{Progress: Progress{Purged: s.Purged}, Tiered: s.Tiered}
}

// MayDropTiered reports whether a node with this durable state may remove the batches of the object in the entry with this index.
func (s State) MayDropTiered(index uint64) bool { return index <= s.Tiered }

// Node owns the watermarks of one node. Its methods take the present [View] of the node's catalog.
type Node struct {
	current  State   // what the next save writes
	saving   State   // the last result of BeginSave
	durable  State   // what the node would start with after a crash
	replaced Ceiling // see TakeReplaced
}

// NewNode returns the watermarks of a node that has started with this state.
func NewNode(saved State) Node { return Node{current: saved, saving: saved, durable: saved} }

// Current returns the present state, which may not be saved yet.
func (n *Node) Current() State { return n.current }

// Durable returns the state that survives a crash.
func (n *Node) Durable() State { return n.durable }

// Report returns the progress on which the leader may rely, because it holds both now and after a crash.
func (n *Node) Report() Progress {
	return Progress{Compacted: n.current.Compacted.Min(n.durable.Compacted), Purged: n.durable.Purged}
}

// NoteProgress records the progress of the node's [Tracker]. repair is the unfinished repair or nil, and transferring says that a state
// transfer is running. Both can still add records that the cleaner has not seen.
func (n *Node) NoteProgress(v View, p Progress, repair *Repair, transferring bool) {
	p.Compacted = n.replaced.limit(p.Compacted) // the tracker does not know yet
	if repair != nil {
		planted.Rare("cleaner: reports its progress during a repair")
		p.Compacted = repair.admitted.limit(p.Compacted)
	}
	// After a state transfer, the cleaner begins at 0. Without this rule, all topics would wait until it has finished the slowest one.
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

// TakeReplaced returns the ceiling for the entries that the log has admitted since the last call. The caller must pass
// it to [Tracker.Replaced] before it writes entries of another node, and before the next [Node.NoteProgress].
func (n *Node) TakeReplaced() Ceiling {
	c := n.replaced
	n.replaced = Ceiling{}
	return c
}

func (n *Node) setCompacted(c PerTopic) {
	if !c.Covers(n.current.Compacted) {
		n.current.setbacks++
	}
	n.current.Compacted = c
}

// lowerCompacted is called when the log gets entries that are compacted only this far.
func (n *Node) lowerCompacted(to PerTopic) {
	n.setCompacted(n.current.Compacted.Min(to))
	n.replaced = n.replaced.with(to)
}

// Behind reports whether the log may have a record whose tombstone is gone on another node, as far as this node knows.
func (n *Node) Behind(v View) bool {
	return n.current.MetRaise < v.LastRaise && !n.meetsNewRaise(v)
}

// meetsNewRaise reports whether the log is compacted up to the limit of the last raise, and MetRaise does not say so yet.
func (n *Node) meetsNewRaise(v View) bool {
	return n.current.MetRaise < v.LastRaise && n.current.Compacted.Covers(v.Tombstones)
}

func (n *Node) noteMetRaise(v View) {
	if n.meetsNewRaise(v) {
		n.current.MetRaise = v.LastRaise
	}
}

// Outdated reports whether the log may have batches of a forgotten aborted range. Such a node must not continue with this log.
func (n *Node) Outdated(v View) bool { return v.Outdated(n.current.Purged) }

// NeedsSave reports whether the node's cleaner or the leader waits for a save. The log's entries are durable up to durableIndex.
func (n *Node) NeedsSave(v View, durableIndex uint64) bool {
	return n.current.Progress != n.saving.Progress || n.caughtUp(v, durableIndex) != n.current
}

// caughtUp returns the current state with everything that follows from the view.
func (n *Node) caughtUp(v View, durableIndex uint64) State {
	s := n.current
	if n.meetsNewRaise(v) {
		s.MetRaise = v.LastRaise
	}
	s.UsedRaise = max(s.UsedRaise, v.LastRaise)
	s.Tiered = max(s.Tiered, min(v.Recorded, durableIndex)) // the entry with an object must survive a crash before its batches go
	return s
}

// BeginSave returns the state to write. The log's entries are durable up to durableIndex. Pass the result to [Node.FinishSave] when it is durable.
func (n *Node) BeginSave(v View, durableIndex uint64) State {
	n.current = n.caughtUp(v, durableIndex)
	n.saving = n.current
	return n.saving
}

// BeginReset is like [Node.BeginSave] for a write that also empties the log, which then continues after this index.
func (n *Node) BeginReset(v View, durableIndex, after uint64) State {
	n.current = n.caughtUp(v, durableIndex)
	n.lowerCompacted(NewPerTopic(after))
	n.current.setbacks++
	n.current.MetRaise = 0
	n.current.Purged = max(n.current.Purged, after)
	n.saving = n.current
	return n.saving
}

// FinishSave records that a state has become durable. Saves must finish in the order in which they began.
func (n *Node) FinishSave(s State) { n.durable = s }

// Rejoin withdraws the promise of Purged, because the node has taken a new incarnation, and is about to receive all entries again.
func (n *Node) Rejoin() { n.current.Purged = 0 }

// ResumeAlone is called when the only voter starts with a log that ends at index last. No other node can replace entries
// that it has lost, so its watermarks adapt to the log. ResumeAlone returns the state that the catalog may treat as durable, because
// the next start would compute it again. It returns false if the log has lost entries with the objects of batches that it has dropped.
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
