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
	// keyPrefix precedes the transactional id in the key of its state record. No key of package groups begins with it.
	keyPrefix     = "tx"
	recordVersion = 1
	// exhaustedEpoch is never given to a producer. It is reserved so that a timeout can fence a producer at the last
	// usable epoch without allocating a new producer id.
	exhaustedEpoch = math.MaxInt16
	// notStarted is the start time of a transactional id whose producer has not begun a transaction yet.
	notStarted = -1
	// The memory, in bytes, charged for a transactional id without its strings, and for each partition of its open
	// transaction. The latter includes the partition's state in the node's catalog.
	idMemory, partitionMemory = 400, 300
)

// record is the durable state of a transactional id. Its slices never change.
type record struct {
	producer Producer
	// previous is the producer id and epoch before the last epoch bump. A client that has missed the response retries
	// with them. previous is NoProducer if a new producer caused the bump, because the old one is then fenced.
	previous   Producer
	state      State
	timeout    time.Duration
	started    int64  // when the last transaction began, in Unix milliseconds; -1 in the state Empty
	changedAt  int64  // when the record was written, in Unix milliseconds; the id's expiry counts from here
	quotaOwner string // the user or client address whose memory quota pays for the transactional id

	// The partitions of the open transaction, whether it may commit offsets, and the size of these offsets.
	partitions  []uint32
	withOffsets bool
	offsetBytes int // an upper bound for the records that store the offsets
}

// age returns the time since the last transaction began.
func (r *record) age(now time.Time) time.Duration {
	return time.Duration(max(now.UnixMilli()-r.started, 0)) * time.Millisecond
}

// end sets the state to s, and clears the partitions and offsets of any open transaction.
func (r *record) end(s State) {
	r.state = s
	r.partitions = nil
	r.withOffsets = false
	r.offsetBytes = 0
}

// bumpEpoch increments the producer epoch and remembers the previous one, unless the epochs are exhausted.
func (r *record) bumpEpoch() {
	if r.producer.Epoch < exhaustedEpoch {
		r.previous = r.producer
		r.producer.Epoch++
	}
}

// memory returns the bytes to charge for a transactional id and its open transaction.
// It is an estimate, in which the id and the offsets count several times because several copies of them exist.
func (r *record) memory(id string) int64 {
	return int64(idMemory + 2*len(id) + len(r.quotaOwner) + len(r.partitions)*partitionMemory + 3*r.offsetBytes)
}

// IDOf returns the transactional id in the key of its record.
func IDOf(key string) string { return strings.TrimPrefix(key, keyPrefix) }

// expire adds to c the tombstones that delete a transactional id, which must have no open transaction.
func (m *Machine) expire(c *statelog.Change, id string) {
	m.dropPending(c, id)
	c.Control = append(c.Control, batch.Record{Key: []byte(keyPrefix + id)})
}

// save adds the record with a transactional id's new state to c. If a transaction begins or ends, that record carries
// the transaction marker as a header; unlike Kafka, Zue writes no markers into the partitions. A commit also turns the
// transaction's pending consumer offsets into committed ones.
func (m *Machine) save(c *statelog.Change, now time.Time, id string, next *record) {
	// Use the upper bound for the current time, so that the id never expires early.
	_, next.changedAt = m.Clocks(now)
	var offsets []groups.PendingOffset
	if next.state != Ongoing {
		offsets = m.dropPending(c, id)
	}
	r := batch.Record{Key: []byte(keyPrefix + id), Value: next.encode(m.config.BootstrapID())}
	addMarker := func(kind catalog.MarkerKind, p Producer) {
		r.Headers = append(r.Headers, catalog.Marker{Kind: kind, Producer: p.ID, Epoch: p.Epoch}.Header())
	}
	switch open := m.open[id]; {
	case open == nil && next.state == Ongoing:
		addMarker(catalog.Begin, next.producer)
	case open != nil && next.state == Committed:
		addMarker(catalog.Commit, open.producer)
		c.Records = m.CommitPending(now, offsets)
		m.ended.Commits++
	case open != nil && next.state != Ongoing:
		addMarker(catalog.Abort, open.producer)
		m.ended.Aborts++
	}
	c.Control = append(c.Control, r)
}

// encode returns the stored form of a transactional id's state. bootstrapID is a number that changes when a cluster is
// restored from a backup, so that the restored cluster recognizes the producers that it must fence.
func (r *record) encode(bootstrapID uint64) []byte {
	b := append(make([]byte, 0, 96), recordVersion, byte(r.state))
	b = kbin.AppendInt64(b, int64(bootstrapID))
	b = kbin.AppendInt16(kbin.AppendInt64(b, r.producer.ID), r.producer.Epoch)
	b = kbin.AppendInt16(kbin.AppendInt64(b, r.previous.ID), r.previous.Epoch)
	b = kbin.AppendInt32(b, int32(r.timeout.Milliseconds()))
	b = kbin.AppendInt64(kbin.AppendInt64(b, r.started), r.changedAt)
	b = kbin.AppendBool(kbin.AppendString(b, r.quotaOwner), r.withOffsets)
	b = kbin.AppendArrayLen(b, len(r.partitions))
	// The partition numbers are sorted, and stored as differences.
	last := uint32(0)
	for _, p := range r.partitions {
		b = kbin.AppendUvarint(b, p-last)
		last = p
	}
	return kbin.AppendInt32(b, int32(r.offsetBytes))
}

// decode decodes a transactional id's state. It also returns the bootstrap id of the cluster that wrote it, which
// differs from the current one after a restore from a backup. The result shares no memory with value.
func decode(value []byte) (r record, bootstrap uint64, ok bool) {
	b := kbin.Reader{Src: value}
	version := b.Int8()
	r.state = State(b.Int8())
	bootstrap = uint64(b.Int64())
	r.producer = Producer{b.Int64(), b.Int16()}
	r.previous = Producer{b.Int64(), b.Int16()}
	r.timeout = time.Duration(b.Int32()) * time.Millisecond
	r.started = b.Int64()
	r.changedAt = b.Int64()
	r.quotaOwner = b.String()
	r.withOffsets = b.Bool()
	// Each partition number is stored as the difference from the previous one.
	last := uint32(0)
	for range b.ArrayLen() {
		last += b.Uvarint()
		r.partitions = append(r.partitions, last)
	}
	r.offsetBytes = int(b.Int32())
	return r, bootstrap, b.Ok() && version == recordVersion && r.state <= Aborted
}

// Apply applies a record of __consumer_offsets, and implements [statelog.Machine]. It passes records that are not about
// transactions on to the groups.
func (m *Machine) Apply(r *batch.Record) error {
	m.endOffset = r.Offset + 1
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
	// Another bootstrap id means that the cluster was restored since the record was written. A restore fences all
	// producers, and aborts their transactions.
	e := &idState{id: string(id), record: next, predatesRestore: bootstrap != m.config.BootstrapID()}
	if e.predatesRestore && e.state == Ongoing {
		e.end(Aborted)
	}
	if old != nil && e.state == Ongoing {
		e.deadline = old.deadline
	}
	m.insert(e)
	return nil
}
