package client

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// TailOptions configures a [Tail]. The zero value selects the defaults.
type TailOptions struct {
	// MaxBytes is the approximate size of the records in one fetch; 0 means 1 MiB. The tail holds up to twice as much.
	MaxBytes int
	// MinBytes is the number of bytes of new records that the server waits for, up to Wait, before it responds. 0 means
	// 1, so that each record is delivered immediately.
	MinBytes int
	// Wait is how long one request waits at the end of the log; 0 means 10 s. It is limited to half of
	// Options.StallTimeout.
	Wait time.Duration
	// To holds, for each partition, the offset before which the tail stops, for example from [Topic.EndOffsets]. Once
	// all earlier records have been read, Next returns false and Err returns nil. If To is nil, the tail keeps waiting
	// for new records.
	To []uint64
	// Cluster is the expected cluster id, from [Client.Status]. The tail fails with [ErrOtherCluster] if it connects to
	// a node with a different id, for example after a restore. If Cluster is empty, the tail continues at the same
	// offsets, even though they may now hold different records.
	Cluster string
	// Skipped, if not nil, is called when the offsets in [first, next) were removed before the tail could read them.
	// The tail continues at next. Skipped is called from Next, and must not call methods of the tail.
	Skipped func(p *Partition, first, next uint64)
	// Waiting, if not nil, is called when Next has run out of records and is about to wait for the server, which is a
	// good time to flush output. If it returns an error, the tail ends. It must not call methods of the tail.
	Waiting func() error
}

const defaultTailWait = 10 * time.Second

// Tail reads records from an offset on, and waits at the end for new ones. It has its own connection, reconnects when
// that is lost, and fetches the next records while the current ones are read. It verifies checksums, and returns each
// record exactly once. The records of a partition are in order. Offsets are missing if compaction has removed their
// records, or their transaction was aborted.
//
// [Partition.Tail] reads one partition, [Topic.Tail] all partitions of a topic, [Client.TailInOrder] any partitions in
// the order of the log, and [Log.Tail] all topics.
//
// A Tail is not safe for concurrent use, except that Close may be called at any time.
type Tail struct {
	client *Client
	link   *link
	opts   TailOptions

	topics    []*Topic        // the tail also reads the partitions that are added to them
	positions []position      // one for each partition; Log.Tail has one for the whole log
	indexes   map[uint32]int  // maps a partition number to its index in positions
	rotation  int             // index in positions of the first partition in the last request
	inOrder   bool            // return the records of different partitions in the order of the log
	cache     *partitionCache // for Log.Tail, otherwise nil

	fetched   []fetchedPartition // records that were not read yet
	cursor    *cursor            // records that are being read; nil: all were read
	rec       Record
	decoded   bool       // rec has been decoded, but not returned yet
	partition *Partition // the partition of rec
	end       uint64     // the end offset of that partition

	// emptySince is when the server began to send empty responses without waiting for records, or zero if it has not.
	emptySince time.Time

	checkedConn *conn         // the last connection whose cluster id was checked
	pending     *pendingFetch // the fetch in flight; nil: none
	retries     fetchRetries
	err         error // the error that has ended the tail for good
	ctxErr      error // the context's error, from the last Next

	ctx    context.Context // ends with Close
	cancel context.CancelFunc
}

// fetchRetries tracks the failed fetches of a Tail (a consumer). A successful fetch resets it.
type fetchRetries struct {
	backoff  backoff
	lastErr  error
	caughtUp bool // the server has caught up with the leader, so "unknown topic" is not caused by lag
}

// position is the read position of a Tail (a consumer) in one partition.
type position struct {
	partition    *Partition
	fetchOffset  uint64 // the offset of the next fetch
	stopOffset   uint64 // end before this offset
	fromEarliest bool   // start with the first record, whatever its offset is
}

// fetchedPartition holds records of one partition that a Tail has fetched but not yet returned.
type fetchedPartition struct {
	partition  *Partition
	stopOffset uint64 // ignore records from this offset on
	*Fetched
}

// Tail returns an iterator over the records of a partition, from an offset on:
//
//	t := p.Tail(0, client.TailOptions{})
//	defer t.Close()
//	for t.Next(ctx) {
//		use(t.Record())
//	}
//	return t.Err()
//
// It connects at the first call of Next. Close must be called.
func (p *Partition) Tail(offset uint64, o TailOptions) *Tail {
	return p.client.tail(o, position{partition: p, fetchOffset: offset})
}

// Position is the offset of a record in a partition.
type Position struct {
	Partition *Partition
	Offset    uint64
}

// TailInOrder returns an iterator that merges up to [wire.MaxFetchPartitions] distinct partitions, of any topics, in
// the order in which their records were appended. starts lists the partitions, each with the offset at which to begin.
// [TailOptions.To], if set, has one offset for each of them. TailOptions.MinBytes is ignored. An open transaction in
// any unfinished partition holds up the whole tail. See [Partition.Tail] for how to use the iterator.
//
// Unless TailOptions.To is set, the tail also reads partitions that are later added to watchedTopics.
// It takes up to 20 s to discover them, so their first records may arrive out of order.
func (c *Client) TailInOrder(starts []Position, o TailOptions, watchedTopics ...*Topic) *Tail {
	positions := make([]position, len(starts))
	for i, p := range starts {
		positions[i] = position{partition: p.Partition, fetchOffset: p.Offset}
	}
	t := c.tail(o, positions...)
	t.inOrder = true
	t.topics = watchedTopics
	return t
}

