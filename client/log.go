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
	// A partition that is missing from the map is either new, which needs a reload, or deleted. It is known to be
	// deleted if its number is less than completeBelow, or if fresh is set.
	completeBelow uint32
	fresh         bool // the map was reloaded after the current fetch response arrived
}

// resolvePartition finds the topic and partition of the current record, and stores it in t.partition. A tail of all
// topics needs this because it receives only cluster-wide partition numbers. On failure, resolvePartition sets t.err
// or t.ctxErr and returns false.
func (t *Tail) resolvePartition(ctx context.Context) bool {
	number := t.cur.partition
	if t.partition.number == number {
		return true
	}
	known := t.cache.partitions
	// An unknown number belongs to a new partition or a deleted one. Reload the topics to find out, unless the cache
	// already covers the number (completeBelow), or was reloaded after this record arrived (fresh).
	if known[number] == nil && number >= t.cache.completeBelow && !t.cache.fresh {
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
	n := t.cache
	// Partition numbers only grow. A number below complete was in use before the listing began, so if the listing lacks
	// it, the partition was deleted. A higher number may be missing only because it was created during the listing.
	complete := max(n.highest, number) + 1
	// A lagging follower may not know the newest topics yet.
	if err := t.client.main.catchUp(ctx); err != nil {
		return err
	}
	for topic, err := range t.client.Topics(ctx) {
		if err != nil {
			return err
		}
		for _, p := range topic.Partitions() {
			n.partitions[p.number] = p
			n.highest = max(n.highest, p.number)
		}
	}
	n.completeBelow, n.fresh = complete, true
	return nil
}
