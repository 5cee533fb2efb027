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
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// AppendOverhead is the memory, in bytes, that the server needs to track an append, and each further batch in it.
	AppendOverhead = 256
	// maxEntry is the length, in bytes, at which records continue in another entry. streamEntry is the same for independent
	// batches. It leaves room for the table in a pooled buffer.
	maxEntry    = 4 << 20
	streamEntry = limit.MaxPooled - 1<<10
	// maxRun is the maximum number of records in a [Run].
	maxRun = 1024
	// maxRecordOverhead is the maximum difference, in bytes, between a record and a batch that has only this record.
	maxRecordOverhead = 128
)

// Append is a request to append, and its outcome. The broker uses it until it calls Done.
type Append struct {
	// Batches are appended all or none, unless Independent is set. They are unused for a [Run].
	Batches     []Batch
	Independent bool
	// Lenient accepts and corrects the headers that Kafka accepts: see [batch.Rules].
	Lenient bool
	// Imported batches keep the offsets that they have in another system, and need an administrator: see [core.Append].
	Imported bool
	// ResponseBytes is the memory that the caller keeps until Done, besides AppendOverhead for each batch.
	ResponseBytes int
	// Last says that the client has sent no further request, and Alone that this is its only append in flight. The node uses both
	// to decide how long it gathers the records of a [Run], or small independent batches, for one entry.
	Last, Alone bool
	// Done is called once when the outcome is known: from any goroutine, possibly at once. It must not block.
	Done func()

	// Err is why nothing was appended, or why that is unknown. Independent batches have errors of their own instead.
	Err error
	// First is the offset of the first record of a Run.
	First uint64
	// Term is the leader's term, and Copies the number of disks that have the batches. They are unset for independent batches.
	Term   uint64
	Copies int

	transactional bool         // see AppendTransactional
	open          atomic.Int32 // entries in flight, and one more while they are submitted
}

// Batch is a batch of an [Append].
type Batch struct {
	To PartitionRef
	// Body is the record batch from its attributes on. The broker may change its header, and copies it before Append returns.
	Body     []byte
	Checksum uint32
	// If Conditional is set, the partition must end at EndOffset.
	Conditional bool
	EndOffset   uint64
	// Gap is the number of offsets between EndOffset and an imported batch.
	Gap uint64
	// Malformed is why the protocol has found no body. It becomes Err if the caller may append to the partition.
	Malformed error

	// Err is why an independent batch has failed. If the caller sets it, the broker skips the batch.
	Err error
	// First is the offset of the first record, and Count the number of records. Duplicate says that an idempotent producer has
	// sent the batch before. Start is the partition's start at the time of the request.
	First, Start uint64
	// End is the partition's end, if [Caller.AppendAndWait] has failed with errcode.NotAtEnd.
	End       uint64
	Count     uint32
	Duplicate bool
	// MaxTimestamp is the greatest timestamp in the batch. LogAppendTime says that the broker has given it to all records.
	LogAppendTime bool
	MaxTimestamp  int64
}

// Append appends batches, if the caller has the right write on their topics. It returns when the batches have their place in
// the order of appends, and waits only while the appends of all clients exceed their limit.
func (c *Caller) Append(a *Append) {
	a.open.Store(1)
	c.submitAll(a)
	a.finish()
}

// AppendTransactional is like [Caller.Append], and also accepts transactional batches. It is for the coordinator, which has checked
// that their producer belongs to a transactional id of the caller. The node refuses them unless their transaction is open.
func (b *Broker) AppendTransactional(c *Caller, a *Append) {
	a.transactional = true
	c.Append(a)
}

// submitAll checks the batches of an append, and passes the valid ones to the node.
func (c *Caller) submitAll(a *Append) {
	checks := batchChecks{seen: map[uint32]bool{}}
	from, size := 0, 0
	for i := range a.Batches {
		b := &a.Batches[i]
		c.admit(a, b, &checks)
		c.Meter.FreeBatch()
		if a.Err != nil {
			return
		}
		if b.Err != nil {
			continue
		}
		if a.Independent && size > 0 && size+len(b.Body) > streamEntry { // the disk writes this entry while the next one is checked
			c.submit(a, a.Batches[from:i], size)
			from, size = i, 0
		}
		size += len(b.Body) + AppendOverhead
	}
	if size > 0 {
		c.submit(a, a.Batches[from:], size+a.ResponseBytes) // the answer stays until the last entry is complete
	}
}

