package sim

import (
	"math/rand/v2"
	"time"

	"github.com/zue-log/zue/replication/catalog"
)

// plan is what a seed draws for its run: the cluster, the kinds of faults, and their frequencies. A frequency of 0
// means never.
type plan struct {
	nodes, quorum, clients int
	founders               int // the other nodes are added later
	static                 bool
	startWithin            time.Duration

	// Messages, and writes to disks.
	delay     time.Duration // maximum delay of most messages
	loss      int           // one in loss messages is lost
	double    int           // one in double messages arrives twice
	late      int           // one in late messages is delayed by up to 3 s
	writeTime time.Duration // maximum duration of most writes
	stall     int           // one in stall writes takes up to 5 s

	// Mean time between faults of one kind.
	partitions time.Duration // network partitions
	crashes    time.Duration // power failures of a node
	kills      time.Duration // a process is killed or stopped
	pauses     time.Duration // a process is paused
	diskErrors time.Duration // one disk operation fails
	fullDisks  time.Duration // a disk is full for a while
	wipes      time.Duration // a node loses its disk
	bitFlips   time.Duration // a bit on a disk flips
	transfers  time.Duration // transfers of leadership
	removals   time.Duration // nodes are removed, and added again later
	replaced   time.Duration // a machine is replaced with an empty one, at another address
	disaster   time.Duration // when only one node's log survives; 0: never

	wrongClocks time.Duration // steps of the clocks of less than a majority, by up to years
	away        int           // core.Config.AwayTicks

	large int // one in large records has up to 6,000 bytes

	drift       int  // maximum deviation of the nodes' clocks, in per cent
	blackout    bool // all nodes lose power at once, about every 20 s
	recentBytes int  // core.Config.RecentBytes
	checkpoint  int  // core.Config.CheckpointBytes
	// bound is the default of segment.ms and max.compaction.lag.ms; 0: a day.
	bound time.Duration
}

// defaults returns the policy of topics without settings.
func (p *plan) defaults() catalog.Policy {
	policy := catalog.DefaultPolicy
	if p.bound > 0 {
		policy.SegmentMillis, policy.MaxCompactionLagMillis = p.bound.Milliseconds(), p.bound.Milliseconds()
	}
	return policy
}

func (w *world) drawPlan() plan {
	r := w.rng
	often := func() time.Duration { return time.Duration(1+r.IntN(20)) * time.Second }
	some := func() time.Duration {
		if r.IntN(2) == 0 {
			return 0
		}
		return often()
	}
	rate := func() int {
		if r.IntN(2) == 0 {
			return 0
		}
		return 3 + r.IntN(200)
	}
	p := plan{
		nodes: []int{1, 2, 3, 3, 3, 3, 4, 5, 5, 7}[r.IntN(10)], clients: 1 + r.IntN(6),
		static: r.IntN(8) == 0, startWithin: time.Duration(r.IntN(3000)) * time.Millisecond,
		delay: time.Duration(1+r.IntN(50)) * time.Millisecond, loss: rate(), double: rate(), late: rate(),
		writeTime: time.Duration(1+r.IntN(40)) * time.Millisecond, stall: rate(),
		partitions: some(), crashes: some(), kills: some(), pauses: some(), diskErrors: some(), fullDisks: some(),
		wipes: some(), bitFlips: some(), transfers: some(), removals: some(), drift: r.IntN(20), blackout: r.IntN(4) == 0,
	}
	if w.opts.Nodes > 0 {
		p.nodes = w.opts.Nodes
	}
	p.quorum = p.nodes/2 + 1
	if r.IntN(5) == 0 {
		p.quorum += r.IntN(p.nodes - p.quorum + 1)
	}
	if r.IntN(4) == 0 {
		p.quorum = 0 // the default: a majority of the members
	}
	p.recentBytes = []int{1, 1, 300, 3000, 0}[r.IntN(5)]
	p.checkpoint = []int{500, 5000, 50_000}[r.IntN(3)]
	p.bound = []time.Duration{0, 0, minBound, 3 * minBound}[r.IntN(4)]
	p.founders = p.nodes
	if p.nodes > 1 && r.IntN(3) == 0 {
		p.founders, p.quorum = min(1+2*r.IntN(2), p.nodes), 0
	}
	p.replaced = some()
	p.wrongClocks, p.away, p.large = some(), []int{30, 100, 1000}[r.IntN(3)], []int{2, 5, 20}[r.IntN(3)]
	if p.nodes > 1 || p.bitFlips == 0 { // otherwise the model does not know the entries that were damaged for good
		p.disaster = drawDisaster(w.opts.Seed)
	}
	if w.transacts() {
		p.clients = 1 + p.clients/5 // the transactors take their place
	}
	return p
}

// drawDisaster returns the time of the disaster in the run of a seed; 0: there is none.
func drawDisaster(seed uint64) time.Duration {
	r := rand.New(rand.NewPCG(seed, 4))
	if r.IntN(4) > 0 {
		return 0
	}
	return time.Duration(5+r.IntN(20)) * time.Second
}
