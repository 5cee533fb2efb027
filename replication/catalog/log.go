package catalog

import (
	"fmt"
	"math"
)

// Type bytes of metadata entries in the log.
var (
	controlPart  = defineControl(0x12) // part of a checkpoint
	controlLevel = defineControl(0x15) // raises the format level
)

// logTable is the part of the catalog that tracks which entries have been added and committed, and the log's Raft term,
// format level and newest checkpoint.
type logTable struct {
	waiters *waiters // the goroutines that wait for new records

	next            uint64 // index of the next entry
	applied         uint64 // index of the last committed one
	sinceCheckpoint int64  // bytes of the entries after the newest complete checkpoint
	// boundaries has the indexes of the uncommitted entries that do more than append batches, such as creating a topic.
	// All parts of the catalog must commit such an entry before any part commits a later one.
	boundaries queue[uint64]
	state      versioned[logState] // the term, level and checkpoint: as committed, and after each uncommitted change
}

// logState describes the log after one entry: its Raft term, its format level, and the progress of checkpoints. A
// checkpoint is a snapshot of the catalog (the metadata), written to the log as several entries, called parts.
type logState struct {
	term      uint64
	level     Level
	complete  bool   // the catalog has read the log from its beginning, or a whole checkpoint
	keep      uint64 // index of the first entry that is needed to rebuild the catalog
	firstPart uint64 // index of the first part of the unfinished checkpoint; 0 if there is none
	parts     uint64 // number of its parts
}

// reset empties the table, for a log that begins at the given position. from.complete says that no earlier entry is
// missing. The log then starts at the first format level (like Kafka's metadata.version). Otherwise the level stays
// unknown until an entry declares it.
func (t *logTable) reset(from *origin) {
	*t = logTable{waiters: t.waiters, next: from.Index + 1, applied: from.Index}
	t.state.committed = logState{term: from.Term, complete: from.complete, keep: t.next}
	if from.complete {
		t.state.committed.level = FirstLevel
	}
}

// add counts a log entry, and records whether it begins a Raft term, raises the format level (like Kafka's
// metadata.version), or is a part of a checkpoint (a snapshot of the catalog).
func (t *logTable) add(e *entry) error {
	t.next++
	t.sinceCheckpoint += int64(len(e.Body))
	before := t.state.latest()
	// The catalog's other tables receive e next. Tell them whether the catalog is still being loaded from a checkpoint,
	// and whether e is the first entry of its term.
	e.loading = !before.complete
	e.beginsTerm = e.Term > before.term
	if e.beginsTerm {
		t.state.change(e).term = e.Term
	}
	switch e.control {
	case controlLevel:
		if len(e.Body) != 2 {
			return fmt.Errorf("%w: format level", ErrMalformed)
		}
		s := t.state.change(e)
		s.level = max(s.level, LevelIn(e.Body))
	case controlPart:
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
		s.firstPart, s.parts = e.Index, 0
	}
	if e.part.number != s.parts { // a part is missing
		s.firstPart = 0 // ignore the rest of this checkpoint
	}
	s.parts++
	// inSequence: all earlier parts have arrived. completes: the catalog was still loading, and this part ends that.
	e.inSequence = s.firstPart != 0
	if e.inSequence && e.part.last {
		e.completes = e.loading
		s.complete = true
		s.keep, s.firstPart = s.firstPart, 0 // the log must keep the entries from the first part on
		t.sinceCheckpoint = 0
	}
}

// commit records that the log entries up to index are committed. If the catalog thereby finishes loading, it wakes all
// waiting readers.
func (t *logTable) commit(index uint64) {
	t.applied = max(t.applied, min(index, t.next-1))
	// t.boundaries has the indexes of the uncommitted entries that do more than append batches. Drop those now
	// committed.
	for t.boundaries.len() > 0 && *t.boundaries.front() <= index {
		t.boundaries.popFirst()
	}
	wasComplete := t.complete()
	t.state.commit(index)
	if t.complete() && !wasComplete {
		t.waiters.wakeAll() // some may wait for partitions that do not exist
	}
}

// truncate forgets the uncommitted entries from index on, and removes them from the list of pending metadata changes.
func (t *logTable) truncate(index uint64) {
	t.next = min(t.next, index)
	// A boundary is an uncommitted entry that does more than append batches.
	for t.hasBoundaryFrom(index) {
		t.boundaries.popLast()
	}
	t.state.truncate(index)
}

// checkpoint writes the log's format level (like Kafka's metadata.version) to the next part of a metadata snapshot.
func (t *logTable) checkpoint(d *checkpointDraft) { d.level = t.state.latest().level }

// checkpointBytes returns 0, because this table adds only one fixed field to a metadata snapshot.
func (t *logTable) checkpointBytes() int { return 0 }

// complete reports whether the committed catalog is fully loaded: see [Reader.Complete].
func (t *logTable) complete() bool { return t.state.committed.complete }

// nextBoundary returns the index of the first uncommitted entry that does more than append batches, for example one
// that creates a topic, or math.MaxUint64. The catalog's tables (topics, producers and so on) read each other. So all
// of them must commit such an entry before any of them commits a later one.
func (t *logTable) nextBoundary() uint64 {
	if t.boundaries.len() == 0 {
		return math.MaxUint64
	}
	return *t.boundaries.front()
}

// hasBoundaryFrom reports whether an uncommitted entry at or after index has an effect other than appending batches.
func (t *logTable) hasBoundaryFrom(index uint64) bool {
	return t.boundaries.len() > 0 && *t.boundaries.back() >= index
}

// Keep returns the index of the first entry that the log must keep so that the catalog can be rebuilt: the beginning of
// the newest complete, committed checkpoint, or else of the log.
func (c *Catalog) Keep() uint64 { return c.log.state.committed.keep }

// NewestKeep returns the index from which the log must be kept so that the metadata can be rebuilt. That is the start
// of the newest complete checkpoint (a metadata snapshot) or, without one, of the log. Unlike [Catalog.Keep], it also
// counts a checkpoint that is not committed yet.
func (c *Catalog) NewestKeep() uint64 { return c.log.state.latest().keep }

// BytesSinceCheckpoint returns how many bytes of entries were added after the newest complete checkpoint.
func (c *Catalog) BytesSinceCheckpoint() int64 { return c.log.sinceCheckpoint }

// Complete reports whether the catalog is fully loaded. If the beginning of the log has been removed, the catalog knows
// only some of the topics until it has applied a whole checkpoint. A node needs a complete catalog to lead.
func (r *Reader) Complete() bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.log.complete()
}

// Applied returns the index of the last entry whose effects readers see.
func (r *Reader) Applied() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.log.applied
}

// Term returns the term of the last committed entry.
func (r *Reader) Term() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.log.state.committed.term
}
