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

// controlClock is the type byte of the log entry with which the leader announces the time: see [ClockEntry].
var controlClock = defineControl(0x13)

// UnknownTime is the value of ClockEntry.Latest if the leader did not know the time. Like any time in the future, it
// causes no record to expire.
const UnknownTime = math.MaxInt64

// ClockEntry is a control entry with which the leader tells all nodes what time it is, and how far they may clean
// their logs.
type ClockEntry struct {
	// The entry was appended between Earliest and Latest, in milliseconds since 1970. Both come from the clocks of the
	// nodes, so they can be wrong, and can be less than those of an earlier entry. Nodes compare the age of records
	// with Earliest, not with their own clocks.
	Earliest, Latest int64
	watermark.Grant  // up to which entries the nodes may rewrite segments and remove tombstones
}

// Encode returns the body of the entry. Earliest must not exceed Latest.
func (e ClockEntry) Encode() []byte {
	body := binary.LittleEndian.AppendUint64([]byte{controlClock}, uint64(e.Latest))
	body = field.AppendUvarints(body, uint64(e.Latest-e.Earliest), e.CleanableUpTo)
	return e.TombstoneLimit.AppendTo(body)
}

// ParseClockEntry decodes a clock entry, in which the leader announces the time, as an interval, and how far the nodes
// may clean their logs. It returns false if body is malformed, or belongs to another type of control entry.
func ParseClockEntry(body []byte) (ClockEntry, bool) {
	if len(body) == 0 || body[0] != controlClock {
		return ClockEntry{}, false
	}
	d := field.NewReader(body[1:])
	e := ClockEntry{Latest: int64(d.Uint64())}
	e.Earliest = e.Latest - int64(d.UvarintUpTo(math.MaxInt64))
	e.Grant = watermark.Grant{CleanableUpTo: d.Uvarint(), TombstoneLimit: watermark.ReadPerTopic(&d)}
	if d.End() != nil || e.Earliest > e.Latest {
		return ClockEntry{}, false
	}
	return e, true
}

// clockTable is the part of the catalog that tracks when log entries were appended, and how far the leader has
// permitted the nodes to clean their logs. It learns both from each [ClockEntry].
type clockTable struct {
	state         versioned[clockState]
	timeline      timeline                 // maps entry indexes to times
	timelineBytes int                      // estimated size of the encoded timeline
	edits         effects[func(*timeline)] // changes of the timeline by uncommitted entries
}

// clockState holds the time and the cleaning limits that the leader last announced in the log.
type clockState struct {
	earliest, latest int64 // lower and upper bound of the time, in milliseconds since 1970
	limits           watermark.Limits
}

func (t *clockTable) reset(*origin) { *t = clockTable{} }

// add processes a log entry that gives the cluster's time and says how far nodes may clean their logs. The values take
// effect when the entry is committed. They come from the leader's periodic clock entries, or from the first part of a
// checkpoint (a metadata snapshot). Other entries are ignored.
func (t *clockTable) add(e *entry) error {
	switch {
	case e.controlType == controlClock:
		return t.addClockEntry(e)
	case e.beginsCheckpoint():
		*t.state.change(e) = e.part.clock
		// A checkpoint also replaces the timeline, which maps entry indexes to the times of their appends.
		saved := e.part.timeline
		t.edits.push(e, func(l *timeline) { *l = slices.Clone(saved) })
	}
	return nil
}

// addClockEntry handles an entry in which the leader announces the time, and how far the nodes may clean their logs.
// Both take effect when the entry is committed.
func (t *clockTable) addClockEntry(e *entry) error {
	clock, ok := ParseClockEntry(e.Body)
	if !ok {
		return fmt.Errorf("%w: clock entry", ErrMalformed)
	}
	s := t.state.change(e)
	s.earliest, s.latest = clock.Earliest, clock.Latest
	s.limits.Apply(e.Index, clock.Grant)
	// The timeline maps entry indexes to times. It also records up to which index tombstones were removable at each
	// time, because a tombstone's delete.retention.ms begins only when that index passes it.
	index := e.Index
	tombstoneLimit := s.limits.TombstoneLimit
	t.edits.push(e, func(l *timeline) { l.add(index, clock.Latest, tombstoneLimit) })
	return nil
}

// commit makes the times and cleaning limits in the log entries up to index visible to readers.
func (t *clockTable) commit(index uint64) {
	t.edits.commit(index, func(edit *func(*timeline)) {
		(*edit)(&t.timeline)
		t.timelineBytes = t.timeline.estimateBytes()
	})
	t.state.commit(index)
}

// truncate discards the uncommitted changes of the log entries from index on.
func (t *clockTable) truncate(index uint64) {
	t.edits.truncate(index)
	t.state.truncate(index)
}

// checkpoint saves, in the first part of a metadata snapshot, when entries were appended and how far the nodes may
// clean their logs. It includes uncommitted changes.
func (t *clockTable) checkpoint(d *checkpointDraft) {
	if !d.isFirstPart() {
		return
	}
	d.clock = *t.state.latest()
	d.timeline = slices.Clone(t.timeline)
	for edit := range t.edits.all() {
		(*edit)(&d.timeline)
	}
}

