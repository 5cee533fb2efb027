package partition

import (
	"slices"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// maxRuns limits how many batches from tiered storage one read across several partitions ([Reader.Merged]) copies. The
// read returns each of these batches as a separate [Run].
const maxRuns = 1000

// Run is a sequence of consecutive batches of one partition in the result of [Reader.Merged].
type Run struct {
	RangeIndex int                      // the position of its range in the argument of [Reader.Merged]
	Batches    []storage.PartitionBatch // may be empty
	NextOffset uint64                   // the offset at which the range continues
}

// canExtend reports whether a batch of the given range can join this run of consecutive batches. Hidden batches, such
// as aborted ones, cannot share a run with visible ones: a client continues after the last batch that it gets, so it
// needs a separate, empty run to skip them.
func (run *Run) canExtend(rangeIndex int, batchHidden bool) bool {
	runHidden := len(run.Batches) == 0
	return run.RangeIndex == rangeIndex && runHidden == batchHidden
}

// Merged reads ranges of several partitions, and returns their batches interleaved in the order in which they were
// appended, like [storage.Log.ReadMerged]. It omits batches that the isolation level hides. With ReadCommitted, no
// range may end after its partition's last stable offset.
//
// If some ranges have no records left, for example after compaction, Merged returns no batches at all. It returns one
// empty [Run] for each such range, which tells the caller to skip it.
//
// The lease keeps memory-mapped batches valid. The caller must release it, even if it got no batches. If a range is in
// tiered storage or in a direct topic, all batches are copied to the heap, and the lease is zero.
func (r Reader) Merged(
	ranges []storage.PartitionRange, limit storage.Limit,
) (runs []Run, lease storage.Lease, err error) {
	tiered := func(p storage.PartitionRange) bool { return !r.isLocal(p.Partition, p.Offset) }
	direct := func(p storage.PartitionRange) bool { return r.isDirect(p.Partition) }
	hasStub := func(run Run) bool { return slices.ContainsFunc(run.Batches, isStub) }
	if !slices.ContainsFunc(ranges, tiered) && !slices.ContainsFunc(ranges, direct) {
		runs, lease, err = r.localMerged(ranges, limit)
		// Check again, because records that were tiered during the read may be missing from the result.
		if !slices.ContainsFunc(ranges, tiered) && !slices.ContainsFunc(runs, hasStub) {
			return runs, lease, err
		}
		lease.Release()
	}
	runs, err = r.mergeCopies(ranges, limit.Bytes)
	return runs, storage.Lease{}, err
}

// mergeCopies reads ranges of several partitions, some of them tiered, and returns copies of their batches in the order
// in which they were appended. It returns up to bytesLeft bytes, but the first batch may be larger. On an error, it
// sets Failed in the range that caused it.
func (r Reader) mergeCopies(ranges []storage.PartitionRange, bytesLeft int) (runs []Run, err error) {
	offsets := make([]uint64, len(ranges)) // where each range continues
	for i, p := range ranges {
		ranges[i].Failed = false
		offsets[i] = p.Offset
		if !r.isLocal(p.Partition, p.Offset) || r.isDirect(p.Partition) {
			r.mergedPartitions++ // counts the tiered ranges, which share the memory for prefetching
		}
	}
	// A global offset numbers the records across all partitions, so the range with the lowest one is read next.
	globalOffsets, err := r.globalStartOffsets(ranges)
	if err != nil {
		return nil, err
	}
	began := time.Now()
	// Each iteration adds one run: consecutive batches of a single range.
	for len(runs) < maxRuns {
		i := slices.Index(globalOffsets, slices.Min(globalOffsets))
		p := &ranges[i]
		run, err := r.copyNext(p.Partition, offsets[i], p.End)
		p.Failed = err != nil && len(runs) == 0 // with runs to return, the next call gets the error
		if p.Failed {
			return nil, err
		}
		for _, b := range run.Batches {
			bytesLeft -= batch.FrameSize + len(b.Body)
		}
		exhausted := run.NextOffset == offsets[i]
		overLimit := bytesLeft < 0 && len(runs) > 0
		if err != nil || exhausted || overLimit {
			break
		}
		offsets[i] = run.NextOffset
		run.RangeIndex = i
		runs = append(runs, run)
		// A slow bucket must not hold back the batches that were already read. From now on, wait only briefly for a
		// download, and after briefDownloadWait not at all.
		r.waitBriefly = true
		r.neverWait = time.Since(began) > briefDownloadWait
		if globalOffsets[i], _, err = r.GlobalOffset(p.Partition, run.NextOffset); err != nil {
			break // the next call gets the error
		}
	}
	return runs, nil
}

// globalStartOffsets returns where each range begins in the log that all partitions share. Any downloads from tiered
// storage run in parallel. On an error, it sets Failed in the range that caused it.
func (r Reader) globalStartOffsets(ranges []storage.PartitionRange) ([]uint64, error) {
	globalOffsets := make([]uint64, len(ranges))
	lastTried := 0
	err := r.Each(len(ranges), func(r Reader, i int) (err error) {
		lastTried = i
		globalOffsets[i], _, err = r.GlobalOffset(ranges[i].Partition, ranges[i].Offset)
		return err
	})
	if err != nil {
		ranges[lastTried].Failed = true
		return nil, err
	}
	return globalOffsets, nil
}

// copyNext returns a heap copy of a partition's next batch. The run is empty if the isolation level hides that batch.
func (r Reader) copyNext(partition uint32, offset, end uint64) (run Run, err error) {
	var lease storage.Lease
	// A limit of one byte reads exactly one batch.
	run.Batches, run.NextOffset, lease, err = r.Visible(nil, partition, offset, end, storage.Limit{Bytes: 1})
	defer lease.Release()
	// In a direct topic, Visible continues after hidden batches. Other partitions may have batches in between.
	if len(run.Batches) > 0 && run.Batches[0].Offset > offset && r.isDirect(partition) {
		return Run{NextOffset: run.Batches[0].Offset}, nil
	}
	// A batch with a lease points into a memory-mapped file. One without a lease is already on the heap.
	if len(run.Batches) > 0 && lease != (storage.Lease{}) {
		run.Batches[0].Body, err = lease.Append(nil, run.Batches[0].Body)
	}
	return run, err
}

// localMerged reads ranges of several partitions from the local log, and returns their batches in the order in which
// they were appended. Consecutive batches of one partition form a [Run]. The caller must release the lease.
func (r Reader) localMerged(
	ranges []storage.PartitionRange, limit storage.Limit,
) (runs []Run, lease storage.Lease, err error) {
	outcomes := r.Catalog.LogView().Outcomes
	merged, lease, err := r.Log.ReadMerged(ranges, limit)
	if err != nil {
		return nil, lease, err
	}
	// If all remaining records of some ranges were removed, only tell the caller to skip those ranges.
	for i, p := range ranges {
		if p.Empty && p.Offset < p.End {
			runs = append(runs, Run{RangeIndex: i, NextOffset: p.End})
		}
	}
	if len(runs) > 0 {
		return runs, lease, nil
	}
	for _, b := range merged {
		hidden, err := r.hides(outcomes, ranges[b.Range].Partition, b.Offset, b.Body)
		if err != nil {
			ranges[b.Range].Failed = true
			return nil, lease, err
		}
		if len(runs) == 0 || !runs[len(runs)-1].canExtend(b.Range, hidden) {
			runs = append(runs, Run{RangeIndex: b.Range})
		}
		run := &runs[len(runs)-1]
		run.NextOffset = OffsetAfter(&b.PartitionBatch)
		if !hidden {
			run.Batches = append(run.Batches, b.PartitionBatch)
		}
	}
	return runs, lease, nil
}
