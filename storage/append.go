package storage

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

const (
	// maxQueuedBytes is the number of bytes that may be queued for writing. Further appends block before they are
	// encoded.
	maxQueuedBytes = 16 << 20
	// maxGroupBytes is the size limit of one group commit, in bytes. Only a single, larger append can exceed it.
	maxGroupBytes = 4 << 20
	// maxSpareBufferBytes is the size, in bytes, of the largest write buffer that the log keeps for reuse. It fits a
	// full group.
	maxSpareBufferBytes = maxGroupBytes + maxGroupBytes/4
	// largeGroupBytes is the size, in bytes, above which a group takes its buffer from largeBuffers.
	largeGroupBytes = 256 << 10

	// Appends are faster in a file that was prefilled with zeros. If the active segment was not, the log rolls early to
	// one that was, unless the active segment has less than minEarlyRollBytes bytes left anyway.
	minEarlyRollBytes = 512 << 10

	standaloneTerm = 1 // the term of all entries in a log that no replica has written to

	// maxIndex is the largest index, and the largest offset, of a log.
	maxIndex = 1 << 62
)

// writeGroup is one group commit: consecutive entries, possibly of several appends, that share a write and a sync.
type writeGroup struct {
	buf             []byte        // the encoded entries
	lastEntryPos    int           // position of the last entry in buf
	writtenBytes    int           // how much of buf the earlyWriter has written to the file
	appendCalls     int           // number of calls that appended to the group
	entries         int           // number of entries
	hasBatchTables  bool          // some entries are of KindBatches, and so begin with a table of their batches
	maxTime         int64         // the largest timestamp in the group
	tailBefore      tail          // where the log and its active segment ended before the group's first entry
	logPosAfter     Position      // the log position after the group's last entry
	newSegmentBytes int64         // if the group starts a new segment, the size of its file; otherwise 0
	newSegmentSeed  uint32        // the seed for the checksums of the entry headers in that new segment
	done            chan struct{} // closed when err is final; nil if no caller waits for the group
	err             error         // the result of the commit
}

// startsSegment reports whether the group starts a new segment.
func (g *writeGroup) startsSegment() bool { return g.newSegmentBytes != 0 }

// ensureDoneChan returns the channel that is closed when the group has been written or has failed. The channel is
// created on first use, because a caller that writes the group itself needs none. l.mu is held.
func (g *writeGroup) ensureDoneChan() chan struct{} {
	if g.done == nil {
		g.done = make(chan struct{})
	}
	return g.done
}

// ended reports whether the group has been written or has failed. ensureDoneChan must have been called.
func (g *writeGroup) ended() bool {
	select {
	case <-g.done:
		return true
	default:
		return false
	}
}

// committerState says whether a goroutine is writing the queued appends to disk. At most one does so at a time, and it
// is called the committer.
type committerState int

// The states of the group commit, which writes the queued appends to disk. One goroutine at a time does that.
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
	entry, pooled, err := l.encode(records)
	if err != nil {
		return 0, err
	}
	if pooled != nil {
		defer compressionBuffers.Put(pooled)
	}
	return l.appendNow([]payload{entry})
}

// appendNow appends one entry for each payload, and waits until they are as durable as Options.Sync requires. It
// returns the offset of the first record.
func (l *Log) appendNow(payloads []payload) (first uint64, err error) {
	l.mu.Lock()
	g, first, err := l.enqueue(payloads)
	if err != nil {
		l.mu.Unlock()
		return 0, err
	}
	if l.queue.state != committerIdle {
		// Another goroutine will write the group.
		g.ensureDoneChan()
		l.mu.Unlock()
		return Pending{log: l, group: g, firstOffset: first}.Wait()
	}
	// No other goroutine is writing, so this one writes and syncs g, the group that holds its entries. Leaving that to
	// a background goroutine would take 27 to 50 % longer.
	l.queue.state = committerRunning
	if l.queue.lastWriteShared && l.opts.Sync.always() {
		// The last write had several callers, so more appends are likely to arrive and share this sync.
		l.awaitMoreAppends()
	}
	l.commitOldestGroup()
	err = g.err
	if g.done == nil {
		l.queue.spare = g // no other caller waits for g, so it can be reused
	}
	// Leave any appends that were queued meanwhile to another goroutine.
	l.handOverQueue()
	l.mu.Unlock()
	return first, err
}

