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
	// maxOffsetBytes limits the size of a transaction's pending offsets, so that its commit fits into one log entry.
	maxOffsetBytes = 4 << 20
	// maxExpiredBytes limits the size of the tombstones that one request writes when it expires idle transactional ids
	// to free memory.
	maxExpiredBytes = 1 << 20
)

// ErrNeedsProducerID asks the caller to allocate a producer id, and to repeat the request with it in [Request.NewID].
var ErrNeedsProducerID = errors.New("the transactional id needs a new producer id")

// The errors for a request that exceeds a resource limit.
var (
	errMemory = errcode.New(errcode.Overloaded,
		"the open transactions of this user have reached their share of --max-memory")
	errTooManyAborted = errcode.New(errcode.Overloaded,
		"too many aborted transactions wait for their removal from all nodes: see \"zue-client doctor\"")
)

// Request holds the fields that are common to all requests about a transaction.
type Request struct {
	ID       string // the transactional id
	Producer Producer
	// V2 selects transaction version 2 (KIP-890), which adds partitions implicitly and bumps the epoch after each
	// transaction.
	V2 bool
	// NewID is an unused producer id, or nil. It replaces the current id if that has run out of epochs.
	NewID *int64
}

// ValidID reports whether a transactional id can have this name: 1 to 1024 bytes of UTF-8.
func ValidID(id string) bool { return id != "" && len(id) <= maxID && utf8.ValidString(id) }

// replaceExhaustedID gives a transactional id the new producer id r.NewID, with epoch 0, if its current producer id has
// run out of epochs. It returns ErrNeedsProducerID if that is necessary but r.NewID is nil.
func (r *Request) replaceExhaustedID(next *record) error {
	switch {
	case next.producer.Epoch < exhaustedEpoch:
	case r.NewID == nil:
		return ErrNeedsProducerID
	default:
		next.producer = Producer{ID: *r.NewID}
	}
	return nil
}

// isCurrent reports whether p is the transactional id's current producer id and epoch. No producer is current if the
// epochs are exhausted, or if a restore of the cluster has fenced it.
func (e *idState) isCurrent(p Producer) bool {
	return p == e.producer && p.Epoch < exhaustedEpoch && !e.predatesRestore
}

// isPrevious reports whether p is the producer from before the last epoch bump, which may retry its request because it
// has missed the response. That ends when the next transaction begins, or when the cluster is restored from a backup.
func (e *idState) isPrevious(p Producer) bool {
	return p == e.previous && p != NoProducer && e.state != Ongoing && !e.predatesRestore
}

