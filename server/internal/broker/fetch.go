package broker

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// maxWait limits how long a fetch waits for more records. Beyond shortWait, it checks whether its client is gone.
	maxWait   = 60 * time.Second
	shortWait = 5 * time.Second
	// gatherTime is the time between two reads of a fetch that waits for more than the next records, so that it does not
	// read the same ones again after each append.
	gatherTime = 20 * time.Millisecond
	// An answer has records of at most maxFetched partitions, and no further ones after maxBatches batches. So it needs little
	// memory besides the records, which are in mapped files, even if the client does not read it.
	maxFetched = 250
	maxBatches = 1000
	// Approximate memory, in bytes, for a partition of a fetch that waits, for a partition in the answer with its error, and for
	// a batch in the answer.
	waitingMemory  = 128
	answeredMemory = 384
	batchMemory    = 48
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
	Err        error
	Start, End uint64
	// Batches has the records; the first batch may begin before Offset. Bytes is their length in Kafka's protocol.
	Batches []storage.PartitionBatch
	Bytes   int
	// Next is the offset at which to continue. Without batches, the records from Offset to Next were removed.
	Next uint64
	// Diverged says that the client has read records that the log has lost: LastEpoch has ended at EpochEnd, before Offset.
	Diverged bool
	EpochEnd uint64

	records uint64
}

// Fetch reads batches of several partitions, for which it needs the right read. A protocol appends to Partitions, and calls
// Read, then Finish, and then Release. The batches stay in the mapped files.
type Fetch struct {
	Partitions []FetchPartition
	// The result is valid from Finish to Release. A fetch that waits has none.
	*fetchResult

	options FetchOptions
	caller  Caller
	next    []catalog.Position // for each partition, the offset after the records that were read
}

// fetchResult is what a [Fetch] has read.
type fetchResult struct {
	Answer []Fetched
	// Entries has the records in the answer to a fetch of the whole log, which is the only partition then.
	Entries storage.RawEntries

	batches []storage.PartitionBatch // of all partitions in Answer
	leases  []storage.Lease
	size    int  // of the answer
	records int  // bytes of the records in it
	final   bool // waiting is useless: there is an error, or there are records that do not fit in the answer
}

var (
	fetches      = sync.Pool{New: func() any { return new(Fetch) }}
	fetchResults = sync.Pool{New: func() any { return new(fetchResult) }}
)

// NewFetch returns a fetch with room for n partitions.
func (c *Caller) NewFetch(n int, o FetchOptions) *Fetch {
	f := fetches.Get().(*Fetch)
	o.MaxBytes = min(max(o.MaxBytes, 1), wire.MaxFetchData)
	o.MinBytes, o.Wait = min(o.MinBytes, o.MaxBytes), min(o.Wait, maxWait)
	f.caller, f.options = *c, o
	if cap(f.Partitions) < n || cap(f.Partitions) > 2*n { // a waiting fetch pays only for n
		f.Partitions, f.next = make([]FetchPartition, 0, n), make([]catalog.Position, 0, n)
	}
	return f
}

// Read reads the records that are there.
func (f *Fetch) Read() error {
	m := f.caller.Meter
	if err := m.Take(max(len(f.Partitions)*waitingMemory+f.answerMemory()-m.Taken(), 0)); err != nil {
		return err
	}
	f.next = f.next[:len(f.Partitions)]
	f.read()
	if !slices.ContainsFunc(f.Answer, beyondEnd) {
		return nil
	}
	// Another node may have committed more than this one knows. If the client got OutOfRange, it would reset its offset.
	f.dropResult()
	_, stale := f.caller.Barrier(0)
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
	return p.Offset > p.End && (p.Diverged || errors.Is(p.Err, fault.OutOfRange)) || errors.Is(p.Err, errLaterEpoch)
}

