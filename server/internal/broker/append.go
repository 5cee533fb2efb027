package broker

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/quota"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// AppendOverhead is the memory, in bytes, that the server needs to track an append, and each further batch in it.
	AppendOverhead = 256
	// maxEntryBytes is the maximum size, in bytes, of the single-record appends that a [RecordBuffer] combines into one
	// log entry.
	maxEntryBytes = 4 << 20
	// maxStreamedEntry is the size, in bytes, at which a non-atomic produce request is split into several log entries.
	// It is 1 KiB less than the largest pooled buffer, so that the entry's table of batches fits into that buffer, too.
	maxStreamedEntry = limit.MaxPooled - 1<<10
	// quickToValidate is the size, in bytes, up to which an append's validation is not timed apart from its commit.
	quickToValidate = 16 << 10
	// maxBufferedRecords is the maximum number of records in a [RecordBuffer].
	maxBufferedRecords = 1024
	// maxRecordOverhead is the maximum difference, in bytes, between a record and a batch that has only this record.
	maxRecordOverhead = 128
	// RecordFraming is about what a record takes in a batch besides its key and value, in bytes, for quotas.
	RecordFraming = 10
)

// Append is a produce request together with its result. The broker owns the struct until it calls Done.
type Append struct {
	// Kind and Batches are unused if the request consists of single records, which a [RecordBuffer] holds instead.
	Kind    AppendKind
	Batches []Batch
	// ResponseBytes is the memory that the caller keeps until Done, besides AppendOverhead for each batch.
	ResponseBytes int
	// The node may briefly delay single records and small batches, so that several share one log entry.
	// Two hints tell it how long to wait. Last: the client has sent no further request. Alone: the client has no other
	// append in flight.
	Last, Alone bool
	// Done is called once when the outcome is known: from any goroutine, possibly at once. It must not block.
	Done func()

	// Err is why nothing was appended, or why that is unknown. Independent batches have errors of their own instead.
	Err error
	// First is the offset of the first record of a [RecordBuffer].
	First uint64
	// Term is the leader's term, and Copies the number of disks that have the batches. They are unset for independent
	// batches.
	Term   uint64
	Copies int

	origin *stubOrigin // set if the batches are stubs
	holds  quota.Holds
	// pending counts the log entries in flight, plus one until all have been submitted. Done is called at zero.
	pending atomic.Int32
}

// Batch is a record batch to be appended to one partition, together with the result of appending it.
type Batch struct {
	To PartitionRef
	// Body is the record batch from its attributes on. The broker may change its header, and copies it before Append
	// returns.
	Body     []byte
	Checksum uint32
	// If Conditional is set, the partition must end at EndOffset.
	Conditional bool
	EndOffset   uint64
	// Gap is the number of offsets between EndOffset and an imported batch.
	Gap uint64
	// Malformed is the protocol's error from extracting Body from the request. It becomes Err only if the caller may
	// write to the partition, so authorization errors take precedence.
	Malformed error

	// Err is why this batch has failed, if the request's batches can fail separately. If the caller sets it, the broker
	// skips the batch.
	Err error
	// First is the offset of the first record, and Start the log start offset at the time of the request.
	First, Start uint64
	// End is the partition's end, if [Caller.AppendAndWait] has failed with errcode.NotAtEnd.
	End uint64
	// Count is the number of records. Duplicate reports that an idempotent producer has sent the batch before.
	Count     uint32
	Duplicate bool
	// MaxTimestamp is the greatest timestamp in the batch. LogAppendTime says that the broker has given it to all
	// records.
	LogAppendTime bool
	MaxTimestamp  int64

	scheduled bool  // it is for a schedule topic
	overQuota error // if set, the batch succeeds only as a duplicate: see holdBatchStorage
}

// Append starts appending batches, and calls a.Done when the result is known. It requires the write permission on their
// topics. It returns once the order of the batches among other appends is fixed, and blocks only while too many bytes
// are in flight for all clients together, or while the caller is over its byte rate.
func (c *Caller) Append(a *Append) { c.appendAs(a, a.Kind) }

