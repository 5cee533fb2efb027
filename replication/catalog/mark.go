package catalog

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage"
)

// UnknownTime is the upper bound for the time of a mark whose leader did not know the time. Like any time in the future, it makes no
// record expire.
const UnknownTime = math.MaxInt64

// Limits says what nodes may remove from their logs.
type Limits struct {
	// The entry with these limits was appended between Now and Time, in milliseconds since 1970. Both come from the clocks
	// of the nodes, so they can be wrong, and they can be less than those of an earlier entry. Now is never greater than
	// Time. Nodes compare the age of records with Now, not with their own clocks.
	Now, Time int64
	// Segments up to index Clean may be cleaned. It never decreases.
	Clean uint64
	// Tombstones is an index up to which each node has at most one record of each key. It falls to 0 when a topic is
	// compacted from then on: CompactSince is the index of the last entry that did so. Moved is the index of the last entry
	// that raised Tombstones, and MovedSince is what CompactSince was then. Highest is the highest value that Tombstones has had.
	Tombstones, CompactSince, Moved, Highest, MovedSince uint64
}

// EncodeMark returns the body of a control entry with a time and limits. Moved, Highest and MovedSince are not a part
// of it. If CompactSince is not that of the catalog when the entry is added, Tombstones has no effect.
func EncodeMark(l Limits) []byte {
	body := binary.LittleEndian.AppendUint64([]byte{controlMark}, uint64(l.Time))
	return field.AppendUvarints(body, uint64(l.Time-l.Now), l.Clean, l.Tombstones, l.CompactSince)
}

// parseMark decodes the body of a control entry.
func parseMark(body []byte) (Limits, error) {
	d := field.NewReader(body[1:])
	l := Limits{Time: int64(d.Uint64())}
	l.Now = l.Time - int64(d.UvarintUpTo(math.MaxInt64))
	l.Clean, l.Tombstones, l.CompactSince = d.Uvarint(), d.Uvarint(), d.Uvarint()
	if d.End() != nil || l.Now > l.Time {
		return Limits{}, fmt.Errorf("%w: time mark", ErrMalformed)
	}
	return l, nil
}

// MarkTime returns the times between which the control entry with this body was appended, in milliseconds since 1970, or false if
// it is no mark.
func MarkTime(body []byte) (earliest, latest int64, ok bool) {
	if len(body) == 0 || body[0] != controlMark {
		return 0, 0, false
	}
	l, err := parseMark(body)
	return l.Now, l.Time, err == nil
}

// mark updates the limits with the ones in the entry with this index.
func (l *Limits) mark(index uint64, to *Limits) {
	l.Now, l.Time, l.Clean = to.Now, to.Time, max(l.Clean, to.Clean)
	if to.CompactSince == l.CompactSince && to.Tombstones > l.Tombstones {
		l.Tombstones, l.Highest = to.Tombstones, max(l.Highest, to.Tombstones)
		l.Moved, l.MovedSince = index, l.CompactSince
	}
}

// compact updates the limits with an entry after which a topic is compacted. It may have many records of each key.
func (l *Limits) compact(index uint64) { l.Tombstones, l.CompactSince = 0, index }

// addMark adds an entry with a time and limits.
func (c *Catalog) addMark(e *storage.Entry) error {
	l, err := parseMark(e.Body)
	if err != nil {
		return err
	}
	c.added.limits.mark(e.Index, &l)
	c.addControl(e.Index).marked = true
	return nil
}

// Limits of the marks in memory.
const (
	maxMarks  = 1000
	keptMarks = 750 // when there are more than maxMarks, all but this number are dropped
	// markPrecision is the age of a mark divided by the time to the next one, if possible.
	markPrecision = 32
	// maxStep is how much a mark can be younger than the one before it when marks are thinned out, in milliseconds. So a
	// clock that was wrong by years does not make all earlier marks look equally old.
	maxStep = 7 * 86_400_000
)

// mark says when an entry was appended.
type mark struct {
	index uint64
	time  int64 // as in Limits
	// steady is the time on a clock that never jumps: the sum of what time has grown from mark to mark, at most maxStep
	// each.
	steady     uint64
	tombstones uint64 // as in Limits
}

// marks are the marks of the log, in its order. Old ones are thinned out. They are a function of the log.
type marks []mark

