package cleaner

import "slices"

// One writer can make a compaction take days, with very many keys, or with batches that expand a thousandfold. So a compaction
// pauses between segments. In a pause, the cleaner frees the space of dead records. From time to time, it also makes a quick
// round: one round through the whole log, in which each topic has a quota. A quick round removes obsolete records like any
// other, but proves nothing about the remaining ones, so Compacted does not change.

const (
	// pauseSegments is how much a compaction reads between two pauses, after decompression, in segments of full size.
	pauseSegments = 16
	// quickFactor is how much a compaction reads between two quick rounds, as a multiple of the segments with compacted
	// topics. So a compaction of ordinary size has none, and a long one spends most of its time on its own rounds.
	quickFactor = 4
	// quickMemory is the divisor of Options.CompactionMemory for the table of a quick round. The compaction's table leaves
	// that much unused while it does not grow.
	quickMemory = 3
	// In a quick round, a topic may use the table's capacity divided by quotaShare, and decompression may add quotaSegments
	// segments of full size to it. All topics with a quota together may use quotaTopics times as much.
	quotaShare    = 8
	quotaSegments = 4
	quotaTopics   = 4
)

// quota is what a topic has used in a quick round. A nil quota has no limits.
type quota struct {
	usage
	all *usage // of all topics with a quota
}

// usage counts the keys that were added to the table, and the bytes that decompression has added.
type usage struct{ keys, expanded int64 }

// pause does the work that must not wait for the end of a long compaction, if it is time for that. The segments keep their
// bounds, but the oldest ones may go.
func (r *round) pause() error {
	c := r.compactor
	if r.quotas != nil || c.work-c.workAtPause < pauseSegments*c.o.SegmentBytes {
		return nil
	}
	defer func() { c.workAtPause = c.work }()
	limit := c.limit()
	if err := c.otherWork(limit); err != nil {
		return err
	}
	segments, err := c.inventory.segments(limit)
	if err != nil {
		return err
	}
	var size int64
	for i := range segments {
		if segments[i].compact {
			size += segments[i].Bytes
		}
	}
	if c.work-c.workAtQuickRound < quickFactor*size {
		return nil
	}
	defer func() { c.workAtQuickRound = c.work }()
	r.obsolete = obsolete{} // the quick round needs the memory
	quick := round{
		compaction: newCompaction(limit, c.progress.compacted().Index), compactor: c,
		table: newKeyTable(c.o.CompactionMemory / quickMemory), quotas: c.quotas(),
	}
	return quick.run(segments)
}

// quotas returns the quota of each partition of a compacted topic, except for Options.ReservedTopics. The partitions of a topic
// share one.
func (c *compactor) quotas() map[uint32]*quota {
	const page = 1000
	quotas, all := map[uint32]*quota{}, &usage{}
	for topics := c.catalog.List("", page); len(topics) > 0; topics = c.catalog.List(topics[len(topics)-1].Name, page) {
		for _, t := range topics {
			if p, _, _ := c.catalog.Policy(t.Partitions[0]); !p.Compact || slices.Contains(c.o.ReservedTopics, t.Name) {
				continue
			}
			q := &quota{all: all}
			for _, partition := range t.Partitions {
				quotas[partition] = q
			}
		}
	}
	return quotas
}

// takeKey reports whether the topic may add a key to the table, and counts it.
func (q *quota) takeKey(t *keyTable) bool {
	if q == nil {
		return true
	}
	if limit := int64(t.capacity() / quotaShare); q.keys >= limit || q.all.keys >= quotaTopics*limit {
		return false
	}
	q.keys++
	q.all.keys++
	return true
}

// mayExpand reports whether another batch of the topic may be decompressed.
func (q *quota) mayExpand(segmentBytes int64) bool {
	limit := quotaSegments * segmentBytes
	return q == nil || q.expanded < limit && q.all.expanded < quotaTopics*limit
}

// expand counts bytes that decompression has added. One batch cannot use up the share of other topics.
func (q *quota) expand(bytes, segmentBytes int64) {
	if q != nil {
		bytes = min(bytes, quotaSegments*segmentBytes-q.expanded)
		q.expanded += bytes
		q.all.expanded += bytes
	}
}
