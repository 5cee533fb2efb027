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
	// maxWait limits how long a fetch waits for more records. Beyond shortWait, it checks whether its client is gone.
	maxWait   = 60 * time.Second
	shortWait = 5 * time.Second
	// gatherTime is the time between two reads of a fetch that waits for more than the next records, so that it does not
	// read the same ones again after each append.
	gatherTime = 20 * time.Millisecond
	// maxGapWait limits the wait of FetchOptions.WaitAtGap.
	maxGapWait = 250 * time.Millisecond
	// Approximate memory, in bytes, for a partition of a fetch that waits, and for a partition in the answer with its error.
	waitingMemory  = 128
	answeredMemory = 384
	// maxPooled is the number of partitions of the largest fetch whose slices are used again.
	maxPooled = 250
)

// FetchOptions say when a [Fetch] is answered, and with how much.
type FetchOptions struct {
	// MaxBytes limits the answer. If there are records, it has at least one batch.
	MaxBytes int
	// The fetch waits until there are MinBytes of records in all partitions together, but at most for Wait.
	MinBytes int
	Wait     time.Duration
	// AllPartitions puts each partition into the answer. Otherwise, it has only those with records or an error, and those whose
	// last records were removed, or else the first one; and they count for MaxBytes with their size in Zue's protocol.
	AllPartitions bool
	// CheckEpochs makes Epoch and LastEpoch of the partitions count.
	CheckEpochs bool
	// Uncommitted includes the records of open and aborted transactions. It must not be set for the whole log.
	Uncommitted bool
	// WaitAtGap makes the fetch wait briefly also if the last records of a partition are removed or hidden.
	WaitAtGap bool
	// TrimTail treats the offsets that compaction has removed from the end of a partition's last batch as a gap after that batch.
	// Otherwise, a client that continues after the batch's last record gets the same batch again.
	TrimTail bool
	// InOrder merges the committed batches of the partitions in the order of the log. So a partition can be in the answer several
	// times. It excludes the five options above, the whole log and repeated partitions, and waits only for the first batch.
	InOrder bool
}

// FetchPartition is a partition that a [Fetch] reads.
type FetchPartition struct {
	Ref      PartitionRef
	Offset   uint64
	MaxBytes int // of its batches; 0: only FetchOptions.MaxBytes applies
	// Epoch is the leader epoch that the client takes for the current one, and LastEpoch that of its last batch. Both may be NoEpoch.
	Epoch, LastEpoch int32
}

// Fetched is a partition in the answer to a [Fetch].
type Fetched struct {
	*FetchPartition
	// Position is the index of FetchPartition in Fetch.Partitions. It is set only with InOrder.
	Position           int
	Err                error
	Start, Stable, End uint64
	// Until is the offset up to which the fetch may read: Stable or End.
	Until uint64
	// Batches has the records; the first batch may begin before Offset. Bytes is their length in Kafka's protocol.
	Batches []storage.PartitionBatch
	Bytes   int
	// Next is the offset at which to continue. Without batches, the records from Offset to Next were removed or are hidden.
	Next uint64
	// Diverged says that the client has read records that the log has lost: LastEpoch has ended at EpochEnd, before Offset.
	Diverged bool
	EpochEnd uint64

	records uint64
}

// OnlyGap reports whether the fetch has passed offsets of the partition, but found no record for the client.
func (p Fetched) OnlyGap() bool { return p.Bytes == 0 && p.Next > p.Offset }

// Fetch reads batches of several partitions, for which it needs the right read. A protocol appends to Partitions, and calls
// Read, then Finish, and then Release. The batches stay in the mapped files.
type Fetch struct {
	Partitions []FetchPartition
	// The result is valid from Finish to Release. A fetch that waits has none.
	*fetchResult

	options  FetchOptions
	caller   Caller
	next     []catalog.Position // for each partition, the offset for which the fetch waits
	prepared *Prepared          // the result may have its batches
	prepaid  bool               // the request has taken basicMemory for the result
}

var fetches = sync.Pool{New: func() any { return new(Fetch) }}

// NewFetch returns a fetch with room for n partitions.
func (c *Caller) NewFetch(n int, o FetchOptions) *Fetch {
	f := fetches.Get().(*Fetch)
	o.MaxBytes = max(o.MaxBytes, 1)
	o.MinBytes, o.Wait = min(o.MinBytes, o.MaxBytes), min(o.Wait, maxWait)
	f.caller, f.options = *c, o
	f.caller.downloads.hurried = o.AllPartitions          // the bucket must not hold back the partitions with local records
	if cap(f.Partitions) < n || cap(f.Partitions) > 2*n { // a waiting fetch pays only for n
		f.Partitions, f.next = make([]FetchPartition, 0, n), make([]catalog.Position, 0, n)
	}
	return f
}

// Read reads the records that are there.
func (f *Fetch) Read() error {
	m := f.caller.Meter
	if err := m.Take(max(len(f.Partitions)*waitingMemory+f.responseMemory()-m.Taken(), 0)); err != nil {
		return err
	}
	f.next = f.next[:len(f.Partitions)]
	f.read()
	if !slices.ContainsFunc(f.Answer, beyondEnd) {
		return nil
	}
	// Another node may have committed more than this one knows. If the client got OutOfRange, it would reset its offset.
	f.dropResult()
	_, stale := f.caller.ReadIndex(0)
	f.read()
	for i := range f.Answer {
		if stale != nil && beyondEnd(f.Answer[i]) && !f.caller.Alone() {
			f.Answer[i].Err = stale
		}
	}
	return nil
}