var errLaterEpoch = fault.New(fault.OutOfRange, "the epoch of the client's last batch is later than the current leader epoch")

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
	if err := f.payForRecords(); err != nil {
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

// answerMemory returns the bytes that the partitions in the answer need.
func (f *Fetch) answerMemory() int {
	if f.options.AllPartitions {
		return len(f.Partitions) * answeredMemory
	}
	return min(len(f.Partitions), maxFetched) * answeredMemory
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

// await waits until there are enough records, or the time is up. It ends early if the client has gone, or other requests need
// the memory.
func (f *Fetch) await() error {
	m, keep := f.caller.Meter, f.waitingMemory()
	ctx, cancel := f.caller.broker.deadlines.after(f.options.Wait), context.CancelFunc(nil)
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
			m.TakeTurn()
		}
		if err := m.Take(f.answerMemory()); err != nil {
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
	if f.Partitions[0].Ref.wholeLog() {
		return f.caller.broker.Log.WaitFor(ctx, f.next[0].Offset)
	}
	return f.caller.broker.catalog.Wait(ctx, f.next...)
}

// payForRecords takes the memory that the answer needs while a slow client reads it. If it must wait for that, it reads
// the records again afterwards.
func (f *Fetch) payForRecords() error {
	const buffer = limit.FlushBytes + limit.MaxCopy
	if f.records == 0 || f.caller.Meter.TryTake(min(f.size, buffer)+cap(f.batches)*batchMemory) {
		return nil
	}
	f.dropResult()
	if err := f.caller.Meter.Take(buffer + 2*maxBatches*batchMemory); err != nil {
		return err
	}
	return f.Read()
}

// Release ends the use of the fetch and its records.
func (f *Fetch) Release() {
	f.dropResult()
	clear(f.Partitions)
	f.caller, f.Partitions = Caller{}, f.Partitions[:0]
	if cap(f.Partitions) <= maxFetched {
		fetches.Put(f)
	}
}

// dropResult releases the records, if the fetch has a result.
func (f *Fetch) dropResult() {
	if f.fetchResult == nil {
		return
	}
	for _, lease := range f.leases {
		lease.Release()
	}
	clear(f.Answer)
	clear(f.batches)
	clear(f.leases)
	if cap(f.Answer) <= maxFetched {
		*f.fetchResult = fetchResult{Answer: f.Answer[:0], batches: f.batches[:0], leases: f.leases[:0]}
		fetchResults.Put(f.fetchResult)
	}
	f.fetchResult = nil
}

// read reads the partitions in order, until the answer is full.
func (f *Fetch) read() {
	f.fetchResult = fetchResults.Get().(*fetchResult)
	all := f.options.AllPartitions
	topics := resolver{caller: &f.caller, right: wire.RightRead}
	var first Fetched
	for i := range f.Partitions {
		full := f.some() && f.size >= f.options.MaxBytes || len(f.leases) >= maxFetched || len(f.batches) >= maxBatches
		if !all && (full || len(f.Answer) == maxFetched) {
			f.final = true
			return
		}
		p := f.readPartition(&topics, i, full)
		if i == 0 {
			first = p
		}
		f.next[i] = catalog.Position{Partition: p.Ref.number, Offset: p.Next}
		removed := p.Bytes == 0 && p.Next > p.Offset // the client has to move on
		f.final = f.final || full || removed || p.Err != nil || p.Diverged || p.Next < p.End
		if !all && p.Err == nil && p.Offset == p.End {
			continue
		}
		size := f.sizeOf(&p)
		if f.some() && (f.size+size > f.options.MaxBytes || all && p.Bytes > p.MaxBytes) { // only the first batch may exceed a limit
			f.final = true
			if !all {
				return
			}
			p.Batches, p.Bytes, p.Next, p.records, size = nil, 0, p.Offset, 0, 0 // they stay leased until Release
		}
		f.Answer, f.size, f.records = append(f.Answer, p), f.size+size, f.records+p.Bytes
	}
	if len(f.Answer) == 0 && len(f.Partitions) > 0 {
		f.Answer = append(f.Answer, first)
	}
}

// some reports whether the answer has something for the client, so that a later partition can wait for the next request.
func (f *Fetch) some() bool { return f.records > 0 || !f.options.AllPartitions && len(f.Answer) > 0 }

// sizeOf returns the bytes with which a partition counts for MaxBytes.
func (f *Fetch) sizeOf(p *Fetched) int {
	if f.options.AllPartitions {
		return p.Bytes
	}
	size := p.Bytes + new(wire.FetchedPartition).Size()
	if p.Err != nil {
		size += len(p.Err.Error())
	}
	return size
}

// readPartition reads the bounds of a partition, and its records unless the answer is full.
func (f *Fetch) readPartition(topics *resolver, i int, full bool) Fetched {
	p := Fetched{FetchPartition: &f.Partitions[i], Next: f.Partitions[i].Offset}
	bounds, err := topics.bounds(&p.Ref)
	p.Start, p.End = bounds.Start, bounds.End
	if err == nil && f.options.CheckEpochs {
		err = f.checkEpochs(&p)
	}
	if err == nil && !full && p.Offset != p.End && !p.Diverged {
		if err = f.readRecords(&p); err != nil && f.caller.retry(err) {
			err = f.readRecords(&p)
		}
	}
	p.Err = f.caller.broker.Fault(err)
	return p
}

// checkEpochs refuses a wrong current epoch, and finds out whether the client's last batch is lost (KIP-320, KIP-595).
func (f *Fetch) checkEpochs(p *Fetched) error {
	if err := f.caller.CheckEpoch(p.Epoch); err != nil || p.LastEpoch == NoEpoch || int64(p.Offset) < int64(p.Start) {
		return err
	}
	end, err := f.caller.EndOfEpoch(p.Ref, p.LastEpoch)
	if err == nil && end < 0 {
		return errLaterEpoch
	}
	p.Diverged, p.EpochEnd = err == nil && uint64(end) < p.Offset, uint64(end)
	return err
}

func (f *Fetch) readRecords(p *Fetched) error {
	b, maxBytes := f.caller.broker, f.options.MaxBytes-f.size
	if p.MaxBytes > 0 {
		maxBytes = min(maxBytes, p.MaxBytes)
	}
	switch {
	case p.Offset < p.Start || p.Offset > p.End:
		return &storage.OffsetError{Offset: p.Offset, First: p.Start, End: p.End}
	case p.Ref.wholeLog():
		entries, lease, err := b.Log.ReadRaw(p.Offset, math.MaxUint64, maxBytes)
		if err != nil {
			return err
		}
		f.Entries, f.leases = entries, append(f.leases, lease)
		p.Bytes, p.Next, p.records = len(entries.Bytes), entries.Next, entries.Next-p.Offset
		return nil
	}
	before := len(f.batches)
	batches, lease, err := b.partitions.Batches(f.batches, p.Ref.number, p.Offset, p.End, storage.Limit{Bytes: maxBytes})
	if err != nil {
		return err
	}
	f.batches, f.leases = batches, append(f.leases, lease)
	p.Batches, p.Next = batches[before:], p.End // without batches, compaction has removed the last records
	for i := range p.Batches {
		if i > 0 && p.Bytes+batch.FrameSize+len(p.Batches[i].Body) > maxBytes { // the log has not counted the frames
			p.Batches = p.Batches[:i]
			break
		}
		h, _ := batch.ParseHeader(p.Batches[i].Body) // the log has verified the batch
		p.Bytes, p.records = p.Bytes+batch.FrameSize+len(p.Batches[i].Body), p.records+uint64(h.Count)
		p.Next = p.Batches[i].Offset + uint64(h.LastOffsetDelta) + 1
	}
	return nil
}
