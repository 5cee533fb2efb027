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
	counts   map[uint32]*partitionCount      // of the unfinished pass; nil between two passes
	measured atomic.Pointer[map[uint32]size] // by partition, from the last pass
}

// size is the size of one partition as measured by a pass through all segments.
type size struct {
	catalog.Usage        // Start is from the beginning of the pass; End and Bytes are from its end
	live          uint64 // length of the batches from Start on
}

// partitionCount sums the bytes of a partition from its log start offset on. It receives the batches in offset order.
type partitionCount struct {
	size
	// These describe the last batch that begins before Start. Only the next batch shows how much of it lies after
	// Start. bytes is 0 if no such batch is waiting.
	offset, bytes uint64
}

// add counts the next batch. Of a batch that spans the log start offset, only a proportional part counts. The last call
// must pass the partition's end offset, and 0 bytes.
func (p *partitionCount) add(offset, bytes uint64) {
	if offset < p.Start {
		p.offset, p.bytes = offset, bytes
		return
	}
	p.live += bytes
	if p.bytes > 0 {
		p.live += prorate(p.bytes, offset-p.Start, offset-p.offset)
		p.bytes = 0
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
	s.counts = map[uint32]*partitionCount{}
	for _, partition := range s.catalog.Shrinking() {
		if u, err := s.catalog.Usage(partition); err == nil {
			u = localUsage(s.catalog, partition, u)
			s.counts[partition] = &partitionCount{size: size{Usage: u}}
		}
	}
}

// endPass publishes the measured partition sizes for [Cleaner.Size].
func (s *sizes) endPass() {
	sizes := make(map[uint32]size, len(s.counts))
	for partition, p := range s.counts {
		if u, err := s.catalog.Usage(partition); err == nil {
			p.add(u.End, 0) // tells the counter where the last batch ends
			p.End, p.Bytes = u.End, u.Bytes
			sizes[partition] = p.size
		}
	}
	s.counts = nil
	s.measured.Store(&sizes)
}

// localUsage returns u with Start advanced to the partition's local log start offset, which excludes tiered records.
func localUsage(topics *catalog.Reader, partition uint32, u catalog.Usage) catalog.Usage {
	objects, _ := topics.Objects().Live(partition) // fails only while the catalog loads; all records then count as local
	u.Start = min(max(u.Start, objects.End()), u.End)
	return u
}

// Size estimates how many bytes of readable batches a partition has on this node's disk. u holds its current offsets.
// The result is exact if no record was ever removed. Otherwise it is based on the cleaner's last pass through the log,
// and assumes that the records removed since then had the average size. That assumption fails if the offsets have large
// gaps, so the estimate for such a partition shrinks only with the next pass.
func (c *Cleaner) Size(partition uint32, u catalog.Usage) uint64 {
	u = localUsage(c.catalog, partition, u)
	// Given the size of the batches from an offset on, this estimates how much of it lies after u.Start.
	remaining := func(offset, bytes uint64) uint64 {
		// More offsets than bytes means that the offsets have large gaps.
		if sparse := u.End > u.Bytes; sparse && u.Start < u.End {
			return bytes
		}
		return prorate(bytes, u.End-u.Start, u.End-offset)
	}
	average := remaining(0, u.Bytes)
	sizes := c.sizes.measured.Load()
	if sizes == nil {
		return average
	}
	s, measured := (*sizes)[partition]
	if !measured || s.Start > u.Start || s.Bytes > u.Bytes { // u may be older than the pass
		return average
	}
	bytes := remaining(s.Start, s.live+u.Bytes-s.Bytes) // the measured size, plus what was appended since
	return min(bytes, u.Bytes)
}
