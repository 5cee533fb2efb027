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
	log           *storage.Log
	last          storage.Position // the end
	entries       []tailEntry      // in unfinished writes, in order of index
	pendingWrites []*Write         // unfinished, in order
	bytes         int              // total size of those writes
	catalog       *catalog.Catalog // the cluster's metadata, which is told about each new entry
	// recentEndOffsets has the end offset at each recent tick, oldest first. It tells which records are too new to
	// count towards a follower's lag.
	recentEndOffsets []uint64
}

// tailEntry describes an entry that is still being written: its position in the log, and the write that contains it.
type tailEntry struct {
	index, term uint64
	firstOffset uint64 // global offset of its first record
	endOffset   uint64 // global offset after its last record
	write       *Write
}

// put adds a new entry to the pending write w, advances the in-memory end of the log, and passes the entry to the
// catalog.
func (t *tail) put(w *Write, entry storage.Entry) (tailEntry, error) {
	added := tailEntry{
		index: entry.Index, term: entry.Term, write: w,
		firstOffset: t.last.Offset, endOffset: t.last.Offset,
	}
	if entry.Kind == storage.KindBatches {
		table, err := batch.ParseTable(entry.Body)
		if err != nil {
			return added, fmt.Errorf("entry %d: %w", entry.Index, err)
		}
		added.endOffset += uint64(table.Span())
	}
	if t.catalog.NextIndex() == entry.Index { // otherwise loadCatalog adds the entry later
		if err := t.catalog.Add(&entry, added.firstOffset); err != nil {
			return added, fmt.Errorf("entry %d: %w", entry.Index, err)
		}
	}
	w.entries = append(w.entries, entry)
	t.entries = append(t.entries, added)
	t.last = storage.Position{Index: entry.Index, Term: entry.Term, Offset: added.endOffset}
	return added, nil
}

// truncate removes the entries at index and later from the in-memory view of the log, and undoes their changes to the
// metadata. The caller must truncate the log on disk.
func (t *tail) truncate(index uint64) error {
	before, err := t.positionAfter(index - 1)
	if err != nil {
		return err
	}
	at, _ := t.find(index)
	t.entries = slices.Delete(t.entries, at, len(t.entries))
	t.last = before
	if !planted.Bug("no catalog rollback") { // always, unless a test injects this bug
		t.catalog.Truncate(index)
	}
	return nil
}

// reset moves the in-memory end of the log to last, and forgets the entries that were being written.
func (t *tail) reset(last storage.Position) { t.last, t.entries = last, nil }

// find returns the position in t.entries of the entry with this raft index, and true. If there is no such entry, it
// returns where the entry would be inserted, and false.
func (t *tail) find(index uint64) (int, bool) {
	return slices.BinarySearchFunc(t.entries, index, func(p tailEntry, i uint64) int { return cmp.Compare(p.index, i) })
}

// positionAfter returns the log position after the entry at index, even if the entry is still being written. The
// result's ChainHash may be unset.
func (t *tail) positionAfter(index uint64) (storage.Position, error) {
	if index == t.last.Index {
		return t.last, nil
	}
	if at, ok := t.find(index); ok {
		p := t.entries[at]
		return storage.Position{Index: p.index, Term: p.term, Offset: p.endOffset}, nil
	}
	p, err := t.log.PositionAfter(index)
	if err != nil {
		err = fmt.Errorf("find the end of entry %d: %w", index, err)
	}
	return p, err
}

// trackWrite starts to track a write that the core hands to its caller at this tick.
func (t *tail) trackWrite(w *Write, tick uint64) {
	w.issuedTick = tick
	for i := range w.entries {
		w.size += len(w.entries[i].Body)
	}
	t.bytes += w.size
	t.pendingWrites = append(t.pendingWrites, w)
}

// untrackWrite stops tracking a write that has ended. It returns an error unless w is the oldest unfinished write.
func (t *tail) untrackWrite(w *Write) error {
	if len(t.pendingWrites) == 0 || t.pendingWrites[0] != w {
		return errors.New("writes were finished out of order")
	}
	t.pendingWrites = slices.Delete(t.pendingWrites, 0, 1)
	t.bytes -= w.size
	n := 0
	for n < len(t.entries) && t.entries[n].write == w {
		n++
	}
	t.entries = slices.Delete(t.entries, 0, n) // keeps its array
	return nil
}

// tick records the log's current end offset, and keeps one such sample for each of the last windowTicks ticks. The
// samples show how many records are too new to count towards a follower's lag.
func (t *tail) tick(windowTicks int) {
	if len(t.recentEndOffsets) == windowTicks {
		t.recentEndOffsets = slices.Delete(t.recentEndOffsets, 0, 1)
	}
	t.recentEndOffsets = append(t.recentEndOffsets, t.last.Offset)
}

// recentRecords returns the number of records that were appended during the last few election timeouts. They are too
// new to count towards a follower's lag.
func (t *tail) recentRecords() uint64 {
	if len(t.recentEndOffsets) == 0 {
		return 0
	}
	// The oldest sample is the end offset at the start of that period. It can exceed the current one after a
	// truncation.
	return t.last.Offset - min(t.recentEndOffsets[0], t.last.Offset)
}
