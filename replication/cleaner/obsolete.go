package cleaner

import (
	"cmp"
	"errors"
	"slices"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// obsoleteRecords says which records of one segment compaction will remove. It lists the batches that compaction has
// read, in log order, and has one bit for each of their records.
type obsoleteRecords struct {
	batches     []examinedBatch
	bits        []uint64        // for each record of the batches, whether it is obsolete
	records     uint32          // number of records of the batches
	numObsolete int             // number of obsolete records
	nextBatch   int             // the batch at which selectRecords continues its search
	headroom    []entryHeadroom // how much each log entry may grow when its batches are compressed again

	keep         []bool // for each record of the current batch, whether it stays
	decompressed []byte // buffer for a batch without compression
	recompressed []byte // buffer for a batch that was compressed again
}

// examinedBatch identifies a batch that compaction has read, so that it can be found again when the segment is
// rewritten.
type examinedBatch struct {
	index       uint64 // of its entry
	offset      uint64 // of its first record, in the partition
	partition   uint32
	checksum    uint32
	firstRecord uint32 // number of its first record in the segment
	rewritten   bool   // an earlier rewrite of the segment has dealt with it
}

// entryHeadroom says by how many bytes a log entry may grow before it exceeds the maximum size. Compaction can enlarge
// a batch, because it may compress less well than the producer did.
type entryHeadroom struct {
	index uint64
	bytes int
}

var errChanged = errors.New("the segment was replaced while it was compacted")

// reset forgets which records of a segment compaction will remove, but keeps the memory for the next segment.
func (o *obsoleteRecords) reset() {
	o.batches, o.bits, o.headroom = o.batches[:0], o.bits[:0], o.headroom[:0]
	o.records, o.numObsolete, o.nextBatch = 0, 0, 0
}

// subtractHeadroom tracks how many bytes each log entry may grow by when it is rewritten, without exceeding the size
// limit. An entry's headroom starts at that limit. Each call subtracts one batch of the given size from the entry with
// this index. The caller must pass every batch of the segment, in order.
func (o *obsoleteRecords) subtractHeadroom(index uint64, size int) {
	if n := len(o.headroom); n == 0 || o.headroom[n-1].index != index {
		o.headroom = append(o.headroom, entryHeadroom{index, storage.MaxBatchBytes})
	}
	// The entry's table of contents needs one row for the batch, and perhaps another for a gap in the offsets.
	o.headroom[len(o.headroom)-1].bytes -= size + batch.TableBytes(2)
}

// reserveHeadroom reserves n more bytes in the log entry with this index, for a batch that became longer when the
// cleaner compressed it again. It returns false if the entry would become too large.
func (o *obsoleteRecords) reserveHeadroom(index uint64, n int) bool {
	if n <= 0 {
		return true
	}
	i, found := slices.BinarySearchFunc(o.headroom, index, func(r entryHeadroom, index uint64) int {
		return cmp.Compare(r.index, index)
	})
	if !found || o.headroom[i].bytes < n {
		return false
	}
	o.headroom[i].bytes -= n
	return true
}

// registerBatch registers a batch that compaction has read from the entry with this index. Each of its records gets a
// zero bit in o.bits, which compaction sets if the record is to be removed. It returns the number of the first record's
// bit.
func (o *obsoleteRecords) registerBatch(index uint64, row batch.Row, records int32) (first uint32) {
	first = o.records
	o.batches = append(o.batches, examinedBatch{
		index:       index,
		offset:      row.Offset,
		partition:   row.Partition,
		checksum:    row.Checksum,
		firstRecord: first,
	})
	o.records += uint32(records)
	for len(o.bits)*64 < int(o.records) {
		o.bits = append(o.bits, 0)
	}
	return first
}

// markObsolete flags the record with this number in the segment for removal.
func (o *obsoleteRecords) markObsolete(record uint32) {
	if !o.isObsolete(record) {
		o.bits[record/64] |= 1 << (record % 64)
		o.numObsolete++
	}
}

// isObsolete reports whether the record with this number in the segment is marked for removal.
func (o *obsoleteRecords) isObsolete(record uint32) bool {
	return o.bits[record/64]>>(record%64)&1 != 0
}

// selectRecords looks up which records of a batch survive compaction, and sets o.keep[i] if the i-th one does. It is
// called for each batch in order while the segment is rewritten, after a first read has marked the obsolete records.
// If that read skipped the batch, or the batch is already rewritten, o.keep is empty and the result is nil.
func (o *obsoleteRecords) selectRecords(index uint64, row batch.Row) (*examinedBatch, error) {
	o.keep = o.keep[:0]
	for o.nextBatch < len(o.batches) && o.batches[o.nextBatch].index < index {
		o.nextBatch++
	}
	for i := o.nextBatch; i < len(o.batches) && o.batches[i].index == index; i++ {
		e := &o.batches[i]
		if e.partition != row.Partition || e.offset != row.Offset || e.rewritten {
			continue
		}
		if e.checksum != row.Checksum {
			return nil, errChanged
		}
		o.nextBatch = i + 1
		// Records are numbered across the segment, so this batch's records end where those of the next batch begin.
		end := o.records
		if o.nextBatch < len(o.batches) {
			end = o.batches[o.nextBatch].firstRecord
		}
		for record := e.firstRecord; record < end; record++ {
			o.keep = append(o.keep, !o.isObsolete(record))
		}
		return e, nil
	}
	return nil, nil
}

// openBatch returns a reader for the records of a batch, and the batch's uncompressed length. The reader is valid until
// the next call of openBatch or filterBatch.
func (o *obsoleteRecords) openBatch(row batch.Row, body []byte) (batch.Reader, int, error) {
	b, err := batch.NewReader(body, row.Offset)
	if !errors.Is(err, batch.ErrCompressed) {
		return b, len(body), err
	}
	if o.decompressed, err = batch.Decompress(o.decompressed[:0], body, storage.MaxDecompressedBytes); err != nil {
		return b, 0, err
	}
	b, err = batch.NewReader(o.decompressed, row.Offset)
	return b, len(o.decompressed), err
}

// filterBatch returns the batch with only the records for which o.keep is true, compressed with the same codec. The
// result can be longer than body, because the producer may compress better. It is valid until the next call of
// openBatch or filterBatch.
func (o *obsoleteRecords) filterBatch(body []byte) ([]byte, error) {
	h, err := batch.ParseHeader(body)
	if err != nil {
		return nil, err
	}
	if o.decompressed, err = batch.Decompress(o.decompressed[:0], body, storage.MaxDecompressedBytes); err != nil {
		return nil, err
	}
	o.decompressed, err = batch.Retain(o.decompressed[:0], o.decompressed, o.keep)
	if err != nil || h.Codec() == batch.CodecNone {
		return o.decompressed, err
	}
	o.recompressed, err = batch.Compress(o.recompressed[:0], o.decompressed, h.Codec())
	return o.recompressed, err
}
