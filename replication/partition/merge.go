package partition

import (
	"math"

	"github.com/zue-log/zue/storage"
)

// Run has consecutive batches of one partition.
type Run struct {
	Range   int                      // the position of its range in the argument of [Reader.Merged]
	Batches []storage.PartitionBatch // may be empty
	Next    uint64                   // the offset at which the range continues
}

// Merged is like [storage.Log.ReadMerged], without the batches that the isolation hides. With ReadCommitted, no range may end after
// the stable end of its partition. If the remaining records of some ranges were removed, Merged returns only a run without batches for
// each of these. The caller must release the lease even without runs.
func (r Reader) Merged(ranges []storage.PartitionRange, limit storage.Limit) (runs []Run, lease storage.Lease, err error) {
	for i, p := range ranges {
		plain := r.plainEnd(p.Partition, math.MaxUint64)
		if p.Offset >= plain {
			continue
		}
		// Entries without a table come first in the log, so the other ranges must wait for them.
		run := Run{Range: i}
		run.Batches, run.Next, lease, err = r.Visible(nil, p.Partition, p.Offset, min(plain, p.End), limit)
		if ranges[i].Failed = err != nil; run.Next == p.Offset {
			return nil, lease, err
		}
		return []Run{run}, lease, err
	}
	outcomes := r.Catalog.LogView().Outcomes
	merged, lease, err := r.Log.ReadMerged(ranges, limit)
	if err != nil {
		return nil, lease, err
	}
	for i, p := range ranges {
		if p.Empty && p.Offset < p.End {
			runs = append(runs, Run{Range: i, Next: p.End})
		}
	}
	if len(runs) > 0 {
		return runs, lease, nil
	}
	for _, b := range merged {
		hidden, err := r.hides(outcomes, ranges[b.Range].Partition, b.Offset, b.Body)
		if err != nil {
			ranges[b.Range].Failed = true
			return nil, lease, err
		}
		// A client learns the offset after a run from its last batch, so hidden batches have runs of their own.
		if n := len(runs); n == 0 || runs[n-1].Range != b.Range || hidden != (len(runs[n-1].Batches) == 0) {
			runs = append(runs, Run{Range: b.Range})
		}
		run := &runs[len(runs)-1]
		run.Next = Next(&b.PartitionBatch)
		if !hidden {
			run.Batches = append(run.Batches, b.PartitionBatch)
		}
	}
	return runs, lease, nil
}
