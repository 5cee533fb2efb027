package broker

import (
	"slices"

	"github.com/zue-log/zue/net/api"
)

// minBacklog is the size of a fetch response, in bytes of records, from which prefetching the next one is worthwhile.
const minBacklog = 512 << 10

// Prefetch holds prefetched batches that a client will probably ask for next. A client with a backlog sends its next
// fetch only after decoding the last response, so the server can read ahead in the meantime. Only the connection's
// goroutine may use it.
type Prefetch struct {
	fetch       *Fetch
	byPartition map[uint32]*Fetched // by the number of the partition
}

// PredictNext predicts the client's next fetch, for prefetching. It returns nil if the client has no large backlog.
// Partitions that got no records this time come first. The caller must call Read on the result, and then pass it to
// [Fetch.Use] or release it.
func (f *Fetch) PredictNext() *Prefetch {
	if f.recordBytes < minBacklog || !slices.ContainsFunc(f.Response, hasBacklog) {
		return nil
	}
	if f.caller.Rates().Take(api.ConsumerByteRate, 0) > 0 {
		return nil // the batches would occupy memory while the next fetch is delayed
	}
	next := f.caller.NewFetch(len(f.Response), FetchOptions{
		MaxBytes:      f.options.MaxBytes,
		AllPartitions: true,
		Uncommitted:   f.options.Uncommitted,
		VerifyLater:   f.options.VerifyLater,
	})
	for _, served := range []bool{false, true} {
		for _, p := range f.Response {
			if hasBacklog(p) && served == (p.Bytes > 0) {
				next.Partitions = append(next.Partitions, FetchPartition{
					Ref:      p.Ref,
					Offset:   p.Next,
					MaxBytes: p.MaxBytes,
				})
			}
		}
	}
	return &Prefetch{fetch: next}
}

// hasBacklog reports whether a partition has more records for the consumer to read from this node than the fetch has
// returned.
func hasBacklog(p Fetched) bool { return p.Err == nil && !p.Diverged && p.Replica == 0 && p.hasMore() }

// Read prefetches the batches that the client will probably ask for next, unless the server is short of memory.
func (a *Prefetch) Read() {
	f := a.fetch
	// Reserve memory for the state of each partition. f.read reserves the memory for the batches.
	memory := len(f.Partitions) * (waitingMemory + fetchedPartitionMemory)
	if !f.caller.Meter.Account.TryTakeSpare(int64(memory)) {
		return
	}
	f.wakeAt = f.wakeAt[:len(f.Partitions)]
	f.read()
	// Make the reservation above a part of the result, so that it is released with the result.
	f.memoryReserved += memory
	f.memoryNeeded += memory
	if f.memoryReserved < f.memoryNeeded {
		// The read could not reserve all the memory that its batches need.
		f.dropResult()
		return
	}
	a.byPartition = make(map[uint32]*Fetched, len(f.Response))
	for i := range f.Response {
		if p := &f.Response[i]; p.Bytes > 0 {
			a.byPartition[p.Ref.number] = p
		}
	}
}

// Release releases the prefetched batches and their memory. It does nothing on a nil receiver.
func (a *Prefetch) Release() {
	if a != nil {
		a.fetch.Release()
	}
}

// Use lets Read take its batches from prefetched, which may be nil, instead of reading the log. Read still checks
// permissions, epochs and offsets. The fetch takes ownership of prefetched, and releases it.
func (f *Fetch) Use(prefetched *Prefetch) { f.prefetched = prefetched }

// takePrefetched fills p, which has no batches yet, with prefetched batches if they begin at the requested offset and
// fit into the response. It reports whether it did.
func (f *Fetch) takePrefetched(p *Fetched) bool {
	if f.prefetched == nil || f.prefetched.fetch.options.Uncommitted != f.options.Uncommitted {
		return false
	}
	prefetched := f.prefetched.byPartition[p.Ref.number]
	// A prefetched partition is used entirely or not at all.
	if prefetched == nil || prefetched.Offset != p.Offset || prefetched.Bytes > f.remainingLimit(p).Bytes {
		return false
	}
	p.Batches = slices.Clip(prefetched.Batches)
	p.Next = prefetched.Next
	p.recordCount = prefetched.recordCount
	f.addRecordBytes(p, prefetched.Bytes)
	return true
}
