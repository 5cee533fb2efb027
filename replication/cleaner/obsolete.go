package cleaner

import (
	"cmp"
	"errors"
	"slices"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// obsolete says which records of a segment are obsolete. It has the batches that compaction has examined, in the order
// of the log.
type obsolete struct {
	batches []examined
	bits    []uint64         // for each record of the batches, whether it is obsolete
	records uint32           // number of records of the batches
	count   int              // number of obsolete records
	next    int              // the batch that choose will look at next
	rooms   []entryFreeSpace // of all entries with batches

	keep  []bool // see choose
	plain []byte // buffer for a batch without compression
	zip   []byte // buffer for a batch that was compressed again
}

// examined is a batch that compaction has read.
type examined struct {
	index     uint64 // of its entry
	offset    uint64 // of its first record, in the partition
	partition uint32
	checksum  uint32
	first     uint32 // number of its first record in the segment
	rewritten bool   // an earlier rewrite of the segment has dealt with it
}

// entryFreeSpace says by how many bytes an entry may grow.
type entryFreeSpace struct {
	index uint64
	bytes int
}

var errChanged = errors.New("the segment was replaced while it was compacted")

func (o *obsolete) reset() {
	o.batches, o.bits, o.rooms = o.batches[:0], o.bits[:0], o.rooms[:0]
	o.records, o.count, o.next = 0, 0, 0
}

// measure subtracts a batch of this size from the room of its entry. It must be called for each batch of the segment in order.
func (o *obsolete) measure(index uint64, size int) {
	if n := len(o.rooms); n == 0 || o.rooms[n-1].index != index {
		o.rooms = append(o.rooms, entryFreeSpace{index, storage.MaxBatchBytes})
	}
	o.rooms[len(o.rooms)-1].bytes -= size + batch.TableBytes(2) // its row, and perhaps a gap row
}

// grow takes n bytes from the room of an entry. It returns false if there are fewer.
func (o *obsolete) grow(index uint64, n int) bool {
	if n <= 0 {
		return true
	}
	i, found := slices.BinarySearchFunc(o.rooms, index, func(r entryFreeSpace, index uint64) int { return cmp.Compare(r.index, index) })
	if !found || o.rooms[i].bytes < n {
		return false
	}
	o.rooms[i].bytes -= n
	return true
}

// add adds a batch with this number of records, and returns the number of the first one.
func (o *obsolete) add(index uint64, row batch.Row, records int32) (first uint32) {
	first = o.records
	o.batches = append(o.batches, examined{index: index, offset: row.Offset, partition: row.Partition, checksum: row.Checksum, first: first})
	o.records += uint32(records)
	for len(o.bits)*64 < int(o.records) {
		o.bits = append(o.bits, 0)
	}
	return first
}

// mark says that a record is obsolete.
func (o *obsolete) mark(record uint32) {
	if !o.has(record) {
		o.bits[record/64] |= 1 << (record % 64)
		o.count++
	}
}

func (o *obsolete) has(record uint32) bool { return o.bits[record/64]>>(record%64)&1 != 0 }

// choose finds a batch, and sets o.keep: for each of its records, whether it stays. o.keep is empty if compaction has not examined the
// batch, or has rewritten it. choose must be called in the order of the segment, which may have lost batches since it was read.
func (o *obsolete) choose(index uint64, row batch.Row) (*examined, error) {
	o.keep = o.keep[:0]
	for o.next < len(o.batches) && o.batches[o.next].index < index {
		o.next++
	}
	for i := o.next; i < len(o.batches) && o.batches[i].index == index; i++ {
		e := &o.batches[i]
		if e.partition != row.Partition || e.offset != row.Offset || e.rewritten {
			continue
		}
		if e.checksum != row.Checksum {
			return nil, errChanged
		}
		o.next = i + 1
		end := o.records
		if o.next < len(o.batches) {
			end = o.batches[o.next].first
		}
		for record := e.first; record < end; record++ {
			o.keep = append(o.keep, !o.has(record))
		}
		return e, nil
	}
	return nil, nil
}

// open returns a reader of a batch, and the batch's length without compression. The reader is valid until the next call of
// open or without.
func (o *obsolete) open(row batch.Row, body []byte) (batch.Reader, int, error) {
	b, err := batch.NewReader(body, row.Offset)
	if !errors.Is(err, batch.ErrCompressed) {
		return b, len(body), err
	}
	if o.plain, err = batch.Decompress(o.plain[:0], body, storage.MaxDecompressedBytes); err != nil {
		return b, 0, err
	}
	b, err = batch.NewReader(o.plain, row.Offset)
	return b, len(o.plain), err
}

// without returns the batch with the records for which o.keep is true, compressed with the same codec. It can be longer than
// body, because the producer may compress better. The result is valid until the next call of open or without.
func (o *obsolete) without(body []byte) ([]byte, error) {
	h, err := batch.ParseHeader(body)
	if err != nil {
		return nil, err
	}
	if o.plain, err = batch.Decompress(o.plain[:0], body, storage.MaxDecompressedBytes); err != nil {
		return nil, err
	}
	if o.plain, err = batch.Retain(o.plain[:0], o.plain, o.keep); err != nil || h.Codec() == batch.CodecNone {
		return o.plain, err
	}
	o.zip, err = batch.Compress(o.zip[:0], o.plain, h.Codec())
	return o.zip, err
}
