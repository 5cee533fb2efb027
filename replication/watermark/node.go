package watermark

import "github.com/zue-log/zue/replication/planted"

// State records how far a node's own files have been cleaned. The node saves it on disk.
//
// The leader sets a tombstone limit: the entry index up to which all nodes may remove tombstones. The version of that
// limit is the index of the log entry that last raised it.
type State struct {
	// Progress may understate the real progress. The saved Purged is also a promise that the log will never again
	// accept an aborted batch up to that index.
	Progress
	// UsedRaise is the newest version of the limit under which tombstones may have been removed from the files, either
	// by this node or by a node from which it copied its log.
	UsedRaise uint64
	// MetRaise is the newest version of the limit that the log's compaction has reached. Unlike Compacted, it does not
	// fall when a damaged segment is repaired. A node that copies the whole log inherits it.
	MetRaise uint64
	// Tiered is an entry index. If an entry up to there has announced an upload to tiered storage, the uploaded batches
	// may be gone from the files.
	Tiered uint64
	// CleanedAsOf is the last entry that may have caused records to be removed from segments copied from other nodes.
	// Until this log reaches that entry, it may have neither the old nor the new value of a compacted key.
	CleanedAsOf uint64

	setbacks uint64 // counts how often Compacted has fallen or the log was emptied; it is not saved
}

// BootstrapState returns the cleaning state for the first node of a cluster that is formed from an existing log, as in
// a restore. The log must have no aborted batches up to v.Forgotten, because their transactions are no longer known.
//
// The compaction progress is zero, so the node compacts the whole log again. Earlier compactions ignored records below
// the log start offsets, and a restore to an earlier time can make these records readable again.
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
	replaced Ceiling // how far the entries copied from other nodes are compacted; kept until the cleaner is told
}

// NewNode returns a Node that starts from the cleaning state in the node's state file.
func NewNode(saved State) Node { return Node{current: saved, saving: saved, durable: saved} }

// Current returns the present state, which may not be saved yet.
func (n *Node) Current() State { return n.current }

// Durable returns the state that survives a crash.
func (n *Node) Durable() State { return n.durable }

// Report tells the leader how far this node has compacted its log and removed aborted batches. The report must stay
// true after a crash, so it claims no more than the node has saved.
func (n *Node) Report() Progress {
	return Progress{Compacted: n.current.Compacted.Min(n.durable.Compacted), Purged: n.durable.Purged}
}

// NoteProgress records p, the cleaner's report of how far it has compacted the log and removed aborted batches.
//
// Entries copied from other nodes can bring back records that the cleaner has removed, so p does not count in full
// while the node receives any. That happens during the repair of a damaged segment (repair is not nil), and while the
// node copies the whole log (transferring is true).
func (n *Node) NoteProgress(v View, p Progress, repair *Repair, transferring bool) {
	p.Compacted = n.replaced.limit(p.Compacted) // allow for copied entries of which the cleaner has not been told
	if repair != nil {
		planted.Rare("cleaner: reports its progress during a repair")
		p.Compacted = repair.admitted.limit(p.Compacted)
	}
	// If the log is known to be compacted up to the cluster's latest limit for removing tombstones, record at least
	// that. After the log was copied, the cleaner restarts at 0, and all topics would otherwise wait for the slowest
	// one.
	n.noteMetRaise(v)
	if n.current.MetRaise == v.LastRaise {
		p.Compacted = p.Compacted.Max(v.Tombstones)
	}
	n.setCompacted(p.Compacted)

	receiving := n.replaced.set || repair != nil || transferring
	// The removal of aborted batches counts only if none can come back, and if the cleaner could recognize them all.
	if !receiving && !n.Outdated(v) {
		n.current.Purged = max(n.current.Purged, p.Purged)
	}
}

// TakeReplaced returns and clears the cap that recently copied entries put on the node's compaction progress. The cap
// exists because their sender may have compacted less than this node. The caller must pass the cap to the cleaner, with
// [Tracker.Replaced], before it writes these entries and before the next [Node.NoteProgress].
func (n *Node) TakeReplaced() Ceiling {
	c := n.replaced
	n.replaced = Ceiling{}
	return c
}

// setCompacted sets how far each topic is compacted. A decrease means that old records may come back into the log. It
// is counted, so that [Source.Confirm] can tell that entries read in the meantime must not be sent to another node.
func (n *Node) setCompacted(c PerTopic) {
	if !c.Covers(n.current.Compacted) {
		n.current.setbacks++
	}
	n.current.Compacted = c
}

