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

// The node gathers single records and small batches of many callers into one entry, because an entry of many records costs the nodes,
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

// Next tells [Node.AppendRecords] and [Node.AppendShared] when its caller will append more records.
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

// entry gathers the batches of callers, and builds one batch for each partition from single records.
type entry struct {
	append  core.Append
	parts   []part
	of      map[uint32]int // position of the last part of each partition; used only if there are several parts
	joined  []byte         // reused buffer for the data of several parts
	batches []core.Batch   // reused
	records int
	bytes   int
	waiters []waiter
	callers int // number of waiters that have no more records at hand
}

// part is one batch of an entry.
type part struct {
	partition uint32
	previous  int // position of the part before it with the same partition, or -1

	// A batch that a caller has encoded.
	given *core.Batch
	body  []byte

	// Otherwise, a batch of single records. Its buffer begins with the headroom of an append of one batch.
	end     uint64 // at which the partition must end, or anyEnd
	control bool
	batch   batch.Builder
	buffer  []byte // reused
}

// waiter is a caller whose records are in an entry: from record first of a part on, or in the batches of shared from a part on.
type waiter struct {
	part, first int
	next        Next
	done        Done
	shared      *core.Append // its Tag is the callback
}

var entries = sync.Pool{New: func() any { return &entry{of: map[uint32]int{}} }}

// release recycles an entry after its callers were answered.
func (e *entry) release() {
	if e.append.Err != nil || e.bytes > maxKept || cap(e.joined) > maxKept {
		return // its data may still be written after an error, or is too large to keep
	}
	for i := range e.parts {
		p := &e.parts[i]
		*p = part{buffer: p.buffer}
		if cap(p.buffer) > maxKept/len(e.parts) {
			p.buffer = nil // otherwise each part would get a long buffer in time
		}
	}
	clear(e.waiters)
	clear(e.batches)
	clear(e.of)
	*e = entry{parts: e.parts[:0], of: e.of, joined: e.joined, batches: e.batches[:0], waiters: e.waiters[:0]}
	entries.Put(e)
}

// lastPart returns the position of a partition's last batch, or -1.
func (e *entry) lastPart(partition uint32) int {
	if n := len(e.parts); n > 0 && e.parts[n-1].partition == partition {
		return n - 1
	}
	if at, ok := e.of[partition]; ok {
		return at
	}
	return -1
}

// addPart adds an empty batch of a partition.
func (e *entry) addPart(partition uint32) *part {
	n, previous := len(e.parts), e.lastPart(partition)
	e.parts = slices.Grow(e.parts, 1)[:n+1] // perhaps with the buffer of an earlier batch
	if n == 1 {
		e.of[e.parts[0].partition] = 0
	}
	if n > 0 {
		e.of[partition] = n
	}
	p := &e.parts[n]
	p.partition, p.previous = partition, previous
	return p
}

// partFor returns the position of the batch for a partition's next single records, and starts one if necessary. size is its
// expected size.
func (e *entry) partFor(partition uint32, control bool, size int) int {
	if at := e.lastPart(partition); at >= 0 && e.parts[at].given == nil && e.parts[at].control == control {
		return at
	}
	p := e.addPart(partition)
	if p.buffer == nil {
		p.buffer = make([]byte, core.Headroom(1), core.Headroom(1)+size)
	}
	p.batch, p.control = batch.NewBuilder(p.buffer), control
	return len(e.parts) - 1
}

// enter counts a caller that adds to the open entry, and opens one if necessary.
func (g *gathering) enter(next Next, now time.Time) *entry {
	g.expected = max(g.expected-1, 0)
	if g.open == nil {
		g.open, g.since = entries.Get().(*entry), now
	}
	if next == NextAtOnce {
		g.expected++
		g.countedAt = now
	} else {
		g.open.callers++
	}
	return g.open
}

// add adds copies of records to the open entry, and their caller w to its waiters.
func (g *gathering) add(r *Records, w waiter, now time.Time) {
	e := g.enter(w.next, now)
	if len(r.Ordinary) > 0 || len(r.Control) == 0 {
		w.part, w.first = g.addTo(r.Partition, r.End, false, r.Ordinary, now)
	}
	if len(r.Control) > 0 { // after ordinary records, the core refuses the batch exactly if it refuses these
		w.part, w.first = g.addTo(r.Partition, r.End+uint64(len(r.Ordinary)), true, r.Control, now)
	}
	e.waiters = append(e.waiters, w)
}

// addTo adds copies of records to a batch of the open entry. It returns the position of the batch, and of the first record in it.
func (g *gathering) addTo(partition uint32, end uint64, control bool, records []storage.Record, now time.Time) (part, first int) {
	e, size := g.open, minPartRoom
	if len(e.parts) == 0 {
		size = max(g.size, size)
	}
	part = e.partFor(partition, control, size)
	b := &e.parts[part].batch
	first = b.Count()
	if first == 0 {
		e.parts[part].end = end
	}
	before := b.Size()
	b.Add(records, now.UnixMilli())
	e.records += len(records)
	e.bytes += b.Size() - before
	return part, first
}

