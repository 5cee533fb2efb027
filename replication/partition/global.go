package partition

import (
	"cmp"
	"math"

	"github.com/zue-log/zue/storage/repository"
)

// GlobalOffset returns the global offset that an offset of a partition has. It is the same on all nodes, and never changes. If no
// committed batch covers the offset, stored is false, and the result is that of the next batch, or else the end of the log. So a
// greater offset never has a lower result.
func (r Reader) GlobalOffset(partition uint32, offset uint64) (global uint64, stored bool, err error) {
	for {
		objects, err := r.objectsFrom(partition, offset)
		if len(objects) > 0 || err != nil {
			h, failed := r.search(objects, offset, func(repository.Reach) bool { return true })
			if err = cmp.Or(err, failed); err != nil {
				return 0, false, err
			}
			return h.Global + max(offset, h.Offset) - h.Offset, h.Offset <= offset, nil
		}
		if global, stored, err = r.localGlobalOffset(partition, offset); r.isLocal(partition, offset) {
			return global, stored, err
		}
	}
}

func (r Reader) localGlobalOffset(partition uint32, offset uint64) (global uint64, stored bool, err error) {
	end := r.Log.EndOffset() // before the search, so that it is not after a batch that the search has missed
	if plain := r.plainEnd(partition, math.MaxUint64); offset < plain {
		b, found, err := r.firstBatch(partition, offset, plain)
		if found || err != nil {
			return max(offset, b.Offset), b.Offset <= offset, err
		}
	}
	first, global, found, err := r.Log.Locate(partition, offset)
	if !found || global >= end {
		return end, false, err
	}
	return global + max(offset, first) - first, first <= offset, nil
}

// OffsetAt returns the offset that follows a partition's last stored offset before a global offset. It looks only at the offsets from
// start to end, and returns start if there is none. It takes about 2*log2(n) lookups, where n is the distance from end.
func (r Reader) OffsetAt(partition uint32, global, start, end uint64) (uint64, error) {
	global = min(global, r.Log.EndOffset())
	objects, err := r.objectsFrom(partition, start)
	h, failed := r.search(objects, start, func(r repository.Reach) bool { return r.GlobalEnd > global })
	switch err = cmp.Or(err, failed); {
	case err != nil:
		return 0, err
	case h.TieredBatch != nil && h.Global < global:
		return min(max(h.Offset+global-h.Global, start), end), nil
	case h.TieredBatch != nil:
		return min(max(h.after, start), end), nil
	}
	low, high := min(max(start, objects.End()), end), end
	for step := uint64(1); low < high; step = min(2*step, end) {
		probe := high - min(step, (high-low+1)/2)
		at, _, err := r.GlobalOffset(partition, probe)
		switch {
		case err != nil:
			return 0, err
		case at >= global:
			high = probe
		default:
			low = probe + 1
		}
	}
	return low, nil
}
