package watermark

// Progress says how far a node has cleaned its log. The zero value claims no progress, so it is always safe.
type Progress struct {
	// CompactedUpTo has the entry index up to which each topic is compacted: if an entry up to there overwrites or
	// deletes a key, the key's older records are gone. A log made of segments from several nodes has the lowest of
	// their values. [Topic] has the rules for changes of cleanup.policy.
	CompactedUpTo PerTopic
	// AbortsPurgedUpTo is an index up to which the log has no batch of an aborted or an open transaction.
	AbortsPurgedUpTo uint64
}

// Ceiling caps a node's compaction progress after it has copied entries from other nodes, which may have compacted
// less. The zero value means that no entries were copied, and caps nothing.
type Ceiling struct {
	isSet         bool
	compactedUpTo PerTopic
}

// NewCeiling returns the cap on a node's compaction progress after it has copied entries that are compacted only this
// far.
func NewCeiling(compacted PerTopic) Ceiling { return Ceiling{isSet: true, compactedUpTo: compacted} }

// clamp caps each topic's compaction progress in p at the ceiling, if one is set. A node has a ceiling after it has
// copied entries from another node, which may have compacted less.
func (c Ceiling) clamp(p PerTopic) PerTopic {
	if !c.isSet {
		return p
	}
	return p.Min(c.compactedUpTo)
}

// loweredTo returns the lower of c and compacted for each topic. A node that copies entries from others can count its
// log as compacted only as far as the least compacted copy. c is that limit so far, and compacted describes one more
// copy.
func (c Ceiling) loweredTo(compacted PerTopic) Ceiling { return NewCeiling(c.clamp(compacted)) }

// Tracker records the progress of a cleaner. The cleaner runs at the same time as repairs, which can bring back records
// that it has removed, so the tracker discards results that a repair has invalidated.
type Tracker struct {
	progress      Progress
	repairCeiling Ceiling // how far the entries that were repaired during the current compaction are compacted
	replacements  uint64  // number of calls of NoteEntriesReplaced
}

// NewTracker returns the tracker of a log that is compacted this far.
func NewTracker(done PerTopic) Tracker { return Tracker{progress: Progress{CompactedUpTo: done}} }

// Progress returns the present progress.
func (t *Tracker) Progress() Progress { return t.progress }

// NoteEntriesReplaced sets the cleaner's progress back after a repair has copied entries from another node, because the
// copies may contain records that this node had already removed. c says how far the other node had compacted them, so
// compaction resumes there. The removal of aborted batches starts over at the beginning of the log. A zero c has no
// effect.
func (t *Tracker) NoteEntriesReplaced(c Ceiling) {
	if !c.isSet {
		return
	}
	t.progress = Progress{CompactedUpTo: c.clamp(t.progress.CompactedUpTo)}
	t.repairCeiling = t.repairCeiling.loweredTo(c.compactedUpTo)
	t.replacements++
}

// BeginCompaction must be called before a compaction reads the log. It reports whether entries were replaced with
// another node's copies since the last call. Such copies can bring back old records, so the caller must then discard
// what it remembers of earlier compactions, and continue from [Tracker.Progress].
func (t *Tracker) BeginCompaction() (replaced bool) {
	replaced = t.repairCeiling.isSet
	t.repairCeiling = Ceiling{}
	return replaced
}

// FinishCompaction records the entry index up to which a compaction has compacted each topic. If entries were replaced
// with another node's copies in the meantime, the result counts only as far as that node had compacted them.
func (t *Tracker) FinishCompaction(done PerTopic) {
	t.progress.CompactedUpTo = t.progress.CompactedUpTo.Max(t.repairCeiling.clamp(done))
}

// Purge is a pass of the cleaner that removes aborted batches.
type Purge struct {
	Index uint64 // the entry index that the pass has reached
	// The Tracker counts each time that this node replaces log entries with copies from another node.
	// replacementsAtStart is the value of that counter when the pass began. If the counter has grown since, the pass's
	// progress is discarded, because the copies may have brought aborted batches back.
	replacementsAtStart uint64
}

// BeginPurge starts a pass that removes aborted batches, continuing at [Progress.AbortsPurgedUpTo].
func (t *Tracker) BeginPurge() Purge {
	return Purge{Index: t.progress.AbortsPurgedUpTo, replacementsAtStart: t.replacements}
}

// AdvancePurge records that the cleaner has removed all aborted batches up to entry p.Index. If a repair has copied
// entries from another node since p began, the copies may have brought such batches back. AdvancePurge then records
// nothing, and returns false.
func (t *Tracker) AdvancePurge(p Purge) bool {
	if p.replacementsAtStart != t.replacements {
		return false
	}
	t.progress.AbortsPurgedUpTo = p.Index
	return true
}
