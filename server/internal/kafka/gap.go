package kafka

import (
	"math"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage/batch"
)

// A fetch that finds only removed or aborted records gets a transaction marker, which moves the consumer past this gap. An empty
// batch alone would not do: it crashes some clients, and others ignore it. docs/internals/gaps.md has the design.

// hidesMarkers reports whether the sender of a fetch is sure to keep a transaction marker from its application. The clients that take
// a marker for a record use at most version 10. Below that version, only clients that know transactions ask for read_committed.
func hidesMarkers(r *kmsg.FetchRequest) bool {
	if r.Version >= 10 {
		return r.Version > 10
	}
	return r.IsolationLevel != 0
}

// gapBatches returns the batches that move a consumer from p.Offset to p.Next, between which there are no records.
func (e *fetchEncoder) gapBatches(p *broker.Fetched) []byte {
	last := int64(p.Next) - 1
	epoch := e.caller.EpochAt(p.Ref, uint64(last))
	if e.hidesMarkers {
		return appendBatch(nil, last, epoch, abortMarker(0))
	}
	// A fetch can begin in the middle of a batch, so consumers skip the records before their offset. The marker hides there, and
	// its batch extends over the gap like a batch whose last records were compacted.
	first := int64(p.Offset) - 1
	delta := min(last-first, math.MaxInt32-1)
	batches := appendBatch(nil, first, epoch, abortMarker(int32(delta)))
	if first+delta < last { // an import can leave a longer gap than one batch can span
		batches = appendBatch(batches, last, epoch, batch.Empty())
	}
	return batches
}

func appendBatch(dst []byte, offset int64, epoch int32, body []byte) []byte {
	dst = batch.AppendFrameInEpoch(dst, uint64(offset), epoch, batch.Checksum(body), len(body))
	return append(dst, body...)
}

// abortMarker returns the body of a control batch that aborts the transaction of no producer. Its record has its first offset.
func abortMarker(lastOffsetDelta int32) []byte {
	const transactionalControl = 0x30
	record := kmsg.Record{Length: 16, Key: make([]byte, 4), Value: make([]byte, 6)} // versions, type and coordinator epoch are 0
	marker := kmsg.RecordBatch{
		Attributes: transactionalControl, FirstTimestamp: -1, MaxTimestamp: -1, ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1,
		LastOffsetDelta: lastOffsetDelta, NumRecords: 1, Records: record.AppendTo(nil),
	}
	return marker.AppendTo(nil)[batch.FrameSize:]
}