func (t *clockTable) checkpointBytes() int { return t.timelineBytes }

// rebootstrap resets the cleaning limits when a new cluster is formed from a log that ends at lastIndex, as in a
// restore. delete.retention.ms starts over for all tombstones.
func (t *clockTable) rebootstrap(lastIndex uint64) {
	t.state.committed.limits.Bootstrap(lastIndex)
	t.timeline.forgetTombstones()
}

// appendClock encodes, for a metadata snapshot, the leader's announcements of the time and of how far nodes may clean
// their logs. s is the last announcement, and points samples all of them. The newest point already contains s.latest
// and s.limits.TombstoneLimit, so they are not repeated.
func appendClock(dst []byte, s *clockState, points timeline) []byte {
	uncertaintyMillis := uint64(s.latest - s.earliest)
	dst = field.AppendUvarints(dst, uncertaintyMillis, s.limits.CleanableUpTo, s.limits.TombstoneLimitVersion)
	return points.appendTo(dst)
}

// readClock decodes, from a metadata snapshot, the leader's announcements of the time and of how far nodes may clean
// their logs. s is the last announcement, and points samples all of them.
func readClock(d *field.Reader) (s clockState, points timeline) {
	uncertainty := int64(d.UvarintUpTo(math.MaxInt64))
	s.limits = watermark.Limits{CleanableUpTo: d.Uvarint(), TombstoneLimitVersion: d.Uvarint()}
	// The latest time and the limit for removing tombstones are stored only in the timeline's newest point.
	if points = readTimeline(d); len(points) > 0 {
		newest := points[len(points)-1]
		s.latest = newest.unixMillis
		s.limits.TombstoneLimit = newest.tombstoneLimit
	}
	s.earliest = s.latest - uncertainty
	return s, points
}

// ClockReader is the part of a [Reader] that knows the age of entries. Times are milliseconds since 1970.
type ClockReader struct{ *tables }

// Time returns the time that the leader last recorded in the committed log, in milliseconds since 1970. The nodes'
// clocks differ, so the leader knows only a lower and an upper bound. Both are 0 if it has recorded no time.
func (r ClockReader) Time() (earliest, latest int64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.clock.state.committed.earliest, r.clock.state.committed.latest
}

// PastTombstoneLimit looks ageMillis into the past, and returns the entry index up to which all nodes had then
// compacted each topic. If ageMillis is delete.retention.ms, tombstones up to that index are old enough to be removed.
// Times are approximate, as in [ClockReader.LastIndexOlderThan].
func (r ClockReader) PastTombstoneLimit(now, ageMillis int64) watermark.PerTopic {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.clock.timeline.olderThan(now, ageMillis).tombstoneLimit
}

// LastIndexOlderThan returns an index up to which all log entries are at least ageMillis old, or 0 if there is none.
// The index can be a little too low, because the catalog knows the age of entries only to within a few percent.
//
// The ages come from times that leaders have recorded in the log, and a leader's clock may have been wrong.
// LastIndexOlderThan reads these times in log order. It skips those in the future, so that a fast clock cannot delay
// retention for years. It stops at the first one that is younger than ageMillis, even if a slow clock makes later
// entries look older.
func (r ClockReader) LastIndexOlderThan(now, ageMillis int64) (index uint64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.clock.timeline.olderThan(now, ageMillis).index
}

// WhenEntryReachesAge returns when the log entry with this index will be ageMillis old, in milliseconds since 1970. An
// entry is dated by the next time that the leader records in the log. If there is none yet, WhenEntryReachesAge returns
// math.MaxInt64.
func (r ClockReader) WhenEntryReachesAge(index uint64, ageMillis int64) int64 {
	return r.timeAfter(ageMillis, func(p *timePoint) bool { return p.index >= index })
}

// WhenTombstonesExpire returns when a topic's tombstones up to index may be removed, in milliseconds since 1970.
// ageMillis is the topic's delete.retention.ms. That wait begins when all nodes have compacted the topic up to index,
// so until then the result is math.MaxInt64.
func (r ClockReader) WhenTombstonesExpire(topic uint32, index uint64, ageMillis int64) int64 {
	compactedByAllNodes := func(p *timePoint) bool { return p.tombstoneLimit.Of(topic) >= index }
	return r.timeAfter(ageMillis, compactedByAllNodes)
}

// timeAfter searches the times that leaders have recorded in the log for the first one that matches, and returns that
// time plus ageMillis, or math.MaxInt64 if none matches. The search is binary, so all later times must match too.
func (r ClockReader) timeAfter(ageMillis int64, matches func(*timePoint) bool) int64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	points := r.clock.timeline
	first := sort.Search(len(points), func(i int) bool { return matches(&points[i]) })
	for _, p := range points[first:] {
		// Skip a time that is later than that of the newest clock entry: it came from a wrong clock.
		if p.unixMillis <= r.clock.state.committed.latest {
			maxWithoutOverflow := math.MaxInt64 - max(p.unixMillis, 0)
			return p.unixMillis + min(ageMillis, maxWithoutOverflow)
		}
	}
	return math.MaxInt64
}
