package storage

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

const (
	// maxQueued is how many bytes may wait to be written. Further appends wait before they are encoded.
	maxQueued = 16 << 20
	// maxGroup is how many bytes one commit writes at most, unless a single call appends more.
	maxGroup = 4 << 20
	// maxSpare is the size, in bytes, of the largest buffer that is kept for the next group: room for a full group.
	maxSpare = maxGroup + maxGroup/4
	// largeGroup is the size, in bytes, above which a group takes its buffer from largeBuffers.
	largeGroup = 256 << 10

	// minEarlyRoll is how many bytes must be free in a segment that was not filled with zeros, for the log to start the
	// next segment early.
	minEarlyRoll = 512 << 10

	standaloneTerm = 1 // the term of all entries in a log that no replica has written to

	// maxIndex is the largest index, and the largest offset, of a log.
	maxIndex = 1 << 62
)

// group is a run of entries that are written and synced together.
type group struct {
	buf     []byte
	last    int   // position of the last entry in buf
	calls   int   // number of calls that appended to it
	entries int   // number of entries
	tables  bool  // it has entries of KindBatches
	maxTime int64 // the largest timestamp in it
	before  tail  // the log's tail before the group's first entry
	after   Position
	newSize int64         // size of the segment that the group starts; 0: none
	newSeed uint32        // the seed that this segment's header stores
	done    chan struct{} // closed when err is final; nil if no caller waits for the group
	err     error
}

// rolls says whether the group starts a new segment.
func (g *group) rolls() bool { return g.newSize != 0 }

// await returns the channel that is closed when the group has been committed or has failed. l.mu is held.
func (g *group) await() chan struct{} {
	if g.done == nil {
		g.done = make(chan struct{})
	}
	return g.done
}

// ended says whether the group has been committed or has failed. await was called before.
func (g *group) ended() bool {
	select {
	case <-g.done:
		return true
	default:
		return false
	}
}

type committerState int

const (
	committerIdle    committerState = iota
	committerPending                // a background task will commit the queue
	committerRunning                // a goroutine is committing
)

// Append appends records as one entry, all or none, and returns the offset of the first one. The others get the offsets
// after it. Append returns when the records are as durable as Options.Sync asks. A record whose Timestamp is 0 gets the
// current time. The caller may reuse the records' slices afterwards.
//
// The log chooses the entry's term: that of the entry before, and 1 for the first entry. The
// same holds for all other appends except [Log.AppendEntries] and [Log.WriteEntries].
//
// Errors: after ErrTooLarge, ErrClosed, ErrReadOnly, or an error for which [IsFull] is true, nothing was appended, and
// the log is unchanged. After ErrFailed, which wraps the cause, the records may or may not be in the log; only opening
// it again can tell. Any other error means that a new segment could not be created, and that nothing was appended.
func (l *Log) Append(records ...Record) (first uint64, err error) {
	w, pooled, err := l.encode(records)
	if err != nil {
		return 0, err
	}
	if pooled != nil {
		defer bodies.Put(pooled)
	}
	return l.appendNow([]payload{w})
}

// appendNow appends entries and returns when they are as durable as Options.Sync asks.
func (l *Log) appendNow(payloads []payload) (first uint64, err error) {
	l.mu.Lock()
	g, first, err := l.enqueue(payloads)
	if err != nil {
		l.mu.Unlock()
		return 0, err
	}
	if l.queue.state != committerIdle {
		g.await()
		l.mu.Unlock()
		return Pending{log: l, group: g, first: first}.Wait()
	}
	// No other goroutine is committing. A lone caller commits by itself: handing over to another goroutine would make
	// it wait 27 to 50 % longer.
	l.queue.state = committerRunning
	if l.queue.concurrent && l.opts.Sync.always() {
		l.gather()
	}
	l.commitFirst()
	err = g.err
	if g.done == nil {
		l.queue.spare = g // no other goroutine has a reference
	}
	l.handOver()
	l.mu.Unlock()
	return first, err
}

// Pending is an append in progress. Its methods may be called concurrently.
type Pending struct {
	log   *Log
	group *group
	first uint64
	err   error
}

// AppendAsync is [Log.Append] without waiting: the records get their offsets, and the returned Pending tells when they
// are as durable as Options.Sync asks. Records become durable in the order of their offsets. If 16 MiB are waiting to
// be written, AppendAsync blocks until there is room. The caller may reuse the records' slices afterwards.
func (l *Log) AppendAsync(records ...Record) Pending {
	w, pooled, err := l.encode(records)
	if err != nil {
		return Pending{err: err}
	}
	if pooled != nil {
		defer bodies.Put(pooled)
	}
	return l.submit([]payload{w})
}

