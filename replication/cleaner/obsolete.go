package cleaner

import (
	"cmp"
	"errors"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// obsolete says which records of a segment are obsolete. It has the batches that compaction has examined, in the order
// of the log.
type obsolete struct {
	batches []examined
	bits    []uint64 // for each record of the batches, whether it is obsolete
	records uint32   // number of records of the batches
	count   int      // number of obsolete records
	next    int      // the batch that retain will look at next
	// If fixed is true, retain keeps a batch as it is if its remaining records would take more bytes. whole is the index
	// of the first entry with such a batch, or 0.
	fixed bool
	whole uint64

	keep []bool // buffers of retain
	body []byte
	zip  []byte
}

// examined is a batch that compaction has read.
type examined struct {
	index     uint64 // of its entry
	offset    uint64 // of its first record, in the partition
	partition uint32
	checksum  uint32
	first     uint32 // number of its first record in the segment
}

// maxRecords is the maximum number of records of a segment that is compacted. There can be more only if they are
// compressed to nearly nothing.
const maxRecords = 1 << 28

var (
	errRecords = errors.New("the segment has too many records to compact it")
	errChanged = errors.New("the segment was replaced while it was compacted")
)

func (o *obsolete) reset() {
	o.batches, o.bits, o.records, o.count = o.batches[:0], o.bits[:0], 0, 0
	o.next, o.fixed, o.whole = 0, false, 0
}

// add adds a batch with this number of records, and returns the number of the first one.
func (o *obsolete) add(index uint64, row batch.Row, records int32) (first uint32, err error) {
	if int64(o.records)+int64(records) > maxRecords {
		return 0, errRecords
	}
	first = o.records
	o.batches = append(o.batches, examined{index, row.Offset, row.Partition, row.Checksum, first})
	o.records += uint32(records)
	for len(o.bits)*64 < int(o.records) {
		o.bits = append(o.bits, 0)
	}
	return first, nil
}

// mark says that a record is obsolete.
func (o *obsolete) mark(record uint32) {
	if !o.has(record) {
		o.bits[record/64] |= 1 << (record % 64)
		o.count++
	}
}

func (o *obsolete) has(record uint32) bool { return o.bits[record/64]>>(record%64)&1 != 0 }

// retain returns the batch without its obsolete records, or nil if all of them are obsolete. It must be called for each
// batch of the segment in order. The result is valid until the next call.
func (o *obsolete) retain(index uint64, row batch.Row, body []byte) ([]byte, error) {
	for o.next < len(o.batches) && o.batches[o.next].index < index {
		o.next++
	}
	if o.next == len(o.batches) {
		return body, nil
	}
	e := o.batches[o.next]
	if e.index != index || e.partition != row.Partition || e.offset != row.Offset {
		return body, nil // its topic is not compacted
	}
	if e.checksum != row.Checksum {
		return nil, errChanged
	}
	o.next++
	end := o.records
	if o.next < len(o.batches) {
		end = o.batches[o.next].first
	}
	left := 0
	o.keep = o.keep[:0]
	for i := e.first; i < end; i++ {
		keep := !o.has(i)
		o.keep = append(o.keep, keep)
		if keep {
			left++
		}
	}
	switch left {
	case 0:
		return nil, nil
	case len(o.keep):
		return body, nil
	}
	out, err := o.without(body)
	if err == nil && o.fixed && len(out) > len(body) {
		o.whole = cmp.Or(o.whole, index)
		return body, nil
	}
	return out, err
}

// without returns the batch with the records for which o.keep is true. It compresses them with the same codec.
func (o *obsolete) without(body []byte) (out []byte, err error) {
	h, err := batch.ParseHeader(body)
	if err != nil {
		return nil, err
	}
	if h.Codec() != batch.CodecNone {
		if o.zip, err = batch.Decompress(o.zip[:0], body, storage.MaxDecompressedBytes); err != nil {
			return nil, err
		}
		body = o.zip
	}
	if o.body, err = batch.Retain(o.body[:0], body, o.keep); err != nil || h.Codec() == batch.CodecNone {
		return o.body, err
	}
	o.zip, err = batch.Compress(o.zip[:0], o.body, h.Codec())
	return o.zip, err
}
