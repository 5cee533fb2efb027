package storage

import (
	"fmt"
	"runtime/debug"
	"unsafe"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// Filter returns r without the batches and records that keep rejects. It works in memory, and leaves the log unchanged.
// keep is called only for the batches of KindBatches entries. If keep changes nothing, Filter returns r. Otherwise the
// result is a copy in [FormatCleaned], the format that allows entries to be missing.
//
// Filter does not verify checksums, so r must come from a read in this process. The caller must still hold that read's
// lease, which keeps the bytes memory-mapped.
//
// If keep fails, the result has the entries before the one that was being filtered. The only other error is a
// *FaultError.
func (r RawEntries) Filter(keep KeepFunc) (out RawEntries, err error) {
	defer catchMmapFault("a segment", &err, debug.SetPanicOnFault(true))
	tables := tableFilter{keep: keep}
	seed := layout.NewSeed(r.Seed)
	out = RawEntries{Format: r.Format, Seed: r.Seed, NextOffset: r.NextOffset}
	copied := false
	for rest := r.Bytes; len(rest) > 0; {
		h, body, next := splitVerified(rest)
		changed := false
		if h.Kind == layout.KindBatches {
			if body, changed, err = tables.filter(&h, body); err != nil {
				out.NextOffset = h.Offset
				return out, err
			}
		}
		// out shares the bytes of r until the first change. Then it becomes a copy in the cleaned format, which has no
		// control entries.
		if changed && !copied {
			out.Bytes = withoutControl(out.Bytes, seed)
			out.Format = FormatCleaned
			copied = true
		}
		if copied {
			out.Bytes = appendRemaining(out.Bytes, &h, body, seed)
		} else {
			out.Bytes = r.Bytes[:len(r.Bytes)-len(next)]
		}
		rest = next
	}
	return out, nil
}

// splitVerified decodes the first of the encoded entries, which must already be verified, and returns the others in
// rest.
func splitVerified(entries []byte) (h layout.EntryHeader, body, rest []byte) {
	h = layout.DecodeEntryHeader(entries)
	return h, entries[layout.EntryHeaderSize:][:h.BodyLen], entries[layout.EntrySize(h.BodyLen):]
}

// withoutControl copies encoded log entries, leaving out the control (metadata) entries. The caller must have verified
// their checksums. seed is the initial CRC value for the entry headers of the copy.
func withoutControl(entries []byte, seed layout.Seed) (out []byte) {
	for len(entries) > 0 {
		h, body, rest := splitVerified(entries)
		out = appendRemaining(out, &h, body, seed)
		entries = rest
	}
	return out
}

// appendRemaining encodes a filtered entry and appends it to dst. Like cleaning, it drops control entries and entries
// of which nothing is left (body is nil).
func appendRemaining(dst []byte, h *layout.EntryHeader, body []byte, seed layout.Seed) []byte {
	if body == nil || h.Kind == layout.KindControl {
		return dst
	}
	h.BodyLen = uint32(len(body))
	start := len(dst)
	dst = append(dst, make([]byte, layout.EntrySize(h.BodyLen))...)
	h.Put(dst[start:], seed)
	copy(dst[start+layout.EntryHeaderSize:], body)
	return dst
}

// tableFilter applies a KeepFunc to the batches of a KindBatches entry, and rebuilds the table that lists them.
type tableFilter struct {
	keep KeepFunc

	// Buffers.
	rows    []batch.Row
	batches []byte
	body    []byte
}

// filter returns the body of an entry without the batches and records that f.keep rejects, or nil if no batch is left.
// It updates the body checksum in h. The result is valid until the next call.
func (f *tableFilter) filter(h *layout.EntryHeader, body []byte) (left []byte, changed bool, err error) {
	table, err := batch.ParseCleaned(body)
	if err != nil {
		return nil, false, err // impossible, because the checksum is correct
	}
	f.rows, f.batches = f.rows[:0], f.batches[:0]
	// The body is a table with one row for each batch, followed by the batches. A gap row stands for removed batches.
	unchangedEnd := len(table) // the batches before this position stay as they are
	for row, b := range table.Batches(body) {
		var left []byte
		if !row.IsGap() {
			original := row
			if left, err = f.applyKeep(h.Index, &row, b); err != nil {
				return nil, false, err
			}
			changed = changed || left == nil || row != original
		}
		f.addRow(row, left != nil)
		if changed {
			f.batches = append(f.batches, left...)
		} else {
			unchangedEnd += len(left)
		}
	}
	switch {
	case !changed:
		return body, false, nil
	case unchangedEnd == len(table) && len(f.batches) == 0:
		// All batches were removed.
		return nil, true, nil
	}
	// Assemble the new table, the unchanged leading batches, and what is left of the others.
	f.body = batch.AppendTable(f.body[:0], f.rows)
	h.BodyCRC = batch.Checksum(f.body)
	f.body = append(append(f.body, body[len(table):unchangedEnd]...), f.batches...)
	if len(f.body) > MaxEntryBytes {
		return nil, false, tooLarge(len(f.body), MaxEntryBytes)
	}
	return f.body, true, nil
}

// addRow adds a batch to the new batch table. A removed batch becomes a gap row, which only accounts for its offsets,
// and adjacent gap rows are merged.
func (f *tableFilter) addRow(row batch.Row, remains bool) {
	switch n := len(f.rows); {
	case remains:
		f.rows = append(f.rows, row)
	case n > 0 && f.rows[n-1].IsGap():
		f.rows[n-1].Count += row.Count
	default:
		f.rows = append(f.rows, batch.Row{Partition: batch.GapPartition, Count: row.Count})
	}
}

// applyKeep calls f.keep for a batch, and returns what is left of it, or nil. If the batch was rewritten, applyKeep
// validates it, and updates the length and the checksum in row.
func (f *tableFilter) applyKeep(index uint64, row *batch.Row, body []byte) ([]byte, error) {
	left, err := f.keep(index, *row, body)
	isBodyItself := len(left) == len(body) && unsafe.SliceData(left) == unsafe.SliceData(body)
	if err != nil || left == nil || isBodyItself {
		return left, err
	}
	h, err := batch.ParseHeader(left)
	if err == nil && int64(h.LastOffsetDelta)+1 != int64(row.Count) {
		err = fmt.Errorf("%w: the last offset delta is %d", batch.ErrMalformed, h.LastOffsetDelta)
	}
	if err == nil && len(left) > MaxEntryBytes {
		err = tooLarge(len(left), MaxEntryBytes)
	}
	if err != nil {
		return nil, fmt.Errorf("replace the batch of partition %d at offset %d: %w", row.Partition, row.Offset, err)
	}
	row.Length, row.Checksum = uint32(len(left)), batch.Checksum(left)
	return left, nil
}
