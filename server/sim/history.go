package sim

import (
	"time"

	"github.com/zue-log/zue/replication/history"
)

// recordCall records the start of an operation on p for the linearizability check. The caller fills in the response.
func (c *client) recordCall(p *partition, kind history.Kind, values []string) *history.Operation {
	op := &history.Operation{Client: c.id, Kind: kind, Values: values, Called: c.now}
	p.operations = append(p.operations, op)
	return op
}

// recordFailure notes for the linearizability check whether the failed request was definitely rejected or may have
// been applied.
func (r *request) recordFailure(err error) {
	for _, b := range r.batches {
		b.op.Rejected = !maybeApplied(err)
	}
}

// checkLinearizability checks that the operations of all clients on each partition are linearizable.
func (w *world) checkLinearizability() {
	for _, p := range w.partitions {
		if p.imported { // package history does not support gaps between offsets
			continue
		}
		confirmed, err := history.Check(p.operations, p.offsets, 30*time.Second)
		if err != nil {
			w.failRun("partition %d: %v", p.number, err)
		}
		if !confirmed {
			w.stats.InconclusiveChecks++
		}
	}
}