// AppendBatch appends an encoded record batch as one entry, without changing it. body is a Kafka record batch from its
// attributes on, and checksum its CRC-32C, Kafka's field crc. Like [Log.AppendAsync], it does not wait until the batch
// is written. The caller may reuse body afterwards.
//
// Errors: batch.ErrMalformed, batch.ErrUnsupported and batch.ErrTooLarge mean that the batch is invalid (see
// [batch.Check]) and was not appended. [Log.Append] describes other errors.
func (l *Log) AppendBatch(body []byte, checksum uint32) Pending {
	if len(body) > MaxBatchBytes {
		return Pending{err: tooLarge(len(body), MaxBatchBytes)}
	}
	if got := batch.Checksum(body); got != checksum {
		return Pending{err: fmt.Errorf("append batch: %w: checksum is %#x, not %#x", batch.ErrMalformed, got, checksum)}
	}
	h, err := batch.Check(body, MaxDecompressedBytes)
	if err != nil {
		return Pending{err: fmt.Errorf("append batch: %w", err)}
	}
	return l.submit([]payload{{kind: KindData, span: uint32(h.LastOffsetDelta) + 1, size: len(body), body: body, sum: checksum,
		born: checksum, maxTime: h.MaxTimestamp}})
}

// AppendControl appends a control entry with this body (see [KindControl]). Like [Log.AppendAsync], it does not wait
// until the entry is written. The caller may reuse body afterwards. [Log.Append] describes the errors.
func (l *Log) AppendControl(body []byte) Pending {
	if len(body) > MaxEntryBytes {
		return Pending{err: tooLarge(len(body), MaxEntryBytes)}
	}
	sum := batch.Checksum(body)
	return l.submit([]payload{{kind: KindControl, size: len(body), body: body, sum: sum, born: sum}})
}

// AppendEntries appends entries that already have an index and a term, as a replica does. Each index must be the next
// one, and terms must not decrease; otherwise the error wraps ErrNotNext. The checksums are verified, but not the
// batches: the log that first appended them has done that. Like [Log.AppendAsync], it does not wait until the entries
// are written. The caller may reuse their bodies afterwards. [Pending.First] returns the offset of the first record in
// them, or of the next record if they have none.
//
// All entries are appended, or none. They are copied to one buffer and written to one segment. If they take more than
// MaxSegmentBytes together, the error wraps ErrTooLarge. If the process is killed while they are written, or the
// machine crashes before they are durable, the log may keep only the first ones.
func (l *Log) AppendEntries(entries ...Entry) Pending {
	payloads, err := replicatedAll(nil, entries)
	if err != nil {
		return Pending{err: err}
	}
	return l.submit(payloads)
}

// WriteEntries is [Log.AppendEntries] that waits until the entries are as durable as Options.Sync asks. If no other
// append is in progress, the caller's goroutine writes them, which is faster than to wait for another one.
//
// [Log.AppendEntries] and [Log.Append] describe the errors.
func (l *Log) WriteEntries(entries ...Entry) error {
	var one [1]payload // avoids an allocation
	payloads, err := replicatedAll(one[:0], entries)
	if err != nil {
		return err
	}
	_, err = l.appendNow(payloads)
	return err
}

// replicatedAll appends the payloads of entries to dst.
func replicatedAll(dst []payload, entries []Entry) ([]payload, error) {
	if len(entries) == 0 {
		return nil, errors.New("append: no entries")
	}
	dst = slices.Grow(dst, len(entries))
	var size int64
	for i := range entries {
		w, err := replicated(&entries[i])
		if err != nil {
			return nil, fmt.Errorf("append entry %d: %w", entries[i].Index, err)
		}
		if i > 0 && (entries[i].Index != entries[i-1].Index+1 || entries[i].Term < entries[i-1].Term) {
			return nil, fmt.Errorf("append entry %d of term %d after entry %d of term %d: %w", entries[i].Index,
				entries[i].Term, entries[i-1].Index, entries[i-1].Term, ErrNotNext)
		}
		if size += layout.EntrySize(uint32(w.size)); size > MaxSegmentBytes {
			return nil, fmt.Errorf("append %d entries: %w (at most %d bytes together)", len(entries), ErrTooLarge, MaxSegmentBytes)
		}
		dst = append(dst, w)
	}
	return dst, nil
}

