package catalog

import "github.com/zue-log/zue/replication/watermark"

// Reader shows the committed state of a [Catalog], and cannot change it. It is safe for concurrent use, and so are the
// readers of single tables that it returns. Each call sees all tables after the same entry, but the catalog may advance
// between two calls.
type Reader struct {
	*tables
	skipsHidden bool // see [Reader.Visible]
}

// Clock returns the reader for the ages of entries.
func (r *Reader) Clock() ClockReader { return ClockReader{r.tables} }

// Compaction returns the reader for compacted topics.
func (r *Reader) Compaction() CompactionReader { return CompactionReader{r.tables} }

// Objects returns the reader for what is only in the bucket: tiered objects, and the bundles of direct topics.
func (r *Reader) Objects() ObjectReader { return ObjectReader{r.tables} }

// Transactions returns the reader for transactions.
func (r *Reader) Transactions() TransactionReader { return TransactionReader{r.tables} }

// Producers returns the reader for idempotent producers.
func (r *Reader) Producers() ProducerReader { return ProducerReader{r.tables} }

// Watermarks returns the entry indexes that limit which records this node may remove, as of the last committed entry.
func (r *Reader) Watermarks() watermark.View {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.watermarks()
}

// watermarks collects the committed entry indexes that limit the removal of records. The caller holds the lock.
func (s *tables) watermarks() watermark.View {
	return watermark.View{
		Limits:              s.clock.state.committed.limits, // how far the leader permits cleaning
		AbortsForgottenUpTo: s.transactions.forgottenUpTo.committed,
		LastUploadIndex:     s.objects.lastUploadIndex,
		AppliedIndex:        s.log.appliedIndex,
		FullyLoaded:         s.log.fullyLoaded(),
	}
}

// SavedCleaningState returns how far this node has compacted and cleaned its log, counting only progress that it has
// saved on disk. It is the last value passed to [Catalog.SetSavedCleaningState].
func (r *Reader) SavedCleaningState() watermark.State {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.savedCleaning
}

// Topic is a topic's name and its partitions.
type Topic struct {
	Name       string
	Partitions []uint32 // the cluster-wide number of each partition; do not modify the slice
}

// Lookup returns a topic. While the catalog is still loading, it may not find a topic that exists: see
// [Reader.FullyLoaded].
func (r *Reader) Lookup(name string) (Topic, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	first, found := r.topics.find(name, inCommitted)
	if !found || isHidden(name) {
		return Topic{}, false
	}
	return Topic{name, r.topics.partitionsOf(first, inCommitted)}, true
}

// TopicOf returns the committed topic to which a partition belongs, and whether there is one. A hidden topic has its
// [HiddenName].
func (r *Reader) TopicOf(partition uint32) (Topic, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if partitionFor(r, partition) == nil {
		return Topic{}, false
	}
	return r.topics.topicOf(partition, inCommitted)
}

// List returns one page of topics, sorted by name in byte order. The page has at most limit topics, whose names are
// greater than afterName. Its cost depends on limit, and hardly on the number of topics.
func (r *Reader) List(afterName string, limit int) []Topic {
	r.mu.RLock()
	defer r.mu.RUnlock()
	var topics []Topic
	for i := r.topics.after(afterName); i < len(r.topics.sorted) && len(topics) < limit; i++ {
		first := r.topics.sorted[i].firstPartition
		if p := r.topics.get(first, inCommitted); p != nil && p.hidden&inCommitted == 0 {
			topics = append(topics, Topic{string(r.topics.name(i)), r.topics.partitionsOf(first, inCommitted)})
		}
	}
	return topics
}

// Counts returns the number of topics that are not hidden, and of all their partitions.
func (r *Reader) Counts() (topics, partitions int) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	s := &r.topics.counters.committed
	return s.topics - s.hiddenTopics, s.partitions - s.hiddenPartitions
}

// TopicsVersion returns a number that grows when partitions are created, hidden, undeleted or deleted. It is not 0.
func (r *Reader) TopicsVersion() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	s := &r.topics.counters.committed
	// Partition numbers are never reused, so nextPartition counts all partitions that were ever created.
	deleted := uint64(s.nextPartition) - uint64(s.partitions)
	return uint64(s.nextPartition) + deleted + s.renames
}

// Usage returns the offsets and cumulative size of a partition. The error wraps [ErrUnknown] if the partition does not
// exist, or [ErrStillLoading] if it may exist, but the catalog is still loading.
func (r *Reader) Usage(partition uint32) (Usage, error) {
	v, err := r.View(partition)
	return v.Usage, err
}