// Pending is an append in progress. Its methods may be called concurrently.
type Pending struct {
	log         *Log
	group       *writeGroup // the group commit that writes the append; nil if the append was not queued
	firstOffset uint64      // offset of the append's first record
	err         error       // why the append was not queued
}

// AppendAsync is [Log.Append] without waiting: the records get their offsets, and the returned Pending tells when they
// are as durable as Options.Sync asks. Records become durable in the order of their offsets. If 16 MiB are waiting to
// be written, AppendAsync blocks until the queue has space. The caller may reuse the records' slices afterwards.
func (l *Log) AppendAsync(records ...Record) Pending {
	entry, pooled, err := l.encode(records)
	if err != nil {
		return Pending{err: err}
	}
	if pooled != nil {
		defer compressionBuffers.Put(pooled)
	}
	return l.submit([]payload{entry})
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
	return l.submit([]payload{{
		kind:             KindData,
		offsetCount:      uint32(h.LastOffsetDelta) + 1,
		bodyBytes:        len(body),
		body:             body,
		checksum:         checksum,
		originalChecksum: checksum,
		maxTime:          h.MaxTimestamp,
	}})
}

// AppendControl appends a control entry with this body (see [KindControl]). Like [Log.AppendAsync], it does not wait
// until the entry is written. The caller may reuse body afterwards. [Log.Append] describes the errors.
func (l *Log) AppendControl(body []byte) Pending {
	if len(body) > MaxEntryBytes {
		return Pending{err: tooLarge(len(body), MaxEntryBytes)}
	}
	sum := batch.Checksum(body)
	return l.submit([]payload{{
		kind: KindControl, bodyBytes: len(body), body: body, checksum: sum, originalChecksum: sum,
	}})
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
	payloads, err := payloadsOf(nil, entries)
	if err != nil {
		return Pending{err: err}
	}
	return l.submit(payloads)
}

// WriteEntries is like [Log.AppendEntries], but waits until the entries are as durable as Options.Sync requires. If no
// other append is in progress, the caller's goroutine writes them, which saves a handover to another goroutine.
//
// [Log.AppendEntries] and [Log.Append] describe the errors.
func (l *Log) WriteEntries(entries ...Entry) error {
	var one [1]payload // avoids an allocation
	payloads, err := payloadsOf(one[:0], entries)
	if err != nil {
		return err
	}
	_, err = l.appendNow(payloads)
	return err
}

// payloadsOf validates replicated entries, which must be consecutive, and appends their payloads to dst.
func payloadsOf(dst []payload, entries []Entry) ([]payload, error) {
	if len(entries) == 0 {
		return nil, errors.New("append: no entries")
	}
	dst = slices.Grow(dst, len(entries))
	var size int64
	for i := range entries {
		converted, err := payloadOf(&entries[i])
		if err != nil {
			return nil, fmt.Errorf("append entry %d: %w", entries[i].Index, err)
		}
		if i > 0 && (entries[i].Index != entries[i-1].Index+1 || entries[i].Term < entries[i-1].Term) {
			return nil, fmt.Errorf("append entry %d of term %d after entry %d of term %d: %w", entries[i].Index,
				entries[i].Term, entries[i-1].Index, entries[i-1].Term, ErrNotNext)
		}
		if size += layout.EntrySize(uint32(converted.bodyBytes)); size > MaxSegmentBytes {
			return nil, fmt.Errorf("append %d entries: %w (at most %d bytes together)",
				len(entries), ErrTooLarge, MaxSegmentBytes)
		}
		dst = append(dst, converted)
	}
	return dst, nil
}