// appendAs is [Caller.Append] with the rules of a kind. It leaves a.Kind as it is, because a protocol could otherwise
// copy a private kind from there.
func (c *Caller) appendAs(a *Append, kind AppendKind) {
	if kind != stubs && c.isUser() {
		if err := c.PayForAppend(BodyBytes(a.Batches)); err != nil {
			for i := range a.Batches {
				a.Batches[i].Err = err
			}
		}
	}
	c.appendPaid(a, kind)
}

// appendPaid is like appendAs, for batches that were already charged to the caller's byte rate.
func (c *Caller) appendPaid(a *Append, kind AppendKind) {
	// The extra count keeps Done from being called before all log entries of the request are submitted.
	a.pending.Store(1)
	c.submitAll(a, kind)
	a.finish()
}

// AppendTransactional is like [Caller.Append], and also accepts transactional batches. It is for the coordinator, which
// has checked that their producer belongs to a transactional id of the caller. The node refuses them unless their
// transaction is open.
func (b *Broker) AppendTransactional(c *Caller, a *Append) {
	c.appendAs(a, a.Kind.transactional())
}

// submitAll validates the batches of a produce request, and passes the valid ones to the replication layer, in one or
// more log entries.
func (c *Caller) submitAll(a *Append, kind AppendKind) {
	admission, earlier := Admission{caller: c, kind: kind}, PartitionSet{}
	// The next entry begins with a.Batches[from], and has size bytes so far.
	from, size := 0, 0
	for i := range a.Batches {
		b := &a.Batches[i]
		admission.admit(a, b, earlier)
		// Release the memory that validation has reserved for decompressing the batch.
		c.Meter.FreeBatch()
		if a.Err != nil {
			return
		}
		if b.Err != nil {
			continue
		}
		// Split a large request, so that the disk can write one entry while the batches of the next are validated.
		if a.Kind.independent() && size > 0 && size+len(b.Body) > maxStreamedEntry {
			c.submit(a, a.Batches[from:i], size)
			from, size = i, 0
		}
		size += len(b.Body) + AppendOverhead
	}
	if size > 0 {
		c.submit(a, a.Batches[from:], size+a.ResponseBytes) // the response stays until the last entry is complete
	}
}

// submit passes the valid batches to the replication layer as one log entry, and reserves size bytes of memory while
// the entry is in flight.
func (c *Caller) submit(a *Append, batches []Batch, size int) {
	e := c.newEntry(a, size, nil)
	sender, expired := c.Sender(), false
	if a.Kind == stubs {
		sender, expired = a.origin.user, c.broker.Scheduler.Now().After(a.origin.deadline)
	}
	e.fill(batches, sender)
	if expired {
		e.append.Err = ErrLeaderSlow
		e.batchesDone(&e.append)
		return
	}
	c.broker.Node.AppendShared(&e.append, a.predictNextAppend(), e.onBatches)
}

// fill builds the request for the replication layer, e.append, by copying the valid batches into one buffer.
func (e *entry) fill(batches []Batch, sender catalog.UserHash) {
	valid, size := 0, 0
	for i := range batches {
		if b := &batches[i]; b.Err == nil {
			valid++
			size += len(b.Body)
		}
	}
	// The buffer begins with free space for the entry's header, so that the replication layer need not copy it again.
	headroom := core.Headroom(valid)
	rows := make([]core.Batch, 0, valid)
	data := limit.GetBuffer(headroom + size)[:headroom]
	for i := range batches {
		if b := &batches[i]; b.Err == nil {
			rows = append(rows, core.Batch{
				Partition: b.To.number, Length: len(b.Body), Checksum: b.Checksum, Sender: sender,
				Conditional: b.Conditional, ExpectedEnd: b.EndOffset, SkippedOffsets: b.Gap,
			})
			data = append(data, b.Body...)
			b.Body = nil
		}
	}
	e.batches = batches
	kind := e.request.Kind
	// One batch is atomic by itself, and so may share its log entry with other appends.
	independent := kind.independent() || kind == Atomic && valid == 1
	e.append = core.Append{Data: data, Batches: rows, Independent: independent, Imported: kind == Import}
}

