package coordinator

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// maxShareBytes limits the size of the batches in a share fetch response. The first batch may exceed it.
	maxShareBytes = 4 << 20
	// maxForwardedBytes limits the first batch of a response that is forwarded through another node, so that the
	// batch fits into one frame after base64 encoding.
	maxForwardedBytes = wire.MaxFrame / 10 * 7
	// A gap is a range of offsets without records, as compaction and aborted transactions leave it. The search for the
	// next record after a gap reads gapBytes at a time, and gives up after gapTime.
	gapBytes = 256 << 10
	gapTime  = 100 * time.Millisecond
)

// shareReader reads the acquired records for one share fetch response, and enforces the response's size limit.
type shareReader struct {
	caller       *broker.Caller
	now          func() time.Time // only skipGap needs it
	committed    bool             // skip aborted records (read_committed)
	decompressed bool             // count batches with their decompressed size
	bytesLeft    int              // how much more fits into the response
	hasBatch     bool             // the response has at least one batch
	full         bool             // no further batch may be added
}

// read returns the batches with the offsets that a share fetch has locked (d.Locked), as many as fit into the response.
// It sets d.Found to the offsets that have a record, and d.ReadUpTo to the offset up to which it has read. If none has
// a record, it skips ahead to the next record, but not beyond endOffset.
func (r *shareReader) read(p broker.PartitionRef, d *share.Delivery, endOffset uint64) (framed []byte, err error) {
	for _, locked := range d.Locked {
		for d.ReadUpTo < locked.End && !r.full {
			if framed, err = r.readNext(framed, p, d, locked); err != nil {
				return framed, err
			}
		}
	}
	if len(d.Found) == 0 && !r.full {
		d.ReadUpTo = r.skipGap(p, d.ReadUpTo, endOffset)
	}
	return framed, nil
}

// readNext reads the next batches in one range of offsets that a share fetch has locked, and appends them to out. It
// notes in d how far it has come.
func (r *shareReader) readNext(
	out []byte, p broker.PartitionRef, d *share.Delivery, locked share.Range,
) ([]byte, error) {
	span := broker.Span{
		Partition: p,
		From:      max(d.ReadUpTo, locked.First),
		End:       locked.End,
		Committed: r.committed,
		Bytes:     r.bytesLeft,
	}
	// A deliberate bug, enabled only to test the simulator.
	if planted.Bug("aborted jobs read") {
		span.Committed = false
	}
	var addErr error
	next, err := r.caller.Batches(span, func(batches []batch.Framed) {
		for i := 0; i < len(batches) && !r.full && addErr == nil; i++ {
			out, addErr = r.add(out, &batches[i], d)
		}
	})
	if err != nil {
		return out, err
	}
	if next == span.From {
		r.full = true // a read makes no progress if the node has lost its log, so stop trying
	}
	if addErr == nil && !r.full {
		d.ReadUpTo = max(d.ReadUpTo, min(next, locked.End))
	}
	return out, addErr
}

// add appends the acquired records of batch b to out, which holds a response's batches in Kafka's format. It notes
// their offsets in d. If they do not fit into the response, it sets r.full instead. The first batch may exceed the size
// limit.
func (r *shareReader) add(out []byte, b *batch.Framed, d *share.Delivery) ([]byte, error) {
	// Reduce the batch to the acquired offsets, d.Locked. found lists those of them that have a record in b.
	body, found, err := r.keepLockedRecords(b, d.Locked)
	if err != nil {
		return out, err
	}
	size := len(body)
	if r.decompressed {
		size = max(size, broker.DecompressedSize(body))
	}
	switch {
	case len(found) == 0:
		return out, nil
	case r.hasBatch && size > r.bytesLeft:
		r.full = true
		return out, nil
	case len(body) > maxForwardedBytes && r.caller.Forwarded():
		return out, errcode.New(errcode.Overloaded,
			"the batch at offset %d has %d bytes, which cannot pass between nodes: ask the leader", b.Offset, len(body))
	}
	if err := r.caller.Meter.Take((1 + limit.GrowthFactor) * len(body)); err != nil {
		return out, err
	}
	if r.caller.ChargeRead(broker.Numbered(d.Partition), len(body)) != nil {
		r.full = true // the consumer is over its byte rate
		return out, nil
	}
	checksum := b.Checksum
	if wasRebuilt := &body[0] != &b.Body[0]; wasRebuilt {
		checksum = batch.Checksum(body)
	}
	for _, f := range found {
		d.Found = share.AppendRange(d.Found, f)
	}
	// All acquired offsets up to the end of this batch have now been looked at, whether or not they have a record.
	d.ReadUpTo = min(partition.OffsetAfter(b), d.Locked[len(d.Locked)-1].End)
	r.bytesLeft -= batch.FrameSize + size
	r.hasBatch = true
	r.full = r.bytesLeft <= 0
	out = batch.AppendFrameInEpoch(out, b.Offset, broker.BatchEpoch(b), checksum, len(body))
	return append(out, body...), nil
}