// payloadOf verifies the size and the checksums of a replicated entry, and converts it to a payload for appending.
func payloadOf(e *Entry) (payload, error) {
	w := payload{
		kind:             e.Kind,
		index:            e.Index,
		term:             e.Term,
		bodyBytes:        len(e.Body),
		body:             e.Body,
		checksum:         e.Checksum,
		originalChecksum: e.OriginalChecksum,
		maxTime:          layout.NoTime,
	}
	switch {
	case e.Index == 0 || e.Term == 0:
		return w, fmt.Errorf("%w: index and term must be at least 1", ErrNotNext)
	case len(e.Body) > MaxEntryBytes:
		return w, tooLarge(len(e.Body), MaxEntryBytes)
	}
	var err error
	switch e.Kind {
	case KindControl:
		err = verifyChecksum(e.Body, e.Checksum)
	case KindData:
		err = w.addBatch(e.Body, e.Checksum, noGaps)
	case KindBatches:
		err = w.addBatches(e.Body, e.Checksum)
	default:
		err = fmt.Errorf("%w: %s", batch.ErrUnsupported, e.Kind)
	}
	return w, err
}

func verifyChecksum(b []byte, want uint32) error {
	if batch.Checksum(b) != want {
		return fmt.Errorf("%w: checksum mismatch", batch.ErrMalformed)
	}
	return nil
}

// addBatch verifies the checksum of a batch in w, the contents of a future log entry. It adds the batch's number of
// offsets to w.offsetCount, and updates w.maxTime. It does not copy the batch. Unless allowGaps is true, the batch must
// have a record at each of its offsets.
func (w *payload) addBatch(body []byte, checksum uint32, allowGaps bool) error {
	if err := verifyChecksum(body, checksum); err != nil {
		return err
	}
	h, err := batch.ParseHeader(body)
	if err != nil {
		return err
	}
	offsetCount := uint32(h.LastOffsetDelta) + 1
	if uint32(h.Count) != offsetCount && !allowGaps {
		return fmt.Errorf("%w: %d records for %d offsets", batch.ErrUnsupported, h.Count, offsetCount)
	}
	w.offsetCount += offsetCount
	w.maxTime = max(w.maxTime, h.MaxTimestamp)
	return nil
}

// addBatches verifies the body of a KindBatches entry, and updates the payload's number of offsets and largest
// timestamp. The body is a table that lists the batches, followed by the batches themselves. A batch may have offsets
// without a record, as those imported from Kafka do.
func (w *payload) addBatches(body []byte, tableChecksum uint32) error {
	table, err := batch.ParseTable(body)
	if err == nil {
		err = verifyChecksum(table, tableChecksum)
	}
	if err != nil {
		return fmt.Errorf("table: %w", err)
	}
	for row, batchBody := range table.Batches(body) {
		countBefore := w.offsetCount
		err := w.addBatch(batchBody, row.Checksum, gapsAllowed)
		if added := w.offsetCount - countBefore; err == nil && added != row.Count {
			err = fmt.Errorf("%w: %d records, but %d offsets in the table", batch.ErrMalformed, added, row.Count)
		}
		if err != nil {
			return fmt.Errorf("batch of partition %d at offset %d: %w", row.Partition, row.Offset, err)
		}
	}
	return nil
}

func tooLarge(n, limit int) error {
	return fmt.Errorf("append of %d bytes: %w (at most %d bytes)", n, ErrTooLarge, limit)
}

// First returns the offset of the first record. If the append fails, another record may get this offset.
func (p Pending) First() uint64 { return p.firstOffset }

// Refused returns the error of an append that was rejected at once; Wait returns it, too. It returns nil for an append
// that is in progress, which may still fail.
func (p Pending) Refused() error {
	if p.group != nil {
		return nil
	}
	// The zero Pending has neither a group nor an error.
	return cmp.Or(p.err, errEmpty)
}

// Done returns a channel that is closed when Wait will not block.
func (p Pending) Done() <-chan struct{} {
	if p.group == nil {
		return closedChan
	}
	return p.group.done
}

// closedChan is always closed. [Pending.Done] returns it for an append that was rejected at once.
var closedChan = func() chan struct{} {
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
		p.log.helpCommit(p.group)
		<-p.group.done
	}
	return p.firstOffset, p.group.err
}

var errEmpty = errors.New("wait for an append: the Pending is empty")