// current returns the state of the request's transactional id, or an error if the producer id is wrong or fenced.
func (m *Machine) current(r *Request) (*idState, error) {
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

// Init handles InitProducerId: it aborts any open transaction, and returns the next producer id and epoch. r.ID must
// satisfy [ValidID]. A new client passes NoProducer, which fences the former producer. The id's memory is charged to
// owner. Possible errors include [ErrNeedsProducerID] and Overloaded.
func (m *Machine) Init(
	now time.Time, r Request, timeout time.Duration, owner string,
) (c statelog.Change, p Producer, err error) {
	next, err := nextEpoch(m.ids[r.ID], r.Producer)
	if err != nil {
		return c, NoProducer, err
	}
	if err := r.replaceExhaustedID(&next); err != nil {
		return c, NoProducer, err
	}
	next.end(Empty)
	next.timeout = timeout
	next.started = notStarted
	next.quotaOwner = owner
	c, err = m.saveWithinQuota(now, r.ID, &next)
	return c, next.producer, err
}

// nextEpoch returns a copy of a transactional id's state, with the producer epoch that InitProducerId gives to sender.
// e is nil for a new transactional id.
func nextEpoch(e *idState, sender Producer) (next record, err error) {
	switch {
	case e == nil, e.predatesRestore && sender == NoProducer:
		// There is no usable producer id. An exhausted epoch makes the caller allocate one.
		next = record{producer: Producer{Epoch: exhaustedEpoch}, previous: NoProducer}
	case sender == NoProducer:
		// A new client takes over the id. Clearing previous keeps the former producer from passing as a retry.
		next = e.record
		if e.state == Ongoing {
			next.bumpEpoch() // Kafka's abort takes an epoch, too
		}
		next.bumpEpoch()
		next.previous = NoProducer
	case e.isCurrent(sender):
		// The current producer asks for a new epoch (KIP-360).
		next = e.record
		next.bumpEpoch()
	case e.isPrevious(sender):
		// This is a retry after a lost response, so the epoch was bumped already.
		next = e.record
	default:
		return record{}, errcode.ProducerFenced
	}
	return next, nil
}

// saveWithinQuota returns the records that save a transactional id's new state, which may need more memory than the old
// one. If its user's memory quota is full, it also deletes that user's least recently used idle ids.
func (m *Machine) saveWithinQuota(now time.Time, id string, next *record) (c statelog.Change, err error) {
	growth := next.memory(id)
	if old := m.ids[id]; old != nil && old.quotaOwner == next.quotaOwner {
		growth -= old.memory(id)
	}
	// Delete ids, oldest first, until the growth fits into the quota.
	oldest := m.longestIdle(next.quotaOwner)
	for tombstoneBytes := 0; !m.config.Memory.Take(next.quotaOwner, growth); oldest = oldest.Next() {
		if oldest == nil {
			return statelog.Change{}, errMemory
		}
		if tombstoneBytes > maxExpiredBytes {
			return c, errMemory // c still frees memory, and the client's retry continues from there
		}
		if e := oldest.Value.(*idState); e.id != id {
			before := len(c.Control)
			m.expire(&c, e.id)
			growth -= e.memory(e.id)
			tombstoneBytes += batch.Size(c.Control[before:], 0)
		}
	}
	// Take has only tested that the growth fits. Undo it, because Apply charges the quota when it applies the records.
	m.config.Memory.Add(next.quotaOwner, -growth)
	m.save(&c, now, id, next)
	return c, nil
}

// begin returns a copy of e's state in which a transaction is open, starting one if necessary. It saves nothing. It
// fails if too many aborted transactions are waiting to be purged from the log.
func (m *Machine) begin(now time.Time, e *idState) (record, error) {
	next := e.record
	if e.state == Ongoing {
		return next, nil
	}
	if !m.config.MayBegin(e.producer.ID) {
		return next, errTooManyAborted
	}
	next.state = Ongoing
	next.started = now.UnixMilli()
	return next, nil
}

// Missing validates the request's producer, and returns those of the partitions that were not added to its open
// transaction. If no transaction is open, it returns all of them.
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

// Add adds partitions to the open transaction, and begins one if necessary. withOffsets allows the transaction to
// commit consumer offsets. At a resource limit, Add fails with Overloaded.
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
	// While too many aborted transactions wait to be purged from the log, open ones may not grow either.
	if e.state == Ongoing && len(missing) > 0 && !m.config.MayBegin(e.producer.ID) {
		return c, errTooManyAborted
	}
	next.partitions = slices.Concat(e.partitions, missing)
	slices.Sort(next.partitions)
	next.partitions = slices.Compact(next.partitions)
	if len(next.partitions) > catalog.MaxTransactionPartitions {
		return c, errcode.InvalidRequest
	}
	return m.saveWithinQuota(now, r.ID, &next)
}

