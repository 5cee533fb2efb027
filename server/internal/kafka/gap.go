package kafka

import (
	"math"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage/batch"
)

// A fetch that finds only removed or aborted records gets a transaction marker, which moves the consumer past this gap.
// An empty batch alone would not do: it crashes some clients, and others ignore it. docs/internals/gaps.md has the
// design.

// hidesMarkers reports whether the client that sent r is certain to filter out transaction markers. Some older clients
// deliver them to the application as records instead.
func hidesMarkers(r *kmsg.FetchRequest) bool {
	switch {
	case r.Version > 10:
		return true
	case r.Version == 10: // some clients with this version deliver markers at either isolation level
		return false
	}
	// An older client that asks for read_committed understands transactions.
	return r.IsolationLevel != 0
}

// gapBatches returns synthetic batches with an abort marker that advance a consumer from p.Offset to p.Next. It is used
// when all records in that range were removed or aborted, so that the consumer still reaches the partition's end.
func (e *fetchEncoder) gapBatches(p *broker.Fetched) []byte {
	last := int64(p.Next) - 1
	epoch := e.caller.EpochAt(p.Ref, uint64(last))
	if e.hidesMarkers {
		return appendBatch(nil, last, epoch, abortMarker(0))
	}
	// This client might deliver the marker as a record. So put the marker just before the fetch offset, where consumers
	// skip records, and let its batch span the removed offsets like a compacted batch.
	first := int64(p.Offset) - 1
	delta := min(last-first, math.MaxInt32-1)
	batches := appendBatch(nil, first, epoch, abortMarker(int32(delta)))
	if first+delta < last { // an import can leave a longer gap than one batch can span
		batches = appendBatch(batches, last, epoch, batch.Empty())
	}
	return batches
}

// appendBatch appends a complete record batch to dst: base offset, length, leader epoch, magic and CRC, followed by
// body.
func appendBatch(dst []byte, offset int64, epoch int32, body []byte) []byte {
	dst = batch.AppendFrameInEpoch(dst, uint64(offset), epoch, batch.Checksum(body), len(body))
	return append(dst, body...)
}

// abortMarker returns a control batch, without the header fields up to the CRC, that holds an abort marker for producer
// id -1. It aborts nothing, and only advances a consumer's position. The marker is at the batch's base offset, and the
// batch spans lastOffsetDelta further offsets.
func abortMarker(lastOffsetDelta int32) []byte {
	const transactionalControl = 0x30
	// The marker's versions, type (abort) and coordinator epoch are all 0.
	record := kmsg.Record{Length: 16, Key: make([]byte, 4), Value: make([]byte, 6)}
	marker := kmsg.RecordBatch{
		Attributes:      transactionalControl,
		FirstTimestamp:  -1,
		MaxTimestamp:    -1,
		ProducerID:      -1,
		ProducerEpoch:   -1,
		FirstSequence:   -1,
		LastOffsetDelta: lastOffsetDelta, NumRecords: 1, Records: record.AppendTo(nil),
	}
	return marker.AppendTo(nil)[batch.FrameSize:]
}