// replicated returns the payload of an entry that was first appended to another log.
func replicated(e *Entry) (payload, error) {
	w := payload{kind: e.Kind, index: e.Index, term: e.Term, size: len(e.Body), body: e.Body, sum: e.Checksum, born: e.Born,
		maxTime: layout.NoTime}
	switch {
	case e.Index == 0 || e.Term == 0:
		return w, fmt.Errorf("%w: index and term must be at least 1", ErrNotNext)
	case len(e.Body) > MaxEntryBytes:
		return w, tooLarge(len(e.Body), MaxEntryBytes)
	}
	var err error
	switch e.Kind {
	case KindControl:
		err = checkSum(e.Body, e.Checksum)
	case KindData:
		err = w.addBatch(e.Body, e.Checksum, false)
	case KindBatches:
		err = w.addBatches(e.Body, e.Checksum)
	default:
		err = fmt.Errorf("%w: %s", batch.ErrUnsupported, e.Kind)
	}
	return w, err
}

func checkSum(b []byte, want uint32) error {
	if batch.Checksum(b) != want {
		return fmt.Errorf("%w: checksum mismatch", batch.ErrMalformed)
	}
	return nil
}

// addBatch adds the records of a batch to the payload's span, after verifying the batch's checksum. Unless gaps is set, the
// records must have consecutive offsets.
func (w *payload) addBatch(body []byte, sum uint32, gaps bool) error {
	if err := checkSum(body, sum); err != nil {
		return err
	}
	h, err := batch.ParseHeader(body)
	if err != nil {
		return err
	}
	span := uint32(h.LastOffsetDelta) + 1
	if uint32(h.Count) != span && !gaps {
		return fmt.Errorf("%w: %d records for %d offsets", batch.ErrUnsupported, h.Count, span)
	}
	w.span += span
	w.maxTime = max(w.maxTime, h.MaxTimestamp)
	return nil
}

// addBatches is like addBatch, for a body with a table, which has the checksum sum. The table must have the right
// numbers. Its batches may have gaps, as imported ones do.
func (w *payload) addBatches(body []byte, sum uint32) error {
	t, err := batch.ParseTable(body)
	if err == nil {
		err = checkSum(t, sum)
	}
	if err != nil {
		return fmt.Errorf("table: %w", err)
	}
	for r, b := range t.Batches(body) {
		before := w.span
		err := w.addBatch(b, r.Checksum, true)
		if err == nil && w.span-before != r.Count {
			err = fmt.Errorf("%w: %d records, but %d offsets in the table", batch.ErrMalformed, w.span-before, r.Count)
		}
		if err != nil {
			return fmt.Errorf("batch of partition %d at offset %d: %w", r.Partition, r.Offset, err)
		}
	}
	return nil
}

func tooLarge(n, limit int) error {
	return fmt.Errorf("append of %d bytes: %w (at most %d bytes)", n, ErrTooLarge, limit)
}

// First returns the offset of the first record. If the append fails, another record may get this offset.
func (p Pending) First() uint64 { return p.first }

// Refused returns the error of an append that was rejected at once; Wait returns it, too. It returns nil for an append
// that is in progress, which may still fail.
func (p Pending) Refused() error {
	if p.group != nil {
		return nil
	}
	return cmp.Or(p.err, errEmpty)
}

// Done returns a channel that is closed when Wait will not block.
func (p Pending) Done() <-chan struct{} {
	if p.group == nil {
		return closed
	}
	return p.group.done
}

// closed is a closed channel.
var closed = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// Wait waits until the append has succeeded or failed, and returns what [Log.Append] would have returned. It may be
// called more than once. For the zero Pending it returns an error.
func (p Pending) Wait() (first uint64, err error) {
	if p.group == nil {
		return 0, cmp.Or(p.err, errEmpty)
	}
	if !p.group.ended() {
		p.log.help(p.group)
		<-p.group.done
	}
	return p.first, p.group.err
}

var errEmpty = errors.New("wait for an append: the Pending is empty")

// help commits the groups up to g in the caller's goroutine, unless another goroutine is committing.
func (l *Log) help(g *group) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.queue.state != committerPending {
		return
	}
	l.commitUntil(g.ended)
}

// submit queues payloads, and starts a task that commits them if none is running.
func (l *Log) submit(payloads []payload) Pending {
	l.mu.Lock()
	defer l.mu.Unlock()
	g, first, err := l.enqueue(payloads)
	if err != nil {
		return Pending{err: err}
	}
	g.await()
	if l.queue.state == committerIdle {
		l.handOver()
	}
	return Pending{log: l, group: g, first: first}
}

