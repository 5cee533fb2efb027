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
	// Approximate memory, in bytes, for a batch in a response (batchMemory), for a batch in a fetch of the whole log
	// (logBatchMemory), and for keeping one more segment memory-mapped (segmentMemory).
	batchMemory    = 48
	logBatchMemory = 64
	segmentMemory  = 2 << 10
	// basicMemory is the memory, in bytes, that a fetch result may reserve like any other request. The result grows
	// beyond it only while the server has memory to spare.
	basicMemory = 64 << 10
	// basicLeases is the number of segments that a fetch result may always keep memory-mapped. It gets more only while
	// the log has mappings to spare.
	basicLeases = 4
	// maxMisfits ends the search for batches that fit into a nearly full fetch response. Once the next batches of this
	// many partitions were too large, the response counts as full.
	maxMisfits = 8
	// longResponse is the size of a fetch response, in bytes of records, from which the fetch yields the processor to
	// other connections between its reads.
	longResponse = 256 << 10
)

// fetchResult holds the records that a [Fetch] has read, and tracks the size and the memory of the response.
type fetchResult struct {
	Response []Fetched
	// LogBatches has the records in the response to a fetch of the whole log, which is the only partition then.
	LogBatches []partition.LogBatch

	appliedIndex uint64 // index of the last entry that the catalog had applied; only for the whole log
	// leases keeps each segment mapped that the batches point into.
	leases map[storage.Lease]struct{}
	began  time.Time // when the first records were read

	responseBytes int
	recordBytes   int // the part of responseBytes that is records

	memoryNeeded   int // in bytes, besides Fetch.responseMemory
	memoryReserved int // the part of memoryNeeded that is reserved in the connection's account
	tieredBytes    int // the part of memoryNeeded for batches from tiered storage

	misfits        int  // number of partitions whose next batch did not fit
	downloadFailed bool // a read from tiered storage has failed, so the fetch waits for no further download
	full           bool // no more records can be added
	spreadsReplay  bool // the leader moves partitions of a replay to followers
	respondNow     bool // waiting is useless: there is an error, or there are records that do not fit
}

// fetchResults recycles *fetchResult values between fetches.
var fetchResults = sync.Pool{New: func() any { return &fetchResult{leases: map[storage.Lease]struct{}{}} }}

// dropResult releases the records and their memory, if the fetch has a result.
func (f *Fetch) dropResult() {
	f.prefetched.Release()
	f.prefetched = nil
	if f.fetchResult == nil {
		return
	}
	f.caller.Meter.Account.GiveBack(int64(f.memoryReserved))
	for lease := range f.leases {
		lease.Release()
	}
	// Return the emptied result to the pool, unless it has grown large.
	if max(cap(f.Response), len(f.leases)) <= maxPooled {
		clear(f.Response)
		clear(f.leases)
		*f.fetchResult = fetchResult{Response: f.Response[:0], leases: f.leases}
		fetchResults.Put(f.fetchResult)
	}
	f.fetchResult = nil
}

// read builds a new response from the records that are available now. It merges the partitions in the order of their
// appends if InOrder is set, and otherwise reads them round-robin.
func (f *Fetch) read() {
	f.fetchResult = fetchResults.Get().(*fetchResult)
	f.full = f.withholdsRecords
	switch {
	case f.options.InOrder:
		f.readInOrder()
	case f.options.Redirector != nil:
		f.readOrRedirect(f.options.Redirector)
	default:
		f.readInRounds()
	}
}

// readInRounds fills the response round-robin: in each round, each partition adds its batches from one segment. All
// partitions share the same segments, so a consumer of many partitions moves through the log from front to back.
func (f *Fetch) readInRounds() {
	unfinished := f.firstRound()
	for len(unfinished) > 0 && !f.full {
		next := unfinished[:0]
		for _, i := range unfinished {
			p := &f.Response[i]
			// After a read error, the partition just drops out. The next fetch finds the error again.
			if !f.full && f.readBatches(p) == nil && p.hasMore() {
				next = append(next, i)
			}
			f.checkLimits()
		}
		unfinished = next
	}
	for i := range f.Response {
		p := &f.Response[i]
		if f.options.TrimTail {
			f.trimCompactedTail(p)
		}
		if f.endsLongPoll(p) {
			f.respondNow = true
		}
	}
}

// endsLongPoll reports whether a partition's result must reach the client at once, even if the response has fewer than
// MinBytes of records.
func (f *Fetch) endsLongPoll(p *Fetched) bool {
	clientMustSkip := p.OnlyGap() && !f.options.WaitAtGap // the fetch found only removed or aborted records
	return clientMustSkip || p.Err != nil || p.Diverged || p.hasMore()
}

