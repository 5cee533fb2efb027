package wire

import (
	"fmt"
	"slices"
)

// ImportRequest atomically appends batches that were copied from another system, such as Kafka, and preserves their
// offsets. Only an administrator may send it, and only for topics that are being imported. The response is a
// [BatchAppendResponse] or an [Error].
type ImportRequest struct {
	// Batches has 1 to [MaxAppendBatches] batches, with [MaxBatchBody] bytes together. A partition may have several, in
	// order.
	Batches []ImportBatch
}

// ImportBatch is a batch of an [ImportRequest].
type ImportBatch struct {
	Partition uint32
	// EndOffset is the end that the partition must have before this batch. Otherwise the code is [CodeOffsetMismatch].
	EndOffset uint64
	// Offset is the batch's first offset, from EndOffset to 2^52. The offsets in between become a gap.
	Offset uint64
	// Checksum is the CRC-32C (Castagnoli) of Body.
	Checksum uint32
	// Body is a Kafka record batch of magic 2, from its attributes on. It may have gaps, or one offset and no record.
	// It must not be a control batch. The server removes its producer and its transactional bit.
	Body []byte
}

// importBatchFixed is the encoded size of an ImportBatch without its body.
const importBatchFixed = 4 + 8 + 8 + 4 + lengthSize

// bodyBytes returns the total length of the batches' bodies.
func (m ImportRequest) bodyBytes() (n int) {
	for i := range m.Batches {
		n += len(m.Batches[i].Body)
	}
	return n
}

// Size returns the size of the frame in bytes, length field included.
func (m ImportRequest) Size() int {
	return HeaderSize + typeSize + batchAppendFixed + len(m.Batches)*importBatchFixed + m.bodyBytes()
}

// AppendTo appends the frame to dst and returns the longer slice. If the bodies do not fit in a frame, it returns dst
// unchanged and a [*BatchSizeError].
func (m ImportRequest) AppendTo(dst []byte) ([]byte, error) {
	if n := m.bodyBytes(); n > MaxBatchBody {
		return dst, &BatchSizeError{Size: n}
	}
	return appendFrame(slices.Grow(dst, m.Size()), &m), nil
}

// importRequest encodes or parses the payload of an [ImportRequest].
func (c *codec) importRequest(m *ImportRequest) {
	for i := range list(c, &m.Batches, "batches", 1, MaxAppendBatches, importBatchFixed) {
		b := &m.Batches[i]
		c.partition(&b.Partition)
		c.uint64(&b.EndOffset, "end offset")
		c.uint64(&b.Offset, "offset")
		c.uint32(&b.Checksum, "checksum")
		c.bytes(&b.Body, "body", MaxBatchBody, notNull)
		if b.Offset < b.EndOffset {
			c.fail(fmt.Sprintf("offset %d: must be at least the end offset %d", b.Offset, b.EndOffset))
		}
	}
	if n := m.bodyBytes(); n > MaxBatchBody {
		c.fail(fmt.Sprintf("bodies of %d bytes: must have at most %d", n, MaxBatchBody))
	}
}
