package sim

import (
	"time"

	"github.com/zue-log/zue/replication/core"
)

// stalls says which background work of a node the simulator is holding up. In a real server, the log cleaner and the
// repairs have their own goroutines, which can wait for the disk indefinitely while replication continues.
type stalls struct {
	cleaner bool
	repairs bool // applies to state transfers too
	// freeSteps is the number of steps that still run before the repairs stall.
	freeSteps    int
	waitingSteps []func()
}

// stallRepairsAfter lets this many steps of repairs and state transfers run. The later ones wait for resumeRepairs.
func (n *node) stallRepairsAfter(steps int) {
	n.stalled.repairs = true
	n.stalled.freeSteps = steps
}

// defersRepair reports whether the repair step r must wait because repairs are stalled. If so, it queues r for
// resumeRepairs.
func (n *node) defersRepair(r *core.Repair) bool {
	s := &n.stalled
	if !s.repairs {
		return false
	}
	if s.freeSteps > 0 {
		s.freeSteps--
		return false
	}
	n.note("%d: a step of a repair stalls", n.id)
	pid := n.pid
	s.waitingSteps = append(s.waitingSteps, func() {
		n.ifRunning(pid, func() { n.repair(r) })
	})
	return true
}

// resumeRepairs ends a stall of repairs and state transfers, and runs the queued steps in order.
func (n *node) resumeRepairs() {
	steps := n.stalled.waitingSteps
	n.stalled.repairs = false
	n.stalled.waitingSteps = nil
	for _, step := range steps {
		step()
	}
}

// stallReads delays the entries that the node reads from its log for another node.
func (n *node) stallReads(to *node, d time.Duration) {
	if f := n.feeds[to.id]; f != nil {
		n.note("%d: its reads for %d stall for %v", n.id, to.id, d)
		f.until = max(f.until, n.now+d)
	}
}
