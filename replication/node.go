package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/cleaner"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// ErrStopped is returned by the methods of a [Node] that has stopped.
var ErrStopped = errors.New("the node has stopped")

// Transport sends messages to other nodes. Pass the messages that arrive from them to [Node.Step].
type Transport interface {
	// Send sends each message to its To. It must not block, and drops messages if its queue is full. It must keep
	// the messages to a node in order, and must not change them. It may be called concurrently.
	//
	// If done is not nil, there is only one message. Send must call done exactly once, when the message and the memory
	// that it refers to are no longer used. It may do so on any goroutine, and before it returns.
	Send(messages []*core.Message, done func())
}

// Options configure a [Node].
type Options struct {
	// Core configures the core. Core.Log is the log that the node replicates.
	Core core.Config
	// Appended is called for each entry with records that this node has acknowledged as the leader. bytes is the size
	// of its batches, and took the time since its first record arrived. StatusChanged is called when the status has
	// changed. Both must return quickly, and must not call the node. Default: no calls.
	Appended      func(records, bytes int, took time.Duration)
	StatusChanged func(old, now core.BasicStatus)
	// Completed is called for each entry that this node has proposed, just before its callers get the result, which may
	// be an error. The entry has waited for this node's disk from started to durable, and then for the followers. It
	// must return quickly, and must not call the node. Default: no calls.
	Completed func(started, durable, completed time.Time)
	// Tick is the duration of one tick of the core.
	Tick time.Duration
	// Transport sends messages to the other nodes.
	Transport Transport
	// CatchUpRate bounds the bytes per second that are sent to all lagging followers together while clients are
	// appending. If clients append more than that, followers are sent up to twice the appended bytes, so that they
	// catch up. After a second without appends, there is no bound. Default: DefaultCatchUpRate.
	CatchUpRate int64
	// MemoryBytes is roughly how much memory the node uses under load, at least MinMemoryBytes. It is divided among
	// appends in flight, cached recent entries, entries on their way to followers, and the cleaner's table of keys: see
	// docs/internals/replication.md. The cache for tiered records takes another 50%. Default: DefaultMemoryBytes.
	MemoryBytes int
	// CleanInterval is the time between two attempts to remove old records. Default: 10 s.
	CleanInterval time.Duration
	// MinBound is the lowest value of segment.ms and max.compaction.lag.ms that has an effect. The deadlines that these
	// settings impose are met if MinBound is at least CleansPerBound times CleanInterval, which is the default. See
	// docs/internals/deletion-deadlines.md.
	MinBound time.Duration
	// Free returns the free space and the size of the log's disk, in bytes. If little is free, the node refuses appends
	// of records, and removes old ones more eagerly. It must return quickly. Default: unknown.
	Free func() (free, size int64)
	// Compression compresses the records of [Node.AppendRecords], if that makes them smaller. Default: batch.CodecNone.
	Compression batch.Codec
	// NodesChanged, if set, is called with the nodes with which this one may exchange messages: when the node starts,
	// and when they change. See [core.Output.Nodes]. It must return quickly, and must not call the node.
	NodesChanged func([]core.Node)
	// Backup, if it has a bucket, makes the node keep a continuous backup there while it leads.
	Backup Backup
	// Replaced, if set, is called whenever the bucket shows that a promoted standby has replaced this cluster. It must
	// not call the node.
	Replaced func(catalog.Promotion)
	// Logger logs changes of the node's role, leader and membership, repairs, and failures. Default: no logging.
	Logger *slog.Logger
}

// CleansPerBound is how many times the cleaner must run within [Options.MinBound], the shortest time in which a topic
// can require deleted records to be erased. It is 6 because three runs must fit into the second half of that time: one
// to notice the deadline, one to get the leader's permission to clean, and one to begin the cleaning.
const CleansPerBound = 6

// DefaultCatchUpRate is the default limit for the traffic to lagging followers, 64 MiB per second.
const DefaultCatchUpRate = 64 << 20

