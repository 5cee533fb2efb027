package partition

import "math"

// GlobalOffset returns the global offset that an offset of a partition has. It is the same on all nodes, and never changes. If no
// committed batch covers the offset, stored is false, and the result is that of the next batch, or else the end of the log. So a
// greater offset never has a lower result.
func (r Reader) GlobalOffset(partition uint32, offset uint64) (global uint64, stored bool, err error) {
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
	low, high := start, end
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
