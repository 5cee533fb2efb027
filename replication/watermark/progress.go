package watermark

// Compacted says how far a log is compacted: none of its records has a later record of the same key up to Index, in the topics that were
// compacted in Epoch. That is a statement about each record by itself, so a mix of logs has the lowest value of its parts.
type Compacted struct {
	Index uint64
	Epoch uint64 // see Limits.Epoch
}

// In returns how far the log is known to be compacted in an epoch.
func (c Compacted) In(epoch uint64) uint64 {
	if c.Epoch != epoch {
		return 0
	}
	return c.Index
}

// Removable returns the index up to which this log may lose its tombstones, given the result of [View.PermittedTombstones] in the same
// epoch. The cluster has not waited for a node that was away, so that node may still have the records that the tombstones delete.
func (c Compacted) Removable(permitted uint64) uint64 { return min(c.Index, permitted) }

// Progress says how far a node has cleaned its log. The zero value is true of every log.
type Progress struct {
	Compacted Compacted
	// Purged is an index up to which the log has no batch of an aborted or an open transaction.
	Purged uint64
}

// Tracker records the progress of a cleaner. The cleaner runs at the same time as repairs, which can bring back records that it has
// removed, so the tracker discards the results of work that a repair has overtaken.
type Tracker struct {
	progress     Progress
	replacedFrom uint64 // the lowest argument of Replaced since BeginCompaction, or 0
	replacements uint64 // number of calls of Replaced
}

// NewTracker returns the tracker of a log that is compacted this far.
func NewTracker(done Compacted) Tracker { return Tracker{progress: Progress{Compacted: done}} }

// Progress returns the present progress.
func (t *Tracker) Progress() Progress { return t.progress }

// Replaced records that the log must be compacted again from an index on, and purged again from its beginning: see [Node.TakeReplaced].
func (t *Tracker) Replaced(index uint64) {
	index = max(index, 1)
	t.progress.Compacted.Index = min(t.progress.Compacted.Index, index-1)
	t.progress.Purged = 0
	t.replacements++
	if t.replacedFrom == 0 || index < t.replacedFrom {
		t.replacedFrom = index
	}
}

// BeginCompaction must be called before a compaction looks at the log. It returns the index from which on the results of earlier
// compactions no longer hold, or 0 if they all do.
func (t *Tracker) BeginCompaction() (replacedFrom uint64) {
	replacedFrom = t.replacedFrom
	t.replacedFrom = 0
	return replacedFrom
}

// FinishCompaction records the result of a compaction, except for the entries that were replaced since [Tracker.BeginCompaction].
func (t *Tracker) FinishCompaction(done Compacted) {
	if t.replacedFrom > 0 {
		done.Index = min(done.Index, t.replacedFrom-1)
	}
	t.progress.Compacted = done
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
