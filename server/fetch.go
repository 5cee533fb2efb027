package server

import (
	"context"
	"errors"
	"math"
	"sync"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// maxWait limits how long a fetch waits for more records, so that the server notices when a client is gone.
	maxWait = 60 * time.Second
	// gatherTime is the time between two reads of a fetch that waits for more than the next records, so that it does not
	// read the same ones again after each append.
	gatherTime = 20 * time.Millisecond
	// An answer has at most maxFetched partitions, and no further ones after maxBatches batches. So it needs little memory
	// besides the records, which are in mapped files, even if the client does not read it.
	maxFetched = 250
	maxBatches = 1000
	// Approximate memory, in bytes, for a partition of a fetch that waits, for a partition in the answer with its error, and for
	// a batch in the answer.
	waitingMemory  = 96
	answeredMemory = 384
	batchMemory    = 48
	// smallFetch is the memory, in bytes, of the slices that a fetch keeps while it waits.
	smallFetch = 2 << 10
)

// fetching is a fetch request that the session is answering.
type fetching struct {
	session            *session
	partitions         []wire.FetchPartition
	maxBytes, minBytes int
	// limits is set for Kafka's clients. It has the maximum length of the records for each partition. The answer then has
	// all partitions, and only batches.
	limits []int

	answer  []fetched
	batches []storage.PartitionBatch // of all partitions in answer
	leases  []storage.Lease
	size    int                // of the encoded answer
	records int                // bytes of the records in it
	next    []catalog.Position // for each partition, the offset after the records that were read
	final   bool               // waiting is useless: there is an error, or there are records that do not fit in answer

	repaired bool // the session has waited for a repair, and does not wait again
}

// fetched is a partition in the answer to a fetch. Its records are either Data or batches.
type fetched struct {
	wire.FetchedPartition
	batches int    // number of elements of fetching.batches
	length  int    // of the records in bytes
	records uint64 // number of records; in plain entries, also of removed ones between them
	gap     []byte // see addGap
}

var fetchings = sync.Pool{New: func() any { return new(fetching) }}

func newFetching(c *session, partitions []wire.FetchPartition, maxBytes, minBytes int) *fetching {
	f := fetchings.Get().(*fetching)
	f.session, f.partitions, f.next = c, partitions, make([]catalog.Position, len(partitions))
	f.maxBytes, f.minBytes = maxBytes, min(minBytes, maxBytes)
	return f
}

// fetch answers a fetch request when there are enough records, or its time is up.
func (c *session) fetch(m wire.FetchRequest) error {
	// If there are records, the answer has some.
	f := newFetching(c, m.Partitions, int(min(max(m.MaxBytes, 1), wire.MaxFetchData)), int(m.MinBytes))
	defer f.recycle()
	if err := c.take(len(m.Partitions)*waitingMemory + f.answerMemory()); err != nil {
		return err
	}
	if f.read(); m.WaitMillis > 0 && !f.enough() {
		// Before waiting, send the answers to earlier requests, and return their memory.
		if err := c.flush(); err != nil {
			return err
		}
		c.parkBuffers()
		c.releaseInput()
		wait := min(time.Duration(m.WaitMillis)*time.Millisecond, maxWait)
		ctx, cancel := context.WithTimeout(c.server.waits, wait)
		defer cancel()
		if err := f.await(ctx, wait, len(m.Partitions)*waitingMemory); err != nil {
			return err
		}
		if empty := f.records == 0 && !f.final; empty && !c.server.cluster.alone() && c.server.role().Leader == 0 {
			return c.server.cluster.notLeader(0) // another node may get new records
		}
		c.takeBuffers()
	}
	if err := f.payForRecords(); err != nil {
		return err
	}
	return f.send()
}

// enough reports whether the request can be answered now.
func (f *fetching) enough() bool { return f.final || f.records >= f.minBytes }

// answerMemory returns the bytes that the partitions in the answer need.
func (f *fetching) answerMemory() int {
	if f.limits == nil {
		return min(len(f.partitions), maxFetched) * answeredMemory
	}
	return len(f.partitions) * answeredMemory
}

// await waits until there are enough records, or ctx ends, which takes wait at most. It ends early if the client has
// gone, or other requests need the memory. While it waits, the request keeps only this many bytes.
func (f *fetching) await(ctx context.Context, wait time.Duration, keep int) error {
	c := f.session
	c.keep(keep)
	var cancel context.CancelFunc
	if c.memory.Charged() || wait > shortWait {
		ctx, cancel = c.watch(ctx)
		defer cancel()
	}
	for closed := false; !f.enough() && ctx.Err() == nil && !closed; {
		gather := f.records > 0
		f.shrink()
		c.keep(keep)
		if c.memory.InTheWay() {
			cancel()
		}
		c.memory.AwaitClient(cancel)
		closed = errors.Is(f.awaitRecords(ctx, gather), storage.ErrClosed)
		c.memory.Resume(0)
		if !c.memory.Charged() { // otherwise other requests may be waiting for its memory
			c.takeTurn()
		}
		if err := c.take(f.answerMemory()); err != nil {
			return err
		}
		f.read() // the answer has all other errors
	}
	return nil
}

