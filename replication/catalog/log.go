package catalog

import (
	"fmt"
	"math"
)

var (
	controlPart  = defineControl(0x12) // part of a checkpoint
	controlLevel = defineControl(0x15) // raises the format level
)

// logTable knows how far the catalog has come, and the log's term, format level and newest checkpoint.
type logTable struct {
	waiters *waiters

	next       uint64        // index of the next entry
	applied    uint64        // index of the last committed one
	grown      int64         // see Catalog.Grown
	boundaries queue[uint64] // indexes of the uncommitted entries with entry.boundary
	state      versioned[logState]
}

type logState struct {
	term      uint64
	level     Level
	complete  bool
	keep      uint64 // see Catalog.Keep
	firstPart uint64 // index of the first part of the unfinished checkpoint; 0 if there is none
	parts     uint64 // number of its parts
}

func (t *logTable) reset(from *origin) {
	*t = logTable{waiters: t.waiters, next: from.Index + 1, applied: from.Index}
	t.state.committed = logState{term: from.Term, complete: from.complete, keep: t.next}
	if from.complete {
		t.state.committed.level = FirstLevel
	}
}

func (t *logTable) add(e *entry) error {
	t.next++
	t.grown += int64(len(e.Body))
	before := t.state.added()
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

func (t *logTable) addPart(e *entry) {
	s := t.state.change(e)
	s.level = max(s.level, e.part.level) // Refound may have raised it
	if e.beginsCheckpoint() {
		s.firstPart, s.parts = e.Index, 0
	}
	if e.part.number != s.parts { // a part is missing
		s.firstPart = 0
	}
	s.parts++
	e.inSequence = s.firstPart != 0
	if e.inSequence && e.part.last {
		e.completes = e.loading
		s.complete = true
		s.keep, s.firstPart = s.firstPart, 0
		t.grown = 0
	}
}

func (t *logTable) commit(index uint64) {
	t.applied = max(t.applied, min(index, t.next-1))
	for t.boundaries.len() > 0 && *t.boundaries.front() <= index {
		t.boundaries.popFirst()
	}
	wasComplete := t.complete()
	t.state.commit(index)
	if t.complete() && !wasComplete {
		t.waiters.wakeAll() // some may wait for partitions that do not exist
	}
}

func (t *logTable) truncate(index uint64) {
	t.next = min(t.next, index)
	for t.hasBoundaryFrom(index) {
		t.boundaries.popLast()
	}
	t.state.truncate(index)
}

func (t *logTable) checkpoint(d *draft) { d.level = t.state.added().level }

func (t *logTable) checkpointBytes() int { return 0 }

// complete reports whether the catalog is complete for readers.
func (t *logTable) complete() bool { return t.state.committed.complete }

// nextBoundary returns the index of the first uncommitted boundary, or math.MaxUint64.
func (t *logTable) nextBoundary() uint64 {
	if t.boundaries.len() == 0 {
		return math.MaxUint64
	}
	return *t.boundaries.front()
}

func (t *logTable) hasBoundaryFrom(index uint64) bool {
	return t.boundaries.len() > 0 && *t.boundaries.back() >= index
}

// Keep returns the index of the first entry from which the catalog can be built again: the beginning of the newest
// complete checkpoint that was applied, or of the log.
func (c *Catalog) Keep() uint64 { return c.log.state.committed.keep }

// NewestKeep returns what [Catalog.Keep] will be when all added entries are committed.
func (c *Catalog) NewestKeep() uint64 { return c.log.state.added().keep }

// Grown returns how many bytes of entries were added after the newest complete checkpoint.
func (c *Catalog) Grown() int64 { return c.log.grown }

// Complete reports whether the catalog knows all topics and partitions. Otherwise the log has lost its beginning, and
// its next complete checkpoint was not applied yet. Until then, the catalog has only some of the topics. A node needs a
// complete catalog to lead.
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