// tail creates a Tail that starts at the given positions and has a dedicated connection.
func (c *Client) tail(o TailOptions, positions ...position) *Tail {
	o.Wait = cmp.Or(max(o.Wait, 0), defaultTailWait)
	t := &Tail{client: c, link: c.borrowLink(), opts: o, indexes: map[uint32]int{}}
	for i, p := range positions {
		p.stopOffset = math.MaxUint64
		if i < len(o.To) {
			p.stopOffset = o.To[i]
		}
		t.add(p)
	}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	return t
}

// add adds a partition to the tail. It sets t.err if the partition is a duplicate, or one more than a fetch can carry.
func (t *Tail) add(p position) {
	if _, twice := t.indexes[p.partition.number]; twice {
		t.err = fmt.Errorf("tail: %s is given twice", p.partition)
	} else if len(t.positions) == wire.MaxFetchPartitions {
		t.err = fmt.Errorf("tail: must have at most %d partitions", wire.MaxFetchPartitions)
	}
	t.indexes[p.partition.number] = len(t.positions)
	t.positions = append(t.positions, p)
}

// Next advances to the next record, and waits for it if necessary. It returns false:
//
//   - when the context ends: call Next again to continue
//   - when the tail or its client is closed
//   - at the offsets of [TailOptions.To]
//   - after an error: an offset is beyond the end of its partition, a record is damaged, or the topic was deleted,
//     which is [ErrUnknownTopic]
//
// [Tail.Err] returns the reason. Next reconnects silently when the connection is lost, unless Options.NoRetry is set.
func (t *Tail) Next(ctx context.Context) bool {
	t.ctxErr = nil
	for t.err == nil {
		if t.cursor != nil && !t.decoded {
			t.decoded, t.err = t.cursor.next(&t.rec)
		}
		switch {
		case t.decoded:
			if t.readsWholeLog() && !t.resolvePartition(ctx) {
				return false
			}
			t.decoded = false
			return true
		case t.err != nil:
			return false
		case len(t.fetched) > 0:
			t.openNextFetched()
		case t.ctx.Err() != nil:
			t.fail(ctx, ErrClosed)
		default:
			if t.ended() || !t.awaitFetch(ctx) {
				return false
			}
		}
	}
	return false
}

// openNextFetched points the cursor at the records of the next partition in the fetch response.
func (t *Tail) openNextFetched() {
	next := &t.fetched[0]
	t.cursor = newCursor(next.Fetched)
	t.cursor.limit = next.stopOffset
	t.partition = next.partition
	t.end = next.End
	clear(t.fetched[:1]) // so that the records are freed once they have been read
	t.fetched = t.fetched[1:]
	if t.readsWholeLog() {
		t.cache.fresh = false // this response may have partitions that the cache does not know yet
	}
}

// ended reports whether all records before [TailOptions.To] were fetched.
func (t *Tail) ended() bool {
	return !slices.ContainsFunc(t.positions, func(p position) bool { return p.fetchOffset < p.stopOffset })
}

// Record returns the current record, with its offset in its partition. Its slices stay valid, but each one keeps a
// whole fetched response in memory: clone the records that you keep for long.
func (t *Tail) Record() Record { return t.rec }

// Partition returns the partition of the current record.
func (t *Tail) Partition() *Partition { return t.partition }

// GlobalOffset returns the current record's offset in the whole log, counted across all partitions. It returns 0 unless
// the tail was created by [Log.Tail].
func (t *Tail) GlobalOffset() uint64 {
	if !t.readsWholeLog() || t.cursor == nil {
		return 0
	}
	return t.cursor.offset - 1 // the cursor has already moved past the current record
}

// End returns the end offset of the current record's partition as of the last fetch, which shows how far the tail lags
// behind. For [Log.Tail], it is a global offset.
func (t *Tail) End() uint64 { return t.end }

// Err returns why Next returned false: the context's error, [ErrClosed], an [*OpError], an error that wraps
// [ErrCorrupt], or the error of [TailOptions.Waiting]. It returns nil after Next has returned true, and at the offsets
// of [TailOptions.To].
func (t *Tail) Err() error { return cmp.Or(t.err, t.ctxErr) }

// Close stops the tail and interrupts a concurrent Next. It always returns nil, and further calls have no effect.
func (t *Tail) Close() error {
	t.cancel()
	t.link.drop()
	return nil
}

// fail records the error for Tail.Err. The error ends the tail, unless ctx is done: then Next may be called again.
func (t *Tail) fail(ctx context.Context, err error) {
	switch {
	case t.ctx.Err() != nil:
		t.link.drop() // the connection may have been made after Close
		t.err = ErrClosed
	case t.client.lifetime.Err() != nil:
		t.err = ErrClosed
	case ctx.Err() != nil:
		t.ctxErr = err
	default:
		t.err = err
	}
}
