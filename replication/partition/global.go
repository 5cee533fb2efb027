package partition

import (
	"sort"

	"github.com/zue-log/zue/replication/catalog"
)

// GlobalOffset converts an offset of a partition to the record's global offset, its number in the log that all
// partitions share. The result is the same on all nodes, and never changes. If no committed batch covers the offset,
// stored is false, and the result is that of the next batch, or else the end of the log. A greater offset therefore
// never has a lower result.
func (r Reader) GlobalOffset(partition uint32, offset uint64) (global uint64, stored bool, err error) {
	for {
		objects, err := r.tieredObjectsFrom(partition, offset)
		if err != nil {
			return 0, false, err
		}
		if len(objects) > 0 {
			return r.tieredGlobalOffset(&objects[0], offset)
		}
		global, stored, err = r.localGlobalOffset(partition, offset)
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
	// download. The object's metadata says where its last batch ends. For any other batch, the next batch's header says
	// so, and that header may be cached.
	if r.backward && offset == o.End-1 {
		return o.GlobalEnd - 1, true, nil
	}
	if r.backward {
		if next, found := r.Cache.bookmarkAfter(o, offset); found {
			return next.PreviousGlobalEnd - 1, true, nil
		}
	}
	f, err := r.tieredBatchHeader(o, searchOffsets{offset: offset})
	if err != nil {
		return 0, false, err
	}
	// f is the header of the batch. Add the record's distance from the batch's start, or 0 if it lies before the batch.
	return f.GlobalOffset + max(offset, f.Offset) - f.Offset, f.Offset <= offset, nil
}

// localGlobalOffset converts a partition's offset to a global offset, the record's number across all partitions. It
// searches only the local log. If no committed batch contains the offset, stored is false, and global is where the
// partition's next batch begins, or the end of the log if there is no such batch.
func (r Reader) localGlobalOffset(partition uint32, offset uint64) (global uint64, stored bool, err error) {
	// Read the end first. Otherwise a batch could be appended after the search, and the returned end would skip it.
	end := r.Log.EndOffset()
	first, global, found, err := r.Log.Locate(partition, offset)
	if !found || global >= end {
		return end, false, err
	}
	// The batch begins at first in the partition, and at global in the log. Add the record's place within the batch.
	return global + max(offset, first) - first, first <= offset, nil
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
	if i := sort.Search(len(objects), func(i int) bool {
		return objects[i].GlobalEnd > globalOffset
	}); i < len(objects) {
		// Get the header of the object's first batch that ends after both startOffset and globalOffset.
		header, err := r.tieredBatchHeader(&objects[i], searchOffsets{startOffset, globalOffset})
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
	// The result is in the local log, and usually near the end. Step back by 1, 2, 4 and so on, but never past the
	// middle of [low, high), so that this turns into a binary search.
	low, high := min(max(startOffset, objects.End()), endOffset), endOffset
	for step := uint64(1); low < high; step = min(2*step, endOffset) {
		probe := high - min(step, (high-low+1)/2)
		probeGlobalOffset, _, err := r.GlobalOffset(partition, probe)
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