// predictNextAppend predicts when the client will send its next append. The node uses this hint to decide how long to
// wait for more records before it writes a log entry.
func (a *Append) predictNextAppend() gather.Next {
	switch {
	case a.Last && a.Alone:
		// The client has sent nothing else, so it is probably waiting for this response.
		return gather.NextWhenDone
	case a.Last:
		return gather.NextUnknown
	}
	// The client's next request has already arrived.
	return gather.NextAtOnce
}

// Sender identifies the caller's user, so that a producer id can be used only by the user who obtained it. All admin
// keys and anonymous clients count as one user.
func (c *Caller) Sender() catalog.UserHash {
	if c.id == nil {
		return catalog.HashUser("")
	}
	return catalog.HashUser(c.id.Name)
}

// finish marks one pending part of the append as complete, and calls Done after the last one.
func (a *Append) finish() {
	if a.pending.Add(-1) == 0 {
		a.holds.Release()
		a.Done()
	}
}

// entry tracks one in-flight log entry of an [Append]. A large append may be split into several entries.
type entry struct {
	broker   *Broker
	request  *Append
	client   string      // the user or address, for log lines
	batches  []Batch     // this entry's part of request.Batches, including invalid ones
	append   core.Append // the request to the replication layer, with only the valid batches
	reserved int64       // bytes reserved from the limit on appends in flight

	// The node calls one of these when it has appended batches or single records. They are allocated once, because
	// entries are reused.
	onBatches func(*core.Append)
	onRecords gather.Done
}

// entries recycles the *entry values that track appends in flight.
var entries sync.Pool

// newEntry returns a tracker for one log entry of the produce request a. It applies backpressure: it blocks until the
// server may have size more bytes of appends in flight. r holds the request's single records, or is nil for batches.
func (c *Caller) newEntry(a *Append, size int, r *RecordBuffer) *entry {
	e, _ := entries.Get().(*entry)
	if e == nil {
		e = new(entry)
		e.onBatches, e.onRecords = e.batchesDone, e.recordsDone
	}
	e.broker = c.broker
	e.request = a
	e.client = c.Meter.Owner()
	// A client that has to wait first returns its large pooled buffers, so that other clients can use them.
	beforeBlocking := func() {
		c.Meter.Timer.Begin(slow.Queue) // until the commit begins, below
		_ = c.Meter.BeforeWait()        // if this fails, so does the connection's next write
		if r != nil {
			r.releaseBuffer(slices.Clone(r.records))
		}
	}
	e.reserved = c.broker.Limits.Appends.Take(c.broker.Limits.Aborted, size, beforeBlocking)
	// The phase lasts until the response.
	if size <= quickToValidate {
		c.Meter.Timer.BeginSoonAfter(slow.Commit)
	} else {
		c.Meter.Timer.Begin(slow.Commit)
	}
	a.pending.Add(1)
	return e
}

// batchesDone is called by the replication layer when a log entry is committed or has failed. It copies the results to
// the produce request from which the entry's batches came.
func (e *entry) batchesDone(done *core.Append) {
	err := e.broker.clientError(done.Err, done.Leader)
	if request := e.request; !request.Kind.independent() {
		// An atomic request has one overall result.
		if done.Independent && err == nil {
			err = e.broker.Error(done.Batches[0].Err)
		}
		for i := range e.batches {
			err = e.batches[i].explainRefusal(err)
		}
		request.Err = err
		request.Term = done.Term
		// Copies counts the disks that have the entry, which is known only if each append is synced.
		if e.broker.Sync == storage.SyncAlways() {
			request.Copies = done.Copies
		}
	}
	e.setBatchResults(done.Batches, err)
	if done.Err == nil { // after a failure, the node may still be using the buffer
		limit.PutBuffer(done.Data)
	}
	e.finish()
}

// setBatchResults stores the base offset or the error in each batch of a finished log entry. results has one element
// for each submitted batch, in order. entryErr is set if the entry as a whole has failed.
func (e *entry) setBatchResults(results []core.Batch, entryErr error) {
	for i := range e.batches {
		b := &e.batches[i]
		if b.Err != nil {
			continue // an invalid batch was never submitted
		}
		result := &results[0]
		results = results[1:]
		b.First = result.BaseOffset
		b.Count = result.OffsetCount()
		b.Duplicate = result.Duplicate
		b.Err = b.explainRefusal(cmp.Or(entryErr, e.broker.Error(result.Err)))
		if b.Err != nil {
			e.broker.noteRefusal(e.client, &b.To, b.Err)
		}
	}
}

