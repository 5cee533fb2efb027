package share

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/server/internal/keyorder"
)

// This file keeps the lines of package keyorder in step with a partition's delivery state. docs/internals/order-by-key.md
// has the design.

const (
	// The lines of a partition hold up to maxLined offsets, and those of a group up to maxGroupLined. A partition may have
	// minLined regardless of the group and of the memory quota.
	minLined, maxLined, maxGroupLined = 64, 200_000, 250_000
	// A partition reads up to keysPerRead keys at a time, when fewer than minReady offsets would remain ready after a fetch.
	keysPerRead, minReady = 2048, 256
	// maxKeyReads is the number of partitions whose keys a fetch reads at a time.
	maxKeyReads = 16
	// keyReadTime is how long other fetches leave a read of keys to the one that has begun it.
	keyReadTime = time.Second
	// linedMemory is the most memory, in bytes, that one more offset in the lines takes.
	linedMemory = 250
)

// Ordering says whether a group delivers the jobs of each key one after the other.
type Ordering struct {
	ByKey bool
	// BlockOnFailure keeps a key's later jobs waiting behind a failed one. It is never set without ByKey.
	BlockOnFailure bool
}

// holdsKey reports whether a parked job keeps the later jobs of its key waiting.
func (o Ordering) holdsKey(s State) bool {
	return s.awaitsWorker() || o.BlockOnFailure && (s.awaitsDeadLetter() || s.canBeRedriven())
}

// order is what the leader has derived about the keys of a partition's unfinished jobs.
type order struct {
	queue *queue
	// The settings for which it is valid.
	Ordering
	readCommitted bool

	lines keyorder.Lines
	// The lines have all unfinished offsets before cursor, which are the only ones that may be delivered.
	cursor uint64
	// knowsLocks says that the offsets that were locked when the order was created are in the lines. They come first, so
	// they may stand ahead of lower offsets, or behind each other. outOfTurn has those for which that may be so.
	knowsLocks bool
	outOfTurn  map[uint64]bool
	// lockWithoutRecord, if not nil, is a locked offset whose key is unknown.
	lockWithoutRecord *uint64
	// delayedBehind has the delayed offsets that were not heads when they joined. They stay delayed, so that a job whose
	// turn comes early still waits for the time that its worker has asked for.
	delayedBehind []uint64

	readUntil time.Time // when other fetches stop waiting for the read of keys in progress
	charged   linesSize
	full      bool // the last attempt to read more keys has found no room for them
}

// linesSize is the size of the lines of a partition, or of all partitions of a group.
type linesSize struct {
	offsets int
	memory  int64
}

// prepareOrder creates, replaces or removes the partition's order, as the settings demand.
func (q *queue) prepareOrder(s *Settings) {
	if o := q.order; o != nil && (o.Ordering != s.Ordering || o.readCommitted != s.ReadCommitted) {
		q.discardOrder()
	}
	if q.order == nil && s.Ordering.ByKey {
		q.order = &order{queue: q, Ordering: s.Ordering, readCommitted: s.ReadCommitted}
	}
}

// discardOrder forgets the lines, which the next fetch begins to build again.
func (q *queue) discardOrder() {
	if q.order != nil {
		q.order.lines = keyorder.Lines{}
		q.order.charge()
		q.order = nil
		q.group.wakeFetches()
	}
}

// charge brings the group's counts and the memory quota up to date with the lines.
func (o *order) charge() {
	g := o.queue.group
	size := linesSize{o.lines.Len(), o.lines.Memory()}
	g.lined.offsets += size.offsets - o.charged.offsets
	g.lined.memory += size.memory - o.charged.memory
	g.machine.config.Queues.Add(g.quotaOwner, size.memory-o.charged.memory)
	o.charged = size
}

// noteUnlocked tells the order that the locks on the offsets in [first, end) have ended. If finished is true, their jobs no
// longer hold their keys.
func (q *queue) noteUnlocked(first, end uint64, finished bool) {
	o := q.order
	if o == nil {
		return
	}
	wasReady := o.lines.Ready()
	for offset := first; offset < end; offset++ {
		if left := finished && o.lines.Leave(offset); !left && o.outOfTurn[offset] {
			q.discardOrder()
			return
		}
		delete(o.outOfTurn, offset)
	}
	o.charge()
	if o.lines.Ready() > wasReady {
		q.group.wakeFetches()
	}
}

// takeQueued locks queued offsets for a fetch: those that are ready or, without an order, the lowest ones.
func (t *acquirer) takeQueued(q *queue, readableEnd uint64, locked []Range) []Range {
	var taken []parkedSpan
	n := t.capacity(q, q.deliverableQueued())
	if o := q.order; o != nil {
		var offsets []uint64
		for left := o.lines.Ready(); len(offsets) < n && left > 0; left-- {
			switch offset := o.lines.TakeReady(); {
			case q.parked.stateAt(offset) != queued: // it has failed, or was locked out of turn
			case offset >= readableEnd: // the fetch's view of the partition is out of date
				o.lines.AddReady(offset)
			default:
				offsets = append(offsets, offset)
			}
		}
		o.charge()
		slices.Sort(offsets)
		for _, offset := range offsets {
			taken = appendSpan(taken, parkedSpan{first: offset, end: offset + 1})
		}
	} else {
		for i := 0; n > 0 && i < len(q.parked.spans) && q.parked.spans[i].first < readableEnd; i++ {
			if s := q.parked.spans[i]; s.state == queued {
				taken = append(taken, s.within(s.first, min(s.first+uint64(n), readableEnd)))
				n -= int(taken[len(taken)-1].length())
			}
		}
	}
	q.removeParked(taken...)
	for _, s := range taken {
		r := inFlightRun{first: s.first, end: s.end, lock: t.lock}
		q.insert(r)
		locked = t.add(locked, &r)
	}
	slices.SortFunc(locked, func(a, b Range) int { return cmp.Compare(a.First, b.First) })
	merged := locked[:0] // as the ranges that the fetch finds will be
	for _, r := range locked {
		merged = AppendRange(merged, r)
	}
	return merged
}

// deliverableQueued returns an upper bound for the number of queued offsets that a fetch can take now.
func (q *queue) deliverableQueued() uint64 {
	if q.order != nil {
		return uint64(q.order.lines.Ready())
	}
	return q.parked.countByState[queued]
}