// share adds the batches of a valid append to the open entry, without copying them.
func (g *gathering) share(a *core.Append, next Next, now time.Time) {
	e := g.enter(next, now)
	e.waiters = append(e.waiters, waiter{part: len(e.parts), next: next, shared: a})
	rest := a.Data[core.Headroom(len(a.Batches)):]
	for i := range a.Batches {
		b := &a.Batches[i]
		p := e.addPart(b.Partition)
		p.given, p.body, rest = b, rest[:b.Length], rest[b.Length:]
		e.records += int(b.Count())
		e.bytes += b.Length
	}
}

// hasRoom reports whether further records of this many bytes stay within the entry's bounds.
func (e *entry) hasRoom(records, bytes int) bool {
	return e.records+records <= maxGatheredRecords && e.bytes+bytes <= maxGatheredBytes
}

// continues reports whether single records that require this end of their partition may follow those in the entry.
func (e *entry) continues(partition uint32, end uint64) bool {
	at := e.lastPart(partition)
	if at < 0 {
		return true
	}
	p := &e.parts[at]
	return p.given != nil || end == anyEnd || p.end+uint64(p.batch.Count()) == end
}

// takes reports whether the batches of a valid append may follow those in the entry.
func (e *entry) takes(a *core.Append) bool {
	records := 0
	for i := range a.Batches {
		b := &a.Batches[i]
		records += int(b.Count())
		for at := e.lastPart(b.Partition); at >= 0; at = e.parts[at].previous {
			if given := e.parts[at].given; given != nil && b.SharesSequence(given) {
				return false
			}
		}
	}
	return e.hasRoom(records, len(a.Data))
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
func (e *entry) encode(codec batch.Codec, topics *catalog.Reader) {
	e.append.Independent = true
	if p := &e.parts[0]; len(e.parts) == 1 && p.given == nil {
		data, b := p.encode(codec, topics)
		e.batches = append(e.batches, b)
		e.append.Data, e.append.Batches = data, e.batches
		return
	}
	e.joined = append(e.joined[:0], make([]byte, core.Headroom(len(e.parts)))...)
	for i := range e.parts {
		p := &e.parts[i]
		if p.given != nil {
			e.joined, e.batches = append(e.joined, p.body...), append(e.batches, *p.given)
			continue
		}
		data, b := p.encode(codec, topics)
		e.joined, e.batches = append(e.joined, data[core.Headroom(1):]...), append(e.batches, b)
	}
	e.append.Data, e.append.Batches = e.joined, e.batches
}

// encode completes a batch of single records. data begins with the headroom of an append of one batch.
func (p *part) encode(codec batch.Codec, topics *catalog.Reader) (data []byte, b core.Batch) {
	data = p.batch.Body()
	p.buffer = data[:core.Headroom(1)]
	if policy, _, _ := topics.Policy(p.partition); policy.LogAppendTime {
		batch.MarkAppendTime(data[core.Headroom(1):])
	}
	if p.control {
		batch.MarkControl(data[core.Headroom(1):])
	} else if codec != batch.CodecNone {
		if smaller, err := batch.Compress(make([]byte, core.Headroom(1)), data[core.Headroom(1):], codec); err == nil {
			data = smaller
		}
	}
	body := data[core.Headroom(1):]
	return data, core.Batch{Partition: p.partition, Length: len(body), Checksum: batch.Checksum(body), Conditional: p.end != anyEnd, EndOffset: p.end}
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
	if n.gather(math.MaxUint64, &Records{Partition: partition, End: anyEnd, Ordinary: records}, waiter{next: next, done: done}) {
		n.runCore()
	}
}

// Records are appended to a partition that ends at End: all of them in one entry, or none.
type Records struct {
	Partition uint32
	End       uint64
	// Control follow Ordinary, in a control batch. They need no room on the disk, so their writer must bound them.
	Ordinary, Control []storage.Record
}

// check returns the length of the records, or the error of [storage.CheckRecords].
func (r *Records) check() (size int, err error) {
	if len(r.Control) == 0 {
		return storage.CheckRecords(r.Ordinary, 0)
	}
	return storage.CheckRecords(slices.Concat(r.Ordinary, r.Control), 0)
}

// AppendRecordsAt is like [Node.AppendRecords], for the only writer of a partition, whose records depend on what it knew as
// the leader of a term. It fails with storage.ErrNotAtEnd unless the partition ends at r.End, with the appends in flight. After
// the term, it fails with core.ErrNotLeader, unless this node is the only voter. It never waits, so its caller may hold a lock.
func (n *Node) AppendRecordsAt(term uint64, r Records, next Next, done Done) {
	if n.gather(term, &r, waiter{next: next, done: done}) {
		n.wakeRun()
	}
}

// gather adds records to the open entry, or fails them. It reports whether the core must run.
func (n *Node) gather(term uint64, r *Records, w waiter) (due bool) {
	size, err := r.check() // before they share an entry, and its fate, with other callers' records
	g := &n.gathering
	n.mu.Lock()
	if err = cmp.Or(err, n.checkTerm(term)); err != nil {
		n.mu.Unlock()
		w.done(0, 0, err)
		return false
	}
	defer n.mu.Unlock()
	now := time.Now()
	if e := g.open; e != nil && !(e.hasRoom(len(r.Ordinary)+len(r.Control), size) && e.continues(r.Partition, r.End)) {
		n.seal()
	}
	g.add(r, w, now)
	return g.schedule(now)
}

// schedule is called after an addition to the open entry. It reports whether the core must run now.
func (g *gathering) schedule(now time.Time) bool {
	due := g.due(now)
	if !due && len(g.open.waiters) == 1 {
		g.timer.Reset(g.wait(now))
	}
	return due || len(g.sealed) > 0
}

// AppendShared is like [Node.AppendAsync], but a small append of independent batches may share its entry with the records and
// batches of other callers. Each batch keeps its own outcome. Only a.Err is the same for all callers.
func (n *Node) AppendShared(a *core.Append, next Next, done func(*core.Append)) {
	small := a.Independent && len(a.Batches) > 0 && len(a.Data) < largeEntry
	if !small || a.Check() != nil || !n.share(a, next, done) { // an invalid append must fail alone
		n.AppendAsync(a, done)
	}
}

// share adds a valid append to the open entry. It returns false if the node has stopped.
func (n *Node) share(a *core.Append, next Next, done func(*core.Append)) bool {
	g := &n.gathering
	n.mu.Lock()
	if n.err != nil {
		n.mu.Unlock()
		return false
	}
	now := time.Now()
	if g.open != nil && !g.open.takes(a) {
		n.seal()
	}
	a.Tag = done
	g.share(a, next, now)
	due := g.schedule(now)
	n.mu.Unlock()
	if due {
		n.runCore()
	}
	return true
}

// AppendAsync appends one entry: see [core.Append]. The node uses a,
// and sets its Tag, until it calls done, for which the rules of [Done] apply.
func (n *Node) AppendAsync(a *core.Append, done func(*core.Append)) {
	if n.enqueue(math.MaxUint64, a, done) {
		n.runCore()
	}
}

// AppendAt is like [Node.AppendAsync], with the rules of [Node.AppendRecordsAt] for the term. It never waits.
func (n *Node) AppendAt(term uint64, a *core.Append, done func(*core.Append)) {
	if n.enqueue(term, a, done) {
		n.wakeRun()
	}
}

// enqueue adds an append to the sealed entries, or fails it. It reports whether the core must run.
func (n *Node) enqueue(term uint64, a *core.Append, done func(*core.Append)) bool {
	n.mu.Lock()
	if err := n.checkTerm(term); err != nil {
		a.Err = err
		n.mu.Unlock()
		done(a)
		return false
	}
	n.seal() // its records were appended earlier
	a.Tag, a.Started = done, time.Now()
	n.inFlight.Add(1)
	n.gathering.sealed = append(n.gathering.sealed, a)
	n.mu.Unlock()
	return true
}

// checkTerm returns an error if the node has stopped, or a term is over. The caller holds n.mu.
func (n *Node) checkTerm(term uint64) error {
	switch {
	case n.err != nil:
		return n.stoppedError()
	case term < n.gathering.term:
		return core.ErrNotLeader
	}
	return nil
}

// propose passes sealed entries and batches to the core, and also the open entry if it is due. It reports whether a
// caller may have more to append before it is answered.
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
			streams = streams || slices.ContainsFunc(e.waiters, e.streams)
		} else {
			streams = streams || len(a.Data) >= largeEntry
		}
		c.Append(a)
	}
	return streams
}

