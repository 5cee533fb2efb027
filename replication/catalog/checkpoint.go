package catalog

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage"
)

// part is a part of a checkpoint.
type part struct {
	level         Level
	number        uint64 // 0 for the first part
	last          bool
	nextPartition uint32
	ids           idSpace
	ancestors     ancestors // only in part 0, and only if ids were skipped
	limits        Limits    // only in part 0, like marks; Time is that of the newest mark
	marks         marks
	bucket        BucketState // only in part 0
	topics        []partTopic
	floors        []floor
	producers     []producer
}

type partTopic struct {
	name       string
	settings   settings
	partitions []uint32
	usage      []Usage // of the partitions
}

// hasAncestors reports whether the part has the list of ancestors. Only Refound adds one, and it also skips ids.
func (p *part) hasAncestors() bool { return p.number == 0 && p.ids.skipped > 0 }

// appendHeader appends the fields before the topics to the body of a control entry.
func (p *part) appendHeader(dst []byte) []byte {
	flags := byte(p.level-FirstLevel) << 1
	if p.last {
		flags |= 1
	}
	dst = append(dst, controlPart, flags)
	dst = field.AppendUvarints(dst, p.number, uint64(p.nextPartition), p.ids.origin, p.ids.skipped)
	if p.number == 0 {
		l := &p.limits
		dst = field.AppendUvarints(dst, uint64(l.Time-l.Now), l.Clean, l.Tombstones, l.CompactSince, l.Moved, l.Highest, l.MovedSince)
		dst = p.marks.appendTo(dst)
		dst = p.bucket.appendTo(dst)
	}
	if p.hasAncestors() {
		dst = p.ancestors.appendTo(dst)
	}
	return dst
}

// appendTopic appends a topic. After the last one comes an empty name.
func appendTopic(dst []byte, t *partTopic) []byte {
	dst = append(append(dst, byte(len(t.name))), t.name...)
	dst = t.settings.appendTo(dst)
	dst = binary.AppendUvarint(dst, uint64(len(t.partitions)))
	for i, n := range t.partitions {
		dst = field.AppendUvarints(dst, uint64(n), t.usage[i].Start, t.usage[i].End, t.usage[i].Bytes)
	}
	return dst
}

// appendFloors appends the floors of a part.
func appendFloors(dst []byte, floors []floor) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(floors)))
	for _, f := range floors {
		dst = field.AppendUvarints(dst, uint64(f.scope), f.position)
	}
	return dst
}

// appendProducer appends a producer. They continue to the end of the body.
func appendProducer(dst []byte, p *producer) []byte {
	dst = field.AppendUvarints(dst, uint64(p.id), uint64(p.partition), uint64(uint16(p.epoch)))
	dst = append(dst, p.n)
	for _, b := range p.batches[:p.n] {
		dst = field.AppendUvarints(dst, uint64(uint32(b.sequence)), uint64(b.count), b.first, b.index)
	}
	return dst
}

// maxOffset is the maximum of an offset, and of a number of bytes.
const maxOffset = math.MaxInt64

// parsePart decodes the body of a control entry.
func parsePart(body []byte) (*part, error) {
	d := field.NewReader(body[1:])
	flags := d.Byte()
	p := &part{level: LevelIn(body), last: flags&1 == 1, number: d.UvarintUpTo(math.MaxUint32), nextPartition: uint32(d.UvarintUpTo(math.MaxUint32))}
	p.ids = idSpace{origin: d.UvarintUpTo(serials - 1), skipped: d.UvarintUpTo(math.MaxInt64)}
	if p.number == 0 {
		l, uncertainty := &p.limits, int64(d.UvarintUpTo(math.MaxInt64))
		for _, v := range []*uint64{&l.Clean, &l.Tombstones, &l.CompactSince, &l.Moved, &l.Highest, &l.MovedSince} {
			*v = d.Uvarint()
		}
		if p.marks = readMarks(&d); len(p.marks) > 0 {
			l.Time = p.marks[len(p.marks)-1].time
		}
		l.Now = l.Time - uncertainty
		p.bucket = readBucketState(&d)
	}
	if p.hasAncestors() {
		p.ancestors = readAncestors(&d)
	}
	last := ""
	for length := d.Byte(); length > 0 && !d.Failed(); length = d.Byte() {
		t := partTopic{name: readName(&d, length), settings: readSettings(&d)}
		n := int(d.UvarintUpTo(MaxPartitions))
		if n == 0 || n > d.Len() || t.name <= last || t.settings.unsets() {
			d.Fail("invalid topic")
			break
		}
		last = t.name
		t.partitions, t.usage = make([]uint32, n), make([]Usage, n)
		for i := range n {
			t.partitions[i] = uint32(d.UvarintUpTo(math.MaxUint32))
			t.usage[i] = Usage{d.UvarintUpTo(maxOffset), d.UvarintUpTo(maxOffset), d.UvarintUpTo(maxOffset)}
			if t.usage[i].Start > t.usage[i].End {
				d.Fail("a partition starts after its end")
			}
		}
		p.topics = append(p.topics, t)
	}
	for n := d.UvarintUpTo(math.MaxUint32); n > 0 && !d.Failed(); n-- {
		p.floors = append(p.floors, floor{scope(d.Uvarint()), d.UvarintUpTo(serials)})
	}
	for d.Len() > 0 {
		q := producer{pair: pair{int64(d.Uvarint()), uint32(d.UvarintUpTo(math.MaxUint32))}, epoch: int16(d.UvarintUpTo(math.MaxUint16)), n: d.Byte()}
		if q.n == 0 || q.n > MaxBatches {
			d.Fail("invalid number of batches")
			break
		}
		for i := range q.n {
			q.batches[i] = storedBatch{int32(d.UvarintUpTo(math.MaxUint32)), int32(d.UvarintUpTo(math.MaxInt32)), d.UvarintUpTo(maxOffset), d.Uvarint()}
		}
		p.producers = append(p.producers, q)
	}
	if d.Failed() {
		return nil, fmt.Errorf("%w: part of a checkpoint", ErrMalformed)
	}
	return p, nil
}

