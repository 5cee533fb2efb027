package catalog

// These methods are for the deadlines by which nodes remove records from their files: see
// docs/internals/deletion-deadlines.md.

// maxRememberedDeletions limits the number of deleted partitions whose segment.ms the catalog remembers.
const maxRememberedDeletions = 100_000

// rememberSegmentMillis remembers the time that the cleaner has for erasing the records of a partition that is being
// deleted, if it is below the default segment.ms. The caller holds the lock.
func (t *topicTable) rememberSegmentMillis(partition uint32) {
	millis := t.policies.erasureMillis(partition)
	if t.policies.settings(partition).value(hiddenAt) != "" {
		millis -= undoMillis(millis)
	}
	if millis == t.policies.defaults.SegmentMillis {
		return
	}
	if len(t.deletedSegmentMillis) >= maxRememberedDeletions {
		clear(t.deletedSegmentMillis) // limits the memory; the forgotten partitions get the default segment.ms
	}
	t.deletedSegmentMillis[partition] = millis
}

// Deleted reports whether a partition's deletion is committed. It also returns the former topic's segment.ms, within
// which the cleaner must erase the records. A segmentMillis of 0 means that the default applies. The catalog remembers
// only values below the default, and forgets them in a restart, or after 100,000 deleted partitions.
func (r *Reader) Deleted(partition uint32) (segmentMillis int64, deleted bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	// Partition numbers are issued in order, and are never reused.
	wasCreated := r.log.fullyLoaded() && partition < r.topics.counters.committed.nextPartition
	return r.topics.deletedSegmentMillis[partition], wasCreated && partitionFor(r, partition) == nil
}

// ShrinkingPartitions returns the non-empty partitions that may be smaller than the sum of their appends, because their
// log start offset has advanced, or because they are compacted or tiered.
func (r *Reader) ShrinkingPartitions() (found []uint32) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	r.topics.visit(func(n uint32, p *partition) {
		logStart := *r.topics.logStartOffset(n)
		if !p.existsIn(inCommitted) || logStart >= p.committed.endOffset {
			return
		}
		tiered := r.objects.byPartition[n] != nil
		if logStart > 0 || r.topics.policies.policy(n).Compact || tiered {
			found = append(found, n)
		}
	})
	return found
}