// beyondEnd reports whether the client has got further than this node's log.
func beyondEnd(p Fetched) bool {
	return p.Offset > p.End && (p.Diverged || errors.Is(p.Err, errcode.OutOfRange)) || errors.Is(p.Err, errLaterEpoch)
}

var errLaterEpoch = errcode.New(errcode.OutOfRange, "the epoch of the client's last batch is later than the current leader epoch")

// Waits reports whether Finish will wait for more records. The protocol should free the memory of the request before.
func (f *Fetch) Waits() bool { return f.options.Wait > 0 && len(f.Partitions) > 0 && !f.enough() }

func (f *Fetch) enough() bool { return f.final || f.records >= f.options.MinBytes }

// Finish waits if necessary, and takes the memory for sending the answer. If the wait has found no records, and the node has no
// leader, the error is of kind NotLeader: another node may get new records. Answer is still valid then. Other errors
// invalidate it.
func (f *Fetch) Finish() error {
	waits := f.Waits()
	if waits {
		if err := f.await(); err != nil {
			return err
		}
	}
	if err := f.payForResponse(); err != nil {
		return err
	}
	b := f.caller.broker
	if waits && f.records == 0 && !f.final && !b.Cluster.Alone() && b.Cluster.Leader() == 0 {
		return b.Cluster.NotLeader(0)
	}
	records := uint64(0)
	for i := range f.Answer {
		records += f.Answer[i].records
	}
	b.sentRecords.Add(records)
	return nil
}

// responseMemory returns the bytes that each read needs for the partitions, with or without records.
func (f *Fetch) responseMemory() int {
	if f.options.AllPartitions || f.options.InOrder {
		return len(f.Partitions) * answeredMemory
	}
	return 0
}

// waitingMemory returns the bytes that the fetch keeps while it waits.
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

// waitTime returns how long the fetch may wait. At a gap, it leaves the client half of its time, because some clients do not
// advance their position after a response that arrives at their deadline.
func (f *Fetch) waitTime() time.Duration {
	if f.options.WaitAtGap && slices.ContainsFunc(f.Answer, Fetched.OnlyGap) {
		return min(f.options.Wait/2, maxGapWait)
	}
	return f.options.Wait
}

// await waits until there are enough records, or the time is up. It ends early if the client has gone, or other requests need
// the memory.
func (f *Fetch) await() error {
	m, keep := f.caller.Meter, f.waitingMemory()
	ctx, cancel := f.caller.broker.deadlines.after(f.waitTime()), context.CancelFunc(nil)
	m.Keep(keep)
	if m.Account.Charged() || f.options.Wait > shortWait {
		ctx, cancel = m.Watch(ctx)
		defer cancel()
	}
	for closed := false; !f.enough() && ctx.Err() == nil && !closed; {
		gather := f.records > 0
		f.dropResult()
		m.Keep(keep)
		if m.Account.InTheWay() && cancel != nil {
			cancel()
		}
		m.Account.AwaitClient(cancel)
		closed = errors.Is(f.awaitRecords(ctx, gather), storage.ErrClosed)
		m.Account.Resume(0)
		idle := ctx.Err() != nil && !gather // it will read no records
		if !idle && !m.Account.Charged() {  // otherwise other requests may be waiting for its memory
			m.TakeTimeSlice()
		}
		if err := m.Take(f.responseMemory()); err != nil {
			return err
		}
		f.caller.refresh()
		f.read() // the answer has all other errors
	}
	return nil
}

// awaitRecords waits until a partition has records that the fetch has not read. gather makes it wait gatherTime at least.
func (f *Fetch) awaitRecords(ctx context.Context, gather bool) error {
	if gather {
		if err := limit.Sleep(ctx, gatherTime); err != nil {
			return err
		}
	}
	if f.Partitions[0].Ref.wholeLog() && !f.next[0].Stable {
		return f.caller.broker.Log.WaitFor(ctx, f.next[0].Offset)
	}
	return f.caller.broker.catalog.Wait(ctx, f.next...)
}

// payForResponse takes the memory that the answer needs while a slow client reads it. If it must wait for that, it reads
// the records again afterwards.
func (f *Fetch) payForResponse() error {
	const buffer = limit.FlushBytes + limit.MaxCopy
	if f.caller.Meter.TryTake(min(f.size, buffer) + max(f.memory-f.paid, 0)) {
		return nil
	}
	// A result exceeds its memory by one read at most. If that is from the bucket, its batches are on the heap.
	const least = buffer + 2*basicMemory
	heap := min(f.heap, f.memory-f.paid)
	f.dropResult()
	if err := f.caller.Meter.Take(least + max(min(heap, f.caller.Meter.FreeSpace()-least), 0)); err != nil {
		return err
	}
	f.prepaid = true
	return f.Read()
}

// Release ends the use of the fetch and its records.
func (f *Fetch) Release() {
	f.dropResult()
	clear(f.Partitions)
	f.caller, f.Partitions, f.prepaid = Caller{}, f.Partitions[:0], false
	if cap(f.Partitions) <= maxPooled {
		fetches.Put(f)
	}
}
