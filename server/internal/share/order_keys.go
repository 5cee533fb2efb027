package share

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/keyorder"
)

// This file fills the lines of a partition with the keys that fetches read.

// KeyRead asks a fetch to read the keys of some records, and to pass them to [LearnKeys].
type KeyRead struct {
	// Position is the index of the partition in the slice that was passed to [Machine.Acquire].
	Position  int
	Partition uint32
	Ranges    []Range // sorted
	// Committed hides aborted records. The read may end after MaxKeys records, or earlier, unless MaxKeys is 0.
	Committed bool
	MaxKeys   int

	// The caller sets the remaining fields. Keys has all records in Ranges before ReadUpTo.
	Keys     []OffsetKey
	ReadUpTo uint64
	LogStart uint64 // after the read

	// The result counts only if these are still the same.
	order      *order
	cursor     uint64
	knowsLocks bool
}

// OffsetKey is the key of the record at an offset.
type OffsetKey struct {
	Offset uint64
	Key    keyorder.Key
}

// keysToRead returns the read that the partition's order needs next, or nil.
func (t *acquirer) keysToRead(q *queue, p *Partition) *KeyRead {
	o, now := q.order, q.group.machine.now
	// A fetch that has got nothing does not wait for another one's read, because it may be unwilling to wait at all.
	if o == nil || t.lockedAny && now.Before(o.readUntil) {
		return nil
	}
	o.cursor = max(o.cursor, p.Start) // the keys before that cannot be read
	read := &KeyRead{Partition: q.partition, order: o, cursor: o.cursor}
	if !o.knowsLocks {
		if !planted.Bug("locked keys not read") {
			read.Ranges = o.lockedRanges()
		}
		o.knowsLocks = len(read.Ranges) == 0
	}
	read.knowsLocks = o.knowsLocks
	switch {
	case !o.knowsLocks && o.awaitsUnknownLock():
		q.group.atLimit = true
		return nil
	case !o.knowsLocks:
	case o.lines.Ready() >= minReady+t.stillWanted:
		return nil
	default:
		read.Committed = o.readCommitted
		next := o.unfinishedRanges(o.cursor, p.ReadableEnd(t.settings), 1)
		o.full = false
		if len(next) == 0 {
			return nil
		}
		read.MaxKeys = o.roomInLines(next[0].First)
		if read.MaxKeys == 0 {
			o.full, q.group.atLimit = true, true
			return nil
		}
		read.Ranges = o.unfinishedRanges(next[0].First, p.ReadableEnd(t.settings), read.MaxKeys)
	}
	o.readUntil = now.Add(keyReadTime)
	return read
}

// lockedRanges returns the partition's locked offsets.
func (o *order) lockedRanges() (locked []Range) {
	for _, r := range o.queue.inFlight {
		if r.lock != nil {
			locked = AppendRange(locked, Range{First: r.first, End: r.end})
		}
	}
	return locked
}

// runAt returns the in-flight run with an offset, or nil.
func (q *queue) runAt(offset uint64) *inFlightRun {
	if i := q.search(offset); i < len(q.inFlight) && q.inFlight[i].first <= offset {
		return &q.inFlight[i]
	}
	return nil
}

// awaitsUnknownLock reports whether the offset whose key could not be read is still locked.
func (o *order) awaitsUnknownLock() bool {
	if o.lockWithoutRecord == nil {
		return false
	}
	run := o.queue.runAt(*o.lockWithoutRecord)
	return run != nil && run.lock != nil
}

// unfinishedRanges returns the first n ranges within [first, end) whose jobs hold their keys, including the new ones.
func (o *order) unfinishedRanges(first, end uint64, n int) (ranges []Range) {
	q := o.queue
	add := func(from, to uint64) {
		from, to = max(from, first), min(to, end)
		if from < to {
			ranges = append(ranges, Range{First: from, End: to})
		}
	}
	for i := q.search(first); i < len(q.inFlight) && len(ranges) < n; i++ {
		add(q.inFlight[i].first, q.inFlight[i].end)
	}
	inFlight := len(ranges)
	for i := q.parked.search(first); i < len(q.parked.spans) && len(ranges) < inFlight+n; i++ {
		if s := q.parked.spans[i]; o.holdsKey(s.state) {
			add(s.first, s.end)
		}
	}
	add(q.deliveredUpTo, end)
	slices.SortFunc(ranges, func(a, b Range) int { return cmp.Compare(a.First, b.First) })
	return ranges[:min(len(ranges), n)]
}

// roomInLines returns how many offsets, from the given one on, may join the partition's lines at a time.
func (o *order) roomInLines(first uint64) int {
	q, g, own := o.queue, o.queue.group, o.lines.Len()
	// Failures that block their keys are never evicted, so their number is bounded here.
	if first >= q.deliveredUpTo && o.BlockOnFailure && q.parked.failedRanges > minFailedRanges &&
		!g.hasRoomForFailedRanges(0) {
		return 0
	}
	n := min(keysPerRead, maxLined-own, maxGroupLined-g.lined.offsets)
	// Like the offsets in flight, the lines must leave as much of the quota free as they use.
	for n > 0 && !g.machine.config.Queues.CanTake(g.quotaOwner, 2*int64(n)*linedMemory+g.lined.memory) {
		n /= 2
	}
	return max(n, minLined-own, 0)
}

