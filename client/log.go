package client

import (
	"context"
	"time"
)

// Log is the whole log: the records of all topics, in the order in which they were committed. Its offsets are global
// offsets, which number all records of the log. It is safe for concurrent use. [Client.Log] returns it.
type Log struct{ all Partition }

// Log returns the whole log, for programs that read all topics. [Client.HashAt] and [Client.Status] use global offsets,
// too.
func (c *Client) Log() *Log { return &c.log }

// EndOffset returns the global offset (which counts the records of all partitions) after the last readable record.
// Like [Partition.EndOffset], it is up to date even if the client reads from a follower.
func (l *Log) EndOffset(ctx context.Context) (uint64, error) { return l.all.EndOffset(ctx) }

// OffsetForTime is like [Partition.OffsetForTime], but searches all topics and returns a global offset.
func (l *Log) OffsetForTime(ctx context.Context, t time.Time) (uint64, error) {
	return l.all.OffsetForTime(ctx, t)
}

// Tail returns an iterator over the records of all topics, from a global offset on. [Tail.Partition] returns the
// partition of each record. To continue later, store [Tail.GlobalOffset], and start after it. The rest is as described
// for [Partition.Tail].
//
// The whole log begins after the last record in tiered storage. Set [TailOptions.Skipped] to learn that the tail has
// left out earlier records, and read those by their topics.
func (l *Log) Tail(offset uint64, o TailOptions) *Tail {
	t := l.all.Tail(offset, o)
	t.cache = &partitionCache{partitions: map[uint32]*Partition{}}
	return t
}

// partitionCache resolves partition numbers to topics for a Tail of the whole log, whose fetch responses contain only
// the numbers. The cluster assigns the numbers in increasing order.
type partitionCache struct {
	partitions map[uint32]*Partition
	highest    uint32 // the highest key of the map
	// completeBelow and fresh save reloads for partitions that are missing from the map because they were deleted.
	completeBelow uint32 // the map has every existing partition with a lower number
	fresh         bool   // the map was reloaded after the current fetch response arrived
}

// needsReload reports whether a partition is missing from the cache and may have been created since the last reload.
// Any other missing partition has been deleted, so a reload would not find it.
func (c *partitionCache) needsReload(number uint32) bool {
	return c.partitions[number] == nil && number >= c.completeBelow && !c.fresh
}

// readsWholeLog reports whether the tail reads all topics. Only such a tail needs a cache of partitions.
func (t *Tail) readsWholeLog() bool { return t.cache != nil }

// resolvePartition finds the topic and partition of the current record, and stores it in t.partition. A tail of all
// topics needs this because it receives only cluster-wide partition numbers. On failure, resolvePartition records the
// error for Tail.Err and returns false.
func (t *Tail) resolvePartition(ctx context.Context) bool {
	number := t.cursor.partition
	if t.partition.number == number {
		return true
	}
	known := t.cache.partitions
	if t.cache.needsReload(number) {
		if err := t.reloadPartitions(ctx, number); err != nil {
			t.fail(ctx, err)
			return false
		}
	}
	if known[number] == nil {
		known[number] = &Partition{client: t.client, number: number} // its topic was deleted
	}
	t.partition = known[number]
	return true
}

// reloadPartitions lists all topics and adds their partitions to the tail's cache. number is the partition number that
// was found in the log but not in the cache.
func (t *Tail) reloadPartitions(ctx context.Context, number uint32) error {
	// Partition numbers only grow, so all numbers up to this one were assigned before the listing begins. The listing
	// therefore includes each of these partitions that still exists.
	highestAssigned := max(t.cache.highest, number)
	// A lagging follower may not know the newest topics yet.
	if err := t.client.readLink.catchUp(ctx); err != nil {
		return err
	}
	for topic, err := range t.client.Topics(ctx) {
		if err != nil {
			return err
		}
		for _, p := range topic.Partitions() {
			t.cache.partitions[p.number] = p
			t.cache.highest = max(t.cache.highest, p.number)
		}
	}
	t.cache.completeBelow = highestAssigned + 1
	t.cache.fresh = true
	return nil
}