// The default and the minimum of [Options.MemoryBytes].
const (
	DefaultMemoryBytes = 128 << 20
	MinMemoryBytes     = 32 << 20
)

// MaxInFlightBytes returns how many bytes of unacknowledged appends a node allows: a quarter of its
// [Options.MemoryBytes]. Below that limit, the node accepts an append of any size. At the limit, it refuses appends
// with core.ErrOverloaded.
func MaxInFlightBytes(memoryBytes int) int { return cmp.Or(memoryBytes, DefaultMemoryBytes) / 4 }

// maxInputs is the capacity of the queue of messages and requests that wait for the core.
const maxInputs = 1024

// Node is a running member of a cluster. It connects a [core.Core], the state machine that makes all replication
// decisions, to timers, the disk and the network. All methods may be called concurrently.
//
// One goroutine writes to the log, one repairs it, one cleans it, and one for each other node reads the entries that
// this other node is missing. The core itself runs on the goroutine of whichever caller has new input (see runCore), or
// else on the goroutine of the run method.
type Node struct {
	opts       Options
	log        *storage.Log
	catalog    *catalog.Reader
	inputs     chan func(*core.Core) // calls that wait for their turn on the core
	wake       chan struct{}         // has a token when run must check for work
	repairs    repairQueue
	limiter    limiter // throttles what is sent to lagging followers
	cleaner    *cleaner.Cleaner
	uploader   *upload.Uploader // nil without a bucket
	cache      *partition.Cache // nil without a bucket
	uploadLock chan struct{}    // has a token during a call of uploader.Ship

	tieringWake chan struct{} // has a token when uploads to tiered storage should run at once; nil without a bucket

	stop  chan struct{} // closed by Stop
	once  sync.Once     // for stop
	ended chan struct{} // closed when all goroutines have returned
	tasks sync.WaitGroup

	cleanerRuns atomic.Int64 // number of finished runs of the cleaner

	retentionDisputed atomic.Bool // no majority of the nodes agrees with this node's retention flags

	damageCount atomic.Int64  // number of known corruptions that await a repair
	leaderTerm  atomic.Uint64 // the raft term while this node leads, otherwise 0
	// refusals caches the errors with which the leader currently refuses appends, such as a full disk.
	refusals atomic.Pointer[refusals]

	mu         sync.Mutex
	queue      gather.Queue // gathers concurrent appends into one entry
	queueTimer *time.Timer  // fires when that entry must be proposed
	err        error        // why the node has stopped

	// coreLock is the lock of the core and of the following fields. A goroutine that has put a token into it holds the
	// lock.
	coreLock       chan struct{}
	core           *core.Core
	feeds          map[core.NodeID]*feed // for each other node, the messages whose entries must be read from disk
	feedContext    context.Context       // ends when the node stops
	stopped        bool                  // the node rejects all requests
	closing        bool                  // the node stops as soon as its disk writes have finished
	writer         writer                // the queue of disk writes
	delayedCommits delayed               // postponed messages that carry only the commit index
	knownDamage    int64                 // how many of the corruptions in n.damageCount the core has counted
	loggedStatus   core.BasicStatus      // last status that was logged

	diskCheckAtBytes int64 // value of limiter.appendedBytes at which checkDisk is due
}

// setDefaults fills in the options that are not set.
func (o *Options) setDefaults() {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	o.Core.Tick = o.Tick
	o.CatchUpRate = cmp.Or(o.CatchUpRate, DefaultCatchUpRate)
	o.CleanInterval = cmp.Or(o.CleanInterval, 10*time.Second)
	o.MinBound = cmp.Or(o.MinBound, CleansPerBound*o.CleanInterval)
	o.Core.SegmentBytes = cmp.Or(o.Core.SegmentBytes, storage.DefaultSegmentBytes)
	o.MemoryBytes = cmp.Or(o.MemoryBytes, DefaultMemoryBytes)
	o.Core.MaxInFlightBytes = cmp.Or(o.Core.MaxInFlightBytes, MaxInFlightBytes(o.MemoryBytes))
	o.Core.RecentBytes = cmp.Or(o.Core.RecentBytes, o.MemoryBytes/32)
	if o.Free == nil {
		o.Free = func() (free, size int64) { return 0, 0 }
	}
	if o.NodesChanged == nil {
		o.NodesChanged = func([]core.Node) {}
	}
}

