package cleaner

import (
	"sync/atomic"

	"github.com/zue-log/zue/replication/catalog"
)

// The catalog knows only how many bytes were ever appended to a partition. To measure its present size takes a pass through the indexes
// of all segments, which look makes anyway.

// sizes measures the partitions.
type sizes struct {
	catalog  *catalog.Reader
	counts   map[uint32]*partitionCount      // of the unfinished pass; nil between two passes
	measured atomic.Pointer[map[uint32]size] // by partition, from the last pass
}

// size is what a pass has found of a partition.
type size struct {
	catalog.Usage        // at the end of the pass; Start is that at its beginning
	live          uint64 // length of the batches from Start on
}

// partitionCount counts the batches of a partition, in the order of their offsets.
type partitionCount struct {
	size
	// The last batch that begins before Start, until the next one is known. Without such a batch, bytes is 0.
	offset, bytes uint64
}

// add counts a batch. A batch without bytes stands for the end of the partition.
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
		return bytes
	}
	return uint64(float64(bytes) * float64(part) / float64(max(whole, 1)))
}

// beginPass starts to measure the partitions.
func (s *sizes) beginPass() {
	s.counts = map[uint32]*partitionCount{}
	for _, partition := range s.catalog.Shrinking() {
		if u, err := s.catalog.Usage(partition); err == nil {
			u = localUsage(s.catalog, partition, u)
			s.counts[partition] = &partitionCount{size: size{Usage: u}}
		}
	}
}

// endPass makes the results available to Size.
func (s *sizes) endPass() {
	sizes := make(map[uint32]size, len(s.counts))
	for partition, p := range s.counts {
		if u, err := s.catalog.Usage(partition); err == nil {
			p.add(u.End, 0)
			p.End, p.Bytes = u.End, u.Bytes
			sizes[partition] = p.size
		}
	}
	s.counts = nil
	s.measured.Store(&sizes)
}

// localUsage returns the usage of a partition without its tiered records.
func localUsage(topics *catalog.Reader, partition uint32, u catalog.Usage) catalog.Usage {
	objects, _ := topics.Objects().Live(partition) // an estimate can do without them
	u.Start = min(max(u.Start, objects.End()), u.End)
	return u
}

// Size estimates the length of the batches that readers of a partition get from the log. u is its present usage. The result is exact if the
// partition has never lost records. Otherwise it follows from the last pass of Run through the log, and assumes that the records
// that were removed since then had the average size. That does not hold across large gaps, so a partition with such gaps
// shrinks only with a pass.
func (c *Cleaner) Size(partition uint32, u catalog.Usage) uint64 {
	u = localUsage(c.catalog, partition, u)
	// since returns the part of bytes, which are those from an offset on, that remains.
	since := func(offset, bytes uint64) uint64 {
		if sparse := u.End > u.Bytes; sparse && u.Start < u.End {
			return bytes
		}
		return prorate(bytes, u.End-u.Start, u.End-offset)
	}
	average := since(0, u.Bytes)
	sizes := c.sizes.measured.Load()
	if sizes == nil {
		return average
	}
	s, measured := (*sizes)[partition]
	if !measured || s.Start > u.Start || s.Bytes > u.Bytes { // u may be older than the pass
		return average
	}
	bytes := since(s.Start, s.live+u.Bytes-s.Bytes)
	return min(bytes, u.Bytes)
}
