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

// ReadIndex is like [Partition.ReadIndex], for the global end offset.
func (l *Log) ReadIndex(ctx context.Context) (uint64, error) { return l.all.ReadIndex(ctx) }

// OffsetForTime is like [Partition.OffsetForTime], but returns a global offset.
func (l *Log) OffsetForTime(ctx context.Context, t time.Time) (uint64, error) {
	return l.all.OffsetForTime(ctx, t)
}

// Tail returns an iterator over the records of all topics, from a global offset on. [Tail.Partition] returns the
// partition of each record. To continue later, store [Tail.GlobalOffset], and start after it. The rest is as described
// for [Partition.Tail].
func (l *Log) Tail(offset uint64, o TailOptions) *Tail {
	t := l.all.Tail(offset, o)
	t.names = &names{partitions: map[uint32]*Partition{}}
	return t
}

// names has the partitions of the log by their numbers, which increase.
type names struct {
	partitions map[uint32]*Partition
	highest    uint32 // the highest number in partitions
	complete   uint32 // partitions has all partitions below this number, except deleted ones
	fresh      bool   // partitions has all partitions of the current response, except deleted ones
}

// name sets the partition of the current record. If it returns false, it has set err or ctxErr.
func (t *Tail) name(ctx context.Context) bool {
	number := t.cur.partition
	if t.of.number == number {
		return true
	}
	known := t.names.partitions
	if known[number] == nil && number >= t.names.complete && !t.names.fresh {
		if err := t.findNames(ctx, number); err != nil {
			t.fail(ctx, err)
			return false
		}
	}
	if known[number] == nil {
		known[number] = &Partition{client: t.client, number: number} // its topic was deleted
	}
	t.of = known[number]
	return true
}

// findNames adds all partitions that exist now. number is one that is or was in use.
func (t *Tail) findNames(ctx context.Context, number uint32) error {
	n := t.names
	complete := max(n.highest, number) + 1 // Topics may miss partitions that are created in the meantime, with higher numbers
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
	n.complete, n.fresh = complete, true
	return nil
}
