package catalog

import (
	"encoding/binary"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/watermark"
)

// Limits of the timeline, whose points record when log entries were appended.
const (
	maxPoints  = 1000
	keptPoints = 750 // when there are more than maxPoints, all but this number are dropped
	// pointPrecision is the resolution that thinning aims for: neighbouring points are about 1/32 of their age apart.
	pointPrecision = 32
	// maxStep is how much a point can be younger than the one before it when points are thinned out, in milliseconds.
	// So a clock that was wrong by years does not make all earlier points look equally old.
	maxStep = 7 * 86_400_000
)

// point records the index and time of one [ClockEntry], which dates the log entries before it.
type point struct {
	index uint64
	time  int64 // ClockEntry.Latest
	// steady is a monotonic time: the sum of the increases of time from point to point, each capped at maxStep.
	steady     uint64
	tombstones watermark.PerTopic // watermark.Limits.Tombstones after the entry, or 0 if the log was restored since
}

// timeline maps entry indexes to the times at which they were appended. It has a point for each [ClockEntry], in log
// order. Old points are thinned out deterministically, so all nodes have the same timeline.
type timeline []point

// add appends a point for the [ClockEntry] at index, and thins out the timeline if it has become too long.
func (l *timeline) add(index uint64, time int64, tombstones watermark.PerTopic) {
	p := point{index: index, time: time, tombstones: tombstones}
	if n := len(*l); n > 0 {
		last := &(*l)[n-1]
		p.steady = last.steady
		if time > last.time && time != UnknownTime {
			p.steady += min(uint64(time)-uint64(last.time), maxStep)
		}
	}
	*l = append(*l, p)
	if len(*l) <= maxPoints {
		return
	}
	for precision := uint64(pointPrecision); len(*l) > keptPoints; precision-- { // 1 leaves three points
		l.thin(precision)
	}
}

// thin removes points whose neighbours are close to each other, compared with their age. It keeps the newest point.
func (l *timeline) thin(precision uint64) {
	newest := (*l)[len(*l)-1]
	kept := (*l)[:2]
	for _, p := range (*l)[2 : len(*l)-1] {
		before, last := &kept[len(kept)-2], &kept[len(kept)-1]
		if p.steady-before.steady > (newest.steady-before.steady)/precision {
			kept = append(kept, p)
			continue
		}
		p.time = max(p.time, last.time) // so that no entry looks older than before
		*last = p
	}
	*l = append(kept, newest)
}

// olderThan returns the last point up to which all points are at least age milliseconds older than now, or the zero
// point. It ignores points in the future, which come from a wrong clock.
func (l timeline) olderThan(now, age int64) (found point) {
	limit := now - age
	if age > 0 && limit > now { // the subtraction has overflowed
		return point{}
	}
	for i := range l {
		switch p := &l[i]; {
		case p.time > now:
		case p.time > limit:
			return found
		default:
			found = *p
		}
	}
	return found
}

// appendTo appends the points to the body of a control entry.
func (l timeline) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(l)))
	last := point{}
	for _, p := range l {
		dst = field.AppendUvarints(dst, p.index-last.index, p.steady-last.steady)
		dst = binary.AppendVarint(dst, p.time-last.time) // may overflow, and the reader's sum, too
		if p.tombstones == last.tombstones {
			dst = append(dst, 0)
		} else {
			dst = p.tombstones.AppendTo(append(dst, 1))
		}
		last = p
	}
	return dst
}

// readTimeline decodes a timeline.
func readTimeline(d *field.Reader) timeline {
	l, p := timeline{}, point{}
	for n := d.UvarintUpTo(maxPoints); n > 0 && !d.Failed(); n-- {
		last := p.index
		p.index += d.UvarintUpTo(maxOffset)
		p.steady += d.UvarintUpTo(maxOffset)
		difference := d.Uvarint()
		p.time += int64(difference>>1) ^ -int64(difference&1)
		if raised := d.Bool(); raised {
			p.tombstones = watermark.ReadPerTopic(d)
		}
		if p.index <= last {
			d.Fail("points are not in order")
		}
		l = append(l, p)
	}
	return l
}

// forgetTombstones erases the record of when the cluster had compacted how far. As a result, delete.retention.ms starts
// over for all tombstones when the leader next raises the tombstone limit.
func (l *timeline) forgetTombstones() {
	for i := range *l {
		(*l)[i].tombstones = watermark.PerTopic{}
	}
}

// estimateBytes returns the approximate number of bytes that appendTo appends.
func (l timeline) estimateBytes() int {
	const pointBytes, exceptionBytes = 12, 6
	bytes := pointBytes * len(l)
	for i := 1; i < len(l); i++ {
		if l[i].tombstones != l[i-1].tombstones {
			bytes += exceptionBytes * l[i].tombstones.Len()
		}
	}
	return bytes
}
