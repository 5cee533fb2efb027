package replication

import (
	"slices"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// repairQueue runs the disk work for repairing damaged segments and for copying another node's log. It executes one
// step at a time, on its own goroutine.
type repairQueue struct {
	// steps are the unfinished steps, of which the first is running. Node.coreLock protects the slice. It stays short,
	// because each repair or copy waits for its own step.
	steps    []*core.Repair
	toRun    chan *core.Repair // to the goroutine
	finished chan *core.Repair // from the goroutine
}

// add queues a step of a repair, and starts it unless another one is running.
func (q *repairQueue) add(step *core.Repair) {
	q.steps = append(q.steps, step)
	if len(q.steps) == 1 {
		q.toRun <- step
	}
}

// startNext removes the step that has just finished, and starts the next one, if any.
func (q *repairQueue) startNext() {
	q.steps = slices.Delete(q.steps, 0, 1)
	if len(q.steps) > 0 {
		q.toRun <- q.steps[0]
	}
}

// run executes the steps that repair damaged segments, one at a time, until the node stops.
func (q *repairQueue) run(log *storage.Log) {
	for step := range q.toRun {
		step.Do(log)
		q.finished <- step // does not block
	}
}

// finishRepair reports a finished step of a repair to the core, and starts the next one.
func (n *Node) finishRepair(c *core.Core, r *core.Repair) {
	c.Repaired(r)
	// Only errors in writing a new segment are logged here. Others are logged when the whole repair has ended.
	if err := r.Err(); err != nil && r.WritesSegment() {
		n.opts.Logger.Warn("cannot write entries of another node", "err", err)
	}
	n.repairs.startNext()
}

// startRepairs queues the disk work that the core has requested for repairing damaged segments, and logs the repairs
// that have ended.
func (n *Node) startRepairs(out *core.Output) {
	// Copies from other nodes may bring back overwritten records, so tell the cleaner what it must compact again.
	n.cleaner.NoteEntriesReplaced(out.RecompactFrom)
	for _, r := range out.Repairs {
		n.repairs.add(r)
	}
	for _, o := range out.RepairOutcomes {
		if o.Err != nil {
			n.opts.Logger.Warn("cannot repair damage", "damage", o.Damage, "err", o.Err)
		} else {
			n.opts.Logger.Info("repaired damage with copies from another node", "damage", o.Damage)
		}
	}
}

// Damaged reports damage in the node's log, which the node repairs: see [core.Core.Damaged]. It does not block. If
// the input queue is full, it ignores the damage, which will be found again.
func (n *Node) Damaged(e *storage.CorruptionError) {
	// Count the report while it is queued, so that Node.Damage shows it before the core has seen it.
	n.damageCount.Add(1)
	select {
	case n.inputs <- func(c *core.Core) {
		c.Damaged(e)
		n.updateDamage(c)
		n.damageCount.Add(-1)
	}:
		n.wakeMainLoop()
	default:
		n.damageCount.Add(-1)
	}
}

// updateDamage brings the count that [Node.Damage] returns up to date with the number of repairs pending in the core.
func (n *Node) updateDamage(c *core.Core) {
	known := int64(c.Damage())
	// Add the difference instead of storing the count, because n.damageCount also counts reports that are still queued.
	n.damageCount.Add(known - n.knownDamage)
	n.knownDamage = known
}

// Damage returns the number of corruptions in the log that are known and being repaired. It is cheap, and does not
// block.
func (n *Node) Damage() int { return int(n.damageCount.Load()) }
