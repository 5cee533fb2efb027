// Package sparse builds record batches with gaps in their offsets, as in a compacted topic, to test imports from Kafka.
package sparse

import (
	"slices"
	"strconv"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// Time returns the timestamp that [Batch] gives the test record at offset, in Unix milliseconds. The formula is
// arbitrary: it gives neighbouring offsets different times, and stays small even for offsets around 10^12.
func Time(offset uint64) int64 { return 1000 + int64(offset/10_000+offset%10_000) }

// Batch returns a record batch with gaps, as compaction leaves them, for a test to import. It has a record at each of
// the offsets, which must ascend and be close to each other. The value of each record is its offset. endOffset is the
// partition's end offset before the import.
func Batch(partition uint32, endOffset uint64, offsets ...uint64) wire.ImportBatch {
	var records []batch.Record
	var keep []bool
	for offset := offsets[0]; offset <= offsets[len(offsets)-1]; offset++ {
		records = append(records, batch.Record{Timestamp: Time(offset), Value: strconv.AppendUint(nil, offset, 10)})
		keep = append(keep, slices.Contains(offsets, offset))
	}
	// Encode a batch without gaps, and then remove the unwanted records.
	body, err := batch.Retain(nil, batch.Append(nil, records, 0), keep)
	if err != nil {
		panic(err) // the batch is valid
	}
	return wire.ImportBatch{
		Partition: partition,
		EndOffset: endOffset,
		Offset:    offsets[0],
		Checksum:  batch.Checksum(body),
		Body:      body,
	}
}

// Import returns test data for an import into an empty partition: the batches, the offsets of their records, and the
// resulting end offset. The offsets have gaps of about 10^12 at the start, in the middle and at the end, and small gaps
// in and between batches.
func Import(partition uint32) (batches []wire.ImportBatch, offsets []uint64, end uint64) {
	const far = 1_000_000_000_000
	for _, in := range [][]uint64{{far, far + 3, far + 4}, {far + 10}, {2 * far, 2*far + 2}} {
		batches, offsets = append(batches, Batch(partition, end, in...)), append(offsets, in...)
		end = in[len(in)-1] + 1
	}
	// A batch without records creates the gap at the end.
	empty := batch.Empty()
	batches = append(batches, wire.ImportBatch{
		Partition: partition,
		EndOffset: end,
		Offset:    3*far - 1,
		Checksum:  batch.Checksum(empty),
		Body:      empty,
	})
	return batches, offsets, 3 * far
}
