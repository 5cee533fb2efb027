package layout

import (
	"encoding/binary"
	"errors"
	"unsafe"

	"github.com/zue-log/zue/storage/batch"
)

// Sizes, in bytes, of the parts of a partition index, the file that locates each partition's batches in a segment.
const (
	PartitionsHeaderSize = 60
	TermStartSize        = 12 // says where a raft term begins
	FenceSize            = 16 // the first key and the checksum of a block of rows
	PartitionRowSize     = 32 // locates one batch
)

// BlockRows is the number of rows in one checksummed block of a partition index. See [Fence].
const BlockRows = 64

var partitionsMagic = magic("ZUEPART\n")

// PartitionsHeader is the header of a partition index, the file that locates each partition's batches in a segment.
// Three lists follow it: where each raft term begins ([TermStart]), the first key and checksum of each block of rows
// ([Fence]), and the rows themselves, one for each batch, sorted by partition and offset ([PartitionRow]).
type PartitionsHeader struct {
	Preamble           // its checksum covers the starts of terms, too
	Count     uint32   // number of rows
	Seed      uint32   // the segment's checksum seed, which ties the index to that segment
	EndLogPos Position // the log position after the segment's last entry
	Terms     uint32   // number of TermStart values
}

// TermStart records the file position at which the batches of a Raft term begin in a segment.
type TermStart struct {
	FilePos uint32 // in the segment
	Term    uint64
}

// Fence holds the first key and the checksum of a block of BlockRows rows in a partition index, so that a search can
// find and verify one block without reading the others.
type Fence struct {
	Partition uint32 // of the first row
	Checksum  uint32 // CRC-32C of the rows
	Offset    uint64 // of the first row
}

// PartitionRow locates a batch in a segment.
type PartitionRow struct {
	Partition  uint32
	Length     uint32 // in bytes
	BaseOffset uint64 // of the first record, in the partition
	FilePos    uint32 // in the segment
	Checksum   uint32 // CRC-32C
	MaxTime    int64  // no record of the batch has a greater timestamp
}

// Partitions holds the sections of the index file that locates each partition's batches in a segment.
type Partitions struct {
	Terms []TermStart // where each Raft term begins in the segment
	// Rows has one row for each batch. Fences has the first key and the checksum of each block of rows. Both are still
	// encoded, and not verified.
	Fences, Rows []byte
}

// ErrBadPartitionIndex says that a partition index cannot be used.
var ErrBadPartitionIndex = errors.New("partition index is not valid")

// Encode returns the beginning of a partition index file, after which the caller writes rows. Each row locates one
// batch. The result has three parts: the header, the file positions at which Raft terms begin, and a [Fence] for each
// block of rows. A fence holds the block's first partition and offset, and its checksum. Encode computes h.Count and
// h.Terms itself.
func (h PartitionsHeader) Encode(terms []TermStart, rows []byte) []byte {
	h.Count, h.Terms = uint32(len(rows)/PartitionRowSize), uint32(len(terms))
	b, _ := binary.Append(make([]byte, PartitionsHeaderSize), le, terms) // fails only for other types
	encode(b, &h, &h.Preamble, partitionsMagic)
	for len(rows) > 0 {
		block := rows[:min(len(rows), BlockRows*PartitionRowSize)]
		first := ParsePartitionRow(block)
		b = le.AppendUint32(b, first.Partition)
		b = le.AppendUint32(b, batch.Checksum(block))
		b = le.AppendUint64(b, first.BaseOffset)
		rows = rows[len(block):]
	}
	return b
}

// ParsePartitions splits a partition index file into its sections. It reads and verifies only the header and p.Terms.
func ParsePartitions(b []byte) (h PartitionsHeader, p Partitions, err error) {
	if _, err := binary.Decode(b, le, &h); err != nil {
		return h, p, ErrBadPartitionIndex
	}
	// The file has the header, the start of each Raft term, the fences, and a row for each batch. There is a fence for
	// each block of BlockRows rows, with its first key and checksum. Compute where the last two sections begin.
	fencesPos := PartitionsHeaderSize + int64(h.Terms)*TermStartSize
	blockCount := (int64(h.Count) + BlockRows - 1) / BlockRows
	rowsPos := fencesPos + blockCount*FenceSize
	if rowsPos+int64(h.Count)*PartitionRowSize != int64(len(b)) {
		return h, p, ErrBadPartitionIndex
	}
	if err := h.check(b[:fencesPos], partitionsMagic, "partition index", ErrBadPartitionIndex); err != nil {
		return h, p, err
	}
	p = Partitions{Terms: make([]TermStart, h.Terms), Fences: b[fencesPos:rowsPos], Rows: b[rowsPos:]}
	_, err = binary.Decode(b[PartitionsHeaderSize:], le, p.Terms)
	return h, p, err
}

// ParseFence decodes the [Fence] at the start of b: the first key and the checksum of one block of a partition index.
func ParseFence(b []byte) Fence {
	b = b[:FenceSize]
	return Fence{Partition: le.Uint32(b), Checksum: le.Uint32(b[4:]), Offset: le.Uint64(b[8:])}
}

// AppendTo appends the encoded row to dst.
func (r *PartitionRow) AppendTo(dst []byte) []byte {
	dst = le.AppendUint32(dst, r.Partition)
	dst = le.AppendUint32(dst, r.Length)
	dst = le.AppendUint64(dst, r.BaseOffset)
	dst = le.AppendUint32(dst, r.FilePos)
	dst = le.AppendUint32(dst, r.Checksum)
	return le.AppendUint64(dst, uint64(r.MaxTime))
}

// ParsePartitionRow decodes the row at the start of b.
func ParsePartitionRow(b []byte) (r PartitionRow) {
	b = b[:PartitionRowSize]
	r.Partition = le.Uint32(b)
	r.Length = le.Uint32(b[unsafe.Offsetof(r.Length):])
	r.BaseOffset = le.Uint64(b[unsafe.Offsetof(r.BaseOffset):])
	r.FilePos = le.Uint32(b[unsafe.Offsetof(r.FilePos):])
	r.Checksum = le.Uint32(b[unsafe.Offsetof(r.Checksum):])
	r.MaxTime = int64(le.Uint64(b[unsafe.Offsetof(r.MaxTime):]))
	return r
}

// ParsePartitionKey decodes only the fields of the row at the start of b by which rows are sorted.
func ParsePartitionKey(b []byte) (partition uint32, offset uint64) {
	return le.Uint32(b), le.Uint64(b[unsafe.Offsetof(PartitionRow{}.BaseOffset):])
}