// AddOffsets handles TxnOffsetCommit: it adds offsets to the open transaction. The caller must have validated commit
// with [groups.CommitRequest.Size]. The errors are those of [Machine.Add] and [groups.Machine.Prepare]. As in Kafka,
// with transaction version 2 a transaction begins even if the group rejects the offsets.
func (m *Machine) AddOffsets(
	now time.Time, r Request, group string, commit *groups.CommitRequest,
) (c statelog.Change, err error) {
	e, err := m.current(&r)
	if err != nil {
		return c, err
	}
	// Before transaction version 2, the producer must send AddOffsetsToTxn first.
	if !r.V2 && !e.withOffsets {
		return c, errcode.NotInTransaction
	}
	next, err := m.begin(now, e)
	if err != nil {
		return c, err
	}
	offsets, refused := m.Prepare(now, group, commit, m.endOffset)
	next.withOffsets = true
	// Update the total size of the transaction's offsets. A new offset replaces an earlier one for the same partition.
	for _, o := range offsets {
		next.offsetBytes += pendingBytes(r.ID, o)
		if old, replaced := m.pendingOffsets[r.ID][string(o.Key)]; replaced {
			next.offsetBytes -= pendingBytes(r.ID, old.PendingOffset)
		}
	}
	if next.offsetBytes > maxOffsetBytes {
		return c, errcode.CommitTooLarge
	}
	// Save the transactional id's own record only if it has changed.
	if !e.withOffsets || next.offsetBytes != e.offsetBytes {
		if c, err = m.saveWithinQuota(now, r.ID, &next); err != nil {
			return c, err
		}
	}
	for _, o := range offsets {
		c.Control = append(c.Control, pendingRecord(r.ID, o, m.config.BootstrapID()))
	}
	return c, refused
}

// checkEndSender validates the producer of an EndTxn request, and reports whether the request is a retry for a
// transaction that has already ended.
func (m *Machine) checkEndSender(r *Request) (retry bool, err error) {
	// With transaction version 2 (KIP-890), EndTxn bumps the epoch, so a retry has the previous epoch.
	if e := m.ids[r.ID]; r.V2 && e != nil && e.isPrevious(r.Producer) && e.state != Empty {
		return true, nil
	}
	e, err := m.current(r)
	if err != nil {
		return false, err
	}
	// With version 1, a retry has the current epoch, but finds no open transaction.
	return !r.V2 && e.state != Ongoing, nil
}

// End handles EndTxn. outcome is Committed or Aborted. It returns the producer id and epoch for the next transaction.
// Retrying a successful request succeeds too. The error may be [ErrNeedsProducerID].
func (m *Machine) End(now time.Time, r Request, outcome State) (c statelog.Change, p Producer, err error) {
	e := m.ids[r.ID]
	// A deliberate bug, enabled only to test the simulator.
	if planted.Bug("epoch ignored") {
		if e != nil {
			r.Producer.Epoch = e.producer.Epoch
		}
	}
	retry, err := m.checkEndSender(&r)
	if err != nil {
		return c, NoProducer, err
	}
	neverBegun := !retry && e.state != Ongoing
	next := e.record
	switch {
	case retry && e.state != outcome, neverBegun && outcome == Committed:
		// A retry must ask for the same outcome, and only an open transaction can be committed.
		return c, NoProducer, errcode.TransactionState
	case retry && e.producer.Epoch < exhaustedEpoch:
		// The first attempt has done all the work, so repeat its response.
		return c, e.producer, nil
	case neverBegun:
		// This is an abort without an open transaction. Version 2 allows it, because a request that would open one may
		// still be on its way. The new epoch fences that request.
		next.started = now.UnixMilli()
	}
	next.end(outcome)
	if r.V2 {
		next.bumpEpoch()
	} else {
		next.previous = NoProducer // a retry by the previous producer must not mistake this outcome for its own
	}
	if err := r.replaceExhaustedID(&next); err != nil {
		return c, NoProducer, err
	}
	m.save(&c, now, r.ID, &next)
	return c, next.producer, nil
}

// EndsWithoutFreeSpace reports whether a transactional id has an open transaction that can end with the given outcome
// even on a full disk. That is true of an abort, and of a commit without consumer offsets.
func (m *Machine) EndsWithoutFreeSpace(id string, outcome State) bool {
	e := m.open[id]
	return e != nil && (outcome == Aborted || e.offsetBytes == 0)
}
