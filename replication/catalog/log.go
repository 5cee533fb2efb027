package catalog

import (
	"fmt"
	"math"
)

// Type bytes of metadata entries in the log.
var (
	controlCheckpoint = defineControl(0x12) // part of a checkpoint
	controlLevel      = defineControl(0x15) // raises the format level
)

// logTable is the part of the catalog that tracks which entries have been added and committed, and the log's Raft term,
// format level and newest checkpoint.
type logTable struct {
	waiters *waiters // the goroutines that wait for new records

	nextIndex            uint64 // index of the next entry
	appliedIndex         uint64 // index of the last committed one
	bytesSinceCheckpoint int64  // bytes of the entries after the newest complete checkpoint
	// metadataChanges has the indexes of the uncommitted entries that do more than append batches, such as creating
	// a topic. All parts of the catalog must commit such an entry before any part commits a later one.
	metadataChanges queue[uint64]
	state           versioned[logState] // the term, level and checkpoint, both committed and uncommitted
	cursor          checkpointCursor    // how much of the current checkpoint this leader has written
}

// logState describes the log after one entry: its Raft term, its format level, and the progress of checkpoints. A
// checkpoint is a snapshot of the catalog (the metadata), written to the log as several entries, called parts.
type logState struct {
	term           uint64
	level          Level
	fullyLoaded    bool   // the catalog has read the log from its beginning, or a whole checkpoint
	keepFromIndex  uint64 // index of the first entry that is needed to rebuild the catalog
	firstPartIndex uint64 // index of the first part of the unfinished checkpoint; 0 if there is none
	parts          uint64 // number of its parts
}

// reset empties the table, for a log that begins at the given position. from.fullyLoaded says that no earlier entry is
// missing. The log then starts at the first format level (like Kafka's metadata.version). Otherwise the level stays
// unknown until an entry declares it.
func (t *logTable) reset(from *origin) {
	*t = logTable{waiters: t.waiters, nextIndex: from.Index + 1, appliedIndex: from.Index}
	t.state.committed = logState{term: from.Term, fullyLoaded: from.fullyLoaded, keepFromIndex: t.nextIndex}
	if from.fullyLoaded {
		t.state.committed.level = FirstLevel
	}
}

// add counts a log entry, and records whether it begins a Raft term, raises the format level (like Kafka's
// metadata.version), or is a part of a checkpoint (a snapshot of the catalog).
func (t *logTable) add(e *entry) error {
	t.nextIndex++
	t.bytesSinceCheckpoint += int64(len(e.Body))
	before := t.state.latest()
	// The catalog's other tables receive e next. Tell them whether the catalog is still being loaded from a checkpoint,
	// and whether e is the first entry of its term.
	e.catalogLoading = !before.fullyLoaded
	e.beginsTerm = e.Term > before.term
	if e.beginsTerm {
		t.state.change(e).term = e.Term
	}
	switch e.controlType {
	case controlLevel:
		if len(e.Body) != 2 {
			return fmt.Errorf("%w: format level", ErrMalformed)
		}
		s := t.state.change(e)
		s.level = max(s.level, LevelIn(e.Body))
	case controlCheckpoint:
		t.addPart(e)
	}
	return nil
}

// addPart tracks the progress of a checkpoint: a metadata snapshot that is split into numbered parts, of which e is
// one. Once all parts have arrived, the catalog is fully loaded, and can be rebuilt without the entries before the
// first part.
func (t *logTable) addPart(e *entry) {
	s := t.state.change(e)
	s.level = max(s.level, e.part.level) // a restore may have raised the format level
	if e.beginsCheckpoint() {
		s.firstPartIndex, s.parts = e.Index, 0
	}
	if e.part.number != s.parts { // a part is missing
		s.firstPartIndex = 0 // ignore the rest of this checkpoint
	}
	s.parts++
	e.sawAllEarlierParts = s.firstPartIndex != 0
	if e.sawAllEarlierParts && e.part.last {
		e.finishesLoading = e.catalogLoading
		s.fullyLoaded = true
		s.keepFromIndex = s.firstPartIndex
		s.firstPartIndex = 0 // no checkpoint is in progress
		t.bytesSinceCheckpoint = 0
	}
}

// commit records that the log entries up to index are committed. If the catalog thereby finishes loading, it wakes all
// waiting readers.
func (t *logTable) commit(index uint64) {
	t.appliedIndex = max(t.appliedIndex, min(index, t.nextIndex-1))
	for t.metadataChanges.len() > 0 && *t.metadataChanges.front() <= index {
		t.metadataChanges.popFirst()
	}
	wasLoading := !t.fullyLoaded()
	t.state.commit(index)
	if wasLoading && t.fullyLoaded() {
		t.waiters.wakeAll() // some may wait for partitions that do not exist
	}
}

// truncate forgets the uncommitted entries from index on, and removes them from the list of pending metadata changes.
func (t *logTable) truncate(index uint64) {
	t.nextIndex = min(t.nextIndex, index)
	for t.hasMetadataChangeFrom(index) {
		t.metadataChanges.popLast()
	}
	t.state.truncate(index)
}

// checkpoint writes the log's format level (like Kafka's metadata.version) to the next part of a metadata snapshot.
func (t *logTable) checkpoint(d *checkpointDraft) { d.level = t.state.latest().level }

// checkpointBytes returns 0, because this table adds only one fixed field to a metadata snapshot.
func (t *logTable) checkpointBytes() int { return 0 }

// fullyLoaded reports whether the committed catalog is fully loaded: see [Reader.FullyLoaded].
func (t *logTable) fullyLoaded() bool { return t.state.committed.fullyLoaded }

// nextMetadataChange returns the index of the first uncommitted entry that does more than append batches, for example
// one that creates a topic. It returns math.MaxUint64 if there is none.
func (t *logTable) nextMetadataChange() uint64 {
	if t.metadataChanges.len() == 0 {
		return math.MaxUint64
	}
	return *t.metadataChanges.front()
}

// hasMetadataChangeFrom reports whether an uncommitted entry at or after index does more than append batches.
func (t *logTable) hasMetadataChangeFrom(index uint64) bool {
	return t.metadataChanges.len() > 0 && *t.metadataChanges.back() >= index
}

// KeepFromIndex returns the index of the first entry that the log must keep so that the catalog can be rebuilt: the
// beginning of the newest complete, committed checkpoint, or else of the log.
func (c *Catalog) KeepFromIndex() uint64 { return c.log.state.committed.keepFromIndex }

// LatestKeepFromIndex returns the index from which the log must be kept so that the metadata can be rebuilt. That is
// the start of the newest complete checkpoint (a metadata snapshot) or, without one, of the log. Unlike
// [Catalog.KeepFromIndex], it also counts a checkpoint that is not committed yet.
func (c *Catalog) LatestKeepFromIndex() uint64 { return c.log.state.latest().keepFromIndex }

// BytesSinceCheckpoint returns how many bytes of entries were added after the newest complete checkpoint.
func (c *Catalog) BytesSinceCheckpoint() int64 { return c.log.bytesSinceCheckpoint }

// FullyLoaded reports whether the catalog is fully loaded. If the beginning of the log has been removed, the catalog
// knows only some of the topics until it has applied a whole checkpoint. A node needs a complete catalog to lead.
func (r *Reader) FullyLoaded() bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.log.fullyLoaded()
}

// AppliedIndex returns the index of the last entry whose effects readers see.
func (r *Reader) AppliedIndex() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.log.appliedIndex
}

// Term returns the term of the last committed entry.
func (r *Reader) Term() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.log.state.committed.term
}
