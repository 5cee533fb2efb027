package batch

import (
	"encoding/binary"
	"fmt"
	"iter"
	"math"
)

// Row describes one record batch in the [Table] of contents of a log entry that holds several batches.
type Row struct {
	Partition uint32 // number of the partition that the batch belongs to
	Count     uint32 // number of offsets that the batch takes up in its partition
	Offset    uint64 // offset of the batch's first record in its partition
	Length    uint32 // length of the batch in bytes, from its attributes on
	Checksum  uint32 // CRC-32C (Castagnoli) of the batch
}

// GapPartition marks a [Row] that is a placeholder for batches that were removed from a log entry. No real partition
// has this number.
const GapPartition = math.MaxUint32

// IsGap reports whether the row is a placeholder for batches that the log cleaner has removed. In such a gap row, Count
// is the number of offsets that they occupied, and Offset, Length and Checksum are 0. Only [ParseCleaned] accepts gaps.
func (r Row) IsGap() bool { return r.Partition == GapPartition }

// rowBytes is the encoded length of a [Row]. A table consists of a 4-byte row count followed by the rows.
const rowBytes = 24

// MinTableBytes is the encoded length of the [Table] of contents of a log entry with a single batch.
const MinTableBytes = 4 + rowBytes

// maxOffset is the largest base offset that is accepted for a batch.
const maxOffset = 1 << 62

// TableBytes returns the encoded length of a log entry's [Table] of contents, which has one row for each batch.
func TableBytes(rows int) int { return 4 + rows*rowBytes }

// AppendTable encodes a log entry's [Table] of contents, and appends it to dst. The caller must then append the batches
// in the order of rows.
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

// Table is the encoded table of contents at the start of a log entry that holds several record batches. It has one
// [Row] for each batch, with its partition and checksum, so that a batch can be read and verified by itself. A Table
// points into the entry's bytes.
type Table []byte

// ParseTable returns the table of contents at the start of body, a log entry's payload. It checks that the table lists
// at least one batch and accounts for all of body, but does not read the batches. The error wraps [ErrMalformed].
func ParseTable(body []byte) (Table, error) { return parseTable(body, false) }

// ParseCleaned is like [ParseTable], but also accepts an entry from which the log cleaner has removed batches, leaving
// placeholder rows (see [Row.IsGap]). At least one batch must remain, and no two placeholders may be adjacent.
func ParseCleaned(body []byte) (Table, error) { return parseTable(body, true) }

// UncheckedTable returns the bytes at the start of body that claim to be its table, or nil if there are too few. It
// takes constant time. The caller must compare the result with the checksum of a table that has passed [ParseCleaned].
func UncheckedTable(body []byte) Table {
	if len(body) < MinTableBytes {
		return nil
	}
	rowCount := int(binary.LittleEndian.Uint32(body))
	if rowCount == 0 || rowCount > (len(body)-4)/rowBytes {
		return nil
	}
	return Table(body[:TableBytes(rowCount):TableBytes(rowCount)])
}

// parseTable validates and returns the table of contents of a log entry, which has a row for each batch. With
// allowGaps, it also accepts the placeholder rows that the log cleaner leaves for removed batches.
func parseTable(body []byte, allowGaps bool) (Table, error) {
	if len(body) < TableBytes(1) {
		return nil, fmt.Errorf("%w: %d bytes are too few for a table", ErrMalformed, len(body))
	}
	t := UncheckedTable(body)
	if t == nil {
		return nil, fmt.Errorf("%w: a table of %d rows in %d bytes",
			ErrMalformed, binary.LittleEndian.Uint32(body), len(body))
	}
	size := int64(len(t))
	offsetCount := uint64(0)
	afterGap := false
	for i := range t.Len() {
		r := t.Row(i)
		// A placeholder has only a count of offsets, and must not follow another one.
		if allowGaps && !afterGap && r.Count > 0 && r == (Row{Partition: GapPartition, Count: r.Count}) {
			offsetCount += uint64(r.Count)
			afterGap = true
			continue
		}
		afterGap = false
		if r.Count == 0 || r.Offset > maxOffset || r.Length < HeaderSize || r.IsGap() {
			return nil, fmt.Errorf("%w: row %d of the table: %d bytes with %d offsets from %d on",
				ErrMalformed, i, r.Length, r.Count, r.Offset)
		}
		size += int64(r.Length)
		offsetCount += uint64(r.Count)
	}
	onlyGaps := size == int64(len(t))
	if size != int64(len(body)) || offsetCount > MaxRecords || onlyGaps {
		return nil, fmt.Errorf("%w: a table of %d bytes with %d offsets, for a body of %d bytes",
			ErrMalformed, size, offsetCount, len(body))
	}
	return t, nil
}

// Len returns the number of rows, one for each batch. The division discards the table's 4-byte row count.
func (t Table) Len() int { return len(t) / rowBytes }

// Row decodes the i-th row, which describes one batch of the entry.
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

// Span returns the total number of offsets that the entry's batches occupy, including batches that were removed.
func (t Table) Span() (span uint32) {
	for i := range t.Len() {
		span += t.Row(i).Count
	}
	return span
}

// OffsetsBefore returns the number of offsets that the entry's batches occupy before the batch of a partition that
// begins at offset. found is false if the table has no such batch.
func (t Table) OffsetsBefore(partition uint32, offset uint64) (count uint64, found bool) {
	le := binary.LittleEndian
	for rows := t[min(4, len(t)):]; len(rows) >= rowBytes; rows = rows[rowBytes:] {
		if le.Uint32(rows) == partition && le.Uint64(rows[8:]) == offset {
			return count, true
		}
		count += uint64(le.Uint32(rows[4:]))
	}
	return 0, false
}

// Batches iterates over the rows and their encoded batches. body must be the bytes from which the table was parsed. For
// a row that stands for removed batches, the slice is empty.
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
