package watermark

// Progress says how far a node has cleaned its log. The zero value is true of every log.
type Progress struct {
	// Compacted has an index for each topic: none of the topic's records has a later record of the same key up to there. That is a statement
	// about each record by itself, so a mix of logs has the lowest value of its parts. [Topic] has the rules for changes of cleanup.policy.
	Compacted PerTopic
	// Purged is an index up to which the log has no batch of an aborted or an open transaction.
	Purged uint64
}

// Ceiling is the highest value of [Progress.Compacted] that is true of entries from other nodes. The zero value means that there are none.
type Ceiling struct {
	set       bool
	compacted PerTopic
}

// NewCeiling returns the ceiling for entries that are compacted this far.
func NewCeiling(compacted PerTopic) Ceiling { return Ceiling{true, compacted} }

// limit returns p, lowered to the ceiling.
func (c Ceiling) limit(p PerTopic) PerTopic {
	if !c.set {
		return p
	}
	return p.Min(c.compacted)
}

// with returns the ceiling for these entries together with others that are compacted this far.
func (c Ceiling) with(compacted PerTopic) Ceiling { return NewCeiling(c.limit(compacted)) }

// Tracker records the progress of a cleaner. The cleaner runs at the same time as repairs, which can bring back records that it has
// removed, so the tracker discards the results of work that a repair has overtaken.
type Tracker struct {
	progress     Progress
	replaced     Ceiling // of the calls of Replaced since BeginCompaction
	replacements uint64  // number of calls of Replaced
}

// NewTracker returns the tracker of a log that is compacted this far.
func NewTracker(done PerTopic) Tracker { return Tracker{progress: Progress{Compacted: done}} }

// Progress returns the present progress.
func (t *Tracker) Progress() Progress { return t.progress }

// Replaced records that the log must be compacted again from a ceiling on, and purged again from its beginning: see [Node.TakeReplaced].
// The zero ceiling has no effect.
func (t *Tracker) Replaced(c Ceiling) {
	if !c.set {
		return
	}
	t.progress = Progress{Compacted: c.limit(t.progress.Compacted)}
	t.replaced = t.replaced.with(c.compacted)
	t.replacements++
}

// BeginCompaction must be called before a compaction looks at the log. It reports whether entries were replaced since the last call.
// Then only [Tracker.Progress] says which results of earlier compactions still hold.
func (t *Tracker) BeginCompaction() (replaced bool) {
	replaced = t.replaced.set
	t.replaced = Ceiling{}
	return replaced
}

// FinishCompaction records the result of a compaction, except for the entries that were replaced since [Tracker.BeginCompaction].
func (t *Tracker) FinishCompaction(done PerTopic) {
	t.progress.Compacted = t.progress.Compacted.Max(t.replaced.limit(done))
}

// Purge is a pass of the cleaner that removes aborted batches.
type Purge struct {
	Index        uint64 // up to which it has come
	replacements uint64 // of the tracker when it began
}

// BeginPurge returns a pass that continues at [Progress.Purged].
func (t *Tracker) BeginPurge() Purge { return Purge{t.progress.Purged, t.replacements} }

// AdvancePurge records how far a pass has come. If entries were replaced since the pass began, it records nothing, and returns false.
func (t *Tracker) AdvancePurge(p Purge) bool {
	if p.replacements != t.replacements {
		return false
	}
	t.progress.Purged = p.Index
	return true
}
