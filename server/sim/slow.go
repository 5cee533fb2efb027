package sim

import "time"

// slowness is the speed of a run's hardware. Unlike a fault, it lasts for the whole run, so the cluster must recover in
// spite of it.
type slowness struct {
	syncTime  time.Duration // of each sync in a write of the core or in a repair
	roundTrip time.Duration // between two nodes, in addition to plan.networkDelay in each direction
}

const (
	// slowest is the longest sync, and the longest round trip, with which Zue promises to work on its default settings.
	slowest = 200 * time.Millisecond
	// repairSyncs is about the number of syncs with which a repair replaces a segment.
	repairSyncs = 4
	// maxFailover is how long a healthy cluster may take to commit an entry after it has lost its leader. Most
	// failovers take less than a tenth of that time, but votes can split several times in a row.
	maxFailover = 45 * time.Second
)

// drawSlowness gives one run in six slow disks, long links, or both.
func (w *world) drawSlowness() slowness {
	r := w.random("plan of the hardware")
	if r.IntN(6) > 0 {
		return slowness{}
	}
	return slowness{
		syncTime:  pick(r, 0, r.between(0, slowest), slowest, slowest),
		roundTrip: pick(r, 0, r.between(0, slowest), slowest, slowest),
	}
}

// afterSyncs calls fn after the simulated time that the given number of fsyncs takes.
func (n *node) afterSyncs(syncs int, fn func()) {
	d := time.Duration(syncs) * n.plan.syncTime
	if d == 0 {
		fn()
		return
	}
	n.later(d, fn)
}

// checkSteady checks that a cluster without faults has started, has kept its first leader, and has committed records.
func (w *world) checkSteady() {
	grows := w.plan.initialVoters < w.plan.nodes // a single server begins a new term when it gets its second node
	if !w.plan.steady || grows {
		return
	}
	if w.stats.Elections != 1 {
		w.failRun("no progress without faults: there were %d leaders instead of one", w.stats.Elections)
	}
	if w.stats.Records == 0 {
		w.failRun("no progress without faults: no record was committed")
	}
}

// checkFailover kills the leader of a healthy cluster on slow hardware, and checks that the other nodes take over.
func (w *world) checkFailover() {
	leader, status, ok := w.leader()
	if !ok || w.plan.slowness == (slowness{}) {
		return
	}
	// Skip clusters that cannot continue without this node, because too few voters would remain.
	needsLeader := len(status.Voters) < 3 || w.plan.quorum >= len(status.Voters)
	if needsLeader || !w.converged() {
		return
	}
	leader.keepDown = true
	leader.kill()
	began := w.now
	for !w.commitsAfter(status.Term) {
		if w.now > began+maxFailover {
			w.traceNodes()
			w.failRun("no progress %v after the loss of the leader", maxFailover)
		}
		w.runUntil(w.now + tick)
	}
	w.tracef("the failover took %v", w.now-began)
	w.stats.Failovers++
	w.stats.FailoverTime += w.now - began
}

// commitsAfter reports whether the leader of a later term has committed an entry.
func (w *world) commitsAfter(term uint64) bool {
	return w.committedPositions[w.lastCommitted].Term > term
}
