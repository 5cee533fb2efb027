package statelog

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// TickInterval is the time between two calls of [Machine.Tick].
	TickInterval = 50 * time.Millisecond
	// maxInFlightBytes limits the bytes of a Runner's unfinished appends. At the limit, further changes wait.
	maxInFlightBytes = 1 << 20
)

// Replica is the part of replication.Node that this package uses; the methods are documented there. The simulator has
// another implementation.
type Replica interface {
	Term() uint64
	Refusal() error
	Catalog() *catalog.Reader
	Partitions() partition.Reader
	Damaged(*storage.CorruptionError)
	ReadIndex(context.Context) (end uint64, err error)
	Drain(context.Context) error
	ChangeTopics(context.Context, []catalog.Change) (refused []error, err error)
	Append(context.Context, *core.Append) error
	AppendAt(term uint64, a *core.Append, done func(*core.Append))
	AppendRecordsAt(term uint64, r gather.Records, next gather.Next, done gather.Done)
}

// Runner runs a state machine, such as a group coordinator, on the cluster's leader. The state is stored in a topic,
// and is loaded on first use. Runner wraps the asynchronous [Leader] in methods that block. They may be called
// concurrently, and run their callbacks on the caller's goroutine. Errors come from the callbacks, from the context, or
// from the node, such as [core.ErrNotLeader].
type Runner[M Machine] struct {
	leader    *Leader[M]
	node      *topicNode
	admitting sync.Mutex // held by the one writer that may wait for appends in flight to finish
}

// StartRunner starts a Runner for the state machine that is stored in topic. The first write creates the topic, which
// must be one of [core.Config.ReservedTopics], and which nothing else may change. The background tasks end with ctx,
// and the caller must then call Wait.
func StartRunner[M Machine](
	ctx context.Context, node Replica, s scheduler.Scheduler, topic string, newMachine func() M, logger *slog.Logger,
) *Runner[M] {
	n := &topicNode{Replica: node, Scheduler: s, ctx: ctx, topic: topic, logger: logger, freed: make(chan struct{}, 1)}
	r := &Runner[M]{leader: NewLeader(n, newMachine), node: n}
	n.Go(&n.tasks, r.tick)
	return r
}

// Wait waits for the runner's goroutines. All other calls must have returned.
func (r *Runner[M]) Wait() { r.node.tasks.Wait() }

// tick lets the state machine handle its timeouts every TickInterval, until the runner's context ends.
func (r *Runner[M]) tick() {
	for r.node.Sleep(r.node.ctx, TickInterval) == nil {
		// Call the machine's Tick, and append the change that it returns. After an error, the next tick tries again.
		_ = r.admit(M.Tick, failIfDiskFull)
	}
}

// Load rebuilds the state machine from its topic unless it is already loaded, and waits for that.
func (r *Runner[M]) Load(ctx context.Context) error {
	// Peek succeeds only if the machine is loaded.
	if r.leader.Peek(func(M, time.Time) error { return nil }) == nil {
		return nil
	}
	done := make(result, 1)
	r.leader.Load(done.set)
	return r.node.Await(ctx, done)
}

// Peek calls look with the state machine without waiting for a commit, so the state may be stale or uncommitted. It
// returns [core.ErrNotLeader] if the machine is not loaded.
func (r *Runner[M]) Peek(look func(m M, now time.Time) error) error {
	// In the simulator, other tasks may run here.
	r.node.Yield()
	return r.leader.Peek(look)
}

// Read is a linearizable read. It calls look with the state machine, and returns when the state that look has seen is
// known to be committed and up to date. look must not change durable state.
func (r *Runner[M]) Read(ctx context.Context, look func(m M, now time.Time) error) error {
	if err := r.Load(ctx); err != nil {
		return err
	}
	var refused error
	done := make(result, 1)
	// In the simulator, other tasks may run here.
	r.node.Yield()
	if err := r.leader.Read(func(m M, now time.Time) { refused = look(m, now) }, done.set); err != nil {
		return err
	}
	return cmp.Or(r.node.Await(ctx, done), refused)
}

// Write calls decide with the state machine, and applies and appends the change that decide returns. It waits until
// that change and all earlier ones are committed.
func (r *Runner[M]) Write(ctx context.Context, decide func(m M, now time.Time) (Change, error)) error {
	return r.write(ctx, failIfDiskFull, decide)
}

// Force applies and commits the change that decide returns, like [Runner.Write], but even if the disk is full, so that
// transactions can still end. The change must contain only Control records. Such changes must be rare, because they
// use up the disk's last free space.
func (r *Runner[M]) Force(ctx context.Context, decide func(m M, now time.Time) (Change, error)) error {
	return r.write(ctx, evenIfDiskFull, decide)
}