// hasMore reports whether the partition has readable offsets after those that the fetch has read.
func (p *Fetched) hasMore() bool { return p.Next < p.ReadableEnd }

// setBounds stores a partition's current offsets in p, and lets the fetch read up to the last stable offset.
func (p *Fetched) setBounds(b Bounds) {
	p.Start, p.Stable, p.End = b.Start, b.LastStableOffset, b.End
	p.ReadableEnd = b.LastStableOffset
}

// wouldOverflow reports whether adding a partition of the given size would exceed the response's MaxBytes. The first
// partition always fits, so that the client makes progress.
func (f *Fetch) wouldOverflow(bytes int) bool {
	return len(f.Response) > 0 && f.responseBytes+bytes > f.options.MaxBytes
}

// firstRound adds the requested partitions to the response, each with its first batches. It returns the indexes in
// f.Response of the partitions that have more batches to read.
func (f *Fetch) firstRound() (unfinished []int) {
	topics := resolver{caller: &f.caller, permission: api.PermissionRead}
	var first Fetched
	for i := range f.Partitions {
		p, fits := f.readPartition(&topics, i)
		if i == 0 {
			first = p
		}
		f.wakeAt[i] = f.wakePosition(&p)
		if !f.options.AllPartitions {
			// The response lists only partitions with new records or an error, and their headers count for MaxBytes.
			if p.Err == nil && p.Offset >= p.ReadableEnd {
				continue
			}
			headerBytes := headerSize(&p)
			if !fits || f.full || f.wouldOverflow(headerBytes) {
				f.full = true
				f.respondNow = true
				return nil
			}
			f.responseBytes += headerBytes
			f.memoryNeeded += fetchedPartitionMemory
		}
		madeProgress := p.Next > p.Offset
		if madeProgress && p.hasMore() && !p.Ref.isWholeLog() {
			unfinished = append(unfinished, len(f.Response))
		}
		f.Response = append(f.Response, p)
		if p.Bytes > 0 || !f.options.AllPartitions {
			f.checkLimits()
		}
	}
	// An otherwise empty response lists the first partition.
	if len(f.Response) == 0 && len(f.Partitions) > 0 {
		f.Response = append(f.Response, first)
	}
	return unfinished
}

// wakePosition returns the position at which new records for p should wake up a long poll. p is either one partition
// or the whole log, that is, all partitions together.
func (f *Fetch) wakePosition(p *Fetched) catalog.Position {
	switch {
	case !p.Ref.isWholeLog():
		return catalog.Position{
			Partition:     p.Ref.number,
			Offset:        max(p.Next, p.ReadableEnd),
			ReadCommitted: !f.options.Uncommitted,
		}
	case p.ReadableEnd < p.End:
		// An open transaction holds back the read of the whole log. Any new log entry may end that transaction.
		return catalog.Position{Partition: catalog.AnyEntry, Offset: f.appliedIndex, ReadCommitted: true}
	}
	// The whole log was read to its end, so wait for the next record.
	return catalog.Position{Offset: max(p.Next, p.End)}
}

// headerSize returns the bytes that a partition takes in a response of Zue's protocol, without its records.
func headerSize(p *Fetched) int {
	size := new(wire.FetchedPartition).Size()
	if p.Err != nil {
		size += len(p.Err.Error())
	}
	return size
}

// checkLimits runs after each addition to the response, and reserves memory for it. It marks the response as full if
// memory or segment mappings are scarce, MaxBytes is reached, or reading from a slow disk has taken too long. For a
// large response, it may yield the processor to other connections.
func (f *Fetch) checkLimits() {
	if f.began.IsZero() {
		f.began = time.Now()
	}
	mappingsScarce := len(f.leases) >= basicLeases && !f.caller.broker.Log.CanSpareLeases()
	f.full = f.full || !f.tryReserve() || mappingsScarce ||
		f.responseBytes >= f.options.MaxBytes ||
		time.Since(f.began) > f.caller.broker.Limits.Timeouts.Fetch
	if !f.full && f.recordBytes >= longResponse {
		f.caller.Meter.Yield()
	}
}

// tryReserve reserves the memory that the fetch result still needs, without waiting, and reports whether it succeeded.
func (f *Fetch) tryReserve() bool {
	account := f.caller.Meter.Account
	missing := int64(f.memoryNeeded - f.memoryReserved)
	isSmall := f.memoryNeeded <= basicMemory
	if isSmall && f.basicMemoryReserved {
		return true
	}
	// A small result may use any free memory. A larger one gets memory only while the server has plenty to spare.
	if (isSmall && account.TryTake(missing)) || account.TryTakeSpare(missing) {
		f.memoryReserved = f.memoryNeeded
	}
	return f.memoryReserved == f.memoryNeeded
}