// helpCommit is called by a goroutine that waits for g, a group of appends that share one write and sync. If the
// background task for the queued groups has not started yet, the goroutine writes them itself, up to g. Otherwise
// helpCommit does nothing.
func (l *Log) helpCommit(g *writeGroup) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.queue.state != committerPending {
		return
	}
	l.commitUntil(g.ended)
}

// submit queues one entry for each payload, and returns without waiting for the write. It starts a background task to
// write the queue, unless another goroutine is already responsible for that.
func (l *Log) submit(payloads []payload) Pending {
	l.mu.Lock()
	defer l.mu.Unlock()
	g, first, err := l.enqueue(payloads)
	if err != nil {
		return Pending{err: err}
	}
	g.ensureDoneChan()
	if l.queue.state == committerIdle {
		l.handOverQueue()
	}
	return Pending{log: l, group: g, firstOffset: first}
}

// compressionBuffers is a pool of *[]byte into which appends compress their batches.
var compressionBuffers = sync.Pool{New: func() any { return new([]byte) }}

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

// encode checks the size of the records, and turns them into the payload of one entry. If compression is on, the
// payload uses the buffer pooledBuf, which the caller must return to compressionBuffers. Otherwise pooledBuf is nil,
// and the records are encoded later, directly into the write buffer.
func (l *Log) encode(records []Record) (entry payload, pooledBuf *[]byte, err error) {
	if len(records) == 0 {
		return entry, nil, errors.New("append: no records")
	}
	entry = payload{kind: KindData, offsetCount: uint32(len(records)), records: records}
	entry.now = l.opts.Executor.Now().UnixMilli()
	if entry.bodyBytes, err = CheckRecords(records, entry.now); err != nil {
		return entry, nil, err
	}
	if l.opts.Compression == batch.CodecNone {
		return entry, nil, nil
	}
	pooledBuf = compressionBuffers.Get().(*[]byte)
	*pooledBuf, err = batch.AppendCompressed((*pooledBuf)[:0], records, entry.now, l.opts.Compression)
	if err != nil {
		return entry, nil, fmt.Errorf("append: %w", err)
	}
	entry.records = nil
	entry.body, entry.bodyBytes = *pooledBuf, len(*pooledBuf)
	entry.checksum = batch.Checksum(entry.body)
	entry.originalChecksum = entry.checksum
	entry.maxTime = layout.MaxTime(layout.KindData, entry.body)
	return entry, pooledBuf, nil
}

// enqueue assigns entry indexes and offsets to payloads, and encodes them into a write group: queued entries that share
// one write and sync. It returns the group and the offset of the first record. It checks only the first payload's index
// and term; the caller has checked that the others follow. l.mu is held, and released while the queue is full.
func (l *Log) enqueue(payloads []payload) (*writeGroup, uint64, error) {
	var size int64
	var offsetCount uint64 // number of offsets that the payloads take
	for i := range payloads {
		size += layout.EntrySize(uint32(payloads[i].bodyBytes))
		offsetCount += uint64(payloads[i].offsetCount)
	}
	if err := l.awaitQueueSpace(size); err != nil {
		return nil, 0, err
	}
	logEnd := l.tail.logPos
	if first := &payloads[0]; !first.isReplicated() {
		first.term = max(logEnd.Term, standaloneTerm)
	} else if !first.follows(logEnd) {
		return nil, 0, fmt.Errorf("append entry %d of term %d after entry %d of term %d: %w",
			first.index, first.term, logEnd.Index, logEnd.Term, ErrNotNext)
	}
	if err := l.checkKinds(payloads); err != nil {
		return nil, 0, err
	}
	if logEnd.Index > maxIndex-uint64(len(payloads)) || logEnd.Offset > maxIndex-offsetCount {
		return nil, 0, fmt.Errorf("append at offset %d: the log has no more offsets", logEnd.Offset)
	}
	group := l.groupForAppend(size, offsetCount)
	group.reserve(int(size))
	for i := range payloads {
		group.add(&payloads[i], &l.tail, l.durableIndex.Load())
	}
	group.appendCalls++
	l.tail.filePos += size
	l.queue.bytes += int(size)
	l.queue.early.wake(l)
	return group, logEnd.Offset, nil
}

