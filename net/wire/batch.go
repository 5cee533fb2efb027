package wire

import (
	"fmt"
	"slices"
)

const (
	// MaxBatchBody is the maximum length of all [AppendBatch.Body] of a request together, in bytes.
	MaxBatchBody = MaxFrame

	// MaxAppendBatches is the maximum number of batches in a [BatchAppendRequest].
	MaxAppendBatches = 1000
)

// BatchAppendRequest appends encoded batches of records, all or none. The response is a [BatchAppendResponse] or an
// [Error].
type BatchAppendRequest struct {
	// Batches has 1 to [MaxAppendBatches] batches.
	Batches []AppendBatch
}

// AppendBatch is a batch of records for one partition.
type AppendBatch struct {
	Partition uint32
	// If Conditional is set, the server appends the batches only if EndOffset is the end offset of the partition, and
	// otherwise responds with [CodeOffsetMismatch].
	Conditional bool
	EndOffset   uint64 // 0 unless Conditional
	// Checksum is the CRC-32C (Castagnoli) of Body.
	Checksum uint32
	// Body is a Kafka record batch of magic 2, from its attributes on. [MaxBatchBody] limits its length.
	Body []byte
}

// BatchAppendResponse reports that batches are in the log. The server's settings decide how durable they are.
type BatchAppendResponse struct {
	Term uint64 // the Raft term in which the batches were appended
	// Copies is the number of disks that have the batches; 0 if the server responds before it has synced.
	Copies uint32
	// Batches has an element for each batch of the request, in the same order.
	Batches []AppendedBatch
}

// AppendedBatch describes a batch that is in the log.
type AppendedBatch struct {
	First uint64 // the offset of the batch's first record in its partition
	Count uint32 // the number of its offsets
	// Duplicate reports that the batch was already in the log, because a producer has retried it.
	Duplicate bool
}

// PartitionAppendRequest appends a single record to a partition, which it identifies by its cluster-wide number. The
// response is an [AppendResponse] or an [Error].
type PartitionAppendRequest struct {
	Partition uint32
	// Key and Value are like those of an [AppendRequest].
	Key, Value []byte
}

// PartitionReadRequest asks for a record of a partition. The response is a [ReadResponse] or an [Error].
type PartitionReadRequest struct {
	Partition uint32
	Offset    uint64
}

// The encoded sizes, in bytes, of the fixed-length fields of append messages and of their list elements.
const (
	batchAppendFixed     = countSize
	appendBatchFixed     = 4 + 1 + 8 + 4 + lengthSize
	appendedBatchFixed   = 8 + 4 + 1
	partitionAppendFixed = 4
)

// BatchSizeError reports batches that do not fit in a frame.
type BatchSizeError struct {
	Size int // length of all bodies together, greater than [MaxBatchBody]
}

// Error implements error.
func (e *BatchSizeError) Error() string {
	return fmt.Sprintf("batch of %d bytes does not fit in a frame: must have at most %d", e.Size, MaxBatchBody)
}

// bodyBytes returns the total length of the batches' bodies.
func (m BatchAppendRequest) bodyBytes() (n int) {
	for i := range m.Batches {
		n += len(m.Batches[i].Body)
	}
	return n
}

// Size returns the size of the frame in bytes, length field included.
func (m BatchAppendRequest) Size() int {
	return HeaderSize + typeSize + batchAppendFixed + len(m.Batches)*appendBatchFixed + m.bodyBytes()
}

// AppendTo appends the frame to dst and returns the longer slice. If the bodies do not fit in a frame, it returns dst
// unchanged and a [*BatchSizeError].
func (m BatchAppendRequest) AppendTo(dst []byte) ([]byte, error) {
	if n := m.bodyBytes(); n > MaxBatchBody {
		return dst, &BatchSizeError{Size: n}
	}
	return appendFrame(slices.Grow(dst, m.Size()), &m), nil
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m BatchAppendResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// Size returns the size of the frame in bytes, length field included. The record must fit in a frame.
func (m PartitionAppendRequest) Size() int {
	return partitionAppendFixed + AppendRequest{m.Key, m.Value}.Size()
}

// AppendTo appends the frame to dst and returns the longer slice. If the record has more than [MaxRecord] bytes, it
// returns dst unchanged and a [*RecordSizeError].
func (m PartitionAppendRequest) AppendTo(dst []byte) ([]byte, error) {
	if err := CheckRecord(m.Key, m.Value); err != nil {
		return dst, err
	}
	return appendFrame(slices.Grow(dst, m.Size()), &m), nil
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m PartitionReadRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// appendBatch encodes or parses one batch of a [BatchAppendRequest].
func (c *codec) appendBatch(b *AppendBatch) {
	c.partition(&b.Partition)
	c.bool(&b.Conditional, "conditional")
	c.uint64(&b.EndOffset, "end offset")
	c.uint32(&b.Checksum, "checksum")
	c.bytes(&b.Body, "body", MaxBatchBody, notNull)
	if !b.Conditional && b.EndOffset != 0 {
		c.fail("end offset without a condition")
	}
}