// bodies has buffers for compressed bodies.
var bodies = sync.Pool{New: func() any { return new([]byte) }}

// CheckRecords returns the length of the uncompressed batch that [Log.Append] makes of records at time now. The error
// wraps ErrTooLarge if the batch exceeds MaxBatchBytes, or if a record exceeds batch.MaxRecordBytes.
func CheckRecords(records []Record, now int64) (size int, err error) {
	size = batch.Size(records, now)
	if size > MaxBatchBytes {
		return 0, tooLarge(size, MaxBatchBytes)
	}
	for i := range records {
		if n := len(records[i].Key) + len(records[i].Value); n > batch.MaxRecordBytes {
			return 0, fmt.Errorf("record of %d bytes: %w (at most %d bytes)", n, ErrTooLarge, batch.MaxRecordBytes)
		}
	}
	return size, nil
}

// encode checks records and makes their payload. Without compression, enqueue encodes the records, directly into the
// group's buffer. With compression, encode does, into pooled, a buffer that the caller must return to bodies.
func (l *Log) encode(records []Record) (w payload, pooled *[]byte, err error) {
	if len(records) == 0 {
		return w, nil, errors.New("append: no records")
	}
	w = payload{kind: KindData, span: uint32(len(records)), records: records, now: l.opts.Executor.Now().UnixMilli()}
	if w.size, err = CheckRecords(records, w.now); err != nil {
		return w, nil, err
	}
	if l.opts.Compression == batch.CodecNone {
		return w, nil, nil
	}
	pooled = bodies.Get().(*[]byte)
	*pooled, err = batch.AppendCompressed((*pooled)[:0], records, w.now, l.opts.Compression)
	if err != nil {
		return w, nil, fmt.Errorf("append: %w", err)
	}
	w.body, w.size, w.sum, w.records = *pooled, len(*pooled), batch.Checksum(*pooled), nil
	w.born, w.maxTime = w.sum, layout.MaxTime(layout.KindData, *pooled)
	return w, pooled, nil
}

// enqueue assigns payloads their places in the log and adds them to one group. It returns the group and the offset of
// the first record. It compares only the first payload's index and term with the log; the caller has checked that the
// others follow. l.mu is held, and released while there is no room.
func (l *Log) enqueue(payloads []payload) (*group, uint64, error) {
	var size int64
	var span uint64
	for i := range payloads {
		size += layout.EntrySize(uint32(payloads[i].size))
		span += uint64(payloads[i].span)
	}
	if err := l.admit(size); err != nil {
		return nil, 0, err
	}
	w, p := &payloads[0], l.tail.place
	if w.index != 0 && (w.index != p.Index+1 || w.term < p.Term) {
		return nil, 0, fmt.Errorf("append entry %d of term %d after entry %d of term %d: %w", w.index, w.term, p.Index, p.Term, ErrNotNext)
	}
	if w.index == 0 {
		w.term = max(p.Term, standaloneTerm)
	}
	if err := l.checkKinds(payloads); err != nil {
		return nil, 0, err
	}
	if p.Index > maxIndex-uint64(len(payloads)) || p.Offset > maxIndex-span {
		return nil, 0, fmt.Errorf("append at offset %d: the log has no more offsets", p.Offset)
	}
	g := l.openGroup(size, span)
	g.reserve(int(size))
	for i := range payloads {
		g.add(&payloads[i], &l.tail, l.durable.Load())
	}
	g.calls++
	l.tail.pos += size
	l.queue.bytes += int(size)
	return g, p.Offset, nil
}

// checkKinds returns an error if an entry of KindData would follow one of KindBatches, or if an entry does not come from
// replication although the log has topics. l.mu is held.
func (l *Log) checkKinds(payloads []payload) error {
	last := l.tail.kind
	for i := range payloads {
		w := &payloads[i]
		if w.kind == KindData && last == KindBatches || w.index == 0 && l.topics.Load() {
			return fmt.Errorf("append at offset %d: %w", l.tail.place.Offset, ErrTopics)
		}
		if w.kind != KindControl {
			last = w.kind
		}
	}
	return nil
}

// largeBuffers has the buffers of written groups that had more than largeGroup bytes, except the log's spare one.
var largeBuffers sync.Pool

