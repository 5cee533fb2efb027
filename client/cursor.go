package client

import (
	"fmt"
	"math"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// cursor decodes and verifies fetched records, from an offset on. The offsets of the whole log are global.
type cursor struct {
	entries *storage.EntryReader // nil for [wire.FormatBatches]
	gaps    bool                 // entries come from a cleaned segment, so records may be missing
	rest    []byte               // unread batches of the current entry, or of the whole response if it has no entries
	table   batch.Table          // of the current entry, or nil
	row     int                  // the row of the first batch in rest
	first   uint64               // its first offset

	records   batch.Reader
	inBatch   bool   // records was not read completely
	started   bool   // an entry with records was read
	dense     bool   // the current batch has a record at each of its offsets
	end       uint64 // offset after the current batch
	offset    uint64 // the lowest valid offset of the next record
	limit     uint64 // end before this offset
	last      uint64 // end offset of the partition
	partition uint32 // partition of the current batch, if the whole log was fetched
	shift     uint64 // difference between offsets in this partition and global offsets, modulo 2^64
	err       error
}

func newCursor(f *Fetched) *cursor {
	c := &cursor{offset: f.Offset, limit: math.MaxUint64, last: f.End, gaps: wire.Format(f.Raw.Format) == wire.FormatCleaned}
	if wire.Format(f.Raw.Format) == wire.FormatBatches {
		c.rest = f.Raw.Bytes
	} else {
		c.entries, c.err = storage.NewEntryReader(f.Raw)
	}
	return c
}

// next decodes the next record. It returns false after the last one. An error is final.
func (c *cursor) next(rec *Record) (bool, error) {
	for c.err == nil && c.offset < c.limit {
		if !c.inBatch {
			ok, err := c.open()
			c.err = err
			if !ok || err != nil {
				break
			}
		}
		ok, err := c.records.Next(rec)
		switch {
		case err != nil:
			c.err = fmt.Errorf("%w: record at offset %d: %w", ErrCorrupt, c.offset, err)
		case !ok && c.dense && c.offset != c.end:
			c.err = fmt.Errorf("%w: the record at offset %d is missing", ErrCorrupt, c.offset)
		case !ok:
			c.inBatch, c.offset = false, c.end
		case rec.Offset < c.offset:
			// The batch starts before the requested offset.
		case rec.Offset >= c.limit:
			c.offset = c.limit
		case c.dense && rec.Offset != c.offset:
			c.err = fmt.Errorf("%w: expected the record at offset %d, but got offset %d", ErrCorrupt, c.offset, rec.Offset)
		default:
			c.offset = rec.Offset + 1
			rec.Offset += c.shift
			return true, nil
		}
	}
	return false, c.err
}

// open reads up to the next batch.
func (c *cursor) open() (bool, error) {
	if c.entries == nil {
		return c.openFramed()
	}
	for {
		for c.row < c.table.Len() {
			r := c.table.Row(c.row)
			body, first := c.rest[:r.Length], c.first
			c.row, c.rest, c.first = c.row+1, c.rest[r.Length:], first+uint64(r.Count)
			if c.first > c.offset && !r.IsGap() {
				c.partition, c.shift = r.Partition, r.Offset-first
				return true, c.enter(body, first, r.Count)
			}
		}
		e, ok, err := c.entries.Next()
		if err != nil {
			return false, fmt.Errorf("%w: %w", ErrCorrupt, err)
		}
		if !ok {
			return false, nil
		}
		if e.Span == 0 { // a control entry
			if e.Offset != c.offset && c.started {
				return false, fmt.Errorf("%w: expected offset %d, but got an entry at offset %d", ErrCorrupt, c.offset, e.Offset)
			}
			continue
		}
		if err := c.checkRange(e.Offset, e.Offset+uint64(e.Span)); err != nil {
			return false, err
		}
		if e.Kind == storage.KindData {
			c.partition, c.shift = 0, 0
			return true, c.enter(e.Body, e.Offset, e.Span)
		}
		if c.table, err = batch.ParseCleaned(e.Body); err != nil {
			return false, fmt.Errorf("%w: records %d to %d: %w", ErrCorrupt, e.Offset, e.Offset+uint64(e.Span)-1, err)
		}
		c.row, c.rest, c.first = 0, e.Body[len(c.table):], e.Offset
	}
}

// checkRange returns an error unless the next record is among those from first to before end.
func (c *cursor) checkRange(first, end uint64) error {
	if c.offset < first && !c.gaps || c.offset >= end {
		return fmt.Errorf("%w: expected offset %d, but got records %d to %d", ErrCorrupt, c.offset, first, end-1)
	}
	return nil
}

// enter starts a batch with count offsets from first on.
func (c *cursor) enter(body []byte, first uint64, count uint32) error {
	records, err := batch.Open(body, first, storage.MaxDecompressedBytes)
	if err != nil {
		return fmt.Errorf("%w: records %d to %d: %w", ErrCorrupt, first, first+uint64(count)-1, err)
	}
	h := records.Header()
	if int64(h.LastOffsetDelta)+1 != int64(count) {
		return fmt.Errorf("%w: records %d to %d are in a batch of %d", ErrCorrupt, first, first+uint64(count)-1, int64(h.LastOffsetDelta)+1)
	}
	if c.gaps {
		c.offset = max(c.offset, first)
	}
	c.records, c.end = records, first+uint64(count)
	c.inBatch, c.dense, c.started = true, int64(h.Count) == int64(count), true
	return nil
}

// openFramed opens the next batch of [wire.FormatBatches].
func (c *cursor) openFramed() (bool, error) {
	if len(c.rest) == 0 {
		return false, nil
	}
	b, rest, err := parseFramed(c.rest)
	switch {
	case err != nil:
	case batch.Checksum(b.Body) != b.Checksum:
		err = fmt.Errorf("the batch at offset %d has a wrong checksum", b.Offset)
	case b.end <= c.offset, c.started && b.Offset < c.offset, b.end > c.last:
		err = fmt.Errorf("expected records from offset %d to before %d, but got %d to %d", c.offset, c.last, b.Offset, b.end-1)
	}
	if err != nil {
		return false, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	c.rest, c.offset = rest, max(c.offset, b.Offset) // the records in between were removed
	return true, c.enter(b.Body, b.Offset, uint32(b.end-b.Offset))
}

// framed is a batch of [wire.FormatBatches].
type framed struct {
	batch.Framed
	end uint64 // offset after the batch
}

// parseFramed returns the first batch in b, without checking its body, and the bytes after it.
func parseFramed(b []byte) (framed, []byte, error) {
	f, rest, err := batch.ParseFrame(b)
	if err != nil {
		return framed{}, nil, err
	}
	h, err := batch.ParseHeader(f.Body)
	if err != nil {
		return framed{}, nil, err
	}
	return framed{f, f.Offset + uint64(h.LastOffsetDelta) + 1}, rest, nil
}