// recordsDone is called by the replication layer when a group of single-record appends is committed or has failed.
// It stores the offset of the first record, or the error, in the request. leader is where to redirect the client.
func (e *entry) recordsDone(firstOffset uint64, leader core.NodeID, err error) {
	e.request.First = firstOffset
	e.request.Err = e.broker.clientError(err, leader)
	if err != nil {
		e.broker.Outages.NoteFailure(errcode.Of(e.request.Err))
	}
	e.finish()
}

// finish releases the entry's reserved memory, recycles e, and completes the append if this was its last entry.
func (e *entry) finish() {
	a := e.request
	e.broker.Limits.Appends.GiveBack(e.reserved)
	*e = entry{onBatches: e.onBatches, onRecords: e.onRecords}
	entries.Put(e)
	a.finish()
}

// RecordBuffer collects consecutive single-record appends to one partition, so that they can be appended in one call.
// The zero value is empty and ready to use.
type RecordBuffer struct {
	partition       uint32
	maxMessageBytes int64 // the topic's max.message.bytes
	keyRequired     bool  // the topic is compacted
	bytes           int   // total size of the records

	schemas *schemaValidator // nil unless the topic demands schemas

	// records is backed by inline while there is only one record, which is the usual case, and then by pooled.
	records []batch.Record
	inline  [1]batch.Record
	pooled  *[]batch.Record
}

// recordSlices recycles the slices in which a [RecordBuffer] collects single-record appends.
var recordSlices = sync.Pool{New: func() any { return new([]batch.Record) }}

// Len returns the number of records that are buffered for the next append.
func (r *RecordBuffer) Len() int { return len(r.records) }

// Bytes returns the memory that the buffered records need while their append is in flight.
func (r *RecordBuffer) Bytes() int { return r.bytes + AppendOverhead }

// Fits reports whether another record, of size bytes, can be appended together with the records that r has buffered.
// If not, the caller must first submit those with [Caller.AppendBuffered].
func (r *RecordBuffer) Fits(partition uint32, size int) bool {
	if len(r.records) == 0 {
		return true
	}
	return partition == r.partition && len(r.records) < maxBufferedRecords && r.bytes+size <= maxEntryBytes
}

// AddRecord validates a record and buffers it in r, for which [RecordBuffer.Fits] must be true. It requires the write
// permission. The key and value must stay valid until [Caller.AppendBuffered] appends the buffered records. The topic's
// max.message.bytes applies as if the record were a batch of its own.
func (c *Caller) AddRecord(r *RecordBuffer, partition uint32, key, value []byte, size int) error {
	if len(r.records) == 0 {
		// All records in r go to one partition, so check the permission and read the settings only for the first.
		_, err := c.ResolveOnLeader(api.PermissionWrite, &PartitionRef{number: partition})
		policy, _ := c.broker.Policy(partition)
		if err == nil && policy.Importing {
			err = errImporting
		}
		if err == nil && isSchedule(c.broker, partition, &policy) {
			err = errScheduleNeedsHeaders
		}
		if err != nil {
			c.broker.noteRefusal(c.Meter.Owner(), &PartitionRef{number: partition}, err)
			return err
		}
		r.partition = partition
		r.maxMessageBytes = policy.MaxMessageBytes
		r.keyRequired = policy.Compact
		r.schemas = c.newSchemaValidator(partition, &policy)
	}
	if err := r.checkRecord(&batch.Record{Key: key, Value: value}, size); err != nil {
		c.broker.noteRefusal(c.Meter.Owner(), &PartitionRef{number: partition}, err)
		return err
	}
	r.add(key, value)
	r.bytes += size
	return nil
}