// checkKinds keeps a program that uses this package directly from appending to a server's log, in which every record
// must belong to a partition. It returns ErrTopics for such an append. l.mu is held.
func (l *Log) checkKinds(payloads []payload) error {
	lastRecordKind := l.tail.lastRecordKind
	for i := range payloads {
		entry := &payloads[i]
		unpartitionedAfterPartitioned := entry.kind == KindData && lastRecordKind == KindBatches
		if unpartitionedAfterPartitioned || !entry.isReplicated() && l.hasTopics.Load() {
			return fmt.Errorf("append at offset %d: %w", l.tail.logPos.Offset, ErrTopics)
		}
		if entry.kind != KindControl {
			lastRecordKind = entry.kind
		}
	}
	return nil
}

// largeBuffers is a pool of write buffers (*[]byte) with more than largeGroupBytes bytes.
var largeBuffers sync.Pool

// reserve prepares g.buf, which collects appends for one disk write, for n more bytes. If the buffer must grow beyond
// largeGroupBytes bytes, reserve replaces it with one from a pool, because allocating a large buffer for each write
// would cost more than the write itself. Smaller buffers are left to grow through append.
func (g *writeGroup) reserve(n int) {
	need := len(g.buf) + n
	if need <= cap(g.buf) || need <= largeGroupBytes {
		return
	}
	b, _ := largeBuffers.Get().(*[]byte)
	if b == nil || cap(*b) < need {
		b = new(make([]byte, 0, max(need, min(2*need, maxSpareBufferBytes))))
	}
	g.buf = append((*b)[:0], g.buf...)
}

// recycle saves the write buffer of a finished group commit for reuse, as the queue's one spare or else in the pool of
// large buffers. l.mu is held.
func (q *queue) recycle(g *writeGroup) {
	fitsAsSpare := cap(g.buf) <= maxSpareBufferBytes
	hasWaiters := g.done != nil
	switch {
	case fitsAsSpare && !hasWaiters:
		return // the appending goroutine will make g itself the spare, with its buffer
	case fitsAsSpare && q.spare == nil:
		q.spare = &writeGroup{buf: g.buf} // the waiters still need g for its result, so take only the buffer
	case cap(g.buf) > largeGroupBytes && cap(g.buf) <= maxQueuedBytes:
		largeBuffers.Put(new(g.buf))
	}
	g.buf = nil
}

// add encodes an entry into g, a group of entries that share one write. It advances logEnd, the place of the log's next
// entry, past this one. durable is the index up to which the log is synced, which each entry header records.
func (g *writeGroup) add(entry *payload, logEnd *tail, durable uint64) {
	g.lastEntryPos = len(g.buf)
	g.buf, g.logPosAfter = appendEntry(g.buf, logEnd.seed, logEnd.logPos, durable, entry)
	if entry.kind != KindControl {
		if entry.records != nil {
			// The records were only just encoded, so their largest timestamp was not known earlier.
			entry.maxTime = layout.MaxTime(uint8(entry.kind), g.buf[g.lastEntryPos+layout.EntryHeaderSize:])
		}
		g.maxTime = max(g.maxTime, entry.maxTime)
		logEnd.lastRecordKind = entry.kind
		g.hasBatchTables = g.hasBatchTables || entry.kind == KindBatches
	}
	g.entries++
	logEnd.logPos = g.logPosAfter
}

// awaitQueueSpace blocks until appends are not paused and size more bytes fit into the write queue. l.mu is held, and
// released while waiting.
func (l *Log) awaitQueueSpace(size int64) error {
	for {
		if err := l.checkWritable(); err != nil {
			return err
		}
		fits := func() bool { return l.queue.bytes == 0 || l.queue.bytes+int(size) <= maxQueuedBytes }
		switch {
		case l.paused > 0:
			l.stateChanged.Wait()
		case fits():
			return nil
		case l.queue.state == committerRunning:
			l.stateChanged.Wait()
		default:
			l.commitUntil(fits) // no other goroutine is draining the queue
		}
	}
}

