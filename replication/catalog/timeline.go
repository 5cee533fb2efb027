package catalog

import (
	"encoding/binary"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/watermark"
)

// Limits of the timeline, whose points record when log entries were appended.
const (
	maxPoints  = 1000
	keptPoints = 750 // a timeline with more than maxPoints is thinned out to at most this many
	// pointPrecision is the resolution that thinning aims for: neighbouring points are about 1/32 of their age apart.
	pointPrecision = 32
	// maxStepMillis caps the time between two points, in milliseconds, for the purpose of thinning. Otherwise a clock
	// that jumped by years would make all earlier points look equally old.
	maxStepMillis = 7 * 86_400_000
)

// timePoint is one of the times that the leader periodically records in the log. All entries up to index were appended
// by that time.
type timePoint struct {
	index      uint64
	unixMillis int64 // in milliseconds since 1970
	// monotonicMillis is like unixMillis, but limits the effect of a wrong clock. From one point to the next, it never
	// falls, and grows by at most maxStepMillis.
	monotonicMillis uint64
	tombstoneLimit  watermark.PerTopic // how far all nodes had then compacted each topic; a restore resets it to 0
}

// millisUntil returns the time from p to a later reading of the clock, for estimating ages even if the clock has
// jumped. The result is at most maxStepMillis, and is 0 if the clock has gone backwards or the time is unknown.
func (p *timePoint) millisUntil(unixMillis int64) uint64 {
	if unixMillis <= p.unixMillis || unixMillis == UnknownTime {
		return 0
	}
	return min(uint64(unixMillis)-uint64(p.unixMillis), maxStepMillis)
}

// timeline maps entry indexes to the times at which they were appended. It has a point for each [ClockEntry], in log
// order. Old points are thinned out deterministically, so all nodes have the same timeline.
type timeline []timePoint

// add records that the log entry with this index was appended by the given time, together with the cluster's limit for
// removing tombstones at that time. If the timeline becomes too long, add thins it out.
func (l *timeline) add(index uint64, unixMillis int64, tombstoneLimit watermark.PerTopic) {
	p := timePoint{index: index, unixMillis: unixMillis, tombstoneLimit: tombstoneLimit}
	if n := len(*l); n > 0 {
		last := &(*l)[n-1]
		p.monotonicMillis = last.monotonicMillis + last.millisUntil(unixMillis)
	}
	*l = append(*l, p)
	if len(*l) <= maxPoints {
		return
	}
	// Thin more and more coarsely. The loop ends, because a precision of 1 leaves only three points.
	for precision := uint64(pointPrecision); len(*l) > keptPoints; precision-- {
		l.thin(precision)
	}
}

// thin shortens the timeline, so that old times are known less precisely than recent ones. It drops a point if its two
// neighbours are at most 1/precision of their age apart. With a precision of 32, that is one hour for points that are
// 32 hours old. The oldest and the newest point always stay.
func (l *timeline) thin(precision uint64) {
	points := *l
	newest := points[len(points)-1]
	kept := points[:2]
	for _, next := range points[2 : len(points)-1] {
		previous, candidate := &kept[len(kept)-2], &kept[len(kept)-1]
		gapIfDropped := next.monotonicMillis - previous.monotonicMillis
		age := newest.monotonicMillis - previous.monotonicMillis
		if gapIfDropped > age/precision {
			kept = append(kept, next)
			continue
		}
		// Drop the candidate. Its successor takes the later of their times, so that no entry looks older than it did.
		next.unixMillis = max(next.unixMillis, candidate.unixMillis)
		*candidate = next
	}
	*l = append(kept, newest)
}

// olderThan returns the point up to which the log is at least ageMillis old, or the zero point. A point is an entry
// index with the time that the leader recorded there. The search goes in log order, and stops at the first point that
// is too young. It skips future times, which come from a wrong clock.
func (l timeline) olderThan(now, ageMillis int64) (found timePoint) {
	limit := now - ageMillis
	if ageMillis > 0 && limit > now { // the subtraction has overflowed
		return timePoint{}
	}
	for i := range l {
		switch p := &l[i]; {
		case p.unixMillis > now:
		case p.unixMillis > limit:
			return found
		default:
			found = *p
		}
	}
	return found
}

// appendTo encodes the timeline for a metadata snapshot. Each point is stored as its difference from the previous one.
func (l timeline) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(l)))
	last := timePoint{}
	for _, p := range l {
		dst = field.AppendUvarints(dst, p.index-last.index, p.monotonicMillis-last.monotonicMillis)
		// An overflow is harmless, because the decoder's sum undoes it.
		dst = binary.AppendVarint(dst, p.unixMillis-last.unixMillis)
		// A flag byte says whether a new limit for removing tombstones follows.
		if p.tombstoneLimit == last.tombstoneLimit {
			dst = append(dst, 0)
		} else {
			dst = p.tombstoneLimit.AppendTo(append(dst, 1))
		}
		last = p
	}
	return dst
}

// readTimeline decodes the times at which log entries were appended. Each point is stored as its difference from the
// previous one.
func readTimeline(d *field.Reader) timeline {
	l := timeline{}
	var p timePoint
	for n := d.UvarintUpTo(maxPoints); n > 0 && !d.Failed(); n-- {
		last := p
		p.index += d.UvarintUpTo(maxOffset)
		// monotonicMillis is a version of the time that never falls. The wall-clock time can, so its difference is
		// signed.
		p.monotonicMillis += d.UvarintUpTo(maxOffset)
		difference := d.Uvarint()
		p.unixMillis += int64(difference>>1) ^ -int64(difference&1) // zigzag decoding, as in binary.Varint
		// How far all nodes had compacted each topic is stored only if it differs from the previous point.
		if raised := d.Bool(); raised {
			p.tombstoneLimit = watermark.ReadPerTopic(d)
			if p.tombstoneLimit == last.tombstoneLimit {
				d.Fail("a point repeats the limit for removing tombstones")
			}
		}
		if p.index <= last.index {
			d.Fail("points are not in order")
		}
		l = append(l, p)
	}
	return l
}

// forgetTombstones restarts delete.retention.ms for all tombstones. That period is counted from the first point in time
// whose tombstoneLimit covers the tombstone, so clearing all limits makes it begin at a future point.
func (l *timeline) forgetTombstones() {
	for i := range *l {
		(*l)[i].tombstoneLimit = watermark.PerTopic{}
	}
}

// estimateBytes returns the approximate size of the encoded timeline. Each point has a time, and the entry index up to
// which tombstones could be removed then. Some topics (exceptions) have an index of their own. The indexes are encoded
// only if they differ from those of the previous point.
func (l timeline) estimateBytes() int {
	const pointBytes, exceptionBytes = 12, 6
	bytes := pointBytes * len(l)
	for i := 1; i < len(l); i++ {
		if l[i].tombstoneLimit != l[i-1].tombstoneLimit {
			bytes += exceptionBytes * l[i].tombstoneLimit.NumExceptions()
		}
	}
	return bytes
}