// submit passes the batches without an error to the node, as one entry. It needs size bytes while it is in flight.
func (c *Caller) submit(a *Append, batches []Batch, size int) {
	e := c.newEntry(a, size, nil)
	e.fill(batches, c.sender())
	c.broker.Node.AppendShared(&e.append, a.next(), e.onBatches)
}

// fill copies the batches without an error into e.append.
func (e *entry) fill(batches []Batch, sender catalog.Owner) {
	valid, size := 0, 0
	for i := range batches {
		if b := &batches[i]; b.Err == nil {
			valid, size = valid+1, size+len(b.Body)
		}
	}
	headroom := core.Headroom(valid)
	rows, data := make([]core.Batch, 0, valid), limit.GetBuffer(headroom + size)[:headroom]
	for i := range batches {
		if b := &batches[i]; b.Err == nil {
			rows = append(rows, core.Batch{
				Partition: b.To.number, Length: len(b.Body), Checksum: b.Checksum, Sender: sender,
				Conditional: b.Conditional, EndOffset: b.EndOffset, Gap: b.Gap,
			})
			data, b.Body = append(data, b.Body...), nil
		}
	}
	e.batches, e.append = batches, core.Append{Data: data, Batches: rows, Independent: e.of.Independent, Imported: e.of.Imported}
}

// next returns when the client will append again.
func (a *Append) next() gather.Next {
	switch {
	case a.Last && a.Alone:
		return gather.NextWhenDone
	case a.Last:
		return gather.NextUnknown
	}
	return gather.NextAtOnce
}

// sender returns the owner of the caller's producer ids. All keys are one owner, together with clients that have not logged in.
func (c *Caller) sender() catalog.Owner {
	if c.id == nil {
		return catalog.OwnerOf("")
	}
	return catalog.OwnerOf(c.id.Name)
}

func (a *Append) finish() {
	if a.open.Add(-1) == 0 {
		a.Done()
	}
}

// entry is a part of an append that the node works on.
type entry struct {
	broker  *Broker
	of      *Append
	client  string  // for the log
	batches []Batch // those without an error are in append
	append  core.Append
	held    int64 // bytes taken from Limits.Appends

	// Callbacks for the node. They are allocated once, because entries are reused.
	onBatches func(*core.Append)
	onRecords gather.Done
}

var entries sync.Pool

// newEntry returns an entry of size bytes, when the appends in flight have room for it. Before a wait, it frees the buffers of
// the connection, and of a run unless that is nil.
func (c *Caller) newEntry(a *Append, size int, r *Run) *entry {
	e, _ := entries.Get().(*entry)
	if e == nil {
		e = new(entry)
		e.onBatches, e.onRecords = e.batchesDone, e.recordsDone
	}
	e.broker, e.of, e.client = c.broker, a, c.Meter.Owner()
	e.held = c.broker.Limits.Appends.Take(c.broker.Limits.Aborted, size, func() {
		_ = c.Meter.BeforeWait() // the connection's next write fails, too
		if r != nil {
			r.park(slices.Clone(r.records))
		}
	})
	a.open.Add(1)
	return e
}

func (e *entry) batchesDone(done *core.Append) {
	a, rows := e.of, done.Batches
	err := e.broker.faultOf(done.Err, done.Leader)
	if !a.Independent {
		a.Err, a.Term = err, done.Term
		if e.broker.Sync == storage.SyncAlways() {
			a.Copies = done.Copies
		}
	}
	for i := range e.batches {
		b := &e.batches[i]
		if b.Err != nil {
			continue
		}
		row := &rows[0]
		b.First, b.Count, b.Duplicate, b.Err = row.First, row.Count(), row.Duplicate, cmp.Or(err, e.broker.Error(row.Err))
		if b.Err != nil {
			e.broker.noteRefusal(e.client, &b.To, b.Err)
		}
		rows = rows[1:]
	}
	if done.Err == nil { // otherwise the node may still write it
		limit.PutBuffer(done.Data)
	}
	e.finish()
}

func (e *entry) recordsDone(first uint64, leader core.NodeID, err error) {
	e.of.First, e.of.Err = first, e.broker.faultOf(err, leader)
	if err != nil {
		e.broker.noteFailure(errcode.Of(e.of.Err))
	}
	e.finish()
}

