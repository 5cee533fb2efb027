package broker

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
)

const (
	// maxWait limits how long a fetch waits for more records. A fetch that may wait longer than shortWait checks
	// regularly whether its client has disconnected.
	maxWait   = 60 * time.Second
	shortWait = 5 * time.Second
	// gatherTime is the minimum time between two reads of a fetch that has found some records, but fewer than MinBytes.
	// It keeps the fetch from rereading the same records after each append.
	gatherTime = 20 * time.Millisecond
	// maxGapWait limits how long a fetch waits if it has found only removed or hidden records: see
	// FetchOptions.WaitAtGap.
	maxGapWait = 250 * time.Millisecond
	// Approximate memory, in bytes, for a partition of a fetch that waits, and for a partition in the response with its
	// error.
	waitingMemory          = 128
	fetchedPartitionMemory = 384
	// maxPooled is the largest number of partitions for which a finished fetch is returned to its pool.
	maxPooled = 250
)

// FetchOptions control how long a [Fetch] waits, and what its response contains.
type FetchOptions struct {
	// MaxBytes limits the response. If there are records, it has at least one batch.
	MaxBytes int
	// The fetch waits until there are MinBytes of records in all partitions together, but at most for Wait.
	MinBytes int
	Wait     time.Duration
	// AllPartitions includes every requested partition in the response. Otherwise the response has only partitions with
	// records, with an error, or whose last records were removed; if there are none, it has the first partition. In
	// that mode, each partition's header in Zue's protocol counts towards MaxBytes.
	AllPartitions bool
	// CheckEpochs validates Epoch and LastEpoch of each [FetchPartition].
	CheckEpochs bool
	// Uncommitted includes the records of open and aborted transactions. It must not be set for the whole log.
	Uncommitted bool
	// WaitAtGap makes the fetch wait briefly, instead of responding at once, if all remaining records of a partition
	// are removed or hidden.
	WaitAtGap bool
	// TrimTail is for a partition whose last batch has lost its last records to compaction. Suppose the batch covers
	// offsets 10 to 19, but its last record is 15. A client that continues at 16 would get the same batch again. With
	// TrimTail, offsets 16 to 19 count as a gap after the batch.
	TrimTail bool
	// InOrder merges the committed batches of all partitions in the order in which they were appended, so a partition
	// can appear in the response several times. The fetch waits only for the first batch. InOrder cannot be combined
	// with the other boolean options, a fetch of the whole log, or repeated partitions.
	InOrder bool
}

// FetchPartition is a partition that a [Fetch] reads.
type FetchPartition struct {
	Ref      PartitionRef
	Offset   uint64
	MaxBytes int // of its batches; 0: only FetchOptions.MaxBytes applies
	// Epoch is the client's current leader epoch, and LastEpoch the epoch of the last batch that it fetched. Both may
	// be NoEpoch.
	Epoch, LastEpoch int32
}

// Fetched is a partition in the response to a [Fetch].
type Fetched struct {
	*FetchPartition
	// Position is the index of FetchPartition in Fetch.Partitions. It is set only with InOrder.
	Position int
	Err      error
	// Start is the log start offset, Stable the last stable offset, and End the high watermark.
	Start, Stable, End uint64
	// Until is the offset up to which the fetch may read: Stable or End.
	Until uint64
	// Batches has the records; the first batch may begin before Offset. Bytes is their length in Kafka's protocol.
	Batches []storage.PartitionBatch
	Bytes   int
	// Next is the offset at which to continue. Without batches, the records from Offset to Next were removed or are
	// hidden.
	Next uint64
	// Diverged says that the client has read records that the log has lost: LastEpoch has ended at EpochEnd, before
	// Offset.
	Diverged bool
	EpochEnd uint64

	records uint64
}

// OnlyGap reports whether the fetch advanced in the partition without returning a record, because the records at those
// offsets were removed or are hidden, for example by compaction or an aborted transaction.
func (p Fetched) OnlyGap() bool { return p.Bytes == 0 && p.Next > p.Offset }

// Fetch is a request for the batches of several partitions. It requires the read permission. A protocol appends to
// Partitions, and then calls Read, Finish and Release in this order. Batches are not copied: they point into the
// memory-mapped segments.
type Fetch struct {
	Partitions []FetchPartition
	// The result is valid from Finish to Release. A fetch that waits has none.
	*fetchResult

	options  FetchOptions
	caller   Caller
	next     []catalog.Position // for each partition, the offset for which the fetch waits
	prepared *Prepared          // prefetched batches, to which the result may refer
	prepaid  bool               // the request has already reserved the first 64 KiB (basicMemory) of the result
}

