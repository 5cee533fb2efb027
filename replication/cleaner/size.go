package cleaner

import (
	"sync/atomic"

	"github.com/zue-log/zue/replication/catalog"
)

// The catalog knows only how many bytes were ever appended to a partition. To measure its present size takes a pass
// through the indexes of all segments, which inventory.scan makes anyway.

// sizes measures how many bytes each partition has on disk, during the cleaner's passes through all segments.
type sizes struct {
	catalog  *catalog.Reader
	counts   map[uint32]*partitionSizer      // of the unfinished pass; nil between two passes
	measured atomic.Pointer[map[uint32]size] // by partition, from the last pass
}

// size is the size of one partition, as measured by a scan of all segments, during which the partition may change.
type size struct {
	// Usage has the log start offset (Start) from when the scan began. The end offset (End) and the bytes ever appended
	// (Bytes) are from when it ended.
	catalog.Usage
	live uint64 // the measured bytes of the batches from Start on
}

// partitionSizer measures a partition's size in bytes, by adding up its batches in offset order. Records before the log
// start offset do not count.
type partitionSizer struct {
	// size holds the log start offset and the running total.
	size
	// A batch that begins before the log start offset may reach beyond it, and then counts in part. Only the next batch
	// shows where it ends, so its base offset and length wait here. pendingBytes is 0 if no batch is waiting.
	pendingOffset, pendingBytes uint64
}

// add adds the partition's next batch, given its first offset and its size, to p.live. Records before the log start
// offset (p.Start) do not count. If that is 15, a batch with offsets 10 to 19 counts half. Only the next call shows
// where a batch ends, so the last call must pass the partition's end offset, and 0 bytes.
func (p *partitionSizer) add(offset, bytes uint64) {
	if offset < p.Start {
		p.pendingOffset, p.pendingBytes = offset, bytes // this batch may reach beyond p.Start, so remember it
		return
	}
	p.live += bytes
	if p.pendingBytes > 0 {
		p.live += prorate(p.pendingBytes, offset-p.Start, offset-p.pendingOffset)
		p.pendingBytes = 0
	}
}

// prorate returns bytes * part / whole, or 0 if whole is 0.
func prorate(bytes, part, whole uint64) uint64 {
	if part == whole && whole > 0 {
		return bytes // exact, without the rounding of floats
	}
	return uint64(float64(bytes) * float64(part) / float64(max(whole, 1)))
}

// beginPass starts a new measurement of the partitions that may have shrunk through retention, compaction or tiering.
func (s *sizes) beginPass() {
	s.counts = map[uint32]*partitionSizer{}
	for _, partition := range s.catalog.ShrinkingPartitions() {
		// The disk has only the stubs of a direct topic, so its size is always estimated from its offsets.
		_, direct := s.catalog.Objects().DirectTopicOf(partition)
		if u, err := s.catalog.Usage(partition); err == nil && !direct {
			u = localUsage(s.catalog, partition, u)
			s.counts[partition] = &partitionSizer{size: size{Usage: u}}
		}
	}
}

// endPass ends a scan of all segments, and publishes the partition sizes that it has measured for [Cleaner.Size].
func (s *sizes) endPass() {
	sizes := make(map[uint32]size, len(s.counts))
	for partition, p := range s.counts {
		if u, err := s.catalog.Usage(partition); err == nil {
			p.add(u.End, 0) // p learns where a batch ends from the start of the next one, so add an empty one
			p.End, p.Bytes = u.End, u.Bytes
			sizes[partition] = p.size
		}
	}
	s.counts = nil
	s.measured.Store(&sizes)
}

// localUsage returns u with Start advanced to the partition's local log start offset, which excludes tiered records.
func localUsage(topics *catalog.Reader, partition uint32, u catalog.Usage) catalog.Usage {
	// This fails only while the catalog loads. All records then count as local.
	objects, _ := topics.Objects().Live(partition)
	u.Start = min(max(u.Start, objects.End()), u.End)
	return u
}

// Size estimates how many bytes of readable batches a partition has on this node's disk. u holds its current offsets,
// and the bytes that were ever appended. The result is exact if no record was ever removed. Otherwise it is the
// cleaner's last measurement, adjusted for the appends and the retention since then.
func (c *Cleaner) Size(partition uint32, u catalog.Usage) uint64 {
	u = localUsage(c.catalog, partition, u)
	var measured size
	found := false
	if sizes := c.sizes.measured.Load(); sizes != nil {
		measured, found = (*sizes)[partition]
	}
	if newerThanUsage := measured.Start > u.Start || measured.Bytes > u.Bytes; !found || newerThanUsage {
		return retainedBytes(u, 0, u.Bytes) // estimate from all that was appended since offset 0
	}
	appendedSince := u.Bytes - measured.Bytes
	return min(retainedBytes(u, measured.Start, measured.live+appendedSince), u.Bytes)
}

// retainedBytes estimates a partition's size after its start offset has moved from oldStart to u.Start. For example, if
// offsets 0 to 100 took 1,000 bytes, and the partition now starts at 40, the result is 600.
func retainedBytes(u catalog.Usage, oldStart, oldBytes uint64) uint64 {
	hasLargeGaps := u.End > u.Bytes // more offsets than bytes were ever appended
	if hasLargeGaps && u.Start < u.End {
		return oldBytes // scaling by offsets would be wrong
	}
	return prorate(oldBytes, u.End-u.Start, u.End-oldStart)
}