// LearnKeys adds the records that a fetch has read for a group to their lines. It reports whether the fetch should try
// again at once. What it changes need not be saved before the next delivery.
func LearnKeys(m *Machine, name string, read *KeyRead) (again bool) {
	q := m.queue(name, read.Partition)
	if q == nil {
		return true
	}
	q.expire(read.LogStart)
	o := q.order
	if o == nil || o != read.order || o.cursor != read.cursor || o.knowsLocks != read.knowsLocks {
		return true
	}
	o.readUntil = time.Time{}
	if o.knowsLocks {
		o.learnUnfinished(read)
	} else {
		o.learnLocked(read)
	}
	o.charge()
	if o.knowsLocks != read.knowsLocks || o.cursor != read.cursor {
		q.group.wakeFetches()
		return true
	}
	return !o.knowsLocks
}

// keyAt returns the key that a read has found at an offset.
func (r *KeyRead) keyAt(offset uint64) (key keyorder.Key, found bool) {
	i, found := slices.BinarySearchFunc(r.Keys, offset, func(k OffsetKey, offset uint64) int {
		return cmp.Compare(k.Offset, offset)
	})
	if !found {
		return keyorder.NoKey, false
	}
	return r.Keys[i].Key, true
}

// learnLocked starts the lines with the jobs that may be running. No offset was locked since the read began.
func (o *order) learnLocked(read *KeyRead) {
	var locked []OffsetKey
	for _, r := range o.lockedRanges() {
		for offset := r.First; offset < r.End; offset++ {
			key, found := read.keyAt(offset)
			if !found {
				o.lockWithoutRecord = &offset
				return
			}
			locked = append(locked, OffsetKey{offset, key})
		}
	}
	o.knowsLocks, o.outOfTurn = true, map[uint64]bool{}
	for _, k := range locked {
		if k.Key != keyorder.NoKey {
			o.lines.Join(k.Offset, k.Key)
			o.outOfTurn[k.Offset] = true
		}
	}
}

// learnUnfinished advances the cursor over the records of a read.
func (o *order) learnUnfinished(read *KeyRead) {
	q := o.queue
	// The fetch that locks a queued offset without a record finishes it.
	for _, s := range q.parked.find(o.cursor, read.ReadUpTo, func(s State) bool { return s == queued }) {
		for offset := s.first; offset < s.end; offset++ {
			if _, found := read.keyAt(offset); !found {
				o.lines.AddReady(offset)
			}
		}
	}
	var toQueue []parkedSpan
	for _, k := range read.Keys {
		if o.join(k) {
			toQueue = appendSpan(toQueue, parkedSpan{first: k.Offset, end: k.Offset + 1, state: queued})
		}
	}
	for _, s := range toQueue {
		q.updateInFlight(s.first, s.end, func(*inFlightRun) (keep bool) { return false })
		q.park(s)
	}
	o.cursor = max(o.cursor, read.ReadUpTo)
	if q.deliveredUpTo < o.cursor {
		q.deliveredUpTo, q.unsaved = o.cursor, true
	}
}

// join adds a record to its line unless its job is finished, and reports whether its offset must become queued.
func (o *order) join(k OffsetKey) (mustQueue bool) {
	q := o.queue
	state, run := q.parked.stateAt(k.Offset), q.runAt(k.Offset)
	isNew := k.Offset >= q.deliveredUpTo
	switch {
	case o.outOfTurn[k.Offset]: // it has joined already
		if waiting, isHead := o.lines.Behind(k.Offset); isHead && waiting == 0 {
			delete(o.outOfTurn, k.Offset)
		}
		return false
	case run == nil && !isNew && (!o.holdsKey(state) || k.Offset < q.expiredUpTo):
		return false
	}
	mayRun := o.lines.Join(k.Offset, k.Key)
	if isNew || state == queued || state == redriven {
		if mayRun {
			o.lines.AddReady(k.Offset)
		}
		return state != queued
	}
	if state == delayed && !mayRun {
		o.delayedBehind = append(o.delayedBehind, k.Offset)
	}
	// A job that would be retried loses its count of failures, and waits for its turn.
	return !mayRun && run != nil && run.lock == nil
}

// queueDueRetries makes the delayed jobs queued whose delay has ended before their turn has come. It must be called before
// a fetch takes retries.
func (o *order) queueDueRetries() {
	q := o.queue
	if len(o.delayedBehind) == 0 || !q.hasRetryDue() {
		return
	}
	now := q.group.machine.uptime()
	o.delayedBehind = slices.DeleteFunc(o.delayedBehind, func(offset uint64) bool {
		if _, isHead := o.lines.Behind(offset); isHead || q.parked.stateAt(offset) != delayed {
			return true
		}
		isDue := q.parked.spans[q.parked.search(offset)].due <= now
		if isDue {
			q.park(parkedSpan{first: offset, end: offset + 1, state: queued})
		}
		return isDue
	})
}