func (e *entry) finish() {
	a := e.of
	e.broker.Limits.Appends.GiveBack(e.held)
	*e = entry{onBatches: e.onBatches, onRecords: e.onRecords}
	entries.Put(e)
	a.finish()
}

// Run gathers single records for one partition, so that the node gets them in one call. The zero value is empty.
type Run struct {
	partition   uint32
	maxMessage  int64
	keyRequired bool
	bytes       int
	records     []batch.Record
	first       [1]batch.Record // holds a single record, so that most runs need no buffer
	pooled      *[]batch.Record // owns records, unless it is nil
}

var runBuffers = sync.Pool{New: func() any { return new([]batch.Record) }}

// Len returns the number of records in the run.
func (r *Run) Len() int { return len(r.records) }

// Bytes returns the memory that the run needs while it is in flight.
func (r *Run) Bytes() int { return r.bytes + AppendOverhead }

// Takes reports whether a further record of size bytes for a partition fits into the run. Otherwise, the caller must append
// the run first.
func (r *Run) Takes(partition uint32, size int) bool {
	return len(r.records) == 0 || partition == r.partition && len(r.records) < maxRun && r.bytes+size <= maxEntry
}

// AddRecord adds a record to a run that takes it, if the caller has the right write on the partition. Its key and value must
// stay valid until AppendRun. The topic's max.message.bytes applies to a batch with only this record.
func (c *Caller) AddRecord(r *Run, partition uint32, key, value []byte, size int) error {
	if len(r.records) == 0 {
		_, err := c.ResolveOnLeader(api.PermissionWrite, &PartitionRef{number: partition})
		policy, _ := c.broker.policy(partition)
		if err == nil && policy.Importing {
			err = errImporting
		}
		if err != nil {
			c.broker.noteRefusal(c.Meter.Owner(), &PartitionRef{number: partition}, err)
			return err
		}
		r.partition, r.maxMessage, r.keyRequired = partition, policy.MaxMessageBytes, policy.Compact
	}
	if err := r.checkRecord(&batch.Record{Key: key, Value: value}, size); err != nil {
		c.broker.noteRefusal(c.Meter.Owner(), &PartitionRef{number: partition}, err)
		return err
	}
	r.add(key, value)
	r.bytes += size
	return nil
}

func (r *Run) add(key, value []byte) {
	switch len(r.records) {
	case 0:
		r.records = r.first[:0]
	case 1:
		r.pooled = runBuffers.Get().(*[]batch.Record)
		r.records = append((*r.pooled)[:0], r.first[0])
	}
	r.records = append(r.records, batch.Record{})
	last := &r.records[len(r.records)-1] // filled in place, because a copy of the struct costs more than parsing the request
	last.Key, last.Value = key, value
}

// park returns the buffer of the run to the pool, and continues with other records.
func (r *Run) park(records []batch.Record) {
	if r.pooled != nil {
		clear(r.records) // they point into requests
		*r.pooled = r.records
		runBuffers.Put(r.pooled)
	}
	clear(r.first[:])
	r.records, r.pooled = records, nil
}

// AppendRun is like Append for the records of a run, and empties it.
func (c *Caller) AppendRun(r *Run, a *Append) {
	e := c.newEntry(a, r.Bytes(), r)
	c.broker.Node.AppendRecords(r.partition, r.records, a.next(), e.onRecords)
	r.park(nil)
	r.bytes = 0
}

var newProducerID = api.Op[api.None, int64]{Name: "producer.id", OnLeader: true}

// createProducerID creates a producer id. The id follows from the index of a new control entry.
func (c *Caller) createProducerID(api.None) (int64, error) {
	b := c.broker
	a := core.NewControl(catalog.IssueProducerID())
	if err := b.Node.Append(b.Limits.Aborted, a); err != nil {
		return 0, err
	}
	return b.catalog.Producers().ID(a.Index), b.syncNow() // or another producer could get the same id after a crash
}

// NewProducerID returns an id for an idempotent producer, if the caller may append to some topic. Only the caller's user can
// use the id.
func (c *Caller) NewProducerID() (int64, error) {
	if err := c.CheckWriter(); err != nil {
		return 0, err
	}
	return c.broker.NewProducerID(c)
}

// NewProducerID is like [Caller.NewProducerID], but checks no rights.
func (b *Broker) NewProducerID(c *Caller) (int64, error) {
	id, _, err := attempt(c, newProducerID, struct{}{})
	return c.sender().Claim(id), err
}