// reserve makes room for n more bytes. A stream of large appends has several groups at a time, and new memory for each
// would cost more than writing it.
func (g *group) reserve(n int) {
	need := len(g.buf) + n
	if need <= cap(g.buf) || need <= largeGroup {
		return
	}
	b, _ := largeBuffers.Get().(*[]byte)
	if b == nil || cap(*b) < need {
		b = new(make([]byte, 0, max(need, min(2*need, maxSpare))))
	}
	g.buf = append((*b)[:0], g.buf...)
}

// recycle keeps the buffer of a written group for a later one. l.mu is held.
func (l *Log) recycle(g *group) {
	switch {
	case cap(g.buf) <= maxSpare && g.done == nil:
		return // its caller makes g the spare group
	case cap(g.buf) <= maxSpare && l.queue.spare == nil:
		l.queue.spare = &group{buf: g.buf} // the waiters keep g itself
	case cap(g.buf) > largeGroup && cap(g.buf) <= maxQueued:
		largeBuffers.Put(new(g.buf))
	}
	g.buf = nil
}

// add encodes an entry at the end of the group, and moves the log's tail to the entry's end.
func (g *group) add(w *payload, t *tail, durable uint64) {
	g.last = len(g.buf)
	g.buf, g.after = appendEntry(g.buf, t.seed, t.place, durable, w)
	if w.kind != KindControl {
		if w.records != nil {
			w.maxTime = layout.MaxTime(uint8(w.kind), g.buf[g.last+layout.EntryHeaderSize:])
		}
		g.maxTime = max(g.maxTime, w.maxTime)
		t.kind = w.kind
		g.tables = g.tables || w.kind == KindBatches
	}
	g.entries++
	t.place = g.after
}

// admit waits until the queue has room for size bytes. l.mu is held, and released while waiting.
func (l *Log) admit(size int64) error {
	for {
		if err := l.usable(); err != nil {
			return err
		}
		fits := func() bool { return l.queue.bytes == 0 || l.queue.bytes+int(size) <= maxQueued }
		switch {
		case l.paused > 0:
			l.changed.Wait()
		case fits():
			return nil
		case l.queue.state == committerRunning:
			l.changed.Wait()
		default:
			l.commitUntil(fits) // no other goroutine does
		}
	}
}

// openGroup returns the group to which entries of size bytes and span offsets are added. l.mu is held.
func (l *Log) openGroup(size int64, span uint64) *group {
	// The index stores offsets relative to the segment's first, in 32 bits.
	fits := l.tail.pos+size <= l.tail.room && l.tail.place.Offset-l.tail.start.Offset <= math.MaxUint32-span && !l.rollsEarly(size)
	if n := len(l.queue.groups); n > 0 && fits && len(l.queue.groups[n-1].buf)+int(size) <= maxGroup {
		return l.queue.groups[n-1]
	}
	before := l.tail
	var newSize int64
	var newSeedValue uint32
	if !fits {
		newSize = l.newSize(size)
		newSeedValue = l.generateSeed()
		l.tail = tail{place: before.place, kind: before.kind, pos: layout.SegmentHeaderSize, room: layout.FreeSpace(newSize), seed: layout.NewSeed(newSeedValue),
			start: before.place, created: l.opts.Executor.Now().UnixMilli(), unfilled: l.next.ready == nil || !l.next.ready.filled || l.next.ready.fileSize() != newSize}
	}
	g := l.queue.spare
	l.queue.spare = nil
	if g == nil {
		g = new(group)
	}
	*g = group{buf: g.buf[:0], before: before, maxTime: layout.NoTime, newSize: newSize, newSeed: newSeedValue}
	l.queue.groups = append(l.queue.groups, g)
	return g
}

// rollsEarly says whether an entry of size bytes starts a new segment although the active one has room: because that
// one has reached its maximum age, or was not filled with zeros. The new segment's file must be ready, so that a full
// disk cannot reject the entry. l.mu is held.
func (l *Log) rollsEarly(size int64) bool {
	t := &l.tail
	if l.next.ready == nil || layout.SizeFor(size) > l.next.ready.fileSize() {
		return false
	}
	if l.rollQueued() {
		return false // the tail's segment will use the prepared file
	}
	return t.ending || l.tooOld(t.created) || t.unfilled && l.next.ready.filled && t.room-t.pos >= minEarlyRoll
}

// tooOld says whether a segment that was created then, in Unix milliseconds, has reached Options.SegmentAge.
func (l *Log) tooOld(created int64) bool {
	return l.opts.SegmentAge > 0 && l.opts.Executor.Now().UnixMilli()-created >= l.opts.SegmentAge.Milliseconds()
}

