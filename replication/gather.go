package replication

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// The node gathers single records of many callers into one entry, because an entry of many records costs the nodes,
// their disks and the network about as much as an entry of one. These are the rules:
//
//   - One gathered entry is in flight at a time, except entries of largeEntry bytes or more. These wait for expected
//     callers only in a cluster, where a smaller number of entries matters more than the disk's idle time.
//   - The next entry waits until the expected callers have appended, for maxReturn at most. Callers are expected if
//     they were just answered, or have more records at hand.
//   - An entry waits for maxGather at most, so that records which just miss an entry do not wait for two round trips.
//   - If writes do not wait for the disk, a quarter of the expected callers is enough.
//   - A solo node does not wait for more than enoughSolo callers: its disk writes their records while the others are
//     being answered. A caller with more records at hand does not count.

const (
	// maxGatheredRecords and maxGatheredBytes bound an entry with records of several calls.
	maxGatheredRecords = 4096
	maxGatheredBytes   = 256 << 10
	largeEntry         = 32 << 10
	maxReturn          = time.Millisecond
	maxGather          = time.Millisecond
	enoughSolo         = 32
	// minPartRoom is the size in bytes of the smallest buffer for a batch. Entries of more than maxKept are not reused.
	minPartRoom = 256
	maxKept     = 1 << 20
	// anyEnd is the end that records without a condition require of their partition.
	anyEnd = math.MaxUint64
)

// Next tells [Node.AppendRecords] when its caller will append more records.
type Next int

const (
	// NextUnknown: the caller does not know.
	NextUnknown Next = iota
	// NextWhenDone: the caller waits for the outcome first.
	NextWhenDone
	// NextAtOnce: the caller has more records at hand.
	NextAtOnce
)

// Done receives the result of [Node.AppendRecords]: the offset of the first record in its partition, or an error of
// package core or catalog. If the error is core.ErrNotLeader, leader is the current leader, or 0 if unknown. Done must
// return quickly, and must not call the node.
type Done func(first uint64, leader core.NodeID, err error)

// gathering holds the appends that were not passed to the core yet.
type gathering struct {
	unsynced bool           // writes do not wait for the disk
	solo     bool           // the node leads without raft
	term     uint64         // of the core
	sealed   []*core.Append // for the next round, in the order of the calls
	open     *entry         // accepts more records; may be nil
	since    time.Time      // when open got its first record
	timer    *time.Timer    // when open is due

	inFlight  int       // gathered entries in flight
	expected  int       // number of expected callers
	countedAt time.Time // when the newest of them was counted
	size      int       // size of recent entries, at most maxGatheredBytes, to allocate the next one
}

// entry gathers records, in one batch for each partition.
type entry struct {
	append  core.Append
	parts   []part
	of      map[uint32]int // position in parts, by partition; used only if there are several
	joined  []byte         // reused buffer for the data of several parts
	batches []core.Batch   // reused
	records int
	bytes   int
	waiters []waiter
	callers int // number of waiters that have no more records at hand
}

// part is the batch of one partition. Its buffer begins with the headroom of an append of one batch.
type part struct {
	partition uint32
	end       uint64 // at which the partition must end, or anyEnd
	batch     batch.Builder
	buffer    []byte // reused
}

// waiter is a caller whose records are in an entry: from record first of a part on.
type waiter struct {
	part, first int
	next        Next
	done        Done
}

var entries = sync.Pool{New: func() any { return &entry{of: map[uint32]int{}} }}

// release recycles an entry after its callers were answered.
func (e *entry) release() {
	if e.append.Err != nil || e.bytes > maxKept || cap(e.joined) > maxKept {
		return // its data may still be written after an error, or is too large to keep
	}
	for i := range e.parts {
		p := &e.parts[i]
		if *p = (part{buffer: p.buffer}); cap(p.buffer) > maxKept/len(e.parts) {
			p.buffer = nil // otherwise each part would get a long buffer in time
		}
	}
	clear(e.waiters)
	clear(e.of)
	*e = entry{parts: e.parts[:0], of: e.of, joined: e.joined, batches: e.batches[:0], waiters: e.waiters[:0]}
	entries.Put(e)
}

// partFor returns the position of a partition's batch, and starts the batch if there is none yet. size is the expected
// size of the first one.
func (e *entry) partFor(partition uint32, size int) int {
	n := len(e.parts)
	if n > 0 && e.parts[n-1].partition == partition {
		return n - 1
	}
	if at, ok := e.of[partition]; ok {
		return at
	}
	if n == cap(e.parts) {
		e.parts = append(e.parts, part{})
	} else {
		e.parts = e.parts[:n+1] // with the buffer of an earlier batch
	}
	p := &e.parts[n]
	if p.buffer == nil {
		p.buffer = make([]byte, core.Headroom(1), core.Headroom(1)+size)
	}
	p.partition, p.batch = partition, batch.NewBuilder(p.buffer)
	if n == 1 {
		e.of[e.parts[0].partition] = 0
	}
	if n > 0 {
		e.of[partition] = n
	}
	return n
}

