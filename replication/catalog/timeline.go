package catalog

import (
	"encoding/binary"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/watermark"
)

// Limits of the points in memory.
const (
	maxPoints  = 1000
	keptPoints = 750 // when there are more than maxPoints, all but this number are dropped
	// pointPrecision is the age of a point divided by the time to the next one, if possible.
	pointPrecision = 32
	// maxStep is how much a point can be younger than the one before it when points are thinned out, in milliseconds. So a
	// clock that was wrong by years does not make all earlier points look equally old.
	maxStep = 7 * 86_400_000
)

// point says when an entry was appended.
type point struct {
	index uint64
	time  int64 // ClockEntry.Latest
	// steady is the time on a clock that never jumps: the sum of what time has grown from point to point, at most maxStep
	// each.
	steady     uint64
	tombstones watermark.PerTopic // the limit after the entry, or 0 if the log was restored since
}

// timeline has a point for each clock entry, in the order of the log. Old ones are thinned out. It is a function of the log.
type timeline []point

// add adds the newest point.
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

// olderThan returns the point that decides OlderThan, or the zero point.
func (l timeline) olderThan(now, age int64) (found point) {
	limit := now - age
	if age > 0 && limit > now {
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

// forgetTombstones makes the ages of all tombstones count from the next raise.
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