// write applies the change that decide returns, and waits until it is committed.
func (r *Runner[M]) write(ctx context.Context, mode writeMode, decide func(m M, now time.Time) (Change, error)) error {
	var decideErr error
	done := make(result, 1)
	err := r.begin(ctx, mode, func(m M, now time.Time) (c Change) {
		c, decideErr = decide(m, now)
		c.Responses = append(c.Responses, done.set)
		return c
	})
	if err != nil {
		return err
	}
	// Even decide's own error waits for the commit, because it may be based on uncommitted state.
	return cmp.Or(r.node.Await(ctx, done), decideErr)
}

// Begin calls decide with the state machine, applies the returned change in memory, and starts to append it to the log.
// Unlike [Runner.Write], it does not wait for the commit. If it returns an error, it has not called decide.
func (r *Runner[M]) Begin(ctx context.Context, decide func(m M, now time.Time) Change) error {
	return r.begin(ctx, failIfDiskFull, decide)
}

// begin loads the state machine, creates its topic if necessary, and submits decide's change without waiting for the
// commit.
func (r *Runner[M]) begin(ctx context.Context, mode writeMode, decide func(m M, now time.Time) Change) error {
	if err := r.Load(ctx); err != nil {
		return err
	}
	if _, err := createTopic(ctx, r.node.Replica, r.node.topic); err != nil {
		return err
	}
	return r.admit(decide, mode)
}

// admit applies backpressure: it waits until fewer than maxInFlightBytes bytes are being appended. It then calls
// decide, and appends the change that decide returns.
func (r *Runner[M]) admit(decide func(m M, now time.Time) Change, mode writeMode) error {
	// In the simulator, other tasks may run here.
	r.node.Yield()
	r.admitting.Lock()
	defer r.admitting.Unlock()
	for r.node.inFlightBytes.Load() >= maxInFlightBytes {
		<-r.node.freed // each append ends, at the latest with the node's timeout
	}
	return r.leader.write(decide, mode)
}

// result passes one error from a callback to a waiting goroutine. It must have a buffer of 1, so that set never blocks.
type result chan error

func (r result) set(err error) { r <- err }

// topicNode adapts the blocking methods of a [Replica] to the callbacks of [Node], for the topic of one state machine.
type topicNode struct {
	Replica
	scheduler.Scheduler
	ctx           context.Context
	topic         string
	logger        *slog.Logger
	tasks         sync.WaitGroup
	inFlightBytes atomic.Int64  // bytes in unfinished appends
	freed         chan struct{} // gets a token when inFlightBytes falls, to wake a waiting writer
}

// ReadIndex implements [Node]. It calls done, from a new task, when this node has all records committed so far.
func (n *topicNode) ReadIndex(done func(error)) {
	n.Go(&n.tasks, func() {
		_, err := n.Replica.ReadIndex(n.ctx)
		done(err)
	})
}

// Drain implements [Node]. It calls done, from a new task, when all entries that this leader has proposed are
// committed.
func (n *topicNode) Drain(done func(error)) { n.Go(&n.tasks, func() { done(n.Replica.Drain(n.ctx)) }) }

// Read implements [Node]. In a new task, it passes each record of the topic to apply, and then the end offset to done.
func (n *topicNode) Read(apply func(*storage.Record) error, done func(end uint64, err error)) {
	n.Go(&n.tasks, func() {
		version, err := NewFollower(n.Replica, n.topic, apply).CatchUp(n.ctx)
		if err != nil {
			n.logger.Warn("cannot load the state in a topic", "topic", n.topic, "err", err)
		}
		done(endOffsetAt(version), err)
	})
}

// Append implements [Node]. It appends a change to the state machine's topic, provided that the raft term and the
// topic's end offset are still the given ones, and calls done with the result.
func (n *topicNode) Append(term, end uint64, c Change, done func(error)) {
	t, exists := n.Catalog().Lookup(n.topic)
	if !exists { // the node has lost its log since
		done(core.ErrNotLeader)
		return
	}
	size := int64(batch.Size(c.Records, 0) + batch.Size(c.Control, 0))
	next := gather.NextWhenDone
	if c.MoreFollows {
		// The caller is about to append more, so let the log entry wait briefly for that.
		next = gather.NextAtOnce
	}
	n.inFlightBytes.Add(size)
	finish := func(_ uint64, _ core.NodeID, err error) {
		n.inFlightBytes.Add(-size)
		// Wake a writer that is waiting for the bytes in flight to fall.
		select {
		case n.freed <- struct{}{}:
		default:
		}
		done(err)
	}
	if len(c.Batches) > 0 {
		// Batches for other topics must be atomic with the change, so it gets a log entry to itself.
		entry := c.BuildAppend(t.Partitions[0], end, n.Now().UnixMilli())
		n.AppendAt(term, entry, func(a *core.Append) { finish(0, 0, c.Complete(a)) })
		return
	}
	records := gather.Records{Partition: t.Partitions[0], ExpectedEnd: end, Ordinary: c.Records, Control: c.Control}
	n.AppendRecordsAt(term, records, next, finish)
}
