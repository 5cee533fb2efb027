package web

import (
	"slices"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// A tombstone deletes its key only in its own partition, and producers disagree on the partition of a key. So a
// tombstone without a partition is copied to each other partition in which the key may have a value. In a topic that
// is not compacted, a null value deletes nothing, and a copy would only deliver the record twice.

// tombstoneMemory is the approximate memory of a copy of a tombstone, in bytes, besides its key and headers.
const tombstoneMemory = 100

// findDeletedKeys looks for the keys of those tombstones among records that name no partition. For each key, it returns
// the partitions in which the topic, or an earlier append of the request, has a value. The unsearched partitions may
// have any key.
func (e *atomicAppend) findDeletedKeys(
	c *broker.Caller, t broker.Topic, records []recordtext.Record,
) (holders map[string][]int, unsearched []int) {
	if !c.Compacted(t.Partition(0)) {
		return nil, nil
	}
	holders = map[string][]int{}
	for i := range records {
		if r := &records[i]; r.Partition == recordtext.NoPartition && r.Key != nil && r.Value == nil {
			holders[string(r.Key)] = nil
		}
	}
	if len(holders) == 0 || len(t.Partitions) == 1 {
		return holders, nil
	}
	for at := range e.batches {
		if to := &e.batches[at].To; to.Topic() == t.Name {
			for i := range e.records[at] {
				noteHolder(holders, &e.records[at][i], int(to.Index()))
			}
		}
	}
	return holders, e.keySearch.Run(c, t, holders)
}

// noteHolder adds the partition of a new record to the holders of its key, if the request also deletes that key.
func noteHolder(holders map[string][]int, r *batch.Record, partition int) {
	known, deleted := holders[string(r.Key)]
	if deleted && r.Key != nil && r.Value != nil && !slices.Contains(known, partition) {
		holders[string(r.Key)] = append(known, partition)
	}
}

// copyTombstone adds a copy of r to the batch of each of the partitions, except r's own. The response omits the copies.
func (e *atomicAppend) copyTombstone(t broker.Topic, r *recordtext.Record, partitions []int) error {
	slices.Sort(partitions)
	for _, partition := range slices.Compact(partitions) {
		if partition == r.Partition {
			continue
		}
		e.copiedBytes += tombstoneMemory + sizeOf(&r.Record)
		at, err := e.batchFor(t, partition)
		if err != nil || e.copiedBytes > wire.MaxBatchBody {
			return errcode.New(errcode.TooLarge, "the tombstones for %s may be needed in too many partitions for one "+
				`request: send fewer, or give each a "partition"`, t.Name)
		}
		e.records[at] = append(e.records[at], r.Record)
	}
	return nil
}
