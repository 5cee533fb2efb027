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

// hasStalledRepair reports whether the simulator is holding back a step of the node's log repair or state transfer.
func (n *node) hasStalledRepair() bool { return len(n.stalled.waitingSteps) > 0 }

// stallRepairsAfter lets the node run the given number of further steps of log repair or state transfer. Later steps
// are held back until resumeRepairs is called.
func (n *node) stallRepairsAfter(steps int) {
	n.stalled.repairs = true
	n.stalled.freeSteps = steps
}

// defersRepair simulates a log repair that hangs. While repairs are stalled, it lets freeSteps more steps run. It
// queues each later step r until resumeRepairs is called, and returns true for it.
func (n *node) defersRepair(r *core.Repair) bool {
	s := &n.stalled
	if !s.repairs {
		return false
	}
	if s.freeSteps > 0 {
		s.freeSteps--
		return false
	}
	n.tracef("%d: a step of a repair stalls", n.id)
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

// stallReads simulates slow disk reads on n. For the duration d, n sends the given peer no further entries that it must
// first read from its log.
func (n *node) stallReads(peer *node, d time.Duration) {
	if f := n.sendQueues[peer.id]; f != nil {
		n.tracef("%d: its reads for %d stall for %v", n.id, peer.id, d)
		f.busyUntil = max(f.busyUntil, n.now+d)
	}
}