// add adds copies of records to the open entry, and their caller w to its waiters.
func (g *gathering) add(partition uint32, end uint64, records []storage.Record, w waiter, now time.Time) {
	g.expected = max(g.expected-1, 0)
	if w.next == NextAtOnce {
		g.expected++
		g.countedAt = now
	}
	if g.open == nil {
		g.open, g.since = entries.Get().(*entry), now
	}
	e := g.open
	size := minPartRoom
	if len(e.parts) == 0 {
		size = max(g.size, size)
	}
	w.part = e.partFor(partition, size)
	b := &e.parts[w.part].batch
	w.first = b.Count()
	if w.first == 0 {
		e.parts[w.part].end = end
	}
	e.waiters = append(e.waiters, w)
	if w.next != NextAtOnce {
		e.callers++
	}
	before := b.Size()
	b.Add(records, now.UnixMilli())
	e.records += len(records)
	e.bytes += b.Size() - before
}

// full reports whether records of this many bytes exceed the open entry's bounds.
func (g *gathering) full(records, bytes int) bool {
	return g.open != nil && (g.open.records+records > maxGatheredRecords || g.open.bytes+bytes > maxGatheredBytes)
}

// continues reports whether records that require this end of their partition may follow those in the open entry.
func (g *gathering) continues(partition uint32, end uint64) bool {
	if g.open == nil || end == anyEnd {
		return true
	}
	p := &g.open.parts[g.open.of[partition]] // the first part, if there is only one
	return p.partition != partition || p.end+uint64(p.batch.Count()) == end
}

// due reports whether the core should get the open entry now.
func (g *gathering) due(now time.Time) bool {
	if g.open == nil {
		return false
	}
	callers := g.open.callers
	enough := g.expected == 0 || g.solo && callers >= enoughSolo || g.unsynced && g.expected <= 3*callers
	return g.inFlight == 0 && (enough || now.Sub(g.countedAt) >= maxReturn) || (enough || g.solo) && g.open.bytes >= largeEntry ||
		now.Sub(g.since) >= maxGather
}

// wait returns the time until the open entry is due, if no append arrives and no append completes before that.
func (g *gathering) wait(now time.Time) time.Duration {
	at := g.since.Add(maxGather)
	if late := g.countedAt.Add(maxReturn); g.inFlight == 0 && late.Before(at) {
		at = late
	}
	return at.Sub(now)
}

// seal closes the open entry, if there is one. The caller holds n.mu.
func (n *Node) seal() {
	g := &n.gathering
	e := g.open
	if e == nil {
		return
	}
	g.open = nil
	g.inFlight++
	g.size = max(min(e.parts[0].batch.Size(), maxGatheredBytes), g.size-g.size/8) // entries of a stream differ in size
	e.append.Tag, e.append.Started = e, g.since
	n.inFlight.Add(1)
	g.sealed = append(g.sealed, &e.append)
}

// enterTerm records the core's new term. It seals the open entry, so that the core gets the records of the old term
// before this node can win an election.
func (n *Node) enterTerm(term uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.seal()
	n.gathering.term = max(n.gathering.term, term)
}

// encode completes the batches of a sealed entry.
func (e *entry) encode(codec batch.Codec, topics *catalog.Catalog) {
	data := e.joined[:0]
	if len(e.parts) > 1 {
		data = append(data, make([]byte, core.Headroom(len(e.parts)))...)
	}
	for i := range e.parts {
		p := &e.parts[i]
		whole := p.batch.Body()
		p.buffer = whole[:core.Headroom(1)]
		if policy, _, _ := topics.Policy(p.partition); policy.LogAppendTime {
			batch.MarkAppendTime(whole[core.Headroom(1):])
		}
		if codec != batch.CodecNone {
			if smaller, err := batch.Compress(make([]byte, core.Headroom(1)), whole[core.Headroom(1):], codec); err == nil {
				whole = smaller
			}
		}
		body := whole[core.Headroom(1):]
		e.batches = append(e.batches, core.Batch{
			Partition: p.partition, Length: len(body), Checksum: batch.Checksum(body), Conditional: p.end != anyEnd, EndOffset: p.end,
		})
		if len(e.parts) == 1 {
			data = whole
		} else {
			data = append(data, body...)
			e.joined = data
		}
	}
	e.append.Data, e.append.Batches, e.append.Independent = data, e.batches, true
}

// AppendRecords appends records at consecutive offsets of a partition. It copies them, and may put records of other
// callers into the same entry. The node appends the records and batches of one goroutine in the order of the calls.
//
// Records whose Timestamp is 0 get the current time. If the topic has LogAppendTime, all must be such records.
//
// Records that [storage.CheckRecords] refuses fail with storage.ErrTooLarge, and are surely not appended.
//
// The node calls done exactly once, from any goroutine, possibly before AppendRecords returns.
func (n *Node) AppendRecords(partition uint32, records []storage.Record, next Next, done Done) {
	if n.gather(math.MaxUint64, partition, anyEnd, records, waiter{next: next, done: done}) {
		n.runCore()
	}
}

