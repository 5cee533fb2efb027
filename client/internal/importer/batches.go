package importer

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// In every version of Kafka's message format, the offset and length fields end at byte lengthEnd, and the magic
	// (version) byte is at magicAt.
	lengthEnd, magicAt = 12, 16
	// rebuiltBytes is the approximate size at which a batch that has to be re-encoded is split.
	rebuiltBytes = 1 << 20
)

var decompressor = kgo.DefaultDecompressor()

// committedBatches returns the batches of a Kafka fetch response, without aborted records, transaction markers and
// records before fromOffset. It also returns the offset for the next fetch. The batches may share memory with the
// response.
func committedBatches(response *fetched, fromOffset int64) (batches []batch.Framed, next int64, err error) {
	next = fromOffset
	transactions := newAborts(response.AbortedTransactions)
	for rest := response.RecordBatches; len(rest) > magicAt; {
		// A batch begins with its offset (8 bytes) and the length of the rest (4 bytes).
		size := lengthEnd + int(binary.BigEndian.Uint32(rest[lengthEnd-4:]))
		if size > len(rest) { // the limit of the fetch has cut it off
			break
		}
		if size <= magicAt {
			return nil, 0, fmt.Errorf("the batch after offset %d has %d bytes: %w", next, size, batch.ErrMalformed)
		}
		found, end, err := convert(rest[:size], next, &transactions)
		if err != nil {
			return nil, 0, fmt.Errorf("the batch at offset %d: %w", binary.BigEndian.Uint64(rest), err)
		}
		batches = append(batches, found...)
		next = max(next, end)
		rest = rest[size:]
	}
	return batches, next, nil
}

// convert turns one Kafka batch into the batches to append to Zue, and also returns the offset after the batch.
// Most batches are returned unchanged. Aborted, control and empty batches yield nothing. A batch is re-encoded if it
// has an old format, is too large, or has records before fromOffset, which are dropped.
func convert(raw []byte, fromOffset int64, transactions *aborts) (batches []batch.Framed, end int64, err error) {
	if raw[magicAt] < 2 { // from before Kafka 0.11
		return rebuild(raw, fromOffset)
	}
	b, _, err := batch.ParseFrame(raw)
	if err != nil {
		return nil, 0, err
	}
	if batch.Checksum(b.Body) != b.Checksum { // Zue would not notice it in a batch that is left out
		return nil, 0, fmt.Errorf("%w: wrong checksum", batch.ErrMalformed)
	}
	h, err := batch.ParseHeader(b.Body)
	if err != nil {
		return nil, 0, err
	}
	end = int64(b.Offset) + int64(h.LastOffsetDelta) + 1
	abortedOrMarker := transactions.shouldSkip(&h, batch.Control(b.Body), end)
	switch {
	case abortedOrMarker, h.Count == 0, end <= fromOffset:
		return nil, end, nil
	case int64(b.Offset) < fromOffset || len(b.Body) > wire.MaxBatchBody:
		batches, _, err = rebuild(raw, fromOffset)
		return batches, end, err
	}
	return []batch.Framed{b}, end, nil
}

// aborts tracks aborted transactions while the batches of a fetch response are read, as Kafka's consumers do (KIP-98).
type aborts struct {
	upcoming         []kmsg.FetchResponseTopicPartitionAbortedTransaction // not reached yet, sorted by first offset
	abortedProducers map[int64]bool                                       // their current transaction is aborted
}

func newAborts(listed []kmsg.FetchResponseTopicPartitionAbortedTransaction) aborts {
	slices.SortFunc(listed, func(a, b kmsg.FetchResponseTopicPartitionAbortedTransaction) int {
		return cmp.Compare(a.FirstOffset, b.FirstOffset)
	})
	return aborts{listed, map[int64]bool{}}
}

// shouldSkip reports whether a batch must be skipped because it is aborted or a transaction marker. end is the offset
// after the batch. It must be called for every batch, in order.
func (a *aborts) shouldSkip(h *batch.Header, marker bool, end int64) bool {
	// From the first offset of an aborted transaction, its producer's batches are aborted up to the next marker.
	for len(a.upcoming) > 0 && a.upcoming[0].FirstOffset < end {
		a.abortedProducers[a.upcoming[0].ProducerID] = true
		a.upcoming = a.upcoming[1:]
	}
	if marker {
		delete(a.abortedProducers, h.ProducerID)
	}
	return marker || h.Transactional() && a.abortedProducers[h.ProducerID]
}

// rebuild re-encodes a Kafka batch that Zue cannot store as it is, because it has an old format, is too large, or
// begins before fromOffset. It starts a new batch at each gap in the offsets and after about rebuiltBytes, and keeps
// the compression codec. It also returns the offset after the original batch.
func rebuild(raw []byte, fromOffset int64) (batches []batch.Framed, end int64, err error) {
	options := kgo.ProcessFetchPartitionOpts{Offset: fromOffset}
	decoded, end := kgo.ProcessFetchPartition(options, &fetched{RecordBatches: raw}, decompressor, nil)
	if decoded.Err != nil {
		return nil, 0, decoded.Err
	}
	for rest := decoded.Records; len(rest) > 0; {
		attributes := rest[0].Attrs
		records := recordsForOneBatch(rest)
		body, err := batch.AppendCompressed(nil, records, 0, batch.Codec(attributes.CompressionType()))
		if err != nil {
			return nil, 0, err
		}
		if len(body) > wire.MaxBatchBody {
			return nil, 0, fmt.Errorf("%w: the record at offset %d needs %d bytes, but Zue accepts %d",
				batch.ErrTooLarge, records[0].Offset, len(body), wire.MaxBatchBody)
		}
		if attributes.TimestampType() == 1 { // LogAppendTime
			batch.MarkAppendTime(body)
		}
		batches = append(batches, batch.Framed{Offset: records[0].Offset, Checksum: batch.Checksum(body), Body: body})
		rest = rest[len(records):]
	}
	return batches, end, nil
}

// recordsForOneBatch converts as many leading records as belong into one batch: at least one, and then up to the first
// gap in the offsets or to about rebuiltBytes.
func recordsForOneBatch(fetched []*kgo.Record) []batch.Record {
	records := []batch.Record{recordOf(fetched[0])}
	size := 0
	for _, r := range fetched[1:] {
		record := recordOf(r)
		size += batch.Size([]batch.Record{record}, 0)
		afterGap := record.Offset != records[0].Offset+uint64(len(records))
		if size > rebuiltBytes || afterGap {
			break
		}
		records = append(records, record)
	}
	return records
}

func recordOf(r *kgo.Record) batch.Record {
	record := batch.Record{Offset: uint64(r.Offset), Timestamp: r.Timestamp.UnixMilli(), Key: r.Key, Value: r.Value}
	if r.Attrs.TimestampType() < 0 { // from before Kafka 0.10
		record.Timestamp = -1
	}
	for _, h := range r.Headers {
		record.Headers = append(record.Headers, batch.RecordHeader{Key: []byte(h.Key), Value: h.Value})
	}
	return record
}
