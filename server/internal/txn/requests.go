package txn

import (
	"errors"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// maxID is the maximum length of a transactional id, in bytes.
	maxID = 1024
	// maxOffsetBytes is the maximum length of a transaction's pending offsets. So its commit fits into an entry.
	maxOffsetBytes = 4 << 20
	// maxExpiredBytes is the length of the tombstones at which a request stops making room.
	maxExpiredBytes = 1 << 20
)

// ErrNeedsProducerID asks the caller to repeat the request with [Request.NewID].
var ErrNeedsProducerID = errors.New("the transactional id needs a new producer id")

// Faults for the limits.
var (
	errMemory  = errcode.New(errcode.Overloaded, "the open transactions of this user have reached their share of --max-memory")
	errAborted = errcode.New(errcode.Overloaded, "too many aborted transactions wait for their removal from all nodes: see \"zue-client doctor\"")
)

// Request has the fields that all requests about a transaction have.
type Request struct {
	ID       string // the transactional id
	Producer Producer
	// V2 selects the second version of the protocol (KIP-890). It adds partitions without a request, and has an epoch for each transaction.
	V2 bool
	// NewID is an unused producer id, or nil.
	NewID *int64
}

// ValidID reports whether a transactional id can have this name: 1 to 1024 bytes of UTF-8.
func ValidID(id string) bool { return id != "" && len(id) <= maxID && utf8.ValidString(id) }

// renew gives a record a new producer id if its epochs are exhausted.
func (r *Request) renew(next *record) error {
	switch {
	case next.producer.Epoch < exhausted:
	case r.NewID == nil:
		return ErrNeedsProducerID
	default:
		next.producer = Producer{ID: *r.NewID}
	}
	return nil
}

// isCurrent reports whether a producer may use the id.
func (e *entry) isCurrent(p Producer) bool {
	return p == e.producer && p.Epoch < exhausted && !e.restored
}

// isPrevious reports whether a producer may have missed the last rise of the epoch.
func (e *entry) isPrevious(p Producer) bool {
	return p == e.previous && p != NoProducer && e.state != Ongoing && !e.restored
}

// current returns the id of a request from its current producer.
func (m *Machine) current(r *Request) (*entry, error) {
	switch e := m.ids[r.ID]; {
	case r.ID == "":
		return nil, errcode.InvalidRequest
	case e == nil || e.producer.ID != r.Producer.ID:
		return nil, errcode.WrongProducerID
	case !e.isCurrent(r.Producer):
		return nil, errcode.ProducerFenced
	default:
		return e, nil
	}
}

// Init aborts the open transaction of a valid id, and returns its next producer. r.Producer is NoProducer for a new client, which
// fences the former one. The owner pays for the id. The error may be [ErrNeedsProducerID], or a fault of the kind Overloaded.
func (m *Machine) Init(now time.Time, r Request, timeout time.Duration, owner string) (c statelog.Change, p Producer, err error) {
	next := record{producer: Producer{Epoch: exhausted}, previous: NoProducer}
	switch e := m.ids[r.ID]; {
	case e == nil, e.restored && r.Producer == NoProducer:
	case r.Producer == NoProducer:
		next = e.record
		if e.state == Ongoing {
			next.raiseEpoch() // Kafka's abort takes an epoch, too
		}
		next.raiseEpoch()
		next.previous = NoProducer
	case e.isCurrent(r.Producer):
		next = e.record
		next.raiseEpoch()
	case e.isPrevious(r.Producer):
		next = e.record
	default:
		return c, NoProducer, errcode.ProducerFenced
	}
	if err := r.renew(&next); err != nil {
		return c, NoProducer, err
	}
	next.end(Empty)
	next.timeout, next.started, next.owner = timeout, -1, owner
	c, err = m.grow(now, r.ID, &next)
	return c, next.producer, err
}

// grow returns the change for a record that may need more memory than the last one. To make room, the owner's longest idle ids expire.
func (m *Machine) grow(now time.Time, id string, next *record) (c statelog.Change, err error) {
	growth := next.memory(id)
	if old := m.ids[id]; old != nil && old.owner == next.owner {
		growth -= old.memory(id)
	}
	oldest := m.longestIdle(next.owner)
	for size := 0; !m.config.Memory.Take(next.owner, growth); oldest = oldest.Next() {
		if oldest == nil {
			return statelog.Change{}, errMemory
		}
		if size > maxExpiredBytes {
			return c, errMemory // the client's retry goes on
		}
		if e := oldest.Value.(*entry); e.id != id {
			before := len(c.Control)
			m.expire(&c, e.id)
			growth, size = growth-e.memory(e.id), size+batch.Size(c.Control[before:], 0)
		}
	}
	m.config.Memory.Add(next.owner, -growth) // Apply charges for the records
	m.put(&c, now, id, next)
	return c, nil
}

