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
	"github.com/zue-log/zue/server/internal/slow"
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
	// Redirector, if not nil, lets the fetch send the consumer to other nodes: see [Fetched.Replica]. It requires
	// AllPartitions.
	Redirector *Redirector
	// VerifyLater lets the response have batches whose checksums are not verified yet. The protocol must check each
	// batch with [VerifyBatch] just before it sends it, and end the partition before a damaged one. The first batch
	// of a partition is always intact.
	VerifyLater bool

	// chargedByRecord leaves the byte rate to a [Reader], which may use only a few of the fetched records.
	chargedByRecord bool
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
	// ReadableEnd is the offset up to which the fetch may read: Stable or End.
	ReadableEnd uint64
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
	// Replica, if not 0, is the node from which the consumer should read the partition instead (KIP-392). There are no
	// batches then, and the consumer should not be told of Err, which the other node may not have.
	Replica uint16

	recordCount uint64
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

	options             FetchOptions
	caller              Caller
	wakeAt              []catalog.Position // for each partition, the offset for which the fetch waits
	prefetched          *Prefetch          // prefetched batches, to which the result may refer
	basicMemoryReserved bool               // the request has already reserved the first 64 KiB of the result
	withholdsRecords    bool               // the caller is over its byte rate
}

// fetches recycles *Fetch values between requests.
var fetches = sync.Pool{New: func() any { return new(Fetch) }}

// NewFetch returns an empty fetch with capacity for n partitions. The caller must release it.
func (c *Caller) NewFetch(n int, o FetchOptions) *Fetch {
	f := fetches.Get().(*Fetch)
	o.MaxBytes = max(o.MaxBytes, 1)
	o.MinBytes = min(o.MinBytes, o.MaxBytes)
	o.Wait = o.Redirector.limitWait(min(o.Wait, maxWait))
	f.caller = *c
	f.options = o
	// If the response lists all partitions, wait only briefly for tiered storage, so that a slow download does not
	// delay the partitions whose records are local.
	f.caller.downloads.waitBriefly = o.AllPartitions
	// Do not reuse pooled slices that are much too large, because the fetch reserves memory only for n partitions.
	if cap(f.Partitions) < n || cap(f.Partitions) > 2*n {
		f.Partitions = make([]FetchPartition, 0, n)
		f.wakeAt = make([]catalog.Position, 0, n)
	}
	return f
}

// Read fills the response with the records that are available now, without waiting for new ones.
// It delays a caller that is over its byte rate.
func (f *Fetch) Read() error {
	if err := f.throttle(); err != nil {
		return err
	}
	m := f.caller.Meter
	stateMemory := len(f.Partitions)*waitingMemory + f.responseMemory()
	notYetReserved := max(stateMemory-m.Taken(), 0)
	if err := m.Take(notYetReserved); err != nil {
		return err
	}
	f.wakeAt = f.wakeAt[:len(f.Partitions)]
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
	offsetAhead := p.Offset > p.End && (p.Diverged || errors.Is(p.Err, errcode.OutOfRange))
	return p.Replica == 0 && (offsetAhead || errors.Is(p.Err, errLaterEpoch))
}

var errLaterEpoch = errcode.New(errcode.OutOfRange,
	"the epoch of the client's last batch is later than the current leader epoch")

// Waits reports whether Finish will wait for more records. If so, the protocol should free the request's buffers first.
func (f *Fetch) Waits() bool { return f.options.Wait > 0 && len(f.Partitions) > 0 && !f.canRespond() }