// streams reports whether a caller may append more while the entry is written. After a control batch, its own batches tell that.
func (e *entry) streams(w waiter) bool { return w.next != NextWhenDone && !e.parts[w.part].control }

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
		if b := &a.Batches[i]; b.Err == nil {
			records, bytes = records+int(b.Count()), bytes+b.Length
		}
	}
	if records > 0 {
		n.opts.Appended(records, bytes, now.Sub(a.Started))
	}
}

// answer gives a caller its part of the outcome of an entry.
func (w *waiter) answer(whole *core.Append) {
	batches, a := whole.Batches[w.part:], w.shared
	if a == nil {
		w.done(batches[0].First+uint64(w.first), whole.Leader, cmp.Or(whole.Err, batches[0].Err))
		return
	}
	for i := range a.Batches {
		b := &a.Batches[i]
		b.First, b.Duplicate, b.Err = batches[i].First, batches[i].Duplicate, batches[i].Err
	}
	a.Err, a.Index, a.Term, a.Copies, a.Leader = whole.Err, whole.Index, whole.Term, whole.Copies, whole.Leader
	a.Tag.(func(*core.Append))(a)
}

// answer calls the callbacks of appends and barriers.
func answer(appends []*core.Append, barriers []*core.Barrier) {
	for _, a := range appends {
		e, ok := a.Tag.(*entry)
		if !ok {
			a.Tag.(func(*core.Append))(a)
			continue
		}
		for i := range e.waiters {
			e.waiters[i].answer(a)
		}
		e.release()
	}
	for _, b := range barriers {
		b.Tag.(func(*core.Barrier))(b)
	}
}
