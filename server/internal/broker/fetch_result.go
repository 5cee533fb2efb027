package broker

import (
	"errors"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// Approximate memory, in bytes, for a batch in an answer, and for keeping a further segment mapped.
	batchMemory    = 48
	logBatchMemory = 64
	segmentMemory  = 2 << 10
	// basicMemory is what a result may take like any request. Beyond it, it gets only memory that the server can spare.
	basicMemory = 64 << 10
	// basicLeases is the same for the number of segments that a result keeps mapped.
	basicLeases = 4
	// An answer is full when the next batches of maxMisfits partitions were too long for its remaining bytes.
	maxMisfits = 8
	// longResponse is a number of bytes. A fetch with more records lets other connections run between its reads.
	longResponse = 256 << 10
)

// fetchResult is what a [Fetch] has read.
type fetchResult struct {
	Answer []Fetched
	// LogBatches has the records in the response to a fetch of the whole log, which is the only partition then.
	LogBatches []partition.LogBatch

	applied uint64                     // for the whole log: the catalog's last entry
	leases  map[storage.Lease]struct{} // one for each segment
	began   time.Time                  // when it read its first records
	size    int                        // of the answer
	records int                        // bytes of the records in it
	memory  int                        // bytes that the result needs, besides Fetch.responseMemory
	heap    int                        // the part of memory for tiered batches
	paid    int                        // bytes that it has taken from the account
	misfits int                        // see maxMisfits
	stalled bool                       // a read from the bucket has failed, so it waits for no further one
	full    bool                       // it gets no more records
	final   bool                       // waiting is useless: there is an error, or there are records that do not fit in the answer
}

var fetchResults = sync.Pool{New: func() any { return &fetchResult{leases: map[storage.Lease]struct{}{}} }}

// dropResult releases the records and their memory, if the fetch has a result.
func (f *Fetch) dropResult() {
	f.prepared.Release()
	f.prepared = nil
	if f.fetchResult == nil {
		return
	}
	f.caller.Meter.Account.GiveBack(int64(f.paid))
	for lease := range f.leases {
		lease.Release()
	}
	if max(cap(f.Answer), len(f.leases)) <= maxPooled {
		clear(f.Answer)
		clear(f.leases)
		*f.fetchResult = fetchResult{Answer: f.Answer[:0], leases: f.leases}
		fetchResults.Put(f.fetchResult)
	}
	f.fetchResult = nil
}

// read fills the answer.
func (f *Fetch) read() {
	f.fetchResult = fetchResults.Get().(*fetchResult)
	if f.options.InOrder {
		f.readInOrder()
	} else {
		f.readInRounds()
	}
}

// readInRounds gives each partition its batches in one segment in each round. So all partitions have a turn before any has a
// second one, and a consumer of many partitions moves through the log from front to back.
func (f *Fetch) readInRounds() {
	unfinished := f.firstRound()
	for len(unfinished) > 0 && !f.full {
		next := unfinished[:0]
		for _, i := range unfinished {
			p := &f.Answer[i]
			if !f.full && f.readBatches(p) == nil && p.Next < p.Until { // the next fetch finds the error again
				next = append(next, i)
			}
			f.settle()
		}
		unfinished = next
	}
	for i := range f.Answer {
		p := &f.Answer[i]
		if f.options.TrimTail {
			f.trimTail(p)
		}
		removed := p.OnlyGap() && !f.options.WaitAtGap // the client has to move on
		f.final = f.final || removed || p.Err != nil || p.Diverged || p.Next < p.Until
	}
}

// firstRound puts the partitions into the answer. It returns the positions in it of the partitions that have further batches.
func (f *Fetch) firstRound() (unfinished []int) {
	topics := resolver{caller: &f.caller, right: api.PermissionRead}
	var first Fetched
	for i := range f.Partitions {
		p, fits := f.readPartition(&topics, i)
		if i == 0 {
			first = p
		}
		f.next[i] = f.awaited(&p)
		if !f.options.AllPartitions {
			if p.Err == nil && p.Offset >= p.Until {
				continue
			}
			size := headerSize(&p)
			if !fits || f.full || len(f.Answer) > 0 && f.size+size > f.options.MaxBytes {
				f.full, f.final = true, true
				return nil
			}
			f.size, f.memory = f.size+size, f.memory+answeredMemory
		}
		if !p.Ref.wholeLog() && p.Offset < p.Next && p.Next < p.Until {
			unfinished = append(unfinished, len(f.Answer))
		}
		f.Answer = append(f.Answer, p)
		if p.Bytes > 0 || !f.options.AllPartitions {
			f.settle()
		}
	}
	if len(f.Answer) == 0 && len(f.Partitions) > 0 {
		f.Answer = append(f.Answer, first)
	}
	return unfinished
}