// floorBytes is the greatest length of a floor in a part.
const floorBytes = 11

// cursor says how much of a checkpoint this leader has written.
type cursor struct {
	parts     uint64
	name      string  // the last topic
	producers []pair  // that are missing; nil until all topics were written
	floors    []floor // that are missing; nil until all producers were written

	transactions *transactionState // that are missing; nil if none is
	objects      []Objects         // that are missing
}

// Part returns the body of the next control entry of a checkpoint, and whether it is the last one. first starts a new
// checkpoint. A part describes the end of the log. So append it at once, before any other entry. If that fails, start
// again. A part has about maxBytes bytes, but at least one topic. A topic with 10,000 partitions may take up 200 KB.
//
// Part returns nil if a reserved batch, or a change in flight, was not added yet. In this case, call it again later.
func (c *Catalog) Part(first bool, maxBytes int) (body []byte, last bool) {
	if len(c.reserved) > 0 || c.changing {
		return nil, false
	}
	if first {
		c.cursor = cursor{objects: c.snapshotObjects()}
		if s := c.transactions.state(); !s.empty() || c.added.forgotten > 0 {
			c.cursor.transactions = s
		}
	}
	if !first && len(c.cursor.objects) > 0 {
		return c.cursor.takeObjects(maxBytes), false
	}
	s := c.cursor.transactions
	if first || s == nil {
		return c.nextPart(maxBytes)
	}
	body = s.take(c.added.forgotten, maxBytes)
	if s.empty() {
		c.cursor.transactions = nil
	}
	return body, false
}

// nextPart returns the next part with topics and producers.
func (c *Catalog) nextPart(maxBytes int) (body []byte, last bool) {
	at := &c.cursor
	p := part{level: c.added.level, number: at.parts, nextPartition: c.added.nextPartition, ids: c.added.ids}
	later := c.notCommitted()
	if p.number == 0 {
		p.limits, p.marks, p.ancestors = c.added.limits, later.marks, c.added.ancestors
		p.bucket = c.added.bucket
	}
	var topics, producers []byte
	if at.producers == nil {
		i := c.topics.after(at.name)
		var t partTopic
		for ; i < len(c.topics.sorted) && len(topics) < maxBytes; i++ {
			number := c.topics.sorted[i].first
			if c.topics.get(number, added) == nil {
				continue
			}
			s, altered := later.settings[number]
			if !altered {
				s = c.policies.settings(number)
			}
			t = partTopic{string(c.topics.name(i)), s, c.topics.numbers(number, added), t.usage[:0]}
			for _, n := range t.partitions {
				q := c.topics.get(n, added)
				t.usage = append(t.usage, Usage{max(*c.topics.start(n), later.starts[n]), q.end, q.applied.bytes + uint64(q.bytes)})
			}
			topics, at.name = appendTopic(topics, &t), t.name
		}
		if i == len(c.topics.sorted) {
			at.producers = c.producers.pairs()
		}
	}
	for len(at.producers) > 0 && len(topics)+len(producers) < maxBytes {
		if p := c.producers.latest(at.producers[0]); p.n > 0 { // otherwise it was forgotten
			producers = appendProducer(producers, &p)
		}
		at.producers = at.producers[1:]
	}
	if at.producers != nil && len(at.producers) == 0 {
		if at.floors == nil {
			at.floors = c.producers.sortedFloors()
		}
		n := min(len(at.floors), 1+max(maxBytes-len(topics)-len(producers), 0)/floorBytes)
		p.floors, at.floors = at.floors[:n], at.floors[n:]
		p.last = len(at.floors) == 0 && at.transactions == nil && len(at.objects) == 0
	}
	at.parts++
	return slices.Concat(p.appendHeader(nil), topics, []byte{0}, appendFloors(nil, p.floors), producers), p.last
}