// begin returns the record of an id with an open transaction.
func (m *Machine) begin(now time.Time, e *entry) (record, error) {
	next := e.record
	if e.state == Ongoing {
		return next, nil
	}
	if !m.config.MayBegin(e.producer.ID) {
		return next, errAborted
	}
	next.state, next.started = Ongoing, now.UnixMilli()
	return next, nil
}

// Missing returns the partitions that the open transaction of a request lacks. Without an open transaction, these are all.
func (m *Machine) Missing(r Request, partitions []uint32) (missing []uint32, err error) {
	e, err := m.current(&r)
	if err != nil {
		return nil, err
	}
	for _, p := range partitions {
		if _, found := slices.BinarySearch(e.partitions, p); !found {
			missing = append(missing, p)
		}
	}
	return missing, nil
}

// Add adds partitions to the open transaction, and begins one if necessary. withOffsets permits offsets of groups. The error may be a
// fault of the kind Overloaded.
func (m *Machine) Add(now time.Time, r Request, partitions []uint32, withOffsets bool) (c statelog.Change, err error) {
	missing, err := m.Missing(r, partitions)
	if err != nil {
		return c, err
	}
	e := m.ids[r.ID]
	next, err := m.begin(now, e)
	next.withOffsets = e.withOffsets || withOffsets
	unchanged := e.state == Ongoing && len(missing) == 0 && next.withOffsets == e.withOffsets
	if err != nil || unchanged {
		return c, err
	}
	if e.state == Ongoing && len(missing) > 0 && !m.config.MayBegin(e.producer.ID) {
		return c, errAborted
	}
	next.partitions = slices.Concat(e.partitions, missing)
	slices.Sort(next.partitions)
	next.partitions = slices.Compact(next.partitions)
	if len(next.partitions) > catalog.MaxTransactionPartitions {
		return c, errcode.InvalidRequest
	}
	return m.grow(now, r.ID, &next)
}

// AddOffsets adds the offsets of a request that [groups.CommitRequest.Size] has accepted to the open transaction. It returns the errors of
// Add and of [groups.Machine.Prepare]. As in Kafka, a transaction of the second version begins even if the group refuses the offsets.
func (m *Machine) AddOffsets(now time.Time, r Request, group string, commit *groups.CommitRequest) (c statelog.Change, err error) {
	e, err := m.current(&r)
	if err != nil {
		return c, err
	}
	if !r.V2 && !e.withOffsets {
		return c, errcode.NotInTransaction
	}
	next, err := m.begin(now, e)
	if err != nil {
		return c, err
	}
	offsets, refused := m.Prepare(now, group, commit, m.next)
	next.withOffsets = true
	for _, o := range offsets {
		next.offsetBytes += pendingBytes(r.ID, o)
		if old, replaced := m.pending[r.ID][string(o.Key)]; replaced {
			next.offsetBytes -= pendingBytes(r.ID, old.PendingOffset)
		}
	}
	if next.offsetBytes > maxOffsetBytes {
		return c, errcode.CommitTooLarge
	}
	if !e.withOffsets || next.offsetBytes != e.offsetBytes {
		if c, err = m.grow(now, r.ID, &next); err != nil {
			return c, err
		}
	}
	for _, o := range offsets {
		c.Control = append(c.Control, pendingRecord(r.ID, o, m.config.BootstrapID()))
	}
	return c, refused
}

// End ends the open transaction in the state Committed or Aborted, and returns the producer for the next one. A retry succeeds, too. The
// error may be [ErrNeedsProducerID].
func (m *Machine) End(now time.Time, r Request, outcome State) (c statelog.Change, p Producer, err error) {
	e := m.ids[r.ID]
	if planted.Bug("epoch ignored") {
		if e != nil {
			r.Producer.Epoch = e.producer.Epoch
		}
	}
	retry := r.V2 && e != nil && e.isPrevious(r.Producer) && e.state != Empty
	if !retry {
		if _, err := m.current(&r); err != nil {
			return c, NoProducer, err
		}
		retry = !r.V2 && e.state != Ongoing
	}
	next := e.record
	switch {
	case retry && e.state != outcome, !retry && e.state != Ongoing && outcome == Committed:
		return c, NoProducer, errcode.TransactionState
	case retry && e.producer.Epoch < exhausted:
		return c, e.producer, nil
	case !retry && e.state != Ongoing: // the client cannot know whether one of its requests is still on the way
		next.started = now.UnixMilli()
	}
	next.end(outcome)
	if r.V2 {
		next.raiseEpoch()
	} else {
		next.previous = NoProducer // its retry must not take this outcome for its own
	}
	if err := r.renew(&next); err != nil {
		return c, NoProducer, err
	}
	m.put(&c, now, r.ID, &next)
	return c, next.producer, nil
}

// EndsWithoutFreeSpace reports whether an id has an open transaction whose end with this outcome suits [statelog.Leader.Force].
func (m *Machine) EndsWithoutFreeSpace(id string, outcome State) bool {
	e := m.open[id]
	return e != nil && (outcome == Aborted || e.offsetBytes == 0)
}
