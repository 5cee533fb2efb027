package client

import (
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// outBatch holds a batch of a Producer, from the Send of its first record until its callbacks have returned.
type outBatch struct {
	serial    uint64    // orders the producer's batches
	createdAt time.Time // time of the first Send
	records   []Record  // their slices are parts of arena
	callbacks []func(uint64, error)
	arena     []byte
	bytes     int  // upper limit of the records' size
	unbatched bool // holds one record that is too large for a batch, and needs a single-record request

	body         []byte
	request      *request // nil until the batch is encoded
	maybeApplied bool     // an earlier attempt may have appended the batch

	completed   bool
	firstOffset uint64 // offset that the server assigned to the first record
	err         error
	called      int             // number of callbacks that were called
	flushers    []chan struct{} // closed after the callbacks, to wake Flush
}

// add copies a record into the batch.
func (b *outBatch) add(rec *Record, size int, done func(uint64, error)) {
	b.records = append(b.records, Record{
		Timestamp: rec.Timestamp, Key: b.copy(rec.Key), Value: b.copy(rec.Value), Headers: b.copyHeaders(rec.Headers),
	})
	b.callbacks = append(b.callbacks, done)
	b.bytes += size
}

// copy copies p into the arena, a buffer that the batch's records share. If the arena is full, it starts a new one.
func (b *outBatch) copy(p []byte) []byte {
	if len(p) == 0 {
		return p[:0:0] // nil stays nil, and empty stays empty; slicing a nil arena would turn empty into nil
	}
	if len(p) > cap(b.arena)-len(b.arena) {
		b.arena = make([]byte, 0, max(len(p), 2*cap(b.arena), 1<<10))
	}
	start := len(b.arena)
	b.arena = append(b.arena, p...)
	return b.arena[start:len(b.arena):len(b.arena)]
}

func (b *outBatch) copyHeaders(headers []batch.RecordHeader) []batch.RecordHeader {
	if len(headers) == 0 {
		return nil
	}
	out := make([]batch.RecordHeader, len(headers))
	for i, h := range headers {
		out[i] = batch.RecordHeader{Key: b.copy(h.Key), Value: b.copy(h.Value)}
	}
	return out
}

// encode returns the request that appends b. The request is cached, so that a retry sends the same bytes.
func (p *Producer) encode(b *outBatch) (*request, error) {
	if b.request != nil {
		return b.request, nil
	}
	var err error
	if b.unbatched {
		// The only record is too large for a batch, so it needs a single-record request.
		r, err := p.partition.appendRequest(b.records[0].Key, b.records[0].Value)
		if err == nil {
			b.request = &r
		}
		return b.request, err
	}
	if b.body, err = batch.AppendCompressed(b.body[:0], b.records, time.Now().UnixMilli(), p.opts.Codec); err != nil {
		return nil, err
	}
	if p.opts.Idempotent {
		if err := p.assignSequence(b); err != nil {
			return nil, err
		}
	}
	s := errorContext{op: OpAppend, partition: p.partition}
	b.request, err = batchRequest(s, wire.BatchAppendRequest{Batches: []wire.AppendBatch{
		{Partition: p.partition.number, Checksum: batch.Checksum(b.body), Body: b.body},
	}})
	return b.request, err
}

// responseParser returns a function that extracts the offset of the batch's first record from the server's response.
func (b *outBatch) responseParser() func([]byte) (uint64, error) {
	if b.unbatched {
		return parseOffset
	}
	parse := parseReceipts([]int{len(b.records)})
	return func(payload []byte) (uint64, error) {
		r, err := parse(payload)
		if err != nil {
			return 0, err
		}
		return r[0].First, nil
	}
}

// deliver passes each record's offset, or the batch's error, to its Send callback. It skips callbacks that already ran.
func (b *outBatch) deliver() {
	for b.called < len(b.callbacks) {
		i := b.called
		b.called++ // before the call, because a callback may call runtime.Goexit
		if b.callbacks[i] == nil {
			continue
		}
		if b.err != nil {
			b.callbacks[i](0, b.err)
		} else {
			b.callbacks[i](b.firstOffset+uint64(i), nil)
		}
	}
}

// reset empties the batch for reuse. It keeps its byte buffers, unless they have grown beyond twice maxBatchBytes.
func (b *outBatch) reset(maxBatchBytes int) {
	records, done, arena, body := b.records, b.callbacks, b.arena, b.body
	clear(records)
	clear(done)
	*b = outBatch{records: records[:0], callbacks: done[:0]}
	if cap(arena) <= 2*maxBatchBytes {
		b.arena = arena[:0]
	}
	if cap(body) <= 2*maxBatchBytes {
		b.body = body[:0]
	}
}