// awaited returns the position at which the fetch waits for further records of a partition.
func (f *Fetch) awaited(p *Fetched) catalog.Position {
	switch {
	case !p.Ref.wholeLog():
		return catalog.Position{Partition: p.Ref.number, Offset: max(p.Next, p.Until), Stable: !f.options.Uncommitted}
	case p.Until < p.End:
		return catalog.Position{Partition: catalog.AnyEntry, Offset: f.applied, Stable: true}
	}
	return catalog.Position{Offset: max(p.Next, p.End)}
}

// headerSize returns the bytes that a partition takes in an answer of Zue's protocol, without its records.
func headerSize(p *Fetched) int {
	size := new(wire.FetchedPartition).Size()
	if p.Err != nil {
		size += len(p.Err.Error())
	}
	return size
}

// settle pays for the additions to the answer. The answer is full if there is no memory for that, or no room for further segments,
// or it has all the bytes that the client wants, or the client has waited long enough for a slow disk. In a long answer, the
// connection's turn may end here.
func (f *Fetch) settle() {
	if f.began.IsZero() {
		f.began = time.Now()
	}
	crowded := len(f.leases) >= basicLeases && !f.caller.broker.Log.CanSpareLeases()
	f.full = f.full || !f.pay() || crowded || f.size >= f.options.MaxBytes || time.Since(f.began) > f.caller.broker.Limits.Timeouts.Fetch
	if !f.full && f.records >= longResponse {
		f.caller.Meter.Yield()
	}
}

// pay takes the memory that the result needs, if that is free.
func (f *Fetch) pay() bool {
	account, due := f.caller.Meter.Account, int64(f.memory-f.paid)
	if f.memory <= basicMemory && f.prepaid {
		return true
	}
	if f.memory <= basicMemory && account.TryTake(due) || account.TryTakeSpare(due) {
		f.paid = f.memory
	}
	return f.paid == f.memory
}

// readPartition reads the bounds of a partition, and its first records. fits is false if it has records for which there is no room.
func (f *Fetch) readPartition(topics *resolver, i int) (p Fetched, fits bool) {
	p = Fetched{FetchPartition: &f.Partitions[i], Next: f.Partitions[i].Offset}
	if p.Ref.wholeLog() {
		f.applied = f.caller.broker.catalog.Applied() // before the bounds, so that the wait misses no end of a transaction
	}
	bounds, err := topics.bounds(&p.Ref)
	p.Start, p.Stable, p.End, p.Until = bounds.Start, bounds.Stable, bounds.End, bounds.Stable
	if f.options.Uncommitted {
		p.Until = p.End
	}
	if err == nil && f.options.CheckEpochs {
		err = f.checkEpochs(&p)
	}
	if err == nil && p.Offset != p.End && !p.Diverged {
		if err = f.readRecords(&p); err != nil && !errors.Is(err, storage.ErrBeyondLimit) && f.caller.retry(err) {
			err = f.readRecords(&p)
		}
	}
	downloading := f.caller.downloads.hurried && errors.Is(err, partition.ErrSlow) // no error: a later fetch gets the records
	if downloading || errors.Is(err, storage.ErrBeyondLimit) {
		return p, false
	}
	p.Err = f.caller.broker.Error(err)
	return p, true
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
	switch {
	case p.Offset < p.Start || p.Offset > p.End:
		return &storage.OffsetError{Offset: p.Offset, First: p.Start, End: p.End}
	case p.Offset >= p.Until:
		return nil
	case f.full:
		return storage.ErrBeyondLimit
	case f.takePrepared(p):
		return nil
	case p.Ref.wholeLog():
		return f.readLog(p)
	}
	return f.readBatches(p)
}