// groupForAppend returns the group commit that an append joins: the last queued one if the append fits there, or else a
// new one, which starts a new segment if necessary. l.mu is held.
func (l *Log) groupForAppend(appendBytes int64, offsetCount uint64) *writeGroup {
	sameSegment := l.tail.hasSpaceFor(appendBytes, offsetCount) && !l.rollsEarly(appendBytes)
	if n := len(l.queue.groups); n > 0 && sameSegment {
		if last := l.queue.groups[n-1]; len(last.buf)+int(appendBytes) <= maxGroupBytes {
			return last
		}
	}
	g := l.queue.addGroup(l.tail)
	if sameSegment {
		return g
	}
	// The new segment's file is created when the group is written. But the entries are encoded before that, so choose
	// its size and its checksum seed now, and direct the next entry to it.
	g.newSegmentBytes = l.newSegmentBytes(appendBytes)
	g.newSegmentSeed = l.generateSeed()
	l.tail = tail{
		logPos:         g.tailBefore.logPos,
		lastRecordKind: g.tailBefore.lastRecordKind,
		filePos:        layout.SegmentHeaderSize,
		maxFilePos:     layout.EntryLimit(g.newSegmentBytes),
		seed:           layout.NewSeed(g.newSegmentSeed),
		segmentStart:   g.tailBefore.logPos,
		createdMillis:  l.opts.Executor.Now().UnixMilli(),
		notPrefilled:   !l.nextSegment.hasPrefilledFile(g.newSegmentBytes),
	}
	return g
}

// addGroup queues an empty group commit, whose entries will follow logEnd. It reuses the spare group, if there is one.
func (q *queue) addGroup(logEnd tail) *writeGroup {
	g := q.spare
	q.spare = nil
	if g == nil {
		g = new(writeGroup)
	}
	*g = writeGroup{buf: g.buf[:0], tailBefore: logEnd, maxTime: layout.NoTime}
	q.groups = append(q.groups, g)
	return g
}

// rollsEarly reports whether an entry of the given size should start a new segment although it fits into the active
// one. The possible reasons are that Roll was called, that the active segment has reached its maximum age, or that the
// next segment is faster to write because it is prefilled with zeros. l.mu is held.
func (l *Log) rollsEarly(size int64) bool {
	t := &l.tail
	// Roll early only into a preallocated file, so that a full disk cannot reject the entry.
	if l.nextSegment.ready == nil || layout.SegmentSizeFor(size) > l.nextSegment.ready.fileSize() {
		return false
	}
	if l.rollQueued() {
		return false // a queued entry already starts a new segment, and will take the preallocated file
	}
	// Switching to a faster file pays off only if the active segment still has a lot of space to fill.
	nextIsFaster := t.notPrefilled && l.nextSegment.ready.prefilled && t.maxFilePos-t.filePos >= minEarlyRollBytes
	return t.rollRequested || l.tooOld(t.createdMillis) || nextIsFaster
}

// tooOld reports whether a segment with this creation time, in Unix milliseconds, has reached Options.SegmentAge.
func (l *Log) tooOld(created int64) bool {
	return l.opts.SegmentAge > 0 && l.opts.Executor.Now().UnixMilli()-created >= l.opts.SegmentAge.Milliseconds()
}

// generateSeed returns the initial CRC value for the entry headers of a new segment. It depends on the running hash of
// all log entries, so clients cannot guess it and forge a header inside a record. It uses the clock instead of a random
// number, so that simulations are repeatable. l.mu is held.
func (l *Log) generateSeed() uint32 {
	var b [16]byte
	binary.LittleEndian.PutUint64(b[:], uint64(l.opts.Executor.Now().UnixNano()))
	binary.LittleEndian.PutUint64(b[8:], l.tail.logPos.ChainHash)
	return uint32(xxhash.Sum64(b[:]))
}

// handOverQueue is called by the committer, the one goroutine that writes and syncs the queued appends, to give up that
// role. If appends are still queued, a background task writes them, unless another goroutine takes the role first.
// l.mu is held.
func (l *Log) handOverQueue() {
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
	l.stateChanged.Broadcast()
}

// commitAll commits until the queue is empty. l.mu is held, and released during system calls.
func (l *Log) commitAll() { l.commitUntil(func() bool { return false }) }

