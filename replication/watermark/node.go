package watermark

import "github.com/zue-log/zue/replication/planted"

// State records how far a node's own files have been cleaned. The node saves it on disk.
//
// From time to time, the leader raises the limit up to which all nodes may remove tombstones. For example, entry 900
// may say "tombstones up to entry 500 may go". The index of that entry, here 900, is the limit's version.
type State struct {
	// Progress says how far the log is compacted and free of aborted batches. It may understate both. Once
	// AbortsPurgedUpTo is saved, the log never again accepts an aborted batch up to that index.
	Progress
	// UsedLimitVersion is the newest version under which tombstones may have been removed from the files, either by
	// this node or by a node from which it copied its log.
	UsedLimitVersion uint64
	// MetLimitVersion is the newest version that compaction has caught up with: 900 once the log is compacted up to
	// 500. Unlike CompactedUpTo, it does not fall when a damaged segment is repaired. A node that copies the whole log
	// inherits it.
	MetLimitVersion uint64
	// TieredUpTo is an entry index. If an entry up to there has announced an upload to tiered storage, the uploaded
	// batches may be gone from the files.
	TieredUpTo uint64
	// CleanedAsOf matters for segments copied from another node. That node may have removed a key's old value because
	// of a new value in a later entry. Until this log reaches the entry CleanedAsOf, it may have neither value.
	CleanedAsOf uint64

	progressSetbacks uint64 // counts how often CompactedUpTo has fallen or the log was emptied; it is not saved
}

// BootstrapState returns the cleaning state for the first node of a cluster that is formed from an existing log, as in
// a restore. The log must have no aborted batches up to v.AbortsForgottenUpTo, because their transactions are no longer
// known.
//
// The compaction progress is zero, so the node compacts the whole log again. Earlier compactions ignored records below
// the log start offsets, and a restore to an earlier time can make these records readable again.
func BootstrapState(v View) State {
	// The log may lack the local copies of all batches whose upload to tiered storage it has recorded.
	return State{Progress: Progress{AbortsPurgedUpTo: v.AbortsForgottenUpTo}, TieredUpTo: v.LastUploadIndex}
}

// ForBackup returns the part of the state that a backup must include: how far aborted and tiered batches have been
// removed from the files.
func (s State) ForBackup() State {
	return State{Progress: Progress{AbortsPurgedUpTo: s.AbortsPurgedUpTo}, TieredUpTo: s.TieredUpTo}
}

// MayDropTiered reports whether the node may remove its local copy of batches that were uploaded to tiered storage.
// index is the log entry that has recorded the upload. The node's saved state permits this up to the entry
// s.TieredUpTo.
func (s State) MayDropTiered(index uint64) bool { return index <= s.TieredUpTo }

// Node tracks how far one node has got with removing obsolete records from its log. From that, it decides whether the
// node can copy segments to or from another node without bringing deleted records back.
type Node struct {
	current State // the progress in memory, which the next save writes to disk
	saving  State // what the latest save is writing, or has written
	durable State // what the node would start with after a crash
	// Entries that were copied from another node may be less compacted than this node's own. pendingCeiling says how
	// far they are compacted. It is kept until the cleaner is told, which must then compact again from there.
	pendingCeiling Ceiling
	replaced       replacedPrefix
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
	return Progress{
		CompactedUpTo:    n.current.CompactedUpTo.Min(n.durable.CompactedUpTo),
		AbortsPurgedUpTo: n.durable.AbortsPurgedUpTo,
	}
}

// NoteProgress records p, the cleaner's report of how far it has compacted the log and removed aborted batches.
//
// Entries copied from other nodes can bring back records that the cleaner has removed, so p does not count in full
// while the node receives any. That happens during the repair of a damaged segment (repair is not nil), and while the
// node copies the whole log (transferring is true).
func (n *Node) NoteProgress(v View, p Progress, repair *Repair, transferring bool) {
	n.noteCompacted(v, p.CompactedUpTo, repair)
	receivingCopies := n.pendingCeiling.isSet || repair != nil || transferring
	// The cleaner may also have missed aborted batches if the metadata no longer lists their transactions.
	if !receivingCopies && !n.HasForgottenAborts(v) {
		n.current.AbortsPurgedUpTo = max(n.current.AbortsPurgedUpTo, p.AbortsPurgedUpTo)
	}
}

