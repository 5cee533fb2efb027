package gather

import (
	"cmp"
	"slices"
	"sync"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

// entry collects the appends of several callers for one log entry. It takes encoded record batches as they are, and
// builds one batch for each partition from individual records.
type entry struct {
	append          core.Append    // the combined request
	parts           []part         // the entry's batches
	lastParts       map[uint32]int // index in parts of each partition's last batch; empty if there is only one batch
	joined          []byte         // reused buffer in which several batches are concatenated
	batches         []core.Batch   // reused buffer for append.Batches
	records         int
	bytes           int
	waiters         []waiter // the calls that wait for the entry's result
	finishedCallers int      // how many of them have no further records at hand
}

// part is one record batch of a log entry that is being assembled.
type part struct {
	partition uint32
	previous  int // position of the part before it with the same partition, or -1

	// A batch that a caller has encoded.
	preEncoded *core.Batch
	body       []byte

	// If preEncoded is nil, the batch is built here from individual records, with the following fields.
	expectedEnd uint64 // the append fails unless the partition ends at this offset; AnyEnd: no condition
	control     bool   // it is a control batch, which clients do not see
	batch       batch.Builder
	buffer      []byte // reused memory for the batch, which begins with free space for the entry's header
}

// waiter is a caller that waits for the result of a log entry which it shares with other callers.
type waiter struct {
	// The caller's data begins in the entry's batch number partIndex, at the record number firstRecord.
	partIndex, firstRecord int
	next                   Next         // when the caller will append again
	done                   Done         // the callback, if the caller has added individual records
	request                *core.Append // the request, if the caller has added encoded batches; its Tag is the callback
}

// entryPool recycles entry structs together with their buffers.
var entryPool = sync.Pool{New: func() any { return &entry{lastParts: map[uint32]int{}} }}

// release returns an entry to the pool, after all its callers have received their results.
func (e *entry) release() {
	if e.append.Err != nil || e.bytes > maxPooledBytes || cap(e.joined) > maxPooledBytes {
		return // do not reuse it: after an error, a write may still be reading its buffers, and large ones waste memory
	}
	for i := range e.parts {
		p := &e.parts[i]
		*p = part{buffer: p.buffer}
		if cap(p.buffer) > maxPooledBytes/len(e.parts) {
			p.buffer = nil // otherwise every reused batch would eventually hold on to a large buffer
		}
	}
	clear(e.waiters)
	clear(e.batches)
	clear(e.lastParts)
	*e = entry{
		parts:     e.parts[:0],
		lastParts: e.lastParts,
		joined:    e.joined,
		batches:   e.batches[:0],
		waiters:   e.waiters[:0],
	}
	entryPool.Put(e)
}

// lastPart returns the index in e.parts of the entry's last batch for a partition, or -1 if it has none.
func (e *entry) lastPart(partition uint32) int {
	if n := len(e.parts); n > 0 && e.parts[n-1].partition == partition {
		return n - 1
	}
	if at, ok := e.lastParts[partition]; ok {
		return at
	}
	return -1
}

// addPart adds an empty record batch for a partition to the entry, and links it to the partition's previous batch.
func (e *entry) addPart(partition uint32) *part {
	n := len(e.parts)
	previous := e.lastPart(partition)
	e.parts = slices.Grow(e.parts, 1)[:n+1] // perhaps with the buffer of an earlier batch
	// e.lastParts maps each partition to its last batch. It stays empty while the entry has only one batch, so the
	// first batch is added to it together with the second.
	if n == 1 {
		e.lastParts[e.parts[0].partition] = 0
	}
	if n > 0 {
		e.lastParts[partition] = n
	}
	p := &e.parts[n]
	p.partition, p.previous = partition, previous
	return p
}

// partFor returns the index in e.parts of the batch to which further records of a partition must be added, and starts a
// batch if necessary. size is the expected size of a new batch, in bytes.
func (e *entry) partFor(partition uint32, control bool, size int) int {
	// Extend the partition's last batch, unless it arrived already encoded. Control records and ordinary
	// records cannot share a batch.
	if at := e.lastPart(partition); at >= 0 && e.parts[at].preEncoded == nil && e.parts[at].control == control {
		return at
	}
	p := e.addPart(partition)
	if p.buffer == nil {
		// Leave room for the entry's header in front of the batch.
		p.buffer = make([]byte, core.Headroom(1), core.Headroom(1)+size)
	}
	p.batch, p.control = batch.NewBuilder(p.buffer), control
	return len(e.parts) - 1
}

// fits reports whether this many further records and bytes stay within the size limits of an entry.
func (e *entry) fits(records, bytes int) bool {
	return e.records+records <= maxGatheredRecords && e.bytes+bytes <= maxGatheredBytes
}

// continues reports whether a conditional append may join this log entry. The append requires the partition to end at
// expectedEnd, unless that is AnyEnd. Its records would extend the entry's last batch for the partition, so that batch
// must end exactly there.
func (e *entry) continues(partition uint32, expectedEnd uint64) bool {
	at := e.lastPart(partition)
	if at < 0 {
		return true
	}
	last := &e.parts[at]
	getsOwnBatch := last.preEncoded != nil // a batch that a caller has encoded is never extended
	if getsOwnBatch || expectedEnd == AnyEnd {
		return true
	}
	baseOffset := last.expectedEnd // the batch begins where its first append expects the partition to end
	return baseOffset+uint64(last.batch.Count()) == expectedEnd
}

// accepts reports whether the batches of a valid append can join this entry: they must fit, and none may have the same
// producer and partition as a batch that is already there.
func (e *entry) accepts(a *core.Append) bool {
	records := 0
	for i := range a.Batches {
		b := &a.Batches[i]
		records += int(b.OffsetCount())
		// Walk back through the entry's batches of this partition. Only those that a caller has encoded can
		// have a producer.
		for at := e.lastPart(b.Partition); at >= 0; at = e.parts[at].previous {
			if given := e.parts[at].preEncoded; given != nil && b.SharesSequence(given) {
				return false
			}
		}
	}
	return e.fits(records, len(a.Data))
}

// encode fills in e.append with the encoded batches, once the entry accepts no more records.
func (e *entry) encode(codec batch.Codec, topics *catalog.Reader) {
	e.append.Independent = true // each batch succeeds or fails by itself
	if p := &e.parts[0]; len(e.parts) == 1 && p.preEncoded == nil {
		// The only batch was built here, with free space for the entry's header before it, so it needs no copy.
		data, b := p.encode(codec, topics)
		e.batches = append(e.batches, b)
		e.append.Data, e.append.Batches = data, e.batches
		return
	}
	// Concatenate the batches after free space for the header.
	e.joined = append(e.joined[:0], make([]byte, core.Headroom(len(e.parts)))...)
	for i := range e.parts {
		p := &e.parts[i]
		if p.preEncoded != nil {
			e.joined = append(e.joined, p.body...)
			e.batches = append(e.batches, *p.preEncoded)
			continue
		}
		data, b := p.encode(codec, topics)
		e.joined = append(e.joined, data[core.Headroom(1):]...) // without the batch's own space for a header
		e.batches = append(e.batches, b)
	}
	e.append.Data, e.append.Batches = e.joined, e.batches
}

// encode finishes and compresses a batch that was built from individual records. data holds the batch, and b describes
// it. data begins with free space for the header of a log entry, so that it can become an entry without being copied.
func (p *part) encode(codec batch.Codec, topics *catalog.Reader) (data []byte, b core.Batch) {
	headerBytes := core.Headroom(1) // for an entry with one batch
	data = p.batch.Body()
	p.buffer = data[:headerBytes] // keep the memory for reuse
	if policy, _, _ := topics.Policy(p.partition); policy.LogAppendTime {
		batch.MarkAppendTime(data[headerBytes:])
	}
	if p.control {
		batch.MarkControl(data[headerBytes:])
	} else if codec != batch.CodecNone {
		// If compression fails, the batch stays uncompressed.
		if smaller, err := batch.Compress(make([]byte, headerBytes), data[headerBytes:], codec); err == nil {
			data = smaller
		}
	}
	body := data[headerBytes:]
	return data, core.Batch{
		Partition:   p.partition,
		Length:      len(body),
		Checksum:    batch.Checksum(body),
		Conditional: p.expectedEnd != AnyEnd,
		ExpectedEnd: p.expectedEnd,
	}
}

// isPipelining reports whether the caller w may append more records without waiting for this entry's result. A control
// batch, such as the start of a transaction, does not count: the data batches that follow it speak for themselves.
func (e *entry) isPipelining(w waiter) bool {
	return w.next != NextWhenDone && !e.parts[w.partIndex].control
}

// respond reports the result to one of the callers whose appends were combined into one log entry. whole has the result
// of that entry, in which this caller's batches begin at w.partIndex.
func (w *waiter) respond(whole *core.Append) {
	batches := whole.Batches[w.partIndex:]
	a := w.request
	if planted.Bug("offset of the shared batch") { // a deliberate bug, only in test builds
		w.firstRecord = 0
	}
	if a == nil {
		// The caller has added individual records, which begin at record w.firstRecord of the batch.
		w.done(batches[0].BaseOffset+uint64(w.firstRecord), whole.Leader, cmp.Or(whole.Err, batches[0].Err))
		return
	}
	// The caller has added encoded batches. Copy the results to its request, whose Tag is the callback.
	for i := range a.Batches {
		b := &a.Batches[i]
		b.BaseOffset, b.Duplicate, b.Err = batches[i].BaseOffset, batches[i].Duplicate, batches[i].Err
	}
	a.Err, a.Index, a.Term, a.Copies, a.Leader = whole.Err, whole.Index, whole.Term, whole.Copies, whole.Leader
	a.Tag.(func(*core.Append))(a)
}