// add buffers a record for a later append. A single record is stored in r itself, so that it needs no allocation.
// When the second one arrives, both move to a pooled slice.
func (r *RecordBuffer) add(key, value []byte) {
	switch len(r.records) {
	case 0:
		r.records = r.inline[:0]
	case 1:
		r.pooled = recordSlices.Get().(*[]batch.Record)
		r.records = append((*r.pooled)[:0], r.inline[0])
	}
	r.records = append(r.records, batch.Record{})
	// Filled in place, because a copy of the struct costs more than parsing the request.
	last := &r.records[len(r.records)-1]
	last.Key, last.Value = key, value
}

// releaseBuffer returns the slice that holds r's buffered records to its pool. r then holds replacement instead, which
// is a copy of the records, or nil to empty r.
func (r *RecordBuffer) releaseBuffer(replacement []batch.Record) {
	if r.pooled != nil {
		clear(r.records) // they point into requests
		*r.pooled = r.records
		recordSlices.Put(r.pooled)
	}
	clear(r.inline[:])
	r.records = replacement
	r.pooled = nil
}

// AppendBuffered is like [Caller.Append], but appends the single records that r has collected. It leaves r empty.
func (c *Caller) AppendBuffered(r *RecordBuffer, a *Append) {
	size := r.bytes + len(r.records)*RecordFraming
	err := c.PayForAppend(size)
	if err == nil {
		err = c.broker.holdStorage(&a.holds, &PartitionRef{number: r.partition}, size+maxRecordOverhead)
	}
	if err == nil {
		e := c.newEntry(a, r.Bytes(), r)
		c.broker.Node.AppendRecords(r.partition, r.records, a.predictNextAppend(), e.onRecords)
	} else {
		c.broker.noteRefusal(c.Meter.Owner(), &PartitionRef{number: r.partition}, err)
		a.Err = err
		a.pending.Store(1)
		a.finish()
	}
	r.releaseBuffer(nil)
	r.bytes = 0
}

// newProducerID is the internal operation that asks the leader for a new producer id. Its argument is the
// producer's transactional id, or empty.
var newProducerID = api.Op[string, int64]{Name: "producer.id", OnLeader: true}

// createProducerID allocates a producer id on the leader. It appends a control entry to the log, and derives the id
// from that entry's unique index.
func (c *Caller) createProducerID(transactionalID string) (int64, error) {
	if err := c.checkProducer(transactionalID); err != nil {
		return 0, err
	}
	b := c.broker
	a := core.NewControl(catalog.IssueProducerID())
	if err := b.Node.Append(b.Limits.Aborted, a); err != nil {
		return 0, err
	}
	// Sync the entry under any sync policy. If a crash lost it, another producer could get the same id.
	return b.Catalog.Producers().ID(a.Index), b.syncNow()
}

// checkProducer checks that the caller may use a transactional id or, if the id is empty, may append to some topic.
func (c *Caller) checkProducer(transactionalID string) error {
	if transactionalID == "" {
		return c.CheckWriter()
	}
	return c.CheckTransactionalID(api.PermissionWrite, transactionalID)
}

// NewProducerID asks the leader for a new producer id, and embeds a hash of the caller's user name in it, so that only
// this user can use the id. transactionalID is empty for a producer that is only idempotent.
func (c *Caller) NewProducerID(transactionalID string) (int64, error) {
	if err := c.checkProducer(transactionalID); err != nil {
		return 0, err
	}
	id, _, err := CallOnce(c, newProducerID, transactionalID)
	return c.Sender().Bind(id), err
}

// Transaction says to which transaction the batches of a Produce request belong.
type Transaction struct {
	ID string `json:"id"`
	V2 bool   `json:"v2,omitempty"` // the batches add their partitions to the transaction (KIP-890)
}

// retriedKinds lists the errors after which producers send a batch again.
var retriedKinds = []errcode.Kind{
	errcode.IO, errcode.QuorumFailed, errcode.Timeout, errcode.NotLeader, errcode.NotEnoughReplicas,
	errcode.Overloaded, errcode.DiskFull, errcode.BucketUnavailable,
}

// IsRetried reports whether a batch has failed with an error after which its producer sends it again.
func (b *Batch) IsRetried() bool {
	return b.Err != nil && slices.Contains(retriedKinds, errcode.Of(b.Err).Kind)
}