// Start starts a node. Its log must stay open until Stop has returned. Start returns an error for invalid options, and
// the errors of [core.New].
func Start(o Options) (*Node, error) {
	o.setDefaults()
	if o.Tick <= 0 || o.Transport == nil || o.CatchUpRate < 0 {
		return nil, errors.New(
			"replication: Tick must be positive, CatchUpRate must not be negative, and Transport is required")
	}
	if o.MemoryBytes < MinMemoryBytes {
		return nil, fmt.Errorf("replication: MemoryBytes %d: must be at least %d", o.MemoryBytes, MinMemoryBytes)
	}
	var n *Node
	const noBucket = -time.Second
	o.Core.BackupRetention = noBucket
	if o.Backup.Bucket != nil {
		o.Core.BackupRetention = cmp.Or(o.Backup.BackupRetention, upload.DefaultKeep)
		// Keep the cleaner away from entries that the backup has not uploaded yet.
		o.Core.BackedUpIndex = func() uint64 { return n.uploader.BackedUpIndex() }
	}
	c, err := core.New(o.Core)
	if err != nil {
		return nil, err
	}
	n = &Node{
		opts:     o,
		log:      o.Core.Log,
		catalog:  c.Catalog(),
		core:     c,
		inputs:   make(chan func(*core.Core), maxInputs),
		wake:     make(chan struct{}, 1),
		coreLock: make(chan struct{}, 1),
		writer: writer{
			log:    o.Core.Log,
			writes: make(chan *core.Write, maxWrites),
			done:   make(chan writeResult, maxWrites+maxWritesInProgress+1),
		},
		delayedCommits: delayed{messages: map[core.NodeID]*core.Message{}, timer: time.NewTimer(0)},
		repairs:        repairQueue{toRun: make(chan *core.Repair, 1), finished: make(chan *core.Repair, 1)},
		stop:           make(chan struct{}),
		ended:          make(chan struct{}),
		feeds:          map[core.NodeID]*feed{},
		limiter:        limiter{rate: o.CatchUpRate},
	}
	n.refusals.Store(new(refusals))
	n.queue.Unsynced = o.Core.Unsynced
	n.queue.Solo = c.Solo()
	n.queueTimer = time.NewTimer(0)
	ctx, endTasks := context.WithCancel(context.Background())
	n.feedContext = ctx
	n.cleaner = n.newCleaner(ctx)
	n.startBackup(ctx)
	n.tasks.Go(func() { n.run(endTasks) })
	n.tasks.Go(func() { n.repeatCleaning(ctx, func() error { return n.clean(ctx) }) })
	// Retention has its own goroutine, because a run of the cleaner can take hours.
	n.tasks.Go(func() { n.repeatCleaning(ctx, func() error { return n.expire(ctx) }) })
	n.tasks.Go(func() { n.write(ctx) })
	n.tasks.Go(func() { n.repairs.run(n.log) })
	go func() {
		n.tasks.Wait()
		close(n.ended)
	}()
	return n, nil
}

// Done returns a channel that is closed when the node has stopped or failed.
func (n *Node) Done() <-chan struct{} { return n.ended }

// Err returns nil while the node runs, then ErrStopped or the reason of its failure.
func (n *Node) Err() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.err
}

// Stop saves the node's state and stops the node. Pending requests fail with core.ErrStopped. To make another node the
// leader first, call Transfer.
func (n *Node) Stop() {
	n.once.Do(func() { close(n.stop) })
	<-n.ended
}