// AppendRecordsAt is like [Node.AppendRecords], for the only writer of a partition, whose records depend on what it knew as
// the leader of a term. It fails with storage.ErrNotAtEnd unless the partition ends at end, with the appends in flight. After
// the term, it fails with core.ErrNotLeader, unless this node is the only voter. It never waits, so its caller may hold a lock.
func (n *Node) AppendRecordsAt(term uint64, partition uint32, end uint64, records []storage.Record, done Done) {
	if n.gather(term, partition, end, records, waiter{next: NextWhenDone, done: done}) {
		n.wakeRun()
	}
}

// gather adds records to the open entry, or fails them. It reports whether the core must run.
func (n *Node) gather(term uint64, partition uint32, end uint64, records []storage.Record, w waiter) (due bool) {
	size, err := storage.CheckRecords(records, 0) // before they share an entry, and its fate, with other callers' records
	g := &n.gathering
	n.mu.Lock()
	switch {
	case err != nil:
	case n.err != nil:
		err = n.stoppedError()
	case term < g.term:
		err = core.ErrNotLeader
	}
	if err != nil {
		n.mu.Unlock()
		w.done(0, 0, err)
		return false
	}
	defer n.mu.Unlock()
	now := time.Now()
	if g.full(len(records), size) || !g.continues(partition, end) {
		n.seal()
	}
	g.add(partition, end, records, w, now)
	due = g.due(now)
	if !due && len(g.open.waiters) == 1 {
		g.timer.Reset(g.wait(now))
	}
	return due || len(g.sealed) > 0
}

// AppendAsync appends one entry: see [core.Append]. The node uses a,
// and sets its Tag, until it calls done, for which the rules of [Done] apply.
func (n *Node) AppendAsync(a *core.Append, done func(*core.Append)) {
	n.mu.Lock()
	if n.err != nil {
		a.Err = n.stoppedError()
		n.mu.Unlock()
		done(a)
		return
	}
	n.seal() // its records were appended earlier
	a.Tag, a.Started = done, time.Now()
	n.inFlight.Add(1)
	n.gathering.sealed = append(n.gathering.sealed, a)
	n.mu.Unlock()
	n.runCore()
}

// propose passes sealed entries and batches to the core, and also the open entry if it is due. It reports whether a
// caller has more to append before it is answered.
func (n *Node) propose(c *core.Core) (streams bool) {
	g := &n.gathering
	n.mu.Lock()
	if g.open != nil {
		if now := time.Now(); n.stopped || g.due(now) {
			n.seal()
		} else {
			g.timer.Reset(g.wait(now)) // the timer may have been another entry's
		}
	}
	ready := g.sealed
	g.sealed = nil
	n.mu.Unlock()
	for _, a := range ready {
		if e, ok := a.Tag.(*entry); ok {
			e.encode(n.opts.Compression, c.Catalog())
			streams = streams || slices.ContainsFunc(e.waiters, func(w waiter) bool { return w.next != NextWhenDone })
		}
		c.Append(a)
	}
	return streams
}

// countCompleted updates the gathering after appends are complete.
func (n *Node) countCompleted(appends []*core.Append) {
	if len(appends) == 0 {
		return
	}
	n.inFlight.Add(-int64(len(appends)))
	g := &n.gathering
	n.mu.Lock()
	defer n.mu.Unlock()
	now := time.Now()
	for _, a := range appends {
		n.report(a, now)
		e, ok := a.Tag.(*entry)
		if !ok {
			continue
		}
		if now.Sub(g.countedAt) >= maxReturn {
			g.expected = 0 // they did not append in time
		}
		g.inFlight--
		g.countedAt = now
		for _, w := range e.waiters {
			if w.next == NextWhenDone {
				g.expected++
			}
		}
	}
	if g.open != nil && !g.due(now) {
		g.timer.Reset(g.wait(now))
	}
}

// report calls Options.Appended for a complete append.
func (n *Node) report(a *core.Append, now time.Time) {
	if n.opts.Appended == nil || a.Err != nil || len(a.Batches) == 0 {
		return
	}
	records, bytes := 0, 0
	for i := range a.Batches {
		records += int(a.Batches[i].Count())
		bytes += a.Batches[i].Length
	}
	n.opts.Appended(records, bytes, now.Sub(a.Started))
}

// answer calls the callbacks of appends and barriers.
func answer(appends []*core.Append, barriers []*core.Barrier) {
	for _, a := range appends {
		e, ok := a.Tag.(*entry)
		if !ok {
			a.Tag.(func(*core.Append))(a)
			continue
		}
		for _, w := range e.waiters {
			b := &a.Batches[w.part]
			w.done(b.First+uint64(w.first), a.Leader, cmp.Or(a.Err, b.Err))
		}
		e.release()
	}
	for _, b := range barriers {
		b.Tag.(func(*core.Barrier))(b)
	}
}