// canRespond reports whether the fetch can respond now: it has MinBytes of records, or waiting would not help.
func (f *Fetch) canRespond() bool { return f.respondNow || f.recordBytes >= f.options.MinBytes }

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
	if err := f.charge(); err != nil {
		return err
	}
	if r := f.options.Redirector; r != nil {
		f.noteRedirects(r)
	}
	b := f.caller.broker
	waitedInVain := waits && f.recordBytes == 0 && !f.respondNow
	if waitedInVain && !b.Cluster.Alone() && b.Cluster.Leader() == 0 {
		return b.Cluster.NotLeader(0)
	}
	records := uint64(0)
	for i := range f.Response {
		records += f.Response[i].recordCount
	}
	b.Traffic.SentRecords.Add(records)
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
			n += limit.TextFactor * len(next)
			topic = next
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
	meter := f.caller.Meter
	memoryWhileWaiting := f.waitingMemory()
	ctx := f.caller.broker.deadlines.after(f.caller.id.LimitWait(f.waitTime()))
	meter.Keep(memoryWhileWaiting) // and release the rest
	// Watching for a disconnect costs a timer, so do it only if the fetch holds shared memory or may wait long.
	var cancel context.CancelFunc
	if meter.Account.Charged() || f.options.Wait > shortWait {
		ctx, cancel = meter.Watch(ctx)
		defer cancel()
	}
	logClosed := false
	for !f.canRespond() && ctx.Err() == nil && !logClosed {
		hasSomeRecords := f.recordBytes > 0
		f.dropResult()
		meter.Keep(memoryWhileWaiting)
		logClosed = errors.Is(f.awaitRecordsFairly(ctx, cancel, hasSomeRecords), storage.ErrClosed)
		if err := meter.Take(f.responseMemory()); err != nil {
			return err
		}
		f.caller.refreshPermissions()
		f.read() // reports its errors in the response
	}
	return nil
}

// awaitRecordsFairly waits for new records without starving other requests. If they need this fetch's memory, the wait
// is ended through cancel, unless that is nil. hasSomeRecords says that the fetch has found records, but too few.
func (f *Fetch) awaitRecordsFairly(ctx context.Context, cancel context.CancelFunc, hasSomeRecords bool) error {
	memory := f.caller.Meter.Account
	if memory.BlocksWaiters() && cancel != nil {
		cancel() // other requests need the memory already
	}
	memory.AwaitClient(cancel) // until Resume, they may call cancel to reclaim it
	err := f.awaitRecords(ctx, hasSomeRecords)
	memory.Resume(0)

	// Reading costs processor time, so first wait for this connection's turn. But do not wait while holding shared
	// memory, which other requests may need.
	willReadRecords := ctx.Err() == nil || hasSomeRecords
	if willReadRecords && !memory.Charged() {
		f.caller.Meter.TakeTimeSlice()
	}
	return err
}

// awaitRecords waits until a partition has records that the fetch has not read. If gather is set, it first sleeps for
// gatherTime to let records accumulate.
func (f *Fetch) awaitRecords(ctx context.Context, gather bool) error {
	defer f.caller.Meter.Timer.Begin(slow.Idle).End()
	if gather {
		if err := limit.Sleep(ctx, gatherTime); err != nil {
			return err
		}
	}
	// Only the catalog tracks partitions and transactions. A fetch of all partitions together needs neither, unless it
	// has stopped at an open transaction, so it can wait on the log itself.
	wakesAtAnyAppend := f.Partitions[0].Ref.isWholeLog() && !f.wakeAt[0].ReadCommitted
	if wakesAtAnyAppend {
		return f.caller.broker.Log.WaitFor(ctx, f.wakeAt[0].Offset)
	}
	return f.caller.broker.Catalog.Wait(ctx, f.wakeAt...)
}

// reserveForResponse reserves the memory that the response occupies while a slow client reads it. If it has to wait for
// that memory, it drops the records and reads them again afterwards.
func (f *Fetch) reserveForResponse() error {
	const outputBuffer = limit.FlushBytes + limit.MaxCopy
	meter := f.caller.Meter
	unreserved := f.memoryNeeded - f.memoryReserved
	if meter.TryTake(min(f.responseBytes, outputBuffer) + max(unreserved, 0)) {
		return nil
	}
	// Memory is short, so wait only for enough to send a small response. basicMemory counts twice, because the last
	// read can exceed the reservation.
	const smallResponse = outputBuffer + 2*basicMemory
	// Batches from tiered storage are not memory-mapped, so add their size, as far as the request's limit allows.
	tieredBytes := min(f.tieredBytes, unreserved)
	f.dropResult()
	tieredBytes = min(tieredBytes, meter.Remaining()-smallResponse)
	if err := meter.Take(smallResponse + max(tieredBytes, 0)); err != nil {
		return err
	}
	f.basicMemoryReserved = true
	return f.Read()
}

// Release recycles the fetch. Neither the fetch nor its batches may be used afterwards.
func (f *Fetch) Release() {
	f.dropResult()
	clear(f.Partitions)
	f.Partitions = f.Partitions[:0]
	f.caller = Caller{}
	f.basicMemoryReserved = false
	f.withholdsRecords = false
	if cap(f.Partitions) <= maxPooled {
		fetches.Put(f)
	}
}