// run is the node's main loop. It runs the core for ticks, timers, and any input that callers have not processed
// themselves. When the node has stopped, it calls endTasks to cancel the background tasks.
func (n *Node) run(endTasks func()) {
	defer n.writer.close()
	defer close(n.repairs.toRun)
	defer func() {
		endTasks()
		for _, f := range n.feeds {
			close(f.queue)
		}
	}()
	ticks := time.NewTicker(n.opts.Tick)
	defer ticks.Stop()
	defer n.delayedCommits.timer.Stop()
	defer n.queueTimer.Stop()
	stop := n.stop
	for {
		event := func() {}       // what to do once the core is locked
		var more <-chan struct{} // nil blocks
		if n.hasWork() {
			more = closedChan
		}
		select {
		case <-more:
		case <-n.wake:
		case r := <-n.repairs.finished:
			event = func() { n.finishRepair(n.core, r) }
		case <-n.delayedCommits.timer.C: // followers must now get the commit index, even without new entries
			event = n.sendDelayed
		case <-n.queueTimer.C: // queued appends may have waited long enough; n.runCoreOnce proposes them
		case <-ticks.C:
			event = func() {
				n.checkDisk()
				n.core.Tick()
				// Cache why appends are refused now, such as a full disk, and update the topics' append rates.
				n.refusals.Store(&refusals{n.core.Refusal(), n.core.RefusalOfRecords()})
				n.core.AdvanceLoad(time.Now())
			}
		case <-stop:
			stop = nil
			event = func() {
				n.closing = true
				n.core.Close()
			}
		}
		// Lock the core, and let it process the event together with all queued input.
		n.coreLock <- struct{}{}
		var out core.Output
		if !n.stopped {
			event()
			out = n.runCoreOnce()
		}
		stopped := n.stopped
		<-n.coreLock
		runCallbacks(out.Appends, out.ReadIndexRequests)
		if stopped {
			return
		}
	}
}

const (
	// maxRounds limits how many times in a row a caller's goroutine runs the core before it leaves the rest to
	// Node.run.
	maxRounds = 4
	// maxDirectEntries is the number of entries in flight up to which callers run the core on their own goroutines.
	// With more in flight, they leave that to Node.run, which processes the input of several callers together.
	maxDirectEntries = 2
)

// runCore lets the core process new input on the caller's goroutine, which saves two goroutine switches for each
// message, write and append. If another goroutine is already running the core, runCore returns at once, and that
// goroutine takes the input or wakes the main loop.
func (n *Node) runCore() {
	if n.queue.PendingEntries() > maxDirectEntries {
		// Under load, the main loop is more efficient, because it processes the input of several callers together.
		n.wakeMainLoop()
		return
	}
	for range maxRounds {
		select {
		case n.coreLock <- struct{}{}:
		default:
			return
		}
		var out core.Output
		if !n.stopped {
			out = n.runCoreOnce()
		}
		stopped := n.stopped
		<-n.coreLock
		runCallbacks(out.Appends, out.ReadIndexRequests)
		if stopped {
			break // wake the main loop, so that it ends too
		}
		if !n.hasWork() {
			return
		}
	}
	n.wakeMainLoop()
}

// wakeMainLoop wakes the node's main loop, so that it checks for work. It does not block.
func (n *Node) wakeMainLoop() {
	select {
	case n.wake <- struct{}{}:
	default: // it was woken already
	}
}