// keepLockedRecords reduces batch b to the records that a share fetch has locked. It returns the new batch body, and
// the locked offsets that have a record in b. The body of a compressed or compacted batch is returned whole.
func (r *shareReader) keepLockedRecords(
	b *batch.Framed, locked []share.Range,
) (body []byte, found []share.Range, err error) {
	h, _ := batch.ParseHeader(b.Body) // the log has verified the batch
	// Skip the locked ranges that end before the batch.
	first, _ := slices.BinarySearchFunc(locked, b.Offset+1, func(l share.Range, end uint64) int {
		return cmp.Compare(l.End, end)
	})
	locked = locked[first:]
	// If the batch has fewer records than offsets, compaction has removed some.
	if h.Count != h.LastOffsetDelta+1 {
		found, err = offsetsWithRecords(r.caller, b, locked)
		return b.Body, found, err
	}
	end := b.Offset + uint64(h.Count)
	for ; len(locked) > 0 && locked[0].First < end; locked = locked[1:] {
		l := locked[0]
		l.First = max(l.First, b.Offset)
		l.End = min(l.End, end)
		found = append(found, l)
	}
	if share.Count(found) == int(h.Count) || h.Codec() != batch.CodecNone {
		return b.Body, found, nil
	}
	keep := make([]bool, h.Count)
	for _, f := range found {
		for offset := f.First; offset < f.End; offset++ {
			keep[offset-b.Offset] = true
		}
	}
	body, err = batch.Retain(nil, b.Body, keep)
	return body, found, err
}

// offsetsWithRecords returns the parts of the wanted offset ranges, which must be sorted, that have records in batch b.
// It decodes the batch, because the header does not say which records compaction has removed.
func offsetsWithRecords(caller *broker.Caller, b *batch.Framed, wanted []share.Range) (found []share.Range, err error) {
	defer caller.Meter.FreeBatch()
	records, err := caller.OpenBatch(b)
	if err != nil {
		return nil, err
	}
	for len(wanted) > 0 {
		offset, ok, err := records.Skip()
		if !ok {
			return found, err
		}
		for len(wanted) > 0 && wanted[0].End <= offset {
			wanted = wanted[1:]
		}
		if len(wanted) > 0 && wanted[0].First <= offset {
			record := share.Range{First: offset, End: offset + 1, Deliveries: wanted[0].Deliveries}
			found = share.AppendRange(found, record)
		}
	}
	return found, nil
}

// skipGap skips offsets without records, as compaction and aborted transactions leave them. It returns the offset of
// the first record in [from, endOffset), or endOffset if there is none. If it fails or runs for longer than gapTime, it
// returns the offset that it has reached.
func (r *shareReader) skipGap(p broker.PartitionRef, from, endOffset uint64) uint64 {
	for began := r.now(); from < endOffset && r.now().Sub(began) < gapTime; {
		record := endOffset
		span := broker.Span{Partition: p, From: from, End: endOffset, Committed: r.committed, Bytes: gapBytes}
		next, err := r.caller.Batches(span, func(batches []batch.Framed) {
			for i := 0; i < len(batches) && record == endOffset; i++ {
				record = r.firstRecord(&batches[i], from, endOffset)
			}
		})
		if record < endOffset || err != nil || next == from {
			return min(record, next)
		}
		from = min(next, endOffset)
	}
	return from
}

// firstRecord returns the offset of a batch's first record in [startOffset, endOffset), or endOffset if there is none.
// If it cannot read the batch, it returns startOffset, so that the caller skips nothing.
func (r *shareReader) firstRecord(b *batch.Framed, startOffset, endOffset uint64) uint64 {
	found, err := offsetsWithRecords(r.caller, b, []share.Range{{First: startOffset, End: endOffset}})
	switch {
	case err != nil:
		return startOffset
	case len(found) == 0:
		return endOffset
	}
	// This deliberate bug is enabled only to test that the simulator detects it.
	if planted.Bug("gap ends too late") {
		return found[0].First + 1
	}
	return found[0].First
}