// fetches recycles *Fetch values between requests.
var fetches = sync.Pool{New: func() any { return new(Fetch) }}

// NewFetch returns an empty fetch with capacity for n partitions. The caller must release it.
func (c *Caller) NewFetch(n int, o FetchOptions) *Fetch {
	f := fetches.Get().(*Fetch)
	o.MaxBytes = max(o.MaxBytes, 1)
	o.MinBytes, o.Wait = min(o.MinBytes, o.MaxBytes), min(o.Wait, maxWait)
	f.caller, f.options = *c, o
	// If the response lists all partitions, wait only briefly for tiered storage, so that a slow download does not
	// delay the partitions whose records are local.
	f.caller.downloads.hurried = o.AllPartitions
	if cap(f.Partitions) < n || cap(f.Partitions) > 2*n { // a waiting fetch reserves memory only for n
		f.Partitions, f.next = make([]FetchPartition, 0, n), make([]catalog.Position, 0, n)
	}
	return f
}

// Read fills the response with the records that are available now, without waiting for new ones.
func (f *Fetch) Read() error {
	m := f.caller.Meter
	// Reserve memory for the state of each partition, minus what the request has reserved already.
	if err := m.Take(max(len(f.Partitions)*waitingMemory+f.responseMemory()-m.Taken(), 0)); err != nil {
		return err
	}
	f.next = f.next[:len(f.Partitions)]
	f.read()
	if !slices.ContainsFunc(f.Response, beyondEnd) {
		return nil
	}
	// The client is ahead of this node, perhaps because this node lags. OutOfRange would make the client reset its
	// offset, so catch up with the leader and read again. If catching up fails, report that error instead.
	f.dropResult()
	_, catchUpErr := f.caller.ReadIndex(0)
	f.read()
	for i := range f.Response {
		if catchUpErr != nil && beyondEnd(f.Response[i]) && !f.caller.Alone() {
			f.Response[i].Err = catchUpErr
		}
	}
	return nil
}

// beyondEnd reports whether the client's offset or leader epoch is ahead of this node's log.
func beyondEnd(p Fetched) bool {
	return p.Offset > p.End && (p.Diverged || errors.Is(p.Err, errcode.OutOfRange)) || errors.Is(p.Err, errLaterEpoch)
}

var errLaterEpoch = errcode.New(errcode.OutOfRange,
	"the epoch of the client's last batch is later than the current leader epoch")

// Waits reports whether Finish will wait for more records. If so, the protocol should free the request's buffers first.
func (f *Fetch) Waits() bool { return f.options.Wait > 0 && len(f.Partitions) > 0 && !f.enough() }

// enough reports whether the fetch can respond now: it has MinBytes of records, or waiting would not help.
func (f *Fetch) enough() bool { return f.final || f.recordBytes >= f.options.MinBytes }

// Finish waits for more records if necessary, and reserves the memory for sending the response.
//
// If no records have arrived and this node has no leader, Finish returns a NotLeader error, because another node may
// have new records. f.Response is still valid after this error, but not after any other.
func (f *Fetch) Finish() error {
	waits := f.Waits()
	if waits {
		if err := f.await(); err != nil {
			return err
		}
	}
	if err := f.reserveForResponse(); err != nil {
		return err
	}
	b := f.caller.broker
	if waits && f.recordBytes == 0 && !f.final && !b.Cluster.Alone() && b.Cluster.Leader() == 0 {
		return b.Cluster.NotLeader(0)
	}
	records := uint64(0)
	for i := range f.Response {
		records += f.Response[i].records
	}
	b.sentRecords.Add(records)
	return nil
}

// responseMemory returns the memory, in bytes, to reserve before each read for the per-partition results, excluding
// records.
func (f *Fetch) responseMemory() int {
	if f.options.AllPartitions || f.options.InOrder {
		return len(f.Partitions) * fetchedPartitionMemory
	}
	// The response omits partitions without records, so memory is reserved as each partition is added.
	return 0
}

// waitingMemory returns the memory, in bytes, that the fetch holds during a long poll: a fixed amount for each
// partition, plus each topic's name. Consecutive partitions of a topic share the name.
func (f *Fetch) waitingMemory() (n int) {
	topic := ""
	for i := range f.Partitions {
		n += waitingMemory
		if next := f.Partitions[i].Ref.topic; next != topic {
			n, topic = n+limit.TextFactor*len(next), next
		}
	}
	return n
}

