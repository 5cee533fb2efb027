package cleaner

import (
	"errors"
	"slices"

	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// A trim can move a log start offset into the middle of a batch. The records before it must be erased from disk, too.

// errStuck is reported in [Delay] if records before a log start offset cannot be erased, because the rest of their
// batch would be too large when compressed again.
var errStuck = errors.New(
	"a batch would be too large without its first records: trim the whole batch, which the server's log names")

// strip returns a batch without the records before startOffset, or nil if it has no others. The result is valid until
// the next call of a method of o.
func (o *obsoleteRecords) strip(row batch.Row, body []byte, startOffset uint64) ([]byte, error) {
	if batch.IsStub(body) {
		isObsolete := row.Offset+uint64(row.Count) <= startOffset
		if planted.Bug("trimmed stub dropped") {
			isObsolete = true
		}
		if isObsolete {
			return nil, nil
		}
		return body, nil // it has no records that could be erased
	}
	b, _, err := o.openBatch(row, body)
	if err != nil {
		return nil, err
	}
	o.keep = o.keep[:0]
	for {
		offset, ok, err := b.Skip()
		if err != nil {
			return nil, err
		}
		if !ok {
			break
		}
		o.keep = append(o.keep, offset >= startOffset)
	}
	switch {
	case !slices.Contains(o.keep, true):
		return nil, nil
	case o.keep[0]:
		return body, nil
	}
	return o.filterBatch(body)
}

// isStripped reports whether the batch b of partition number has no deleted records left to erase. For example, the
// batch covers offsets 10 (b.baseOffset) to 19, and the log start offset has moved to 15 (b.logStartOffset). The result
// is true if the batch has already been rewritten without records 10 to 14.
func (v *inventory) isStripped(number uint32, b *straddlingBatch) bool {
	if v.stripped[number] == b.straddle { // cached by an earlier call
		return true
	}
	u, err := v.catalog.Usage(number)
	if err != nil {
		return false
	}
	reader := partition.Reader{Log: v.log, Catalog: v.catalog}
	batches, lease, err := reader.Batches(nil, number, b.logStartOffset, u.End, storage.Limit{Bytes: 1})
	if err != nil || len(batches) == 0 {
		return false // the segment will then be rewritten, and that reports any error
	}
	defer lease.Release()
	if batches[0].Offset != b.baseOffset || !beginsAt(&batches[0], lease, b.logStartOffset) {
		return false
	}
	v.stripped[number] = b.straddle
	return true
}

// beginsAt reports whether a batch's first record is at or after startOffset. It reports false if it cannot read the
// batch.
func beginsAt(b *storage.PartitionBatch, lease storage.Lease, startOffset uint64) bool {
	body, err := lease.Append(nil, b.Body) // copies the batch out of the memory-mapped segment
	if err != nil {
		return false
	}
	if batch.IsStub(body) {
		return true // it has no records at all
	}
	records, _, err := new(obsoleteRecords).openBatch(batch.Row{Offset: b.Offset}, body) // decompresses it if necessary
	if err != nil {
		return false
	}
	first, ok, err := records.Skip()
	return err == nil && ok && first >= startOffset
}
