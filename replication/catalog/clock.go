package catalog

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"sort"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/watermark"
)

var controlClock = defineControl(0x13)

// UnknownTime is the upper bound for the time of a clock entry whose leader did not know the time. Like any time in the future, it makes no
// record expire.
const UnknownTime = math.MaxInt64

// ClockEntry is a control entry that tells all nodes what time it is, and what they may remove.
type ClockEntry struct {
	// The entry was appended between Earliest and Latest, in milliseconds since 1970. Both come from the clocks of the nodes, so they
	// can be wrong, and can be less than those of an earlier entry. Nodes compare the age of records with Earliest, not with their own clocks.
	Earliest, Latest int64
	watermark.Grant
}

// Encode returns the body of the entry. Earliest must not exceed Latest.
func (e ClockEntry) Encode() []byte {
	body := binary.LittleEndian.AppendUint64([]byte{controlClock}, uint64(e.Latest))
	body = field.AppendUvarints(body, uint64(e.Latest-e.Earliest), e.Clean)
	return e.Tombstones.AppendTo(body)
}

// ParseClockEntry decodes the body of a control entry. It returns false unless that is a valid clock entry.
func ParseClockEntry(body []byte) (ClockEntry, bool) {
	if len(body) == 0 || body[0] != controlClock {
		return ClockEntry{}, false
	}
	d := field.NewReader(body[1:])
	e := ClockEntry{Latest: int64(d.Uint64())}
	e.Earliest = e.Latest - int64(d.UvarintUpTo(math.MaxInt64))
	e.Grant = watermark.Grant{Clean: d.Uvarint(), Tombstones: watermark.ReadPerTopic(&d)}
	if d.End() != nil || e.Earliest > e.Latest {
		return ClockEntry{}, false
	}
	return e, true
}

// clockTable knows when entries were appended, and the limits that the leaders have granted.
type clockTable struct {
	state         versioned[clockState]
	timeline      timeline
	timelineBytes int // its estimated length in a checkpoint
	edits         effects[func(*timeline)]
}

type clockState struct {
	earliest, latest int64 // of the newest clock entry
	limits           watermark.Limits
}

func (t *clockTable) reset(*origin) { *t = clockTable{} }

func (t *clockTable) add(e *entry) error {
	switch {
	case e.control == controlClock:
		return t.addClockEntry(e)
	case e.beginsCheckpoint():
		*t.state.change(e) = e.part.clock
		saved := e.part.timeline
		t.edits.push(e, func(l *timeline) { *l = slices.Clone(saved) })
	}
	return nil
}

func (t *clockTable) addClockEntry(e *entry) error {
	clock, ok := ParseClockEntry(e.Body)
	if !ok {
		return fmt.Errorf("%w: clock entry", ErrMalformed)
	}
	s := t.state.change(e)
	s.earliest, s.latest = clock.Earliest, clock.Latest
	s.limits.Apply(e.Index, clock.Grant)
	index, tombstones := e.Index, s.limits.Tombstones
	t.edits.push(e, func(l *timeline) { l.add(index, clock.Latest, tombstones) })
	return nil
}

func (t *clockTable) commit(index uint64) {
	t.edits.commit(index, func(edit *func(*timeline)) {
		(*edit)(&t.timeline)
		t.timelineBytes = t.timeline.estimateBytes()
	})
	t.state.commit(index)
}

func (t *clockTable) truncate(index uint64) {
	t.edits.truncate(index)
	t.state.truncate(index)
}

func (t *clockTable) checkpoint(d *draft) {
	if d.number > 0 {
		return
	}
	d.clock = *t.state.added()
	d.timeline = slices.Clone(t.timeline)
	for edit := range t.edits.all() {
		(*edit)(&d.timeline)
	}
}

func (t *clockTable) checkpointBytes() int { return t.timelineBytes }

// bootstrap is the table's share of [Catalog.Rebootstrap], for a log that ends at index last.
func (t *clockTable) bootstrap(last uint64) {
	t.state.committed.limits.Bootstrap(last)
	t.timeline.forgetTombstones()
}

// appendClock appends the table to the first part of a checkpoint. The newest point has s.latest and the limit for tombstones.
func appendClock(dst []byte, s *clockState, points timeline) []byte {
	dst = field.AppendUvarints(dst, uint64(s.latest-s.earliest), s.limits.Clean, s.limits.LastRaise)
	return points.appendTo(dst)
}

func readClock(d *field.Reader) (s clockState, points timeline) {
	uncertainty := int64(d.UvarintUpTo(math.MaxInt64))
	s.limits = watermark.Limits{Clean: d.Uvarint(), LastRaise: d.Uvarint()}
	if points = readTimeline(d); len(points) > 0 {
		newest := points[len(points)-1]
		s.latest, s.limits.Tombstones = newest.time, newest.tombstones
	}
	s.earliest = s.latest - uncertainty
	return s, points
}

// ClockReader is the part of a [Reader] that knows the age of entries. Times are milliseconds since 1970.
type ClockReader struct{ *tables }

// Time returns the times in the newest committed [ClockEntry], or zeros.
func (r ClockReader) Time() (earliest, latest int64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.clock.state.committed.earliest, r.clock.state.committed.latest
}

// AgedTombstones returns the limit for tombstones as it was age milliseconds before now: see watermark.View.PermittedTombstones.
// It knows times as [ClockReader.OlderThan] does.
func (r ClockReader) AgedTombstones(now, age int64) watermark.PerTopic {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.clock.timeline.olderThan(now, age).tombstones
}

// OlderThan returns an index up to which all entries were appended at least age milliseconds before now, or 0 if there
// is none. There can be more such entries, because old times are known only to a few percent of their age. OlderThan
// ignores times after now, so that a clock that was ahead does not keep entries for years. It stops at the first time
// that is too recent, so that a clock that was behind does not make later entries old.
func (r ClockReader) OlderThan(now, age int64) (index uint64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.clock.timeline.olderThan(now, age).index
}

// OldAt returns the time from which on [ClockReader.OlderThan] includes an entry for this age, in milliseconds since 1970. It returns
// math.MaxInt64 if no clock entry follows the entry yet.
func (r ClockReader) OldAt(index uint64, age int64) int64 {
	return r.timeAfter(age, func(p *point) bool { return p.index >= index })
}

// TombstonesAt is like [ClockReader.OldAt] for a topic's index in [ClockReader.AgedTombstones].
func (r ClockReader) TombstonesAt(topic uint32, index uint64, age int64) int64 {
	return r.timeAfter(age, func(p *point) bool { return p.tombstones.Of(topic) >= index })
}

// timeAfter returns the time at which the first point that matches is age milliseconds old. All later points must match, too.
func (r ClockReader) timeAfter(age int64, matches func(*point) bool) int64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	points := r.clock.timeline
	first := sort.Search(len(points), func(i int) bool { return matches(&points[i]) })
	for _, p := range points[first:] {
		if p.time <= r.clock.state.committed.latest { // a later time came from a wrong clock
			return p.time + min(age, math.MaxInt64-max(p.time, 0))
		}
	}
	return math.MaxInt64
}