// readPartition reads the offsets and the first batches of f.Partitions[i]. fits is false if the partition has records
// that do not fit into the response, or that are still being downloaded from tiered storage.
func (f *Fetch) readPartition(topics *resolver, i int) (p Fetched, fits bool) {
	p = Fetched{FetchPartition: &f.Partitions[i], Next: f.Partitions[i].Offset}
	if p.Ref.isWholeLog() {
		// The fetch reads all partitions as one stream. Note the last applied entry before reading the offsets. If a
		// transaction ends in between, a later wait for new entries then returns at once, instead of missing it.
		f.appliedIndex = f.caller.broker.Catalog.AppliedIndex()
	}
	bounds, err := topics.bounds(&p.Ref)
	p.setBounds(bounds)
	if f.options.Uncommitted {
		p.ReadableEnd = p.End
	}
	if err == nil && f.options.CheckEpochs {
		err = f.checkEpochs(&p)
	}
	if err == nil && p.Offset != p.End && !p.Diverged {
		err = f.readRecords(&p)
		readFailed := err != nil && !errors.Is(err, storage.ErrBeyondLimit)
		if readFailed && f.caller.ShouldRetryAfterRepair(err) {
			err = f.readRecords(&p)
		}
	}
	// A download in progress is not an error, because a later fetch gets the records.
	downloading := f.caller.downloads.waitBriefly && errors.Is(err, partition.ErrSlow)
	if downloading || errors.Is(err, storage.ErrBeyondLimit) {
		return p, false
	}
	p.Err = f.caller.broker.Error(err)
	return p, true
}

// checkEpochs validates the client's current leader epoch, and sets p.Diverged if the log no longer contains the
// client's last batch (KIP-320, KIP-595).
func (f *Fetch) checkEpochs(p *Fetched) error {
	if err := f.caller.CheckEpoch(p.Epoch); err != nil {
		return err
	}
	beforeLogStart := int64(p.Offset) < int64(p.Start)
	if p.LastEpoch == NoEpoch || beforeLogStart {
		return nil
	}
	end, err := f.caller.EndOfEpoch(p.Ref, p.LastEpoch)
	if err == nil && end < 0 { // the epoch is newer than this node's
		return errLaterEpoch
	}
	// If the epoch of the client's last batch ends before the fetch offset, this log has lost records that it has read.
	p.EpochEnd = uint64(end)
	p.Diverged = err == nil && p.EpochEnd < p.Offset
	return err
}

// readRecords checks that the requested offset is in range, and adds the first batches from there to p.
func (f *Fetch) readRecords(p *Fetched) error {
	switch {
	case p.Offset < p.Start || p.Offset > p.End:
		return &storage.OffsetError{Offset: p.Offset, First: p.Start, End: p.End}
	case p.Offset >= p.ReadableEnd:
		// The remaining records are beyond the last stable offset.
		return nil
	case f.full:
		return storage.ErrBeyondLimit
	case f.takePrefetched(p):
		return nil
	case p.Ref.isWholeLog():
		return f.readLog(p)
	}
	return f.readBatches(p)
}

// readLog reads the next batches for a fetch of the whole log, that is, of all partitions in the order of their
// appends.
func (f *Fetch) readLog(p *Fetched) error {
	reader := f.caller.committedReader()
	view := f.caller.broker.Catalog.LogView()
	batches, next, lease, err := reader.LogBatches(view, p.Offset, p.ReadableEnd, f.options.MaxBytes)
	if err != nil {
		return err
	}
	if next == p.Offset {
		p.ReadableEnd = next // stop here: this node does not know yet whether the next batch is committed or aborted
	}
	f.holdLease(lease)
	if batches, err = f.withoutRemoved(batches); err != nil {
		return err
	}
	f.memoryNeeded += cap(batches) * logBatchMemory
	f.LogBatches = batches
	p.Next = next
	p.recordCount = next - p.Offset
	for i := range batches {
		f.addRecordBytes(p, wire.BatchPositionSize+batch.FrameSize+len(batches[i].Body))
	}
	return nil
}

// partitionReader returns a reader with the fetch's isolation level.
func (f *Fetch) partitionReader() partition.Reader {
	reader := f.caller.committedReader()
	if f.options.Uncommitted {
		reader = f.caller.uncommittedReader()
	}
	if f.downloadFailed {
		// A read from tiered storage has already failed in this fetch, so do not wait for further downloads.
		return reader.WithoutWaiting()
	}
	return reader
}