// noteCompacted records how far the cleaner says it has compacted each topic, with two corrections for what the cleaner
// may not know. repair is the running repair of a damaged segment, or nil.
func (n *Node) noteCompacted(v View, compacted PerTopic, repair *Repair) {
	// Too high: entries that were copied from other nodes are compacted only as far as those nodes had got.
	compacted = n.pendingCeiling.clamp(compacted)
	if repair != nil {
		planted.Rare("cleaner: reports its progress during a repair") // marks a case that the simulator must reach
		compacted = repair.compactionCeiling.clamp(compacted)
	}
	// Too low: after the whole log was copied, the cleaner counts from 0 again, and all topics would wait for the
	// slowest. But the log may be known to be compacted up to the cluster's limit for removing tombstones.
	n.noteMetLimit(v)
	if compactedUpToLimit := n.current.MetLimitVersion == v.TombstoneLimitVersion; compactedUpToLimit {
		compacted = compacted.Max(v.TombstoneLimit)
	}
	n.setCompacted(compacted)
}

// TakeCompactionCeiling returns the point to which the cleaner's compaction progress must be set back, and clears it.
// For example, this node has compacted up to entry 900, and copies entries from a node that has reached only 500. It
// must then compact again from 500. The caller must pass the result to the cleaner, with [Tracker.NoteEntriesReplaced],
// before it writes the copied entries and before the next [Node.NoteProgress].
func (n *Node) TakeCompactionCeiling() Ceiling {
	c := n.pendingCeiling
	n.pendingCeiling = Ceiling{}
	return c
}

// setCompacted sets how far each topic is compacted, and counts each decrease. A decrease means that removed records
// may come back into the log, so [Source.ConfirmAfterRead] refuses to send entries that were read during one.
func (n *Node) setCompacted(c PerTopic) {
	if !c.AllAtLeast(n.current.CompactedUpTo) {
		n.current.progressSetbacks++
	}
	n.current.CompactedUpTo = c
}

// lowerCompacted caps the node's compaction progress at limit, because the log receives entries from a node that has
// compacted only that far. It also keeps the cap in n.pendingCeiling, to be passed on to the cleaner.
func (n *Node) lowerCompacted(limit PerTopic) {
	n.setCompacted(n.current.CompactedUpTo.Min(limit))
	n.pendingCeiling = n.pendingCeiling.loweredTo(limit)
}

// BehindTombstoneLimit reports whether the node has yet to compact up to the cluster's latest limit for removing
// tombstones. If so, it may still have an old value of a key whose tombstone other nodes have already removed.
func (n *Node) BehindTombstoneLimit(v View) bool {
	return n.current.MetLimitVersion < v.TombstoneLimitVersion && !n.meetsNewLimit(v)
}

// meetsNewLimit reports whether this node has compacted up to the cluster's latest limit for removing tombstones, but
// has not recorded that in MetLimitVersion yet.
func (n *Node) meetsNewLimit(v View) bool {
	return n.current.MetLimitVersion < v.TombstoneLimitVersion && n.current.CompactedUpTo.AllAtLeast(v.TombstoneLimit)
}

// noteMetLimit records the version of the cluster's limit for removing tombstones, if this node has compacted up to
// that limit.
func (n *Node) noteMetLimit(v View) {
	if n.meetsNewLimit(v) {
		n.current.MetLimitVersion = v.TombstoneLimitVersion
	}
}

// HasForgottenAborts reports whether the log may have batches of aborted transactions that the catalog has already
// forgotten. They would look committed, so the node must not continue with this log.
func (n *Node) HasForgottenAborts(v View) bool {
	return v.ForgotAbortsAfter(n.current.AbortsPurgedUpTo)
}