// hasWork reports whether anything waits for the core (the replication state machine): a request or message, a finished
// disk write, or queued appends that are ready to be proposed.
func (n *Node) hasWork() bool {
	if len(n.inputs)+len(n.writer.done) > 0 {
		return true
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.queue.Ready(time.Now())
}

// runCoreOnce runs the core (the replication state machine) once: it passes in all queued input, and then carries out
// the output. Inputs that arrive together thus share a disk write and a message. The caller holds coreLock. After
// releasing the lock, it must run the callbacks of the returned appends and read index requests.
func (n *Node) runCoreOnce() core.Output {
	c := n.core
	if n.limiter.appendedBytes.Load() >= n.diskCheckAtBytes {
		n.checkDisk()
	}
	n.takeInputs(c)
	producersPipelining := n.propose(c)
	out := n.handleOutput(c, producersPipelining)
	err := c.Err()
	if _, mustRecopy := err.(*core.RecopyError); err != nil && !mustRecopy {
		n.opts.Logger.Error("the node has failed", "node", n.opts.Core.Self, "err", err)
	}
	shutdownComplete := n.closing && n.writer.unfinished == 0
	if err != nil || shutdownComplete {
		n.stopped = true
		n.leaderTerm.Store(0)
		n.rejectRemaining(c, cmp.Or(err, ErrStopped))
	}
	return out
}

// takeInputs passes queued input and finished writes to the core.
func (n *Node) takeInputs(c *core.Core) {
	for range maxInputs {
		select {
		case do := <-n.inputs:
			do(c)
		case f := <-n.writer.done:
			n.writer.unfinished--
			noteDurable(n, f)
			c.Written(f.write, f.err)
		default:
			return
		}
	}
}

// writeInline executes the log writes in out on the caller's goroutine, which saves two goroutine switches for each. It
// returns out together with the output that the finished writes have caused. It does nothing while the writer's
// goroutine has earlier writes to finish.
func (n *Node) writeInline(c *core.Core, out core.Output) core.Output {
	for n.writer.unfinished == 0 && len(out.Writes) > 0 {
		for _, w := range out.Writes {
			if c.Err() == nil {
				n.limiter.appendedBytes.Add(int64(w.Bytes()))
				c.Written(w, w.Do(n.log))
			}
		}
		next := c.Ready()
		next.Appends = append(out.Appends, next.Appends...)
		next.ReadIndexRequests = append(out.ReadIndexRequests, next.ReadIndexRequests...)
		next.Repairs = append(out.Repairs, next.Repairs...)
		next.RepairOutcomes = append(out.RepairOutcomes, next.RepairOutcomes...)
		next.RecompactFrom = cmp.Or(out.RecompactFrom, next.RecompactFrom) // a single server sets it at most once
		next.Messages = append(out.Messages, next.Messages...)
		if next.Nodes == nil {
			next.Nodes = out.Nodes
		}
		out = next
	}
	return out
}

// handleOutput sends the core's messages, and starts its writes and repairs. producersPipelining is true if some
// producer will append more records without waiting for the result of the current ones.
func (n *Node) handleOutput(c *core.Core, producersPipelining bool) core.Output {
	out := c.Ready()
	n.logConflicts(&out)
	// A single server sends no heartbeats, so it can afford to block on the disk here.
	syncWouldStallProducers := producersPipelining && !n.queue.Unsynced
	if n.queue.Solo && !syncWouldStallProducers {
		out = n.writeInline(c, out)
	}
	n.updateSolo(c.Solo())
	if out.Nodes != nil {
		n.updateFeeds(out.Nodes)
		n.opts.NodesChanged(out.Nodes)
	}
	n.send(c, out.Messages)
	for _, w := range out.Writes {
		n.limiter.appendedBytes.Add(int64(w.Bytes())) // the rate limit for catching up depends on the append rate
	}
	n.writer.submit(out.Writes)
	n.startRepairs(&out)
	if out.ClaimsChanged {
		// Uploads to tiered storage may be waiting for news about the bucket's ownership marker (claim).
		n.wakeTiering()
	}
	n.countCompleted(out.Appends)
	n.updateDamage(c)
	status := c.BasicStatus()
	if status.Role == core.RoleLeader && !n.closing {
		n.leaderTerm.Store(status.Term)
	} else {
		n.leaderTerm.Store(0)
	}
	if !n.closing && !n.queue.Solo { // a solo node always leads
		n.updateStatus(status)
	}
	return out
}

// Term returns the term in which the node leads, or else 0. It does not block, and is cheap.
func (n *Node) Term() uint64 { return n.leaderTerm.Load() }

// refusals caches the errors with which the leader currently refuses all appends: to reserved (internal) topics, and to
// users' topics. An error is nil if such appends are accepted.
type refusals struct{ internalTopics, userTopics error }

// Refusal returns the error with which this leader refuses all appends to reserved (internal) topics as of the last
// tick, for example because too few replicas are in sync, or nil. It is cheap, and does not block.
func (n *Node) Refusal() error { return n.refusals.Load().internalTopics }

// RefusalOfRecords returns the error with which this leader refuses all appends to users' topics as of the last tick,
// for example because the disks are full, or nil. It is cheap, and does not block.
func (n *Node) RefusalOfRecords() error { return n.refusals.Load().userTopics }

// updateSolo tells the append queue whether the node is a single server, which runs without raft.
func (n *Node) updateSolo(solo bool) {
	if n.queue.Solo != solo { // only the holder of coreLock changes it
		n.mu.Lock()
		n.queue.Solo = solo
		n.mu.Unlock()
	}
}

// updateFeeds starts and stops the goroutines that send entries from the disk, so that each other node has exactly one.
func (n *Node) updateFeeds(nodes []core.Node) {
	for id, f := range n.feeds {
		if !slices.ContainsFunc(nodes, func(o core.Node) bool { return o.ID == id }) {
			close(f.queue)
			delete(n.feeds, id)
		}
	}
	for _, o := range nodes {
		if o.ID != n.opts.Core.Self && n.feeds[o.ID] == nil {
			f := newFeed(n)
			n.feeds[o.ID] = f
			n.tasks.Go(func() { f.run(n.feedContext) })
		}
	}
}

// logConflicts logs where a leader's entries differ from those of this node.
func (n *Node) logConflicts(out *core.Output) {
	for _, t := range out.Truncations {
		n.opts.Logger.Info("the leader replaces entries that this node did not know to be committed",
			"from_offset", t.From, "end_offset", t.End)
	}
	if out.Diverged != nil {
		n.opts.Logger.Warn("ignoring a leader with another history: keep this node's data directory, "+
			"which may have the only copy of acknowledged records, and start all other nodes", "err", out.Diverged)
	}
}

// rejectRemaining records why the node has stopped, and rejects requests that arrived before that.
func (n *Node) rejectRemaining(c *core.Core, reason error) {
	n.mu.Lock()
	n.err = reason
	n.mu.Unlock()
	c.Close()
	// A closed core fails every request, so pass it the queued ones until none is left.
	for {
		n.propose(c)
		out := c.Ready()
		n.countCompleted(out.Appends)
		runCallbacks(out.Appends, out.ReadIndexRequests)
		select {
		case do := <-n.inputs:
			do(c)
		default:
			return
		}
	}
}

// stoppedError returns the error of appends after the node has stopped. The caller holds n.mu.
func (n *Node) stoppedError() error { return fmt.Errorf("%w: %w", core.ErrNotLeader, n.err) }

// updateStatus logs a change of the node's role, term, leader or number of voters, and calls Options.StatusChanged.
func (n *Node) updateStatus(s core.BasicStatus) {
	if s.Term != n.loggedStatus.Term {
		// From now on, the append queue refuses appends that are tied to an earlier term.
		n.enterTerm(s.Term)
	}
	if s != n.loggedStatus {
		if n.opts.StatusChanged != nil {
			n.opts.StatusChanged(n.loggedStatus, s)
		}
		n.opts.Logger.Info("status changed", "node", s.Self.String(), "role", string(s.Role),
			"term", s.Term, "leader", uint16(s.Leader.Node()), "voters", s.Voters)
	}
	n.loggedStatus = s
}

// submit queues a function to be called with exclusive access to the core. The function may run before or after submit
// returns.
func (n *Node) submit(ctx context.Context, do func(*core.Core)) error {
	select {
	case <-n.ended:
		return ErrStopped
	default:
	}
	select {
	case n.inputs <- do:
		n.runCore()
		return nil
	case <-n.ended:
		return ErrStopped
	case <-ctx.Done():
		return ctx.Err()
	}
}

// call runs a function with exclusive access to the node's core, and waits for its result.
func call[T any](ctx context.Context, n *Node, do func(*core.Core) (T, error)) (T, error) {
	response := make(chan result[T], 1)
	return await(ctx, n, response, func(c *core.Core) {
		value, err := do(c)
		response <- result[T]{value, err}
	})
}

// result carries the outcome of a request from the goroutine that runs the core to the waiting caller.
type result[T any] struct {
	value T
	err   error
}

// await makes a request to the node's core, and waits for the result. The function do runs with exclusive access to
// the core, and must arrange for the result to be sent on the response channel. await returns early if ctx ends, or
// with ErrStopped if the node stops.
func await[T any](ctx context.Context, n *Node, response <-chan result[T], do func(*core.Core)) (none T, err error) {
	if err := n.submit(ctx, do); err != nil {
		return none, err
	}
	select {
	case r := <-response:
		return r.value, r.err
	case <-ctx.Done():
		return none, ctx.Err()
	case <-n.ended:
	}
	select {
	case r := <-response: // the node responded before it stopped
		return r.value, r.err
	default:
		return none, ErrStopped
	}
}

// Step processes a message from another node. It blocks while the queue is full. The error is the context's or
// ErrStopped. An invalid message is logged and ignored.
func (n *Node) Step(ctx context.Context, m *core.Message) error {
	return n.submit(ctx, func(c *core.Core) {
		if err := c.Step(m); err != nil {
			n.opts.Logger.Warn("ignored an invalid message", "from", uint16(m.From), "err", err)
		}
	})
}

// Unreachable tells this node that its messages to node id are being lost, so that raft sends their entries again.
func (n *Node) Unreachable(ctx context.Context, id core.NodeID) error {
	return n.submit(ctx, func(c *core.Core) {
		if f := n.feeds[id]; f != nil {
			f.dropQueued()
		}
		c.Unreachable(id)
	})
}

// Append appends one log entry, waits for the result, and stores it in the request. It overwrites a.Tag. If the context
// ends first, Append returns the context's error. The entry may then still be appended, so the caller must not use the
// request again.
func (n *Node) Append(ctx context.Context, a *core.Append) error {
	response := make(chan error, 1)
	n.AppendAsync(a, func(a *core.Append) { response <- a.Err })
	select {
	case err := <-response:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Catalog returns the topics of the node's log, as far as the node has applied them.
func (n *Node) Catalog() *catalog.Reader { return n.catalog }

// ChangeTopics creates, deletes and extends topics. The changes are independent of each other: refused has an error of
// package catalog for each one that was refused, and nil for the others. Afterwards, this node's catalog has the
// changes. err is as for [Node.Append].
func (n *Node) ChangeTopics(ctx context.Context, changes []catalog.Change) (refused []error, err error) {
	a := core.NewChanges(changes...)
	if err := n.Append(ctx, a); err != nil {
		return nil, err
	}
	return a.ChangeErrors, nil
}

// Partitions returns the reader of the partitions in the node's log.
func (n *Node) Partitions() partition.Reader {
	return partition.Reader{Log: n.log, Catalog: n.catalog, Cache: n.cache}
}

// ReadIndex returns an up-to-date end offset: all records that were acknowledged to any client before the call are
// below it. The error is the context's, ErrStopped, or one of the core's, such as core.ErrNoLeader.
func (n *Node) ReadIndex(ctx context.Context) (uint64, error) {
	return n.readIndex(ctx, (*core.Core).ReadIndex)
}

// Drain is like [Node.ReadIndex], but on the leader it also waits until all proposed entries are committed, including
// those of appends that have timed out. See [core.Core.Drain].
func (n *Node) Drain(ctx context.Context) error {
	_, err := n.readIndex(ctx, (*core.Core).Drain)
	return err
}

// readIndex starts a read index request with start, which is Core.ReadIndex or Core.Drain, and waits for its end
// offset.
func (n *Node) readIndex(ctx context.Context, start func(*core.Core, *core.ReadIndex)) (uint64, error) {
	response := make(chan result[uint64], 1)
	b := &core.ReadIndex{Tag: func(b *core.ReadIndex) { response <- result[uint64]{b.EndOffset, b.Err} }}
	return await(ctx, n, response, func(c *core.Core) { start(c, b) })
}

// Status returns the status of the node.
func (n *Node) Status(ctx context.Context) (core.Status, error) {
	return call(ctx, n, func(c *core.Core) (core.Status, error) { return c.Status(), nil })
}

// Clocks returns a lower and an upper bound for the current time, in Unix milliseconds, from the clocks of a majority
// of the voters. Both are 0 if the node does not know that many clocks, or ctx ends, or the node has stopped.
func (n *Node) Clocks(ctx context.Context) (low, high int64) {
	both, _ := call(ctx, n, func(c *core.Core) ([2]int64, error) {
		low, high, _ := c.Clocks()
		return [2]int64{low, high}, nil
	})
	return both[0], both[1]
}

// Transfer transfers leadership to another node: see [core.Core.Transfer].
func (n *Node) Transfer(ctx context.Context, to core.NodeID) (core.NodeID, error) {
	return call(ctx, n, func(c *core.Core) (core.NodeID, error) { return c.Transfer(to) })
}

// AddNode adds a node to the cluster, or changes its address: see [core.Core.AddNode]. self is the address at which the
// new node can reach this leader, or "" to keep the one that the cluster knows.
func (n *Node) AddNode(ctx context.Context, node core.Node, self string) error {
	_, err := call(ctx, n, func(c *core.Core) (struct{}, error) { return struct{}{}, c.AddNode(node, self) })
	return err
}

// Remove removes nodes from the cluster: see [core.Core.Remove].
func (n *Node) Remove(ctx context.Context, ids ...core.NodeID) error {
	_, err := call(ctx, n, func(c *core.Core) (struct{}, error) { return struct{}{}, c.Remove(ids...) })
	return err
}

// Switch makes these nodes the voters, and all others standbys: see [core.Core.Switch].
func (n *Node) Switch(ctx context.Context, voters ...core.NodeID) error {
	_, err := call(ctx, n, func(c *core.Core) (struct{}, error) { return struct{}{}, c.Switch(voters...) })
	return err
}

// CheckPromotion checks whether this node may be promoted: see [core.Core.CheckPromotion].
func (n *Node) CheckPromotion(ctx context.Context, mode catalog.PromotionMode) (core.CompleteLog, error) {
	return call(ctx, n, func(c *core.Core) (core.CompleteLog, error) { return c.CheckPromotion(mode) })
}

// Nodes returns the list of the cluster's nodes: see [core.Core.Nodes].
func (n *Node) Nodes(ctx context.Context) ([]core.Node, error) {
	return call(ctx, n, func(c *core.Core) ([]core.Node, error) { return c.Nodes(), nil })
}

// Judge checks whether what another node says about its cluster shows that this node's data directory was emptied or
// rolled back: see [core.Core.Judge]. It also returns the id of this node's cluster.
func (n *Node) Judge(ctx context.Context, testimony core.Testimony) (verdict core.Verdict, cluster uint64, err error) {
	type judgement struct {
		verdict core.Verdict
		cluster uint64
	}
	j, err := call(ctx, n, func(c *core.Core) (judgement, error) {
		return judgement{c.Judge(testimony), c.Status().Cluster}, nil
	})
	return j.verdict, j.cluster, err
}
