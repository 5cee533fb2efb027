package batch

import (
	"encoding/binary"
	"fmt"
	"iter"
	"math"
)

// Row describes one batch in a body with a [Table].
type Row struct {
	Partition uint32 // number of the partition that the batch belongs to
	Count     uint32 // number of offsets that the batch takes up in its partition
	Offset    uint64 // offset of the batch's first record in its partition
	Length    uint32 // length of the batch in bytes, from its attributes on
	Checksum  uint32 // CRC-32C (Castagnoli) of the batch
}

// GapPartition is the partition number of a gap row. No partition has this number.
const GapPartition = math.MaxUint32

// IsGap reports whether the row is a gap row: it stands for batches that were removed. Count is the sum of their
// counts, and all other fields are 0. Only [ParseCleaned] accepts gap rows.
func (r Row) IsGap() bool { return r.Partition == GapPartition }

// rowBytes is the length of an encoded row. The rows follow their number, which has 4 bytes.
const rowBytes = 24

// MinTableBytes is the length in bytes of a table with one row.
const MinTableBytes = 4 + rowBytes

// maxOffset is the maximum of an offset.
const maxOffset = 1 << 62

// TableBytes returns the length in bytes of a table with this number of rows.
func TableBytes(rows int) int { return 4 + rows*rowBytes }

// AppendTable appends the table of a body whose batches follow in the order of rows.
func AppendTable(dst []byte, rows []Row) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(rows)))
	for _, r := range rows {
		dst = binary.LittleEndian.AppendUint32(dst, r.Partition)
		dst = binary.LittleEndian.AppendUint32(dst, r.Count)
		dst = binary.LittleEndian.AppendUint64(dst, r.Offset)
		dst = binary.LittleEndian.AppendUint32(dst, r.Length)
		dst = binary.LittleEndian.AppendUint32(dst, r.Checksum)
	}
	return dst
}

// Table is the encoded table at the start of a body with several batches. It says to which partition each batch
// belongs, and has the checksum of each, so that a batch can be read and verified alone. The table points into the
// body.
type Table []byte

// ParseTable returns the table of a body. An error wraps [ErrMalformed]. A table without an error matches the length of
// the body, and has at least one row. ParseTable does not read the batches.
func ParseTable(body []byte) (Table, error) { return parseTable(body, false) }

// ParseCleaned is like [ParseTable], but the table may have gap rows, as in an entry from which batches were removed.
// At least one batch remains, and no gap row follows another one.
func ParseCleaned(body []byte) (Table, error) { return parseTable(body, true) }

func parseTable(body []byte, gaps bool) (Table, error) {
	if len(body) < TableBytes(1) {
		return nil, fmt.Errorf("%w: %d bytes are too few for a table", ErrMalformed, len(body))
	}
	n := int(binary.LittleEndian.Uint32(body))
	if n == 0 || n > (len(body)-4)/rowBytes {
		return nil, fmt.Errorf("%w: a table of %d rows in %d bytes", ErrMalformed, n, len(body))
	}
	t := Table(body[:TableBytes(n):TableBytes(n)])
	size, span, gap := int64(len(t)), uint64(0), false
	for i := range n {
		r := t.Row(i)
		if gaps && !gap && r.Count > 0 && r == (Row{Partition: GapPartition, Count: r.Count}) {
			span, gap = span+uint64(r.Count), true
			continue
		}
		gap = false
		if r.Count == 0 || r.Offset > maxOffset || r.Length < HeaderSize || r.IsGap() {
			return nil, fmt.Errorf("%w: row %d of the table: %d bytes with %d offsets from %d on", ErrMalformed, i, r.Length, r.Count, r.Offset)
		}
		size += int64(r.Length)
		span += uint64(r.Count)
	}
	if size != int64(len(body)) || span > MaxRecords || size == int64(len(t)) {
		return nil, fmt.Errorf("%w: a table of %d bytes with %d offsets, for a body of %d bytes", ErrMalformed, size, span, len(body))
	}
	return t, nil
}

// Len returns the number of rows.
func (t Table) Len() int { return len(t) / rowBytes }

// Row returns a row.
func (t Table) Row(i int) Row {
	b := t[4+i*rowBytes:][:rowBytes]
	return Row{
		Partition: binary.LittleEndian.Uint32(b),
		Count:     binary.LittleEndian.Uint32(b[4:]),
		Offset:    binary.LittleEndian.Uint64(b[8:]),
		Length:    binary.LittleEndian.Uint32(b[16:]),
		Checksum:  binary.LittleEndian.Uint32(b[20:]),
	}
}

// Span returns the number of offsets of all batches together.
func (t Table) Span() (span uint32) {
	for i := range t.Len() {
		span += t.Row(i).Count
	}
	return span
}

// Batches returns the row and the bytes of each batch in body, which must be the body that ParseTable or ParseCleaned
// was given. For a gap row, there are no bytes.
func (t Table) Batches(body []byte) iter.Seq2[Row, []byte] {
	return func(yield func(Row, []byte) bool) {
		at := len(t)
		for i := range t.Len() {
			r := t.Row(i)
			end := at + int(r.Length)
			if !yield(r, body[at:end:end]) {
				return
			}
			at = end
		}
	}
}