// NeedsSave reports whether the node should write its state file, because its cleaning state has changed in a way that
// the cleaner or the leader is waiting for. The log's entries are durable up to durableIndex.
func (n *Node) NeedsSave(v View, durableIndex uint64) bool {
	progressChanged := n.current.Progress != n.saving.Progress       // since the most recent save
	limitsChangeState := n.stateToSave(v, durableIndex) != n.current // v has the cluster's latest cleaning limits
	return progressChanged || limitsChangeState
}

// stateToSave returns the cleaning state to write to disk next. v has the leader's latest permissions to remove
// records. The cleaner may use a permission only after this node has saved it, so the result includes them. The log is
// synced up to durableIndex.
func (n *Node) stateToSave(v View, durableIndex uint64) State {
	s := n.current
	if n.meetsNewLimit(v) {
		s.MetLimitVersion = v.TombstoneLimitVersion // this node has compacted up to the tombstone limit
	}
	// Once this is saved, the node may start to remove tombstones up to that limit.
	s.UsedLimitVersion = max(s.UsedLimitVersion, v.TombstoneLimitVersion)
	// Batches in tiered storage may be removed locally, but only once the entry that announces their upload is synced.
	s.TieredUpTo = max(s.TieredUpTo, min(v.LastUploadIndex, durableIndex))
	return s
}

// BeginSave returns the state to write to the node's state file. The log's entries are durable up to durableIndex. Pass
// the result to [Node.FinishSave] when the write is durable.
func (n *Node) BeginSave(v View, durableIndex uint64) State {
	n.current = n.stateToSave(v, durableIndex)
	n.saving = n.current
	return n.saving
}

// BeginReset is called when the node discards its log in order to copy it from other nodes. It adjusts the node's
// cleaning progress to the new, empty log, and returns the state to save. The new log will begin after baseIndex, and
// the old one is synced up to durableIndex. Pass the result to [Node.FinishSave] when it is on disk.
func (n *Node) BeginReset(v View, durableIndex, baseIndex uint64) State {
	n.current = n.stateToSave(v, durableIndex)
	// The entries that will be copied may not be compacted.
	n.lowerCompacted(NewPerTopic(baseIndex))
	// If old entries are being read for another node right now, the changed counter marks them as invalid.
	n.current.progressSetbacks++
	// The node can no longer claim to have compacted as far as the leader has required.
	n.current.MetLimitVersion = 0
	n.replaced = replacedPrefix{}
	// Up to baseIndex, the new log has no batches at all, and so no aborted ones.
	n.current.AbortsPurgedUpTo = max(n.current.AbortsPurgedUpTo, baseIndex)
	n.saving = n.current
	return n.saving
}

// FinishSave records that a state has become durable. Saves must finish in the order in which they began.
func (n *Node) FinishSave(s State) { n.durable = s }

// Rejoin resets the index up to which the log is promised to be free of aborted batches. Call it when the node rejoins
// the cluster under a new Raft identity, and is about to receive all entries again.
func (n *Node) Rejoin() { n.current.AbortsPurgedUpTo = 0 }

// ResumeAsOnlyVoter caps the cleaning progress at the end of the log, lastIndex, when a cluster's only voter starts. A
// crash may have lost later entries, and no other node can supply them. The caller may treat the returned state as
// saved, because the next start would compute the same one.
//
// It returns false if lost entries had announced uploads to tiered storage. The node may have removed its own copies of
// the uploaded batches, and would no longer know where to find them.
func (n *Node) ResumeAsOnlyVoter(lastIndex uint64) (durable State, ok bool) {
	s := &n.current
	if lastIndex < s.TieredUpTo {
		return State{}, false
	}
	if s.CompactedUpTo.Highest() > lastIndex {
		n.lowerCompacted(NewPerTopic(lastIndex))
	}
	// These fields are entry indexes too, so they must not point beyond the log.
	s.UsedLimitVersion = min(s.UsedLimitVersion, lastIndex)
	s.MetLimitVersion = min(s.MetLimitVersion, lastIndex)
	s.AbortsPurgedUpTo = min(s.AbortsPurgedUpTo, lastIndex)
	durable = n.durable
	durable.AbortsPurgedUpTo = s.AbortsPurgedUpTo
	return durable, true
}
