package sim

import (
	"crypto/rand"
	"fmt"
	"hash/fnv"
	"io"
	"slices"
	"sort"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// Options configure a run.
type Options struct {
	Seed uint64
	// Profile is one of [Profiles]. Default: the seed decides all workloads and faults.
	Profile string
	// Nodes is the number of nodes, 1 to 7, unless the profile sets it. Default: drawn from the seed.
	Nodes int
	// Duration is the simulated time during which faults happen. Default: 60 s.
	Duration time.Duration
	// Log gets a line for each event. Default: no log.
	Log io.Writer
}

// violation is the panic value with which a failed check ends a run.
type violation struct{ error }

// Result is the result of a run.
type Result struct {
	// Trace is a hash of all events. It is the same each time that a seed runs.
	Trace uint64
	Stats Stats
}

// world is the whole state of a simulation: the event queue, the nodes, the clients, and the model that they are
// checked against.
type world struct {
	opts    Options
	streams map[string]*stream // by name
	plan    plan
	timeline
	trace uint64
	stats Stats

	nodes         []*node       // by id, from 1
	blocked       map[link]bool // messages on these links are lost
	clients       []*client
	transactors   []*transactor
	freeSpace     core.FreeSpace          // the level that all disks report
	faultsOver    bool                    // the fault phase has ended
	stopClients   bool                    // clients send no new requests
	producers     map[int64]bool          // all producer ids that were ever given
	importSources map[string]importSource // the data to import, by topic name
	bucket        *bucketService          // nil if the run has no continuous backup
	oldSite       *oldSite                // nil unless a standby has been promoted

	model
	shareActivity
}

// timeline holds the simulated clock, and the events and tasks that are waiting to run.
type timeline struct {
	now        time.Duration
	queue      []event // sorted by time
	eventCount uint64  // number of events so far, which also serves as a logical clock
	tasks      taskList
}

func newWorld(o Options) *world {
	return &world{
		opts:          o,
		streams:       map[string]*stream{},
		blocked:       map[link]bool{},
		producers:     map[int64]bool{},
		importSources: map[string]importSource{},
		model:         newModel(),
		shareActivity: newShareActivity(),
	}
}

// event is a function call at a simulated time.
type event struct {
	at time.Duration
	do func()
}

// after schedules fn to run when the simulated duration d has passed. Events with the same time run in the order in
// which they were scheduled.
func (w *world) after(d time.Duration, fn func()) {
	at := w.now + max(d, 0)
	i := sort.Search(len(w.queue), func(i int) bool { return w.queue[i].at > at })
	w.queue = slices.Insert(w.queue, i, event{at, fn})
}

// tracef adds a line to the run's trace: it updates the hash that identifies the run, and prints the line if there is a
// log.
func (w *world) tracef(format string, args ...any) {
	h := fnv.New64a()
	fmt.Fprintf(h, "%x %d ", w.trace, w.now)
	fmt.Fprintf(h, format, args...)
	w.trace = h.Sum64()
	if w.opts.Log != nil {
		fmt.Fprintf(w.opts.Log, "%9.3f  %s\n", w.now.Seconds(), fmt.Sprintf(format, args...))
	}
}

// failRun ends the run because a check has failed. It does not return.
func (w *world) failRun(format string, args ...any) {
	message := fmt.Sprintf(format, args...)
	panic(violation{fmt.Errorf("seed %d, event %d, at %v: %s", w.opts.Seed, w.eventCount, w.now, message)})
}

// Run runs a simulation. It returns an error if the cluster violates a guarantee, or if the profile is unknown. A
// process can run only one simulation at a time, because Run replaces crypto/rand's Reader until it returns.
func Run(o Options) (r Result, err error) {
	if o.Duration == 0 {
		o.Duration = time.Minute
	}
	if o.Profile != "" && profiles[o.Profile] == nil {
		return r, fmt.Errorf("profile %q: must be one of %v", o.Profile, Profiles())
	}
	before := rand.Reader
	rand.Reader = newSource(o.Seed, "elections") // raft draws its election timeouts from it
	defer func() { rand.Reader = before }()
	w := newWorld(o)
	defer func() {
		r = Result{w.trace, w.stats}
		w.endTasks()
		switch v := recover().(type) {
		case nil:
		case violation:
			err = v
		default:
			panic(v)
		}
	}()
	w.run()
	return r, nil
}

// run starts the nodes and clients, injects faults for Options.Duration, and checks that the cluster recovers.
func (w *world) run() {
	w.plan = w.drawPlan()
	w.tracef("plan %+v", w.plan)
	if w.plan.groups == orderedShareGroups {
		w.firstShareGroup = shareGroupsPerSet * (1 + w.random("orderings").IntN(2))
	}
	w.startBucket()
	for id := range w.plan.nodes {
		w.nodes = append(w.nodes, w.newNode(core.NodeID(id+1)))
	}
	for _, n := range w.nodes {
		w.after(w.random("boots").between(0, w.plan.startWithin), n.boot)
	}
	w.startClients()
	w.startConsumers()
	w.startTransactions()
	w.scheduleFaults()
	if w.plan.disasterAt > 0 {
		w.after(w.plan.disasterAt, w.disaster)
	}
	w.runUntil(w.opts.Duration)
	w.checkSteady()
	w.converge()
	w.checkFailover()
}

// startClients starts the ordinary clients, and any group members, workers, importers and schedules of the run.
func (w *world) startClients() {
	for range w.plan.clients {
		c := &client{world: w, rng: w.random("clients"), id: len(w.clients), producerID: noProducerID}
		w.clients = append(w.clients, c)
		w.after(c.rng.between(0, time.Second), c.nextRequest)
	}
	w.startMembers()
	w.startWorkers()
	w.startImporters()
	startSchedules(w)
}

// maxEvents is the number of events after which a run is considered livelocked. It is far more than a run needs.
const maxEvents = 500_000

// runUntil runs all events up to time t.
func (w *world) runUntil(t time.Duration) {
	for len(w.queue) > 0 && w.queue[0].at <= t {
		e := w.queue[0]
		w.queue = w.queue[1:]
		w.now = e.at
		w.eventCount++
		if w.eventCount > maxEvents {
			w.failRun("the nodes exchange messages without end")
		}
		e.do()
	}
	w.now = t
}

// converge ends all faults, and waits until an append succeeds, no client is waiting, and all nodes have the same log.
// It then runs the final checks.
func (w *world) converge() {
	w.tracef("the faults are over")
	w.faultsOver = true
	clear(w.blocked)
	for _, n := range w.nodes {
		n.fault = diskFault{}
		n.pausedUntil = 0
		n.finishUpgrade()
	}
	const timeout = 120 * time.Second
	deadline := w.now + timeout
	w.awaitTimeouts(deadline)
	w.probe()
	// With three or more nodes, wipe one disk to test that an empty node can copy the log. Give up on that after a
	// quarter of the timeout, because other nodes may be too corrupt to spare a disk.
	wipeDone := len(w.nodes) < 3
	for w.now < deadline {
		w.runUntil(w.now + 100*time.Millisecond)
		if x := w.random("last wipe").node(); !wipeDone && w.probeSucceeded && w.canLoseDisks(x) {
			x.wipe()
			wipeDone = true
		}
		wipeDone = wipeDone || w.now > deadline-timeout*3/4
		if wipeDone && w.stopClients && w.idle() && len(w.openTxns) == 0 && w.converged() {
			w.stats.Settled += w.now - (deadline - timeout)
			w.stats.Simulated += w.now
			w.runFinalChecks()
			return
		}
		w.stopClients = w.stopClients || w.probeSucceeded
	}
	w.traceNodes()
	w.failRun("the cluster has not recovered %v after the last fault (append succeeded: %t, clients idle: %t)",
		timeout, w.probeSucceeded, w.idle())
}

// runFinalChecks runs the checks and scripted scenarios that need a cluster that has recovered from all random faults.
func (w *world) runFinalChecks() {
	w.checkEnd()
	w.checkOldImage()
	w.checkImportsExpire()
	w.checkUploaded()
	w.checkOldSiteIsFenced()
	w.checkErased()
	w.checkIdleBucket()
	w.checkAbsences()
	w.checkStarvedStandby()
	w.damageAll()
}

// awaitTimeouts checks that abandoned transactions time out by the deadline, even though all disks are full.
func (w *world) awaitTimeouts(deadline time.Duration) {
	if !w.hasTransactions() {
		return
	}
	w.setFreeSpace(core.SpaceForNone)
	for len(w.openTxns) > 0 {
		if w.now > deadline {
			w.traceNodes()
			w.failRun("the transaction of %v does not time out on full disks", w.openTxns[0].producer)
		}
		w.runUntil(w.now + 100*time.Millisecond)
	}
	w.setFreeSpace(core.SpaceForAll)
}

// traceNodes adds the state of each node to the trace.
func (w *world) traceNodes() {
	for _, n := range w.nodes {
		if n.core == nil {
			w.tracef("node %d is down", n.id)
			continue
		}
		w.tracef("node %d: %+v, log %+v to %+v, %+v, %+v",
			n.id, n.core.Status(), n.log.CleanedEnd(), n.log.LastPosition(),
			*n.core.Watermarks(), n.core.Catalog().Watermarks())
	}
}

// idle reports whether no client is waiting for a response.
func (w *world) idle() bool {
	return !slices.ContainsFunc(w.clients, func(c *client) bool { return c.waiting })
}

// converged reports whether all nodes are running, are voters or standbys, and have committed and applied the same log.
// One node may be a learner, so that the number of voters is odd.
func (w *world) converged() bool {
	var last storage.Position
	leaders, learners, standbys := 0, 0, 0
	for _, n := range w.nodes {
		if n.core == nil {
			return false
		}
		s := n.core.Status()
		p := n.log.LastPosition()
		switch s.Role {
		case core.RoleLeader:
			leaders++
		case core.RoleFollower:
		case core.RoleJoining:
			learners++
		case core.RoleStandby:
			standbys++
		default:
			return false
		}
		if s.MembershipChanging || s.CommitIndex != p.Index || len(n.writes) > 0 {
			return false
		}
		if n.corrupted && !n.logIsIntact() {
			return false // the damage must be repaired from another node
		}
		if n.core.Catalog().AppliedIndex() < p.Index {
			return false // the next tick reads the repaired entries
		}
		if n.outdated() {
			return false // the next tick empties its log
		}
		if last.Index != 0 && p != last {
			return false
		}
		last = p
	}
	voters := len(w.nodes) - learners - standbys
	same := func(o core.Node, x *node) bool {
		return o == core.Node{ID: x.id, Address: x.address, Standby: x.core.BasicStatus().Role == core.RoleStandby}
	}
	for _, n := range w.nodes {
		s := n.core.Status()
		hasAllMembers := len(s.Voters) == voters && len(s.Learners) == learners+standbys
		if !hasAllMembers || !slices.EqualFunc(n.core.Nodes(), w.nodes, same) {
			return false
		}
	}
	return leaders == 1 && last.Index >= w.lastCommitted && (learners == 0 || learners == 1 && voters%2 == 1)
}
