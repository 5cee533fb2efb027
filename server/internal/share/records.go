package share

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage/batch"
)

// This file writes and reads the records that FORMAT.md describes.

const (
	// KeyPrefix is the first byte of each key. The second one is queueKind or deadKind.
	KeyPrefix           = 'q'
	queueKind, deadKind = 'p', 'd'
	// version is the first byte of each value.
	version = 1
)

func (q *queue) key(kind byte) []byte {
	key := append(make([]byte, 0, 8+len(q.group.name)), KeyPrefix, kind)
	return kbin.AppendUint32(kbin.AppendString(key, q.group.name), q.partition)
}

// save adds the records of the queue that are out of date to a change, and returns their length.
func (q *queue) save(c *statelog.Change) (size int) {
	if q.group.queues[q.partition] != q {
		return 0
	}
	before := len(c.Control)
	if q.unsaved {
		c.Control = append(c.Control, batch.Record{Key: q.key(queueKind), Value: q.encode()})
	}
	if q.deadUnsaved {
		c.Control = append(c.Control, batch.Record{Key: q.key(deadKind), Value: q.encodeDead()})
	}
	q.unsaved, q.deadUnsaved = false, false
	return batch.Size(c.Control[before:], 0)
}

func (q *queue) deleteRecords(c *statelog.Change) {
	c.Control = append(c.Control, batch.Record{Key: q.key(queueKind)}, batch.Record{Key: q.key(deadKind)})
}

// header returns the beginning of both values.
func (q *queue) header(room int) []byte {
	return kbin.AppendString(append(make([]byte, 0, 3+len(q.group.owner)+room), version), q.group.owner)
}

func (q *queue) encode() []byte {
	b := binary.AppendUvarint(binary.AppendUvarint(q.header(16+3*len(q.pending)), uint64(q.width)), q.next)
	end := uint64(0)
	for i := 0; i < len(q.pending); {
		r := q.pending[i]
		for i++; i < len(q.pending) && q.pending[i].first == r.end && q.pending[i].failures == r.failures; i++ {
			r.end = q.pending[i].end
		}
		b = binary.AppendUvarint(binary.AppendUvarint(binary.AppendUvarint(b, r.first-end), r.end-r.first), uint64(r.failures))
		end = r.end
	}
	return b
}

// encodeDead returns nil without dead offsets.
func (q *queue) encodeDead() []byte {
	if len(q.dead) == 0 {
		return nil
	}
	b, end := q.header(3*len(q.dead)), uint64(0)
	for _, d := range q.dead {
		b = kbin.AppendBool(binary.AppendUvarint(binary.AppendUvarint(b, d.Offset-end), uint64(d.Deliveries)), d.Rejected)
		end = d.Offset + 1
	}
	return b
}

// Apply applies a record whose key begins with KeyPrefix. The machine changes its queues itself, so it needs their records only during a
// load. A malformed record is an error, because any guess could lose records or undo an acceptance.
func (m *Machine) Apply(r *batch.Record) error {
	if m.loaded {
		return nil
	}
	key := kbin.Reader{Src: r.Key}
	kind, name, partition := byte(key.Int16()), key.String(), key.Uint32()
	if !key.Ok() || kind != queueKind && kind != deadKind || !m.load(kind, name, partition, r.Value) {
		return fmt.Errorf("the record of the share group %q for partition number %d is malformed", name, partition)
	}
	return nil
}

// load reports whether the value is well-formed. After compaction, either record of a queue can come first.
func (m *Machine) load(kind byte, name string, partition uint32, value []byte) bool {
	g, q := m.groups[name], m.queue(name, partition)
	if value == nil {
		q.unload(kind)
		return true
	}
	b := decoder{Reader: kbin.Reader{Src: value}}
	known, owner := b.Int8() == version, b.String()
	if g == nil {
		g = m.addGroup(name, owner)
	}
	if q == nil {
		q = g.addQueue(partition)
	}
	if kind == queueKind {
		q.decode(&b)
	} else {
		q.decodeDead(&b)
	}
	q.deadUnsaved = false
	return known && b.Ok()
}

// unload applies a tombstone to a queue, which may be nil.
func (q *queue) unload(kind byte) {
	switch {
	case q == nil:
	case kind == deadKind:
		q.setDead(nil)
		q.deadUnsaved = false
	default:
		q.remove()
		if len(q.group.queues) == 0 {
			q.group.end()
		}
	}
}

func (q *queue) decode(b *decoder) {
	q.group.addOffsets(-q.count)
	q.pending, q.count, q.next, q.width = nil, 0, 0, int32(b.number(math.MaxInt32))
	next := b.number(math.MaxInt64)
	for b.more() {
		first := q.next + b.number(next-q.next)
		r := run{first: first, end: first + b.number(min(next-first, uint64(maxPending-q.count))), failures: int(b.number(math.MaxInt16))}
		if r.first == r.end {
			b.fail()
			break
		}
		q.extend(r)
	}
	q.next = next
}

func (q *queue) decodeDead(b *decoder) {
	var dead []Dead
	for end := uint64(0); b.more(); {
		d := Dead{end + b.number(math.MaxInt64-min(end, math.MaxInt64)), int(b.number(math.MaxInt16)), b.Bool()}
		dead, end = append(dead, d), d.Offset+1
	}
	q.setDead(dead)
}

// decoder reads a value. After an error, it returns zeros.
type decoder struct{ kbin.Reader }

func (b *decoder) more() bool { return b.Ok() && len(b.Src) > 0 }

func (b *decoder) fail() { b.Span(len(b.Src) + 1) }

// number reads an unsigned varint. A value above bound is an error.
func (b *decoder) number(bound uint64) uint64 {
	n, size := binary.Uvarint(b.Src)
	if size <= 0 || n > bound {
		b.fail()
		return 0
	}
	b.Span(size)
	return n
}
