package txn

import (
	"bytes"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// keyPrefix precedes the id in the key of a record. No key of package groups begins with it.
	keyPrefix     = "tx"
	recordVersion = 1
	// exhausted is the epoch that no producer gets. It lets a timeout fence the last epoch without a new producer id.
	exhausted = math.MaxInt16
	// Memory, in bytes, besides strings. A partition also needs memory in the catalog.
	idMemory, partitionMemory = 400, 300
)

// record is the durable state of a transactional id. Its slices never change.
type record struct {
	producer Producer
	// previous is the producer before the last rise of the epoch, which may retry its request. After a fence, it is NoProducer.
	previous Producer
	state    State
	timeout  time.Duration
	started  int64  // see Description.Started
	changed  int64  // time of a majority, in Unix milliseconds
	owner    string // pays for the id

	// Of the open transaction.
	partitions  []uint32
	withOffsets bool
	offsetBytes int // sum of pendingBytes
}

// age returns the time since the last transaction began.
func (r *record) age(now time.Time) time.Duration {
	return time.Duration(max(now.UnixMilli()-r.started, 0)) * time.Millisecond
}

// end ends the open transaction, if there is one.
func (r *record) end(s State) { r.state, r.partitions, r.withOffsets, r.offsetBytes = s, nil, false, 0 }

func (r *record) raiseEpoch() {
	if r.producer.Epoch < exhausted {
		r.previous = r.producer
		r.producer.Epoch++
	}
}

// memory returns the bytes that the owner pays.
func (r *record) memory(id string) int64 {
	return int64(idMemory + 2*len(id) + len(r.owner) + len(r.partitions)*partitionMemory + 3*r.offsetBytes)
}

// IDOf returns the transactional id in the key of its record.
func IDOf(key string) string { return strings.TrimPrefix(key, keyPrefix) }

// expire adds the tombstones of an idle id to a change.
func (m *Machine) expire(c *statelog.Change, id string) {
	m.dropPending(c, id)
	c.Control = append(c.Control, batch.Record{Key: []byte(keyPrefix + id)})
}

// put adds the next record of an id to a change. The record has a marker if it begins or ends a transaction.
func (m *Machine) put(c *statelog.Change, now time.Time, id string, next *record) {
	_, next.changed = m.Clocks(now)
	var offsets []groups.PendingOffset
	if next.state != Ongoing {
		offsets = m.dropPending(c, id)
	}
	r := batch.Record{Key: []byte(keyPrefix + id), Value: next.encode(m.config.BootstrapID())}
	mark := func(kind catalog.MarkerKind, p Producer) {
		r.Headers = append(r.Headers, catalog.Marker{Kind: kind, Producer: p.ID, Epoch: p.Epoch}.Header())
	}
	switch open := m.open[id]; {
	case open == nil && next.state == Ongoing:
		mark(catalog.Begin, next.producer)
	case open != nil && next.state == Committed:
		mark(catalog.Commit, open.producer)
		c.Records = m.CommitPending(now, offsets)
		m.ended.Commits++
	case open != nil && next.state != Ongoing:
		mark(catalog.Abort, open.producer)
		m.ended.Aborts++
	}
	c.Control = append(c.Control, r)
}

// encode returns the value of a record that the cluster with this founding writes.
func (r *record) encode(bootstrap uint64) []byte {
	b := append(make([]byte, 0, 96), recordVersion, byte(r.state))
	b = kbin.AppendInt64(b, int64(bootstrap))
	b = kbin.AppendInt16(kbin.AppendInt64(b, r.producer.ID), r.producer.Epoch)
	b = kbin.AppendInt16(kbin.AppendInt64(b, r.previous.ID), r.previous.Epoch)
	b = kbin.AppendInt32(b, int32(r.timeout.Milliseconds()))
	b = kbin.AppendInt64(kbin.AppendInt64(b, r.started), r.changed)
	b = kbin.AppendBool(kbin.AppendString(b, r.owner), r.withOffsets)
	b = kbin.AppendArrayLen(b, len(r.partitions))
	last := uint32(0)
	for _, p := range r.partitions {
		b, last = kbin.AppendUvarint(b, p-last), p
	}
	return kbin.AppendInt32(b, int32(r.offsetBytes))
}

// decode undoes encode. The result does not refer to value.
func decode(value []byte) (r record, bootstrap uint64, ok bool) {
	b := kbin.Reader{Src: value}
	version := b.Int8()
	r.state, bootstrap = State(b.Int8()), uint64(b.Int64())
	r.producer, r.previous = Producer{b.Int64(), b.Int16()}, Producer{b.Int64(), b.Int16()}
	r.timeout, r.started, r.changed = time.Duration(b.Int32())*time.Millisecond, b.Int64(), b.Int64()
	r.owner, r.withOffsets = b.String(), b.Bool()
	last := uint32(0)
	for range b.ArrayLen() {
		last += b.Uvarint()
		r.partitions = append(r.partitions, last)
	}
	r.offsetBytes = int(b.Int32())
	return r, bootstrap, b.Ok() && version == recordVersion && r.state <= Aborted
}

// Apply implements statelog.Machine.
func (m *Machine) Apply(r *batch.Record) error {
	m.next = r.Offset + 1
	if key, own := bytes.CutPrefix(r.Key, []byte(pendingPrefix)); own {
		return m.applyPending(key, r.Value)
	}
	id, own := bytes.CutPrefix(r.Key, []byte(keyPrefix))
	if !own {
		return m.Machine.Apply(r)
	}
	old := m.ids[string(id)]
	if old != nil {
		m.remove(old)
	}
	if r.Value == nil {
		return nil
	}
	next, bootstrap, ok := decode(r.Value)
	if !ok {
		return fmt.Errorf("the record of the transactional id %q is malformed", id)
	}
	e := &entry{id: string(id), record: next, restored: bootstrap != m.config.BootstrapID()}
	if e.restored && e.state == Ongoing { // the new cluster's first checkpoint has aborted it
		e.end(Aborted)
	}
	if old != nil && e.state == Ongoing {
		e.deadline = old.deadline
	}
	m.insert(e)
	return nil
}