// awaitRecords waits until a partition has records that the fetch has not read. gather makes it wait gatherTime at least.
func (f *fetching) awaitRecords(ctx context.Context, gather bool) error {
	if gather {
		select {
		case <-time.After(gatherTime):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	s := f.session.server
	if f.partitions[0].Partition == wire.WholeLog {
		return s.log.WaitFor(ctx, f.next[0].Offset)
	}
	return s.node.Catalog().Wait(ctx, f.next...)
}

// payForRecords takes the memory that the answer needs while a slow client reads it. If it must wait for that, it reads
// the records again afterwards.
func (f *fetching) payForRecords() error {
	const buffer = flushBytes + maxCopy
	if f.session.tryTake(min(f.size, buffer) + cap(f.batches)*batchMemory) {
		return nil
	}
	f.shrink()
	if err := f.session.take(buffer + 2*maxBatches*batchMemory); err != nil {
		return err
	}
	f.read()
	return nil
}

// shrink releases the records, and large slices.
func (f *fetching) shrink() {
	f.release()
	if cap(f.answer)*answeredMemory+cap(f.batches)*batchMemory > smallFetch {
		f.answer, f.batches, f.leases = nil, nil, nil
	}
}

// recycle releases the records, and keeps the slices for another request unless they are large.
func (f *fetching) recycle() {
	f.release()
	f.session, f.partitions, f.limits, f.next, f.repaired = nil, nil, nil, nil, false
	if cap(f.answer) <= maxFetched {
		fetchings.Put(f)
	}
}

// release releases the records that were read.
func (f *fetching) release() {
	for _, lease := range f.leases {
		lease.Release()
	}
	clear(f.answer)
	clear(f.batches)
	clear(f.leases)
	f.answer, f.batches, f.leases = f.answer[:0], f.batches[:0], f.leases[:0]
	f.size, f.records, f.final = 0, 0, false
}

// read reads the partitions in order, until the answer is full. The answer has the partitions with records or an error,
// and those whose last records were removed, so that the client goes on at their ends. Without any, it has the first
// one.
func (f *fetching) read() {
	var first fetched
	for i := range f.partitions {
		if f.some() && f.size >= f.maxBytes || f.limits == nil && len(f.answer) == maxFetched || len(f.leases) >= maxFetched || len(f.batches) >= maxBatches {
			if f.final = true; f.limits == nil {
				return
			}
			f.answer = append(f.answer, f.unread(i))
			continue
		}
		p := f.readPartition(i)
		if i == 0 {
			first = p
		}
		f.final = f.final || p.Error != nil || f.next[i].Offset < p.End
		if p.length == 0 && p.Error == nil && f.partitions[i].Offset == p.End && f.limits == nil {
			continue
		}
		size := p.length
		if f.limits == nil {
			size += p.Size() - len(p.Data)
		}
		if f.some() && f.size+size > f.maxBytes {
			// The records stay leased until the answer was sent, but are not a part of it.
			f.batches = f.batches[:len(f.batches)-p.batches]
			if f.final = true; f.limits == nil {
				return
			}
			p, size = f.unread(i), 0
		}
		f.answer, f.size, f.records = append(f.answer, p), f.size+size, f.records+p.length
	}
	if len(f.answer) == 0 {
		f.answer = append(f.answer, first)
	}
}

// some reports whether the answer has something for the client, so that a later partition can wait for the next request.
func (f *fetching) some() bool { return f.records > 0 || f.limits == nil && len(f.answer) > 0 }

// unread returns a partition without records, because the answer has no room for them.
func (f *fetching) unread(i int) fetched {
	from := f.partitions[i]
	f.next[i] = catalog.Position(from)
	var e extent
	err := f.session.permitPartition(wire.RightRead, from.Partition)
	if err == nil {
		e, err = f.session.server.extent(from.Partition)
	}
	p := fetched{FetchedPartition: wire.FetchedPartition{Partition: from.Partition, First: e.Start, End: e.End}}
	if err != nil {
		p.Error = f.session.server.refusal(err, 0)
	}
	return p
}

// readPartition reads records of a partition. If that fails, the answer has the reason.
func (f *fetching) readPartition(i int) fetched {
	p, err := f.tryPartition(i)
	if storage.DamageIn(err) != nil && !f.repaired {
		f.repaired = true
		if f.session.awaitRepair(err) {
			p, err = f.tryPartition(i)
		}
	}
	if err != nil {
		p.Error = f.session.server.refusal(err, 0)
	}
	return p
}

func (f *fetching) tryPartition(i int) (p fetched, err error) {
	s, from := f.session.server, f.partitions[i]
	p.Partition = from.Partition
	f.next[i] = catalog.Position(from)
	if err := f.session.permitPartition(wire.RightRead, from.Partition); err != nil { // rights change while a fetch waits
		return p, err
	}
	maxBytes := f.maxBytes - f.size
	if f.limits != nil {
		maxBytes = min(maxBytes, f.limits[i])
	}
	if from.Partition == wire.WholeLog {
		p.First, p.End = s.log.FirstOffset(), s.log.EndOffset()
		return p, f.readEntries(&p, i, math.MaxUint64, maxBytes)
	}
	e, err := s.extent(from.Partition)
	if p.First, p.End = e.Start, e.End; err != nil || from.Offset == e.End {
		return p, err
	}
	if err = e.check(from.Offset); err == nil && from.Offset < e.plain {
		if err = f.readEntries(&p, i, e.plain, maxBytes); err == nil && f.limits != nil {
			err = f.splitEntries(&p)
		}
	}
	if err == nil && p.length == 0 && e.End > e.plain {
		err = f.readBatches(&p, i, maxBytes)
	}
	if err == nil && p.length == 0 {
		f.next[i].Offset = e.End // compaction has removed the last records
	}
	return p, err
}

// readEntries reads entries whose records come before the global offset limit.
func (f *fetching) readEntries(p *fetched, i int, limit uint64, maxBytes int) error {
	from, log := f.partitions[i].Offset, f.session.server.log
	raw, lease, err := log.ReadRaw(from, limit, maxBytes)
	for p.Partition != wire.WholeLog && errors.Is(err, storage.ErrOutOfRange) && from < log.FirstOffset() {
		if from = log.FirstOffset(); from >= limit { // compaction has removed the first records of the log
			return nil
		}
		raw, lease, err = log.ReadRaw(from, limit, maxBytes)
	}
	if err != nil {
		return err
	}
	if len(raw.Bytes) == 0 {
		f.next[i].Offset = raw.Next // the records up to there were removed
		return nil
	}
	f.leases = append(f.leases, lease)
	p.Format, p.Seed, p.Data, p.length = wire.Format(raw.Format), raw.Seed, raw.Bytes, len(raw.Bytes)
	p.records = raw.Next - from
	if len(raw.Bytes) < f.minBytes { // otherwise the answer need not wait
		f.next[i].Offset = raw.Next
	}
	return nil
}

// splitEntries replaces the entries of a partition with their batches.
func (f *fetching) splitEntries(p *fetched) error {
	entries, err := storage.NewEntryReader(storage.RawEntries{Bytes: p.Data, Format: uint8(p.Format), Seed: p.Seed})
	p.FetchedPartition.Data, p.Format, p.length, p.records = nil, wire.FormatBatches, 0, 0
	for err == nil && p.batches < maxBatches {
		e, ok, next := entries.Next()
		if err = next; !ok {
			break
		}
		if e.Kind == storage.KindData {
			f.batches = append(f.batches, storage.PartitionBatch{Offset: e.Offset, Checksum: e.Checksum, Body: e.Body})
			p.batches++
			p.length += batch.FrameSize + len(e.Body)
			p.records += uint64(e.Span)
		}
	}
	return err
}

// readBatches reads batches.
func (f *fetching) readBatches(p *fetched, i int, maxBytes int) error {
	from, before := f.partitions[i], len(f.batches)
	batches, lease, err := f.session.server.log.ReadPartition(f.batches, from.Partition, from.Offset, p.End, maxBytes)
	if err != nil {
		return err
	}
	if len(batches) == before {
		f.next[i].Offset = p.End // the records up to there were removed
	}
	f.batches, f.leases = batches, append(f.leases, lease)
	for _, b := range batches[before:] {
		h, err := batch.ParseHeader(b.Body)
		if err != nil {
			return err // impossible, because the checksum is correct
		}
		f.next[i].Offset = b.Offset + uint64(h.LastOffsetDelta) + 1
		p.length += batch.FrameSize + len(b.Body)
		p.records += uint64(h.Count)
	}
	p.Format, p.batches = wire.FormatBatches, len(batches)-before
	return nil
}

// send sends the answer. It copies short records, and writes long ones from the mapped file.
func (f *fetching) send() error {
	c, size, rest := f.session, 0, f.batches
	for i := range f.answer {
		p := &f.answer[i]
		size += p.Size() - len(p.Data) + p.length
	}
	c.out = wire.AppendFetchHeader(c.out, len(f.answer), size)
	for i := range f.answer {
		p := &f.answer[i]
		c.out = p.AppendHeaderTo(c.out, p.length)
		c.server.sentRecords.Add(p.records)
		if err := c.send(p.Data); err != nil {
			return err
		}
		if err := c.sendBatches(rest[:p.batches]); err != nil {
			return err
		}
		rest = rest[p.batches:]
	}
	return nil
}

// sendBatches sends batches as in Kafka's protocol.
func (c *session) sendBatches(batches []storage.PartitionBatch) error {
	for _, b := range batches {
		c.out = batch.AppendFrame(c.out, b.Offset, b.Checksum, len(b.Body))
		err := c.send(b.Body)
		if err == nil && len(c.out) >= flushBytes {
			err = c.flush()
		}
		if err != nil {
			return err
		}
	}
	return nil
}