// waitTime returns how long the fetch may wait. If the response only skips removed or hidden records, the fetch uses at
// most half of the client's wait time, because some clients do not advance their position after a response that arrives
// at their deadline.
func (f *Fetch) waitTime() time.Duration {
	if f.options.WaitAtGap && slices.ContainsFunc(f.Response, Fetched.OnlyGap) {
		return min(f.options.Wait/2, maxGapWait)
	}
	return f.options.Wait
}

// await is the long poll of a fetch. It rereads the partitions whenever records arrive, until there are enough or the
// time is up. It ends early if the client disconnects, or other requests need the memory.
func (f *Fetch) await() error {
	m, keep := f.caller.Meter, f.waitingMemory()
	ctx, cancel := f.caller.broker.deadlines.after(f.waitTime()), context.CancelFunc(nil)
	// Release all memory that the wait does not need.
	m.Keep(keep)
	// Watching for a disconnect costs a timer, so do it only if the fetch holds shared memory or may wait long.
	if m.Account.Charged() || f.options.Wait > shortWait {
		ctx, cancel = m.Watch(ctx)
		defer cancel()
	}
	for closed := false; !f.enough() && ctx.Err() == nil && !closed; {
		// If there are some records but too few, let more accumulate before reading again.
		gather := f.recordBytes > 0
		f.dropResult()
		m.Keep(keep)
		// Skip the wait if this fetch keeps other requests from getting memory.
		if m.Account.InTheWay() && cancel != nil {
			cancel()
		}
		// Until Resume, the memory budget may call cancel to reclaim this fetch's memory.
		m.Account.AwaitClient(cancel)
		closed = errors.Is(f.awaitRecords(ctx, gather), storage.ErrClosed)
		m.Account.Resume(0)
		// Let other connections run first, if this one has used up its processor time. Skip that if the wait has ended
		// without records, or if the fetch holds shared memory.
		idle := ctx.Err() != nil && !gather // it will read no records
		if !idle && !m.Account.Charged() {  // otherwise other requests may be waiting for its memory
			m.TakeTimeSlice()
		}
		if err := m.Take(f.responseMemory()); err != nil {
			return err
		}
		f.caller.refreshPermissions()
		f.read() // the response has all other errors
	}
	return nil
}

// awaitRecords waits until a partition has records that the fetch has not read. If gather is set, it first sleeps for
// gatherTime to let records accumulate.
func (f *Fetch) awaitRecords(ctx context.Context, gather bool) error {
	if gather {
		if err := limit.Sleep(ctx, gatherTime); err != nil {
			return err
		}
	}
	// A fetch of the whole log (all partitions together) can simply wait for the log to grow, unless it has stopped at
	// an open transaction (Stable). All other fetches wait on the catalog, which tracks end offsets and transactions.
	if f.Partitions[0].Ref.wholeLog() && !f.next[0].ReadCommitted {
		return f.caller.broker.Log.WaitFor(ctx, f.next[0].Offset)
	}
	return f.caller.broker.catalog.Wait(ctx, f.next...)
}

// reserveForResponse reserves the memory that the response occupies while a slow client reads it. If it has to wait for
// that memory, it drops the records and reads them again afterwards.
func (f *Fetch) reserveForResponse() error {
	// Reserve the connection's output buffer, and the memory that the records need (f.memory) beyond what is already
	// reserved for them.
	const buffer = limit.FlushBytes + limit.MaxCopy
	if f.caller.Meter.TryTake(min(f.size, buffer) + max(f.memory-f.reserved, 0)) {
		return nil
	}
	// Memory is short. Drop the records, and wait for enough memory to read them again:
	//   - the output buffer;
	//   - basicMemory for a small result, and as much again because the last read can exceed the reservation;
	//   - the size of the batches from tiered storage (heap), which are not memory-mapped. This part is cut to what
	//     the request may still reserve.
	const least = buffer + 2*basicMemory
	heap := min(f.heap, f.memory-f.reserved)
	f.dropResult()
	if err := f.caller.Meter.Take(least + max(min(heap, f.caller.Meter.Remaining()-least), 0)); err != nil {
		return err
	}
	f.prepaid = true
	return f.Read()
}

// Release recycles the fetch. Neither the fetch nor its batches may be used afterwards.
func (f *Fetch) Release() {
	f.dropResult()
	clear(f.Partitions)
	f.caller, f.Partitions, f.prepaid = Caller{}, f.Partitions[:0], false
	if cap(f.Partitions) <= maxPooled {
		fetches.Put(f)
	}
}