// add adds the newest mark.
func (l *marks) add(index uint64, limits *Limits) {
	time := limits.Time
	m := mark{index: index, time: time, tombstones: limits.Tombstones}
	if n := len(*l); n > 0 {
		last := &(*l)[n-1]
		m.steady = last.steady
		if time > last.time && time != UnknownTime {
			m.steady += min(uint64(time)-uint64(last.time), maxStep)
		}
	}
	*l = append(*l, m)
	if len(*l) <= maxMarks {
		return
	}
	for precision := uint64(markPrecision); len(*l) > keptMarks; precision-- { // 1 leaves three marks
		l.thin(precision)
	}
}

// thin removes marks whose neighbours are close to each other, compared with their age. It keeps the newest mark.
func (l *marks) thin(precision uint64) {
	newest := (*l)[len(*l)-1]
	kept := (*l)[:2]
	for _, m := range (*l)[2 : len(*l)-1] {
		before, last := &kept[len(kept)-2], &kept[len(kept)-1]
		if m.steady-before.steady > (newest.steady-before.steady)/precision {
			kept = append(kept, m)
			continue
		}
		m.time = max(m.time, last.time) // so that no entry looks older than before
		*last = m
	}
	*l = append(kept, newest)
}

// updateMarks adds the mark of an entry to marks.
func (op *control) updateMarks(l *marks) {
	switch {
	case op.marked:
		l.add(op.index, &op.after.limits)
	case op.marks != nil:
		*l = slices.Clone(op.marks)
	case op.after.limits.CompactSince == op.index:
		for i := range *l {
			(*l)[i].tombstones = 0
		}
	}
}

// appendTo appends the marks to the body of a control entry.
func (l marks) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(l)))
	last := mark{}
	for _, m := range l {
		dst = field.AppendUvarints(dst, m.index-last.index, m.steady-last.steady)
		dst = binary.AppendVarint(dst, m.time-last.time) // may overflow, and the reader's sum, too
		dst = binary.AppendUvarint(dst, m.tombstones-last.tombstones)
		last = m
	}
	return dst
}

// readMarks decodes marks. The result is not nil.
func readMarks(d *field.Reader) marks {
	l, m := marks{}, mark{}
	for n := d.UvarintUpTo(maxMarks); n > 0 && !d.Failed(); n-- {
		last := m.index
		m.index += d.UvarintUpTo(maxOffset)
		m.steady += d.UvarintUpTo(maxOffset)
		difference := d.Uvarint()
		m.time += int64(difference>>1) ^ -int64(difference&1)
		m.tombstones += d.UvarintUpTo(maxOffset)
		if m.index <= last {
			d.Fail("marks are not in order")
		}
		l = append(l, m)
	}
	return l
}

// Limits returns the limits in the newest committed mark.
func (c *Catalog) Limits() Limits { return c.committed().limits }

// OlderThan returns an index up to which all entries were appended at least age milliseconds before now, or 0 if there
// is none. There can be more such entries, because old times are known only to a few percent of their age. OlderThan
// ignores times after now, so that a clock that was ahead does not keep entries for years. It stops at the first time
// that is too recent, so that a clock that was behind does not make later entries old.
func (c *Catalog) OlderThan(now, age int64) (index uint64) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.marks.olderThan(now, age).index
}

// Tombstones returns what Limits.Tombstones was at least age milliseconds before now: a tombstone up to this index has
// been the only record of its key on each node for that long. It knows times as OlderThan does. It returns 0 until the node has
// saved the current limit: see [Catalog.SetSaved].
func (c *Catalog) Tombstones(now, age int64) (index uint64) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.applied.limits.Moved > c.saved {
		return 0
	}
	return c.marks.olderThan(now, age).tombstones
}

// SetSaved sets the highest Limits.Moved that the node remembers after a crash. A new catalog assumes that it remembers all.
func (c *Catalog) SetSaved(moved uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.saved = moved
}

// Saved returns the last value of [Catalog.SetSaved].
func (c *Catalog) Saved() uint64 { return c.saved }

// olderThan returns the mark that decides OlderThan, or the zero mark.
func (l marks) olderThan(now, age int64) (found mark) {
	limit := now - age
	if age > 0 && limit > now {
		return mark{}
	}
	for i := range l {
		switch m := &l[i]; {
		case m.time > now:
		case m.time > limit:
			return found
		default:
			found = *m
		}
	}
	return found
}
