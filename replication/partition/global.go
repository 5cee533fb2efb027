package partition

import (
	"sort"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// GlobalOffset converts an offset of a partition to the record's global offset, its number in the log that all
// partitions share. The result is the same on all nodes, and never changes. If no committed batch covers the offset,
// stored is false, and the result is that of the next batch, or else the end of the log. A greater offset therefore
// never has a lower result.
func (r Reader) GlobalOffset(partition uint32, offset uint64) (global uint64, stored bool, err error) {
	return r.globalOffsetNear(partition, offset, storage.Anywhere)
}

// globalOffsetNear is like GlobalOffset, but the result may be good only for a comparison with the global offset near.
func (r Reader) globalOffsetNear(partition uint32, offset, near uint64) (global uint64, stored bool, err error) {
	for {
		objects, err := r.tieredObjectsFrom(partition, offset)
		if err != nil {
			return 0, false, err
		}
		if len(objects) > 0 {
			return r.tieredGlobalOffset(&objects[0], offset)
		}
		global, stored, err = localGlobalOffset(r.Log, partition, offset, near)
		// Try again if the offset was tiered during the lookup, because the local batch may have been removed.
		if r.isLocal(partition, offset) {
			return global, stored, err
		}
	}
}

// tieredGlobalOffset converts a partition's offset to a global offset, the record's number across all partitions. o
// must be the first tiered object that ends after the offset. If no batch covers the offset, stored is false, and the
// result is that of the next batch.
func (r Reader) tieredGlobalOffset(o *catalog.Object, offset uint64) (global uint64, stored bool, err error) {
	// A reader that moves backwards asks about a batch's last offset long before it needs the batch, so try to avoid a
	// download.
	if r.backward {
		if offset == o.End-1 { // the object's last record
			return o.GlobalEnd - 1, true, nil
		}
		// The next batch's header, which may be cached, says where this batch ends.
		if next, found := r.Cache.bookmarkAfter(o, offset); found {
			return next.PreviousGlobalEnd - 1, true, nil
		}
	}
	header, err := r.tieredBatchHeader(o, searchOffsets{offset: offset})
	if err != nil {
		return 0, false, err
	}
	if offset < header.Offset {
		return header.GlobalOffset, false, nil
	}
	return header.GlobalOffset + (offset - header.Offset), true, nil
}

// localGlobalOffset converts a partition's offset to a global offset, the record's number across all partitions. It
// searches only the local log. If no committed batch contains the offset, stored is false, and global is where the
// partition's next batch begins, or the end of the log if there is no such batch. See [storage.LocateNear] for near.
func localGlobalOffset(
	log *storage.Log, partition uint32, offset, near uint64,
) (global uint64, stored bool, err error) {
	// Read the end first. Otherwise a batch could be appended after the search, and the returned end would skip it.
	end := log.EndOffset()
	batchOffset, batchGlobalOffset, found, err := storage.LocateNear(log, partition, offset, near)
	if !found || batchGlobalOffset >= end {
		return end, false, err
	}
	if offset < batchOffset {
		return batchGlobalOffset, false, nil
	}
	return batchGlobalOffset + (offset - batchOffset), true, nil
}

// OffsetAt finds where to start reading a partition in order to get its records from globalOffset on. A global offset
// numbers the records of all partitions together. For example, if the partition's records 0, 1 and 2 have the global
// offsets 10, 25 and 40, the result for 30 is 2.
//
// The result is the offset after the last earlier record that still exists. It is clamped to the partition's offsets
// [startOffset, endOffset].
func (r Reader) OffsetAt(partition uint32, globalOffset, startOffset, endOffset uint64) (uint64, error) {
	globalOffset = min(globalOffset, r.Log.EndOffset())
	objects, err := r.tieredObjectsFrom(partition, startOffset)
	if err != nil {
		return 0, err
	}
	// Old records are in tiered objects. Find the first object that has a record at or after globalOffset.
	i := sort.Search(len(objects), func(i int) bool { return objects[i].GlobalEnd > globalOffset })
	if i == len(objects) {
		localStartOffset := min(max(startOffset, objects.End()), endOffset)
		return r.localOffsetAt(partition, globalOffset, localStartOffset, endOffset)
	}
	header, err := r.tieredBatchHeader(&objects[i], searchOffsets{offset: startOffset, globalOffset: globalOffset})
	if err != nil {
		return 0, err
	}
	// Start where the previous batch ends. That batch is in this object, or is the last one of the object before.
	offset := max(header.PreviousEndOffset, objects[:i].End())
	if header.GlobalOffset < globalOffset {
		// globalOffset is inside this batch, where both kinds of offset advance in step.
		offset = header.Offset + globalOffset - header.GlobalOffset
	}
	return min(max(offset, startOffset), endOffset), nil
}

// probeNearEnd returns the next offset to test in a search of [low, high) whose result is probably near the end. The
// caller doubles step each time, so the probes go back by 1, 2, 4 and so on. They never pass the middle of the range,
// so this turns into a binary search.
func probeNearEnd(low, high, step uint64) uint64 {
	return high - min(step, (high-low+1)/2)
}

// localOffsetAt returns a partition's first offset in [startOffset, endOffset) whose global offset, counted across all
// partitions, is at least globalOffset. It returns endOffset if there is none.
func (r Reader) localOffsetAt(partition uint32, globalOffset, startOffset, endOffset uint64) (uint64, error) {
	// This is a binary search that begins near the end, where the result usually is.
	low, high := startOffset, endOffset
	for step := uint64(1); low < high; step = min(2*step, endOffset) {
		probe := probeNearEnd(low, high, step)
		probeGlobalOffset, _, err := r.globalOffsetNear(partition, probe, globalOffset)
		switch {
		case err != nil:
			return 0, err
		case probeGlobalOffset >= globalOffset:
			high = probe
		default:
			low = probe + 1
		}
	}
	return low, nil
}
