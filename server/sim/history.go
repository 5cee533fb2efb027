package sim

import (
	"time"

	"github.com/zue-log/zue/replication/history"
)

// recordCall adds an operation to p's history for the linearizability check. The caller fills in the response.
func (c *client) recordCall(p *partition, kind history.Kind, values []string) *history.Operation {
	op := &history.Operation{Client: c.id, Kind: kind, Values: values, Called: c.now}
	p.operations = append(p.operations, op)
	return op
}

// recordFailure notes in the linearizability history whether the failed request was definitely rejected or may have
// been applied.
func (r *request) recordFailure(err error) {
	for _, b := range r.batches {
		b.op.Rejected = !maybeApplied(err)
	}
}

// checkHistory checks that the operations of all clients on each partition are linearizable.
func (w *world) checkHistory() {
	for _, p := range w.partitions {
		if p.imported { // package history does not support gaps between offsets
			continue
		}
		confirmed, err := history.Check(p.operations, p.offsets, 30*time.Second)
		if err != nil {
			w.failRun("partition %d: %v", p.number, err)
		}
		if !confirmed {
			w.stats.Unconfirmed++
		}
	}
}
