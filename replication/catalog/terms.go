package catalog

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
)

// maxTerms is the number of term ids that a log remembers.
const maxTerms = 100

// controlTerm is the type byte of the log entry that records a [Term].
var controlTerm = defineControl(0x1c)

// Term gives one of Raft's terms a random id. The number of a term is not unique, because a voter that restarts from an
// old copy of its disk uses the same numbers again. A leader that has standbys records its term in the log, and
// records it again with a new id from time to time.
type Term struct {
	Number     uint64
	FirstIndex uint64 // of the first entry with this id; for a term's first id, that is the term's first entry
	ID         uint64 // never 0
}

// Encode returns the body of the control entry that records t.
func (t Term) Encode() []byte { return t.appendTo([]byte{controlTerm}) }

func (t Term) appendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint64(field.AppendUvarints(dst, t.Number, t.FirstIndex), t.ID)
}

func readTerm(d *field.Reader) Term {
	return Term{Number: d.Uvarint(), FirstIndex: d.Uvarint(), ID: d.Uint64()}
}

// Terms lists the last 100 term ids that a log has recorded, oldest first. It must not be modified.
type Terms []Term

// IDAt returns the id of the last recorded term that began at or before the entry at index, or 0 if there is none. If
// two logs have the same id for a committed entry, they are equal up to that entry. The exception is a leader that was
// reverted to a snapshot of its running machine: it keeps using the id that it had when the snapshot was taken. Unlike
// the hash chain, this comparison still works after the cleaner has removed the entry.
func (l Terms) IDAt(index uint64) uint64 {
	for _, t := range slices.Backward(l) {
		if t.FirstIndex <= index {
			return t.ID
		}
	}
	return 0
}

// appendTo encodes the list for a checkpoint.
func (l Terms) appendTo(dst []byte) []byte {
	dst = append(dst, byte(len(l)))
	for _, t := range l {
		dst = t.appendTo(dst)
	}
	return dst
}

// readTerms decodes a checkpoint's list of terms.
func readTerms(d *field.Reader) (l Terms) {
	for n := d.UvarintUpTo(maxTerms); n > 0 && !d.Failed(); n-- {
		l = append(l, readTerm(d))
	}
	return l
}

// termTable is the part of the catalog that lists the recorded terms.
type termTable struct{ versioned[Terms] }

func (t *termTable) reset(*origin) { *t = termTable{} }

func (t *termTable) add(e *entry) error {
	switch {
	case e.beginsCheckpoint():
		*t.change(e) = e.part.terms
	case e.controlType == controlTerm:
		d := field.NewReader(e.Body[1:])
		all := append(slices.Clone(*t.latest()), readTerm(&d))
		if d.End() != nil {
			return fmt.Errorf("%w: term", ErrMalformed)
		}
		*t.change(e) = all[max(len(all)-maxTerms, 0):]
	}
	return nil
}

func (t *termTable) checkpoint(d *checkpointDraft) { d.terms = *t.latest() }

// checkpointBytes returns 0, because the list is too small to matter for the size of a checkpoint.
func (t *termTable) checkpointBytes() int { return 0 }

// LastTerm returns the last recorded term, even if its entry is uncommitted, or zero if there is none.
func (c *Catalog) LastTerm() Term {
	all := *c.terms.latest()
	if len(all) == 0 {
		return Term{}
	}
	return all[len(all)-1]
}