// generateSeed returns a seed for a new segment. Clients cannot guess it, since it depends on the log's chain. It
// depends on nothing but the chain and the clock, so that a simulation can be repeated. l.mu is held.
func (l *Log) generateSeed() uint32 {
	var b [16]byte
	binary.LittleEndian.PutUint64(b[:], uint64(l.opts.Executor.Now().UnixNano()))
	binary.LittleEndian.PutUint64(b[8:], l.tail.place.ChainHash)
	return uint32(xxhash.Sum64(b[:]))
}

// handOver is called after a goroutine has committed. If more groups are queued, it starts a task that commits until
// the queue is empty. l.mu is held.
func (l *Log) handOver() {
	l.queue.state = committerIdle
	if len(l.queue.groups) > 0 {
		l.queue.state = committerPending
		l.background(0, func() {
			l.mu.Lock()
			defer l.mu.Unlock()
			if l.queue.state == committerPending {
				l.commitAll()
			}
		})
	}
	l.changed.Broadcast()
}

// commitAll commits until the queue is empty. l.mu is held, and released during system calls.
func (l *Log) commitAll() { l.commitUntil(func() bool { return false }) }

// commitUntil commits groups in the caller's goroutine until enough returns true or the queue is empty. A task commits
// the remaining groups. l.mu is held, and released during system calls. No other goroutine is committing.
func (l *Log) commitUntil(enough func() bool) {
	l.queue.state = committerRunning
	for len(l.queue.groups) > 0 && !enough() {
		if l.opts.Sync.always() {
			l.gather()
		}
		l.commitFirst()
		l.changed.Broadcast()
	}
	l.handOver()
}

// gather waits for callers whose appends the last commit completed, and who are about to append again, so that they
// join the next commit. It yields the processor as long as appends arrive. l.mu is held, and released while waiting.
func (l *Log) gather() {
	for n := 0; len(l.queue.groups) > 0 && l.queue.groups[0].calls > n && len(l.queue.groups) == 1; {
		n = l.queue.groups[0].calls
		l.mu.Unlock()
		runtime.Gosched()
		l.mu.Lock()
	}
}

// quiesce waits until no append, sync, sealing or removal is in progress, and blocks new appends until resume is
// called. l.mu is held, and released while waiting.
func (l *Log) quiesce() (resume func()) {
	l.paused++
	for {
		switch {
		case l.queue.state == committerRunning || l.syncing:
			l.changed.Wait()
		case len(l.queue.groups) > 0:
			l.commitAll()
		default:
			return func() {
				l.paused--
				l.changed.Broadcast()
			}
		}
	}
}

// commitFirst commits the first group of the queue and wakes the callers that wait for it. l.mu is held, and released
// during system calls. l.queue.state is committerRunning.
func (l *Log) commitFirst() {
	g := l.queue.groups[0]
	l.queue.groups = slices.Delete(l.queue.groups, 0, 1) // reuses the array
	if l.failed == nil {
		l.mu.Unlock()
		final, err := l.commit(g)
		l.mu.Lock()
		if err != nil && final {
			err = l.fail(err)
		}
		g.err = err
	} else {
		g.err = l.failed
	}
	l.queue.bytes -= len(g.buf)
	if g.err != nil {
		l.failGroup(g)
	} else {
		l.completeGroup(g)
	}
	l.recycle(g)
	if g.done != nil {
		close(g.done)
	}
}

// completeGroup updates the log's state after g was written. l.mu is held.
func (l *Log) completeGroup(g *group) {
	l.written = g.after
	l.queue.concurrent = g.calls > 1
	l.next.groups++
	l.prepareNext()
	l.stats.counts.Groups++
	l.stats.counts.Entries += uint64(g.entries)
	l.stats.counts.Records += g.after.Offset - g.before.place.Offset
	l.stats.counts.Bytes += uint64(len(g.buf))
	if l.opts.Sync.always() {
		l.markDurable(g.after.Index)
	}
	if l.opts.ManualCommit {
		_ = l.showCommitted() // the next Commit returns the error
	}
	l.scheduleSync()
}

// failGroup removes g, which failed, and all queued groups, since they follow it. l.mu is held.
func (l *Log) failGroup(g *group) {
	l.tail = g.before
	for _, next := range l.queue.groups {
		l.queue.bytes -= len(next.buf)
		next.err = g.err
		close(next.done)
	}
	clear(l.queue.groups)
	l.queue.groups = l.queue.groups[:0]
}