// lowerCompacted caps the node's compaction progress at limit, because the log receives entries from a node that has
// compacted only that far. It also keeps the cap in n.replaced, to be passed on to the cleaner.
func (n *Node) lowerCompacted(limit PerTopic) {
	n.setCompacted(n.current.Compacted.Min(limit))
	n.replaced = n.replaced.with(limit)
}

// Behind reports whether the node has yet to compact up to the cluster's latest limit for removing tombstones. If so,
// it may still have an old value of a key whose tombstone other nodes have already removed.
func (n *Node) Behind(v View) bool {
	// v.LastRaise is the version of that limit, and MetRaise is the last version that was recorded as reached.
	return n.current.MetRaise < v.LastRaise && !n.meetsNewRaise(v)
}

// meetsNewRaise reports whether compaction has newly reached the cluster's latest limit for removing tombstones.
// v.LastRaise is the version of that limit, and MetRaise is the last version that was recorded as reached.
func (n *Node) meetsNewRaise(v View) bool {
	return n.current.MetRaise < v.LastRaise && n.current.Compacted.Covers(v.Tombstones)
}

// noteMetRaise records that compaction has reached the cluster's latest limit for removing tombstones, if it has.
// v.LastRaise is the version of that limit.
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
	// Either the cleaner's progress has changed since the last save, or v has new limits to record.
	return n.current.Progress != n.saving.Progress || n.stateToSave(v, durableIndex) != n.current
}

// stateToSave returns the cleaning state to write to disk next. The cleaner may use a new permission in v only after
// the node has saved it, so the result includes these permissions. The log is synced up to durableIndex.
func (n *Node) stateToSave(v View, durableIndex uint64) State {
	s := n.current
	if n.meetsNewRaise(v) {
		s.MetRaise = v.LastRaise // compaction has reached this version of the limit for removing tombstones
	}
	s.UsedRaise = max(s.UsedRaise, v.LastRaise) // tombstones may be removed under this version of the limit
	// Batches in tiered storage may be removed locally, but only once the entry that announces their upload is synced.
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

// BeginReset returns the cleaning state to save when the node discards its log in order to copy it from other nodes.
// The new log will begin after baseIndex, and the old one is synced up to durableIndex. Pass the result to
// [Node.FinishSave] when the write is durable.
func (n *Node) BeginReset(v View, durableIndex, baseIndex uint64) State {
	n.current = n.stateToSave(v, durableIndex)
	n.lowerCompacted(NewPerTopic(baseIndex))            // the entries to come may not be compacted
	n.current.setbacks++                                // invalidates entries that are being read for other nodes
	n.current.MetRaise = 0                              // the new log has reached no limit for removing tombstones
	n.current.Purged = max(n.current.Purged, baseIndex) // it has no batches up to there, so no aborted ones either
	n.saving = n.current
	return n.saving
}

// FinishSave records that a state has become durable. Saves must finish in the order in which they began.
func (n *Node) FinishSave(s State) { n.durable = s }

// Rejoin resets the index up to which the log is promised to be free of aborted batches. Call it when the node rejoins
// the cluster under a new Raft identity, and is about to receive all entries again.
func (n *Node) Rejoin() { n.current.Purged = 0 }

// ResumeAlone caps the cleaning progress at the end of the log, lastIndex, when a cluster's only voter starts. A crash
// may have lost later entries, and no other node can supply them. The caller may treat the returned state as saved,
// because the next start would compute the same one.
//
// It returns false if lost entries had announced uploads to tiered storage. The node may have removed its own copies of
// the uploaded batches, and would no longer know where to find them.
func (n *Node) ResumeAlone(lastIndex uint64) (durable State, ok bool) {
	s := &n.current
	if lastIndex < s.Tiered {
		return State{}, false
	}
	if s.Compacted.Highest() > lastIndex {
		n.lowerCompacted(NewPerTopic(lastIndex))
	}
	// These fields are entry indexes too, so they must not point beyond the log.
	s.UsedRaise = min(s.UsedRaise, lastIndex)
	s.MetRaise = min(s.MetRaise, lastIndex)
	s.Purged = min(s.Purged, lastIndex)
	durable = n.durable
	durable.Purged = s.Purged
	return durable, true
}
