package catalog

// These methods are for the deadlines by which nodes remove records from their files: see docs/internals/deletion-deadlines.md.

// maxHurried bounds topicTable.hurried.
const maxHurried = 100_000

// noteDeleted remembers segment.ms of a partition that is being deleted, if that is below the default. The caller holds the lock.
func (t *topicTable) noteDeleted(partition uint32) {
	policy := t.policies.of[partition]
	if policy == nil || policy.SegmentMillis >= t.policies.defaults.SegmentMillis {
		return
	}
	if len(t.hurried) >= maxHurried {
		clear(t.hurried)
	}
	t.hurried[partition] = policy.SegmentMillis
}

// Deleted reports whether a committed entry has deleted a partition. segmentMillis is the segment.ms that its topic had, but at
// most the default. It is 0 if the catalog does not know a lower value than the default: it forgets them in a restart, and after
// 100,000 partitions.
func (r *Reader) Deleted(partition uint32) (segmentMillis int64, deleted bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.topics.hurried[partition], r.log.complete() && partition < r.topics.summary.committed.nextPartition && r.topics.get(partition, applied) == nil
}

// Shrinking returns the partitions that have records, and may have lost others: their start has moved, or they are compacted or tiered.
func (r *Reader) Shrinking() (found []uint32) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	r.topics.visit(func(n uint32, p *partition) {
		compact, start := r.topics.policies.policy(n).Compact, *r.topics.start(n)
		if p.exists&applied != 0 && start < p.applied.end && (start > 0 || compact || r.objects.byPartition[n] != nil) {
			found = append(found, n)
		}
	})
	return found
}
