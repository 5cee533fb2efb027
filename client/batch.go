package client

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// Batch is an encoded batch of records. The server appends all of them or none.
type Batch struct {
	// Body is a Kafka record batch with magic 2, without a producer id, starting with its attributes. It has at most
	// [wire.MaxBatchBody] bytes. [EncodeBatch] creates one.
	Body []byte
	// Checksum is the CRC-32C (Castagnoli) of Body.
	Checksum uint32
}

// EncodeBatch encodes one or more records into a batch. It does not retain their slices. A Timestamp of 0 is replaced
// by the current time, and offsets are ignored. The batch stays uncompressed if codec would not make it smaller.
//
// The error is a [*wire.BatchSizeError], an error of [wire.CheckRecord], or wraps [batch.ErrTooLarge] or, for an
// unknown codec, [batch.ErrUnsupported].
func EncodeBatch(records []Record, codec batch.Codec) (Batch, error) {
	for i := range records {
		if err := wire.CheckRecord(records[i].Key, records[i].Value); err != nil {
			return Batch{}, err
		}
	}
	body, err := batch.AppendCompressed(nil, records, time.Now().UnixMilli(), codec)
	if err != nil {
		return Batch{}, err
	}
	if len(body) > wire.MaxBatchBody {
		return Batch{}, &wire.BatchSizeError{Size: len(body)}
	}
	return Batch{Body: body, Checksum: batch.Checksum(body)}, nil
}

// Receipt is the server's acknowledgement of an appended batch.
type Receipt struct {
	First uint64 // offset of the first record
	Count uint32 // number of offsets that the batch occupies
	Term  uint64 // Raft term (leader epoch) of the log entry that holds the batch
	// Copies is the number of disks that have the batch; 0 if the server does not wait for any disk.
	Copies uint32
	// Duplicate is true if the batch was in the log already.
	Duplicate bool
}

// AppendBatch appends a batch, like [Partition.Append]. The batch must not change until AppendBatch returns.
func (p *Partition) AppendBatch(ctx context.Context, b Batch) (Receipt, error) {
	return p.appendBatch(ctx, PartitionBatch{Partition: p, Batch: b})
}

// AppendBatchAt appends a batch only if the partition's end offset equals expectedEnd, like a compare-and-swap.
// Otherwise the error wraps a *wire.Error with code [wire.CodeOffsetMismatch].
//
// If you retry after [ErrMaybeApplied], a mismatch can also mean that the first attempt succeeded. To find out, read
// the partition from expectedEnd.
func (p *Partition) AppendBatchAt(ctx context.Context, expectedEnd uint64, b Batch) (Receipt, error) {
	return p.appendBatch(ctx, PartitionBatch{Partition: p, Batch: b, Conditional: true, End: expectedEnd})
}

func (p *Partition) appendBatch(ctx context.Context, b PartitionBatch) (Receipt, error) {
	receipts, err := p.client.appendBatches(ctx, errorContext{op: OpAppend, partition: p}, []PartitionBatch{b})
	if err != nil {
		return Receipt{}, err
	}
	return receipts[0], nil
}

// PartitionBatch is a batch together with the partition to which [Client.AppendAtomic] should append it.
type PartitionBatch struct {
	Partition *Partition
	Batch     Batch
	// If Conditional is set, nothing is appended unless the partition ends at offset End.
	Conditional bool
	End         uint64
}

// AppendAtomic appends batches to one or more partitions atomically: readers of the log see all of them or none. It
// returns a receipt for each batch, in the same order. One call takes up to [wire.MaxAppendBatches] batches, with up to
// [wire.MaxBatchBody] bytes in total. Conditions, retries and errors are as for [Partition.AppendBatchAt].
func (c *Client) AppendAtomic(ctx context.Context, batches ...PartitionBatch) ([]Receipt, error) {
	return c.appendBatches(ctx, errorContext{op: OpAppend}, batches)
}

// appendBatches sends batches to the leader in one atomic request, and returns a receipt for each.
func (c *Client) appendBatches(ctx context.Context, s errorContext, batches []PartitionBatch) ([]Receipt, error) {
	r, parse, err := atomicRequest(s, batches)
	if err != nil {
		return nil, newOpError(s, c.LeaderAddress(), ErrNotApplied, err)
	}
	receipts, err := doRequest(ctx, c.leaderLink, r, parse)
	observeEnds(batches, receipts)
	return receipts, err
}

// observeEnds updates the client's cached end offsets of the partitions after an append. receipts[i] is the server's
// acknowledgement of batches[i].
func observeEnds(batches []PartitionBatch, receipts []Receipt) {
	for i, r := range receipts {
		batches[i].Partition.observeEnd(r.First + uint64(r.Count))
	}
}

// atomicRequest builds a request that appends all batches or none, and returns it with a parser for its response.
// s describes the request in error messages.
func atomicRequest(s errorContext, batches []PartitionBatch) (*request, func([]byte) ([]Receipt, error), error) {
	m := wire.BatchAppendRequest{Batches: make([]wire.AppendBatch, len(batches))}
	counts := make([]int, len(batches))
	for i, b := range batches {
		m.Batches[i] = wire.AppendBatch{
			Partition: b.Partition.number, Conditional: b.Conditional, Checksum: b.Batch.Checksum, Body: b.Batch.Body,
		}
		if b.Conditional {
			m.Batches[i].EndOffset = b.End
		}
		if h, err := batch.ParseHeader(b.Batch.Body); err == nil { // the server refuses a body without a header
			counts[i] = int(h.Count)
		}
	}
	r, err := batchRequest(s, m)
	return r, parseReceipts(counts), err
}

// batchRequest checks m against the limits on the number and total size of batches, and returns a request for it.
func batchRequest(s errorContext, m wire.BatchAppendRequest) (*request, error) {
	if n := len(m.Batches); n == 0 || n > wire.MaxAppendBatches {
		return nil, fmt.Errorf("%d batches: must be 1 to %d", n, wire.MaxAppendBatches)
	}
	bytes := 0
	for i := range m.Batches {
		bytes += len(m.Batches[i].Body)
	}
	if bytes > wire.MaxBatchBody {
		return nil, &wire.BatchSizeError{Size: bytes}
	}
	r := &request{errorContext: s, responseType: wire.TypeBatchAppendResponse, size: m.Size(), encode: m.AppendTo}
	return r, nil
}

// parseReceipts returns a parser for the response to an append in which batch i had counts[i] records. The parser
// rejects a response that does not match these counts.
func parseReceipts(counts []int) func([]byte) ([]Receipt, error) {
	return func(payload []byte) ([]Receipt, error) {
		m, err := wire.Parse[wire.BatchAppendResponse](payload)
		if err == nil && len(m.Batches) != len(counts) {
			err = fmt.Errorf("response is for %d batches, but the request has %d", len(m.Batches), len(counts))
		}
		if err != nil {
			return nil, err
		}
		receipts := make([]Receipt, len(counts))
		for i, b := range m.Batches {
			offsetsOverflow := b.First > math.MaxUint64-uint64(b.Count)
			if int64(b.Count) != int64(counts[i]) || offsetsOverflow {
				return nil, fmt.Errorf("receipt is for %d records, but the batch has %d (first offset %d)",
					b.Count, counts[i], b.First)
			}
			receipts[i] = Receipt{
				First:     b.First,
				Count:     b.Count,
				Term:      m.Term,
				Copies:    m.Copies,
				Duplicate: b.Duplicate,
			}
		}
		return receipts, nil
	}
}
