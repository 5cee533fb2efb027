package storage

import (
	"fmt"
	"runtime/debug"
	"unsafe"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// Filter returns the entries as [Log.Clean] would leave them, but asks keep only about the batches of entries with a table. r must
// come from a read of this process, whose lease is not released. If keep changes no batch, Filter returns r. Otherwise the result
// is a copy, of [FormatCleaned].
//
// With an error of keep, the result has the entries before that batch's entry. The other possible error is a *FaultError.
func (r RawEntries) Filter(keep KeepFunc) (out RawEntries, err error) {
	defer catchFault("a segment", &err, debug.SetPanicOnFault(true))
	tables, seed := tableFilter{keep: keep}, layout.NewSeed(r.Seed)
	out = RawEntries{Format: r.Format, Seed: r.Seed, Next: r.Next}
	copied := false
	for rest := r.Bytes; len(rest) > 0; {
		h, body, next := splitVerified(rest)
		changed := false
		if h.Kind == layout.KindBatches {
			if body, changed, err = tables.filter(&h, body); err != nil {
				out.Next = h.Offset
				return out, err
			}
		}
		if changed && !copied {
			out.Bytes, out.Format, copied = withoutControl(out.Bytes, seed), FormatCleaned, true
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

// splitVerified returns the first of some verified entries, and the others.
func splitVerified(entries []byte) (h layout.EntryHeader, body, rest []byte) {
	h = layout.DecodeEntryHeader(entries)
	return h, entries[layout.EntryHeaderSize:][:h.BodyLen], entries[layout.EntrySize(h.BodyLen):]
}

// withoutControl returns a copy of verified entries without the control entries.
func withoutControl(entries []byte, seed layout.Seed) (out []byte) {
	for len(entries) > 0 {
		h, body, rest := splitVerified(entries)
		out, entries = appendRemaining(out, &h, body, seed), rest
	}
	return out
}

// appendRemaining appends an entry, unless a cleaned segment would lack it.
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

// tableFilter removes batches and records from entries of KindBatches.
type tableFilter struct {
	keep KeepFunc

	// Buffers.
	rows    []batch.Row
	batches []byte
	body    []byte
}

// filter returns what remains of an entry's body, or nil, and updates the checksum in h. The result is valid until the next call.
func (f *tableFilter) filter(h *layout.EntryHeader, body []byte) (left []byte, changed bool, err error) {
	t, err := batch.ParseCleaned(body)
	if err != nil {
		return nil, false, err // impossible, because the checksum is correct
	}
	f.rows, f.batches = f.rows[:0], f.batches[:0]
	unchanged := len(t) // the batches before this position stay as they are
	for row, b := range t.Batches(body) {
		var left []byte
		if !row.IsGap() {
			was := row
			if left, err = f.ask(h.Index, &row, b); err != nil {
				return nil, false, err
			}
			changed = changed || left == nil || row != was
		}
		f.addRow(row, left != nil)
		if changed {
			f.batches = append(f.batches, left...)
		} else {
			unchanged += len(left)
		}
	}
	switch {
	case !changed:
		return body, false, nil
	case unchanged == len(t) && len(f.batches) == 0:
		return nil, true, nil
	}
	f.body = batch.AppendTable(f.body[:0], f.rows)
	h.BodyCRC = batch.Checksum(f.body)
	f.body = append(append(f.body, body[len(t):unchanged]...), f.batches...)
	if len(f.body) > MaxEntryBytes {
		return nil, false, tooLarge(len(f.body), MaxEntryBytes)
	}
	return f.body, true, nil
}

// addRow adds the row of a batch that remains, or else a gap.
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

// ask calls keep for a batch, and checks the result. If keep has changed the batch, ask updates the row.
func (f *tableFilter) ask(index uint64, row *batch.Row, body []byte) ([]byte, error) {
	left, err := f.keep(index, *row, body)
	if err != nil || left == nil || len(left) == len(body) && unsafe.SliceData(left) == unsafe.SliceData(body) {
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
