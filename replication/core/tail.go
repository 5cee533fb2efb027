package core

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// tail is the end of the log as raft sees it: the log on disk, followed by the entries in unfinished writes.
type tail struct {
	log     *storage.Log
	last    storage.Position // the end
	entries []placed         // in unfinished writes, in order of index
	writes  []*Write         // unfinished, in order
	bytes   int              // total size
	ends    []uint64         // the end offset at each tick of the last election timeout, oldest first
	catalog *catalog.Catalog
}

// placed is an entry with its place.
type placed struct {
	index, term uint64
	offset      uint64 // global offset of its first record
	end         uint64 // global offset after its last record
	write       *Write
}

// put appends an entry to the tail and to write w.
func (t *tail) put(w *Write, s storage.Entry) (placed, error) {
	p := placed{index: s.Index, term: s.Term, offset: t.last.Offset, end: t.last.Offset, write: w}
	if s.Kind == storage.KindBatches {
		table, err := batch.ParseTable(s.Body)
		if err != nil {
			return p, fmt.Errorf("entry %d: %w", s.Index, err)
		}
		p.end += uint64(table.Span())
	}
	if t.catalog.Next() == s.Index { // otherwise loadCatalog adds the entry later
		if err := t.catalog.Add(&s, p.offset); err != nil {
			return p, fmt.Errorf("entry %d: %w", s.Index, err)
		}
	}
	w.entries = append(w.entries, s)
	t.entries = append(t.entries, p)
	t.last = storage.Position{Index: s.Index, Term: s.Term, Offset: p.end}
	return p, nil
}

// truncate removes all entries from index on.
func (t *tail) truncate(index uint64) error {
	before, err := t.positionAfter(index - 1)
	if err != nil {
		return err
	}
	at, _ := t.find(index)
	t.entries, t.last = slices.Delete(t.entries, at, len(t.entries)), before
	if !planted.Bug("no catalog rollback") {
		t.catalog.Truncate(index)
	}
	return nil
}

// reset makes the log end at last, without unfinished writes.
func (t *tail) reset(last storage.Position) { t.last, t.entries = last, nil }

// find returns the position in t.entries that an entry has, or would have.
func (t *tail) find(index uint64) (int, bool) {
	return slices.BinarySearchFunc(t.entries, index, func(p placed, i uint64) int { return cmp.Compare(p.index, i) })
}

// positionAfter returns the place after an entry; its chain may be missing.
func (t *tail) positionAfter(index uint64) (storage.Position, error) {
	if index == t.last.Index {
		return t.last, nil
	}
	if at, ok := t.find(index); ok {
		p := t.entries[at]
		return storage.Position{Index: p.index, Term: p.term, Offset: p.end}, nil
	}
	p, err := t.log.PositionAfter(index)
	if err != nil {
		err = fmt.Errorf("find the end of entry %d: %w", index, err)
	}
	return p, err
}

// issued adds a write that is issued at this tick.
func (t *tail) issued(w *Write, tick uint64) {
	w.issued = tick
	for i := range w.entries {
		w.size += len(w.entries[i].Body)
	}
	t.bytes += w.size
	t.writes = append(t.writes, w)
}

// finished removes a finished write.
func (t *tail) finished(w *Write) error {
	if len(t.writes) == 0 || t.writes[0] != w {
		return errors.New("writes were finished out of order")
	}
	t.writes = slices.Delete(t.writes, 0, 1)
	t.bytes -= w.size
	n := 0
	for n < len(t.entries) && t.entries[n].write == w {
		n++
	}
	t.entries = slices.Delete(t.entries, 0, n) // keeps its array
	return nil
}

// tick records the end offset for recentRecords. It keeps the offsets of the last window ticks.
func (t *tail) tick(window int) {
	if len(t.ends) == window {
		t.ends = slices.Delete(t.ends, 0, 1)
	}
	t.ends = append(t.ends, t.last.Offset)
}

// recentRecords returns the number of records that were appended during the window that tick keeps.
func (t *tail) recentRecords() uint64 {
	if len(t.ends) == 0 {
		return 0
	}
	return t.last.Offset - min(t.ends[0], t.last.Offset)
}