// readLog reads the next batches of the whole log.
func (f *Fetch) readLog(p *Fetched) error {
	batches, next, lease, err := f.caller.committed().LogBatches(f.caller.broker.catalog.LogView(), p.Offset, p.Until, f.options.MaxBytes)
	if err != nil {
		return err
	}
	if next == p.Offset {
		p.Until = next // the catalog lags behind the log, and does not know the outcome of the next batch yet
	}
	f.hold(lease)
	f.memory += cap(batches) * logBatchMemory
	f.LogBatches, p.Next, p.records = batches, next, next-p.Offset
	for i := range batches {
		f.count(p, wire.BatchPositionSize+batch.FrameSize+len(batches[i].Body))
	}
	return nil
}

// readBatches adds the batches that a partition has in its next segment, as far as they fit. After an error, it has added none.
func (f *Fetch) readBatches(p *Fetched) error {
	b, had := f.caller.broker, len(p.Batches)
	reader := f.caller.committed()
	if f.options.Uncommitted {
		reader = f.caller.uncommitted()
	}
	if f.stalled {
		reader = reader.Impatient()
	}
	batches, next, lease, err := reader.Visible(p.Batches, p.Ref.number, p.Next, p.Until, f.room(p))
	f.stalled = f.stalled || errors.Is(err, partition.ErrBucket)
	if err == nil && (len(batches) == had || batches[had].Offset > p.Next) {
		// Compaction may have made this gap. But if retention has, in the meantime, the client must learn of it.
		_, err = b.partitions.Check(p.Ref.number, p.Next)
	}
	if errors.Is(err, storage.ErrBeyondLimit) && f.options.MaxBytes-f.size < p.MaxBytes-p.Bytes {
		f.misfits++
		f.full = f.misfits == maxMisfits
	}
	if err != nil {
		lease.Release()
		return err
	}
	if len(batches) == had {
		lease.Release()
		p.Next = next // the records were removed, or are hidden
		return nil
	}
	if lease == (storage.Lease{}) {
		f.countHeap(batches[had:])
	} else {
		f.hold(lease)
	}
	f.memory += (cap(batches) - cap(p.Batches)) * batchMemory
	p.Batches, p.Next = batches, next
	f.countBatches(p, batches[had:])
	return nil
}

// countBatches adds the records and the bytes of batches to a partition.
func (f *Fetch) countBatches(p *Fetched, batches []storage.PartitionBatch) {
	for i := range batches {
		h, _ := batch.ParseHeader(batches[i].Body) // the log has verified the batch
		p.records += uint64(h.Count)
		f.count(p, batch.FrameSize+len(batches[i].Body))
	}
}

// room returns the limit for further batches of a partition. Only the first batch of the answer may exceed a limit (KIP-74).
func (f *Fetch) room(p *Fetched) storage.Limit {
	room := storage.Limit{Bytes: f.options.MaxBytes - f.size, Strict: f.records > 0}
	if p.MaxBytes > 0 {
		room.Bytes = min(room.Bytes, p.MaxBytes-p.Bytes)
	}
	if !f.options.AllPartitions && p.Bytes == 0 && len(f.Answer) > 0 {
		room = storage.Limit{Bytes: room.Bytes - headerSize(p), Strict: true}
	}
	return room
}

// count adds n bytes of records to a partition.
func (f *Fetch) count(p *Fetched, n int) {
	p.Bytes, f.size, f.records = p.Bytes+n, f.size+n, f.records+n
}

// countHeap adds the memory of batches from the bucket.
func (f *Fetch) countHeap(batches []storage.PartitionBatch) {
	for i := range batches {
		f.memory, f.heap = f.memory+len(batches[i].Body), f.heap+len(batches[i].Body)
	}
}

// hold keeps a segment mapped until the result is dropped.
func (f *Fetch) hold(lease storage.Lease) {
	if _, held := f.leases[lease]; held {
		lease.Release()
		return
	}
	if len(f.leases) > 0 {
		f.memory += segmentMemory
	}
	f.leases[lease] = struct{}{}
}