// commitUntil writes the queued groups of appends to disk in the caller's goroutine, until shouldStop returns true or
// the queue is empty. It leaves any remaining groups to a background task. No other goroutine may be writing. l.mu is
// held, and released during system calls.
func (l *Log) commitUntil(shouldStop func() bool) {
	l.queue.state = committerRunning
	for len(l.queue.groups) > 0 && !shouldStop() {
		if l.opts.Sync.always() {
			l.awaitMoreAppends()
		}
		l.commitOldestGroup()
		l.stateChanged.Broadcast()
	}
	l.handOverQueue()
}

// awaitMoreAppends delays a write briefly, so that more appends can share its sync. The callers that the last write has
// woken often append again at once. It yields the processor until a yield brings no new append, or a second group of
// appends is queued. l.mu is held, and released while waiting.
func (l *Log) awaitMoreAppends() {
	appendsSeen := 0
	for len(l.queue.groups) == 1 && l.queue.groups[0].appendCalls > appendsSeen {
		appendsSeen = l.queue.groups[0].appendCalls
		l.mu.Unlock()
		runtime.Gosched()
		l.mu.Lock()
	}
}

// pauseWrites waits until no append, sync, sealing or removal is in progress, and blocks new appends until resume is
// called. l.mu is held, and released while waiting.
func (l *Log) pauseWrites() (resume func()) {
	l.paused++
	for {
		switch {
		case l.queue.state == committerRunning || l.exclusiveIO:
			l.stateChanged.Wait()
		case len(l.queue.groups) > 0:
			l.commitAll()
		default:
			return func() {
				l.paused--
				l.stateChanged.Broadcast()
			}
		}
	}
}

// commitOldestGroup writes the oldest queued group of appends to disk, and wakes the callers that wait for it. l.mu is
// held, and released during system calls. l.queue.state is committerRunning.
func (l *Log) commitOldestGroup() {
	l.queue.early.await(l)
	group := l.queue.groups[0]
	l.queue.groups = slices.Delete(l.queue.groups, 0, 1) // reuses the array
	if l.failed == nil {
		l.queue.early.begin(l, group)
		l.mu.Unlock()
		fatal, err := l.writeAndIndex(group)
		l.mu.Lock()
		l.queue.early.end()
		if err != nil && fatal {
			err = l.fail(err)
		}
		group.err = err
	} else {
		group.err = l.failed
	}
	l.queue.bytes -= len(group.buf)
	if group.err != nil {
		l.failGroup(group)
	} else {
		l.completeGroup(group)
	}
	l.queue.recycle(group)
	if group.done != nil {
		close(group.done)
	}
}

// completeGroup updates the log's state after g, a group of appends that share one write, was written. l.mu is held.
func (l *Log) completeGroup(g *writeGroup) {
	l.writtenLogPos = g.logPosAfter
	// If several callers shared this write, the next write may wait briefly for them to append again.
	l.queue.lastWriteShared = g.appendCalls > 1
	// Preallocate the next segment's file if it is time. The number of writes decides whether it is filled with zeros.
	l.nextSegment.writesSinceRoll++
	l.prepareNext()
	l.stats.counts.Groups++
	l.stats.counts.Entries += uint64(g.entries)
	l.stats.counts.Records += g.logPosAfter.Offset - g.tailBefore.logPos.Offset
	l.stats.counts.Bytes += uint64(len(g.buf))
	if l.opts.Sync.always() {
		l.markDurable(g.logPosAfter.Index)
	}
	if l.opts.ManualCommit {
		// Commit may have been called for these entries before they were written. If so, show them to readers now.
		_ = l.showCommitted() // the next Commit returns the error
	}
	l.scheduleSync()
}

// failGroup undoes the append of g, whose write has failed. All queued groups fail with the same error, because their
// entries follow those of g. l.mu is held.
func (l *Log) failGroup(g *writeGroup) {
	l.tail = g.tailBefore
	for _, next := range l.queue.groups {
		l.queue.bytes -= len(next.buf)
		next.err = g.err
		close(next.done)
	}
	clear(l.queue.groups)
	l.queue.groups = l.queue.groups[:0]
}