// notCommitted has what added entries change when they are committed.
type notCommitted struct {
	settings map[uint32]settings // of topics that were altered, by their first partitions
	starts   map[uint32]uint64
	marks    marks // all marks after the added entries
	objects  Objects
}

// notCommitted returns what Part cannot find elsewhere. A leader has few entries that are not committed.
func (c *Catalog) notCommitted() notCommitted {
	later := notCommitted{settings: map[uint32]settings{}, starts: map[uint32]uint64{}, marks: slices.Clone(c.marks)}
	for n := c.controls.first(); n <= c.controls.last(); n++ {
		op := c.controls.at(n)
		for _, a := range op.altered {
			old, altered := later.settings[a.first]
			if !altered {
				old = c.policies.settings(a.first)
			}
			later.settings[a.first] = old.with(a.change)
		}
		for _, s := range op.starts {
			later.starts[s.Partition] = max(later.starts[s.Partition], s.Offset)
		}
		op.updateMarks(&later.marks)
		later.objects = append(later.objects, op.objects...)
	}
	return later
}

// Size returns the approximate length of a checkpoint in bytes.
func (c *Catalog) Size() int {
	topics := len(c.topics.names) + 14*c.added.partitions + c.policies.bytes
	ranges := c.transactions.open.ranges + len(c.transactions.aborted.all)
	return topics + objectBytes*c.tier.count + rangeBytes*ranges + 12*len(c.marks) + 80*len(c.producers.all) + floorBytes*len(c.producers.floors)
}

// Grown returns how many bytes of entries were added after the newest complete checkpoint.
func (c *Catalog) Grown() int64 { return c.grown }

// addPart adds a part of a checkpoint.
func (c *Catalog) addPart(e *storage.Entry) error {
	p, err := parsePart(e.Body)
	if err != nil {
		return err
	}
	op, s := c.addControl(e.Index), &c.added
	if p.number == 0 {
		s.firstPart, s.parts, op.firstPart = e.Index, 0, true
		s.limits, op.marks, s.ancestors = p.limits, p.marks, p.ancestors
		s.bucket = p.bucket
		s.bucket.noteTerm(e) // the part may be the first entry of its term
	}
	if p.number != s.parts { // a part is missing
		s.firstPart = 0
	}
	s.parts++
	s.ids, s.level = p.ids, max(s.level, p.level) // Refound changes them
	if !s.complete {
		s.nextPartition = p.nextPartition
		if s.firstPart != 0 {
			op.producers, op.floors = p.producers, p.floors
		}
	} else if p.nextPartition != s.nextPartition {
		return fmt.Errorf("%w: checkpoint with next partition %d, not %d", ErrMalformed, p.nextPartition, s.nextPartition)
	}
	if err := c.addTopics(op, p.topics); err != nil {
		return err
	}
	if p.last && s.firstPart != 0 {
		s.complete, s.keep, s.firstPart = true, s.firstPart, 0
		c.grown = 0
	}
	op.after = *s
	return nil
}

// addTopics adds the topics of a checkpoint. If the catalog knows a topic already, the checkpoint must agree with it.
func (c *Catalog) addTopics(op *control, topics []partTopic) error {
	var unknown []Topic
	at := 0 // both are sorted by name, so the next topic is often the right one
	for i := range topics {
		t := &topics[i]
		if at >= len(c.topics.sorted) || string(c.topics.name(at)) != t.name {
			at = c.topics.search(t.name)
		}
		first, found := c.topics.findFrom(at, t.name, added)
		at++
		if !found && !c.added.complete {
			unknown = append(unknown, Topic{t.name, t.partitions})
			if err := c.create(op, t.partitions, t.usage); err != nil {
				return err
			}
			op.altered = append(op.altered, alteration{t.partitions[0], t.partitions, t.settings})
			continue
		}
		if !found || !slices.Equal(t.partitions, c.topics.numbers(first, added)) {
			return fmt.Errorf("%w: checkpoint of topic %q with partitions %d", ErrMalformed, t.name, t.partitions)
		}
		for k, n := range t.partitions {
			if end := c.topics.get(n, added).end; end != t.usage[k].End {
				return fmt.Errorf("%w: checkpoint of partition %d with end offset %d: it ends at %d", ErrMalformed, n, t.usage[k].End, end)
			}
		}
	}
	c.insert(unknown)
	return nil
}
