package storage

import (
	"errors"
	"fmt"
	"iter"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// Batches iterates over the record batches of the entry. It yields the bytes of each batch with a batch.Row, which
// gives the batch's partition and its offsets there. A KindData entry has one batch, in partition 0, and a control
// entry has none. In place of batches that [Log.Clean] has removed, it yields a row without bytes: see
// [batch.Row.IsGap].
//
// To compute global offsets, which count the records of all partitions, start at e.Offset and add each row's Count.
func (e *Entry) Batches() iter.Seq2[batch.Row, []byte] {
	return func(yield func(batch.Row, []byte) bool) {
		switch e.Kind {
		case KindData:
			yield(e.singleBatchRow(), e.Body)
		case KindBatches:
			// Parsing cannot fail once the entry's checksum has been verified.
			if t, err := batch.ParseCleaned(e.Body); err == nil {
				t.Batches(e.Body)(yield)
			}
		}
	}
}

// singleBatchRow describes the only batch of a KindData entry, which has no table of batches to take the row from.
func (e *Entry) singleBatchRow() batch.Row {
	return batch.Row{Count: e.OffsetCount, Offset: e.Offset, Length: uint32(len(e.Body)), Checksum: e.Checksum}
}

// Records returns a reader of the entry's records; a control entry has none. The records point into the entry's body,
// or into a buffer of the reader if their batch is compressed. An error wraps batch.ErrMalformed or
// batch.ErrUnsupported. After batch.ErrStub, from Records or from Next, the reader continues with the next batch.
func (e *Entry) Records() (RecordReader, error) {
	var r RecordReader
	if e.Kind == KindControl {
		return r, nil
	}
	// Count the records. A gap row stands for batches that were removed.
	count := 0
	for row, body := range e.Batches() {
		if row.IsGap() {
			continue
		}
		h, err := batch.ParseHeader(body)
		// The batch must take as many offsets as the entry says. A Count of 0 means unknown, as in a result of
		// NewEntry.
		if err == nil && row.Count > 0 && int64(h.LastOffsetDelta)+1 != int64(row.Count) {
			err = fmt.Errorf("%w: a batch with %d offsets, where %d are expected",
				batch.ErrMalformed, int64(h.LastOffsetDelta)+1, row.Count)
		}
		if err != nil {
			return r, err
		}
		count += int(h.Count)
	}
	// e.Offset is both the offset of the entry's first record and the offset at which reading starts.
	err := r.start(e.Kind, e.Offset, e.Body, e.Offset)
	r.count = count
	return r, err
}

// RecordReader reads the records of an entry in order. It reports global offsets, which count the records of all
// partitions together. A RecordReader must not be copied after the first call of Next.
type RecordReader struct {
	batch batch.Reader // of the current batch
	count int
	// The following fields describe the batches after the current one.
	table           batch.Table // of all batches; nil if the entry has a single one
	nextBatchNum    int         // number of the next batch
	rest            []byte
	nextBatchOffset uint64 // offset of the first record in rest
	decompressed    []byte // buffer for a decompressed batch
}

// Count returns the number of records in the entry.
func (r *RecordReader) Count() int { return r.count }

// Next decodes the next record into rec, whose slices are valid until the next call. Next returns false after the last
// record and on an error, and rec is then undefined.
func (r *RecordReader) Next(rec *Record) (bool, error) {
	for {
		ok, err := r.batch.Next(rec)
		if ok || err != nil {
			return ok, err
		}
		if ok, err = r.nextBatch(anyOffset); !ok || err != nil {
			return false, err
		}
	}
}

// start points r at the body of an entry whose first record is at baseOffset. It skips the batches that end before
// fromOffset. r keeps its decompression buffer.
func (r *RecordReader) start(kind Kind, baseOffset uint64, body []byte, fromOffset uint64) (err error) {
	r.table, r.nextBatchNum = nil, 0
	if kind != KindBatches {
		return r.open(body, baseOffset)
	}
	if r.table, err = batch.ParseCleaned(body); err != nil {
		return err
	}
	r.batch = batch.Reader{}
	r.rest = body[len(r.table):]
	r.nextBatchOffset = baseOffset
	_, err = r.nextBatch(fromOffset)
	return err
}

// hasMoreBatches reports whether there are batches after the current one.
func (r *RecordReader) hasMoreBatches() bool { return r.nextBatchNum < r.table.Len() }

// nextBatch advances r to the next batch whose last offset is at least fromOffset. It skips removed batches (gaps), and
// returns false if no batch is left.
func (r *RecordReader) nextBatch(fromOffset uint64) (bool, error) {
	for r.hasMoreBatches() {
		row := r.table.Row(r.nextBatchNum)
		baseOffset := r.nextBatchOffset
		body := r.rest[:row.Length:row.Length]
		r.nextBatchNum++
		r.rest = r.rest[row.Length:]
		r.nextBatchOffset += uint64(row.Count)
		if r.nextBatchOffset > fromOffset && !row.IsGap() {
			return true, r.open(body, baseOffset)
		}
	}
	return false, nil
}

// open starts reading the batch in body, and decompresses it if necessary.
func (r *RecordReader) open(body []byte, baseOffset uint64) (err error) {
	if r.batch, err = batch.NewReader(body, baseOffset); errors.Is(err, batch.ErrCompressed) {
		if r.decompressed, err = batch.Decompress(r.decompressed[:0], body, MaxDecompressedBytes); err == nil {
			r.batch, err = batch.NewReader(r.decompressed, baseOffset)
		}
	}
	return err
}

// batchWith returns the batch of a data entry that holds the record at offset, and the offset of the batch's first
// record. It returns ErrNoRecord if the entry does not have this batch.
func batchWith(h *layout.EntryHeader, body []byte, offset uint64) (b []byte, first uint64, err error) {
	if offset < h.Offset {
		return nil, 0, ErrNoRecord
	}
	if h.Kind != layout.KindBatches {
		return body, h.Offset, nil // the body is a single batch
	}
	// The body begins with a table that has one row for each batch. A "gap" row stands for removed records.
	table, err := batch.ParseCleaned(body)
	if err != nil {
		return nil, 0, err
	}
	first = h.Offset
	for row, b := range table.Batches(body) {
		if offset-first < uint64(row.Count) {
			if row.IsGap() {
				break
			}
			return b, first, nil
		}
		first += uint64(row.Count)
	}
	return nil, 0, ErrNoRecord
}