// noteMisfit is called when a partition's next batch is too large. If the cause is the size limit of the response, and
// not that of the partition, the response is nearly full. After maxMisfits such batches, the fetch stops trying.
func (f *Fetch) noteMisfit(p *Fetched) {
	leftInResponse := f.options.MaxBytes - f.responseBytes
	leftInPartition := p.MaxBytes - p.Bytes
	if leftInResponse < leftInPartition {
		f.misfits++
		f.full = f.misfits == maxMisfits
	}
}

// readBatches adds to p as many of the partition's next batches as fit, all from one segment. On error it adds none.
func (f *Fetch) readBatches(p *Fetched) error {
	oldCount := len(p.Batches)
	reader := f.partitionReader()
	batches, next, lease, err := reader.Visible(p.Batches, p.Ref.number, p.Next, p.ReadableEnd, f.remainingLimit(p))
	if errors.Is(err, partition.ErrBucket) {
		f.downloadFailed = true
	}
	skippedOffsets := err == nil && (len(batches) == oldCount || batches[oldCount].Offset > p.Next)
	if skippedOffsets {
		// That is normal after compaction. But if retention has just deleted them, the client must get an error.
		_, err = f.caller.broker.partitions.Check(p.Ref.number, p.Next)
	}
	if errors.Is(err, storage.ErrBeyondLimit) {
		f.noteMisfit(p)
	}
	if err != nil {
		lease.Release()
		return err
	}
	if len(batches) == oldCount {
		lease.Release()
		p.Next = next // the records were removed, or are hidden
		return nil
	}
	if oldCount == 0 && !storage.Intact(&batches[0]) { // the log has verified only the hidden batches before it
		lease.Release()
		f.options.VerifyLater = false
		return f.readBatches(p)
	}
	// A lease keeps a local segment mapped. Without one, the batches come from tiered storage and are on the heap.
	if lease == (storage.Lease{}) {
		f.countTieredBytes(batches[oldCount:])
	} else {
		f.holdLease(lease)
	}
	f.memoryNeeded += (cap(batches) - cap(p.Batches)) * batchMemory
	p.Batches, p.Next = batches, next
	f.countBatches(p, batches[oldCount:])
	return nil
}

// countBatches adds the record counts and sizes of batches to the totals of p and of the response.
func (f *Fetch) countBatches(p *Fetched, batches []storage.PartitionBatch) {
	for i := range batches {
		// The header of an unverified batch may be damaged.
		p.recordCount += min(uint64(batch.Count(batches[i].Body)), p.End-batches[i].Offset)
		f.addRecordBytes(p, batch.FrameSize+len(batches[i].Body))
	}
}

// remainingLimit returns how many more bytes of a partition fit into the response. Only the first batch of a response
// may exceed the limits (KIP-74).
func (f *Fetch) remainingLimit(p *Fetched) storage.Limit {
	remaining := storage.Limit{Bytes: f.options.MaxBytes - f.responseBytes, Strict: f.recordBytes > 0}
	if p.MaxBytes > 0 {
		remaining.Bytes = min(remaining.Bytes, p.MaxBytes-p.Bytes)
	}
	if !f.options.AllPartitions && p.Bytes == 0 && len(f.Response) > 0 {
		// The partition is not in the response yet, and in this mode its header counts towards the limit too.
		remaining = storage.Limit{Bytes: remaining.Bytes - headerSize(p), Strict: true}
	}
	remaining.VerifyLater = f.options.VerifyLater
	return remaining
}

// addRecordBytes adds n bytes of records to the sizes of p and of the response.
func (f *Fetch) addRecordBytes(p *Fetched, n int) {
	p.Bytes += n
	f.responseBytes += n
	f.recordBytes += n
}

// countTieredBytes adds batches from tiered storage to the result's memory use. Unlike memory-mapped ones, they are on
// the heap.
func (f *Fetch) countTieredBytes(batches []storage.PartitionBatch) {
	for i := range batches {
		f.memoryNeeded += len(batches[i].Body)
		f.tieredBytes += len(batches[i].Body)
	}
}

// holdLease takes ownership of a lease, which keeps a segment memory-mapped until the fetch result is dropped.
func (f *Fetch) holdLease(lease storage.Lease) {
	if _, held := f.leases[lease]; held {
		// One lease for each segment is enough.
		lease.Release()
		return
	}
	// Only segments after the first count towards the result's memory.
	if len(f.leases) > 0 {
		f.memoryNeeded += segmentMemory
	}
	f.leases[lease] = struct{}{}
}
