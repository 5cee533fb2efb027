// Package coordinator combines Kafka's group, share and transaction coordinators. It is active only on the cluster's
// leader.
//
// The rules and the state live in one state machine, [txn.Machine], which includes the packages groups and share. The
// leader loads the state machine from __consumer_offsets, and a [statelog.Runner] locks it and appends its changes. The
// runner discards the state machine when the node stops leading or an append fails, so there may be none at any moment.
//
// This package adds permissions, resource limits, reads of records and background tasks. Each request takes a
// [broker.Caller], checks its permissions, and charges the memory for the request to its Meter. Errors come from
// package errcode, or from writes to the client's connection.
//
// The simulator runs this package, so the clock, goroutines and all waits except long polls go through a scheduler:
// see docs/internals/simulated-server.md.
package coordinator

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/settings"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/server/internal/txn"
)

const (
	// loadInterval is how often the coordinator checks whether its node has become the leader, and reads the
	// cluster's clocks.
	loadInterval = time.Second
	// maxExpiryInterval is how often the coordinator looks for expired offsets and transactional ids. With a short
	// retention, it looks more often.
	maxExpiryInterval = time.Minute
)

// Options configure a [Coordinator].
type Options struct {
	// Observer is set only by the simulator.
	Observer Observer
}

// Node is the part of replication.Node that the coordinator uses. The simulator provides its own implementation.
type Node interface {
	statelog.Replica
	// RefusalOfRecords returns why the leader refuses all appends to users' topics, such as a full disk, or nil.
	RefusalOfRecords() error
	// Clocks returns the range of times that a majority of the nodes show, in Unix milliseconds.
	Clocks(context.Context) (low, high int64)
}

// Coordinator coordinates all groups and transactions while its node is the leader. It is safe for concurrent use.
type Coordinator struct {
	broker     *broker.Broker
	node       Node
	scheduler  scheduler.Scheduler
	limits     *limit.Limits
	logger     *slog.Logger
	runner     *statelog.Runner[*txn.Machine]
	options    Options
	tasks      sync.WaitGroup
	measuring  sync.Mutex // held while the offsets of all groups are copied, one group at a time
	recentLags lagSamples

	blockedGroups atomic.Int64 // how many groups were blocked at the last sample of the lags

	deadLetterFailures atomic.Pointer[map[string]deadLetterFailure] // by share group; the map is never changed
	drops              *dropReport                                  // the jobs that share groups have given up on without a dead letter

	// The following fields outlive a state machine that is reloaded within one Raft term. They need no lock, because
	// the runner creates one state machine at a time.
	term    uint64       // the term in which the newest state machine was created
	elected time.Time    // when the first state machine of that term was created
	locks   *share.Locks // the share groups' record locks, which each state machine passes to the next
}

// New starts a coordinator and registers its admin operations with the broker. The caller must call Wait at shutdown.
func New(b *broker.Broker, node Node, o Options) *Coordinator {
	if o.Observer == nil {
		o.Observer = noObserver{}
	}
	c := &Coordinator{
		broker:    b,
		node:      node,
		scheduler: b.Scheduler,
		limits:    b.Limits,
		logger:    b.Logger,
		options:   o,
		drops:     newDropReport(),
	}
	c.deadLetterFailures.Store(&map[string]deadLetterFailure{})
	c.runner = statelog.StartRunner(b.Limits.Stopping, node, b.Scheduler, wire.OffsetsTopic, c.newMachine, b.Logger)
	c.handleOverview()
	c.handleSettings()
	c.handleQueues()
	c.handleFailedJobs()
	c.handleTransactions()
	c.scheduler.Go(&c.tasks, c.maintain)
	c.scheduler.Go(&c.tasks, c.writeDeadLetters)
	c.scheduler.Go(&c.tasks, c.watchDrops)
	c.scheduler.Go(&c.tasks, c.recordLags)
	c.scheduler.Go(&c.tasks, c.abortOverdue)
	return c
}

// offsetsRetention returns how long the committed offsets of an unused group are kept, and whether they then stay until
// their memory is needed.
func (c *Coordinator) offsetsRetention() (retention time.Duration, keepStale bool) {
	retention = c.broker.Settings.Duration(settings.OffsetsRetention)
	return cmp.Or(retention, catalog.DefaultOffsetsRetention), retention == 0
}

func (c *Coordinator) now() time.Time { return c.scheduler.Now() }

// newMachine returns an empty state machine, into which the runner then loads the records of __consumer_offsets.
func (c *Coordinator) newMachine() *txn.Machine {
	limits, node := c.limits, c.node
	// A leader can reload its state within one Raft term. The election time and the share groups' record locks survive
	// that, and are reset only in a new term.
	if term := node.Term(); term != c.term {
		c.term = term
		c.elected = c.now()
		c.locks = new(share.Locks)
	}
	// A deliberate bug, enabled only to test the simulator.
	if planted.Bug("locks not inherited") {
		c.locks = new(share.Locks)
	}
	m := groups.New(groups.Config{
		Catalog:   c.catalog(),
		Members:   limit.NewQuota(limits.Plan.Members, &limits.Reached.Members),
		Offsets:   limit.NewQuota(limits.Plan.Offsets, &limits.Reached.Offsets),
		Retention: c.offsetsRetention,
		TopicOf: func(partition uint32) string {
			t, _ := node.Catalog().TopicOf(partition)
			return t.Name
		},
		Locks:   c.locks,
		Dropped: c.drops.add,

		SafeDefaults: func() bool { return node.Catalog().Level() >= catalog.SafeDefaultsLevel },
	})
	// Expiry uses the clocks of a majority of the nodes, so that one wrong clock cannot delete anything early.
	low, high := node.Clocks(limits.Stopping)
	m.SetClock(c.now(), low, high)
	machine := txn.New(m, txn.Config{
		Memory:      limit.NewQuota(limits.Plan.Transactions, &limits.Reached.Transactions),
		Retention:   func() time.Duration { return c.broker.Settings.Duration(settings.TransactionalIDRetention) },
		Elected:     c.elected,
		BootstrapID: node.Catalog().Producers().BootstrapID,
		MayBegin:    c.mayBegin,
	})
	c.options.Observer.NewMachine(machine)
	return machine
}

// mayBegin reports whether a producer may begin or extend a transaction. It may not while too many aborted transactions
// are waiting to be purged from the log. Each refusal is counted for the metrics.
func (c *Coordinator) mayBegin(producer int64) bool {
	may := c.node.Catalog().Transactions().MayBegin(producer)
	if !may {
		c.limits.Reached.Aborted.Add()
	}
	return may
}

// Wait waits for the coordinator's goroutines, which exit when the server's Limits.Stopping context is canceled. All
// requests must have returned before the call.
func (c *Coordinator) Wait() {
	c.tasks.Wait()
	c.runner.Wait()
	c.logDrops()
}

// read checks the caller's permission on a group, and calls fn with the coordinator's locked state. It returns once the
// state that fn has seen is known to be committed and up to date.
func (c *Coordinator) read(
	caller *broker.Caller, permission api.Permission, group string, fn func(*txn.Machine, time.Time) error,
) error {
	if err := caller.CheckGroup(permission, group); err != nil {
		return err
	}
	caller.Meter.Timer.NoteGroup(group)
	defer broker.TimeReadIndex(caller).End()
	return c.groupError(c.runner.Read(c.limits.Stopping, fn))
}

// write checks the caller's permission on a group, calls fn with the coordinator's locked state, and waits until the
// records that fn returns are committed. It appends them even if fn also returns an error. That error is passed on,
// except that Overloaded becomes CoordinatorUnavailable.
func (c *Coordinator) write(
	caller *broker.Caller, permission api.Permission, group string,
	fn func(*txn.Machine, time.Time) (statelog.Change, error),
) error {
	if err := caller.CheckGroup(permission, group); err != nil {
		return err
	}
	caller.Meter.Timer.NoteGroup(group)
	defer caller.Meter.Timer.Begin(slow.Commit).End()
	var refused error
	err := c.runner.Write(c.limits.Aborted, func(m *txn.Machine, now time.Time) (change statelog.Change, _ error) {
		change, refused = fn(m, now)
		return change, nil
	})
	if err != nil || errors.Is(refused, errcode.Overloaded) {
		return c.groupError(cmp.Or(err, refused))
	}
	return refused
}

// tryPeek calls fn with the coordinator's locked state, and returns its result. It does not wait for replication, so
// the result may be stale or uncommitted. It fails if the state is not loaded, for example on a follower.
func tryPeek[T any](c *Coordinator, fn func(*txn.Machine, time.Time) T) (value T, err error) {
	err = c.runner.Peek(func(m *txn.Machine, now time.Time) error {
		value = fn(m, now)
		return nil
	})
	return value, err
}

// peek calls fn with the coordinator's locked state, and returns its result, which may be stale or uncommitted. If the
// state is not loaded, for example on a follower, peek returns the zero value. The caller cannot rely on a later step
// to fail in that case, because that step may load the state.
func peek[T any](c *Coordinator, fn func(*txn.Machine, time.Time) T) T {
	value, _ := tryPeek(c, fn)
	return value
}

// measure estimates the size of a response, so that a request can reserve the memory before it builds the response. It
// loads the coordinator's state if necessary, and calls sizeOf with it. It returns 0 if the load fails.
func (c *Coordinator) measure(sizeOf func(*txn.Machine) int) int {
	_ = c.runner.Load(c.limits.Stopping) // the request's read tries again
	return peek(c, func(m *txn.Machine, _ time.Time) int { return sizeOf(m) })
}

// groupError converts a replication or resource-limit error to an error code that Kafka's clients expect from a
// coordinator. Most of these codes make the client find the coordinator again and retry.
func (c *Coordinator) groupError(err error) error {
	if _, refused := err.(errcode.Kind); refused || err == nil { // a bare code comes from the state machine
		return err
	}
	switch errcode.Of(c.broker.Error(err)).Kind {
	case errcode.TooLarge:
		return errcode.New(errcode.CommitTooLarge, "%v", err)
	case errcode.NotEnoughReplicas, errcode.Timeout, errcode.Overloaded:
		return errcode.New(errcode.CoordinatorUnavailable, "%v", err)
	}
	return errcode.New(errcode.NotCoordinator, "%v", err)
}

// Memory returns the bytes that group members and committed offsets use on this node.
// Both are 0 if the coordinator's state is not loaded, as on a follower.
func (c *Coordinator) Memory() (members, offsets int64) {
	_ = c.runner.Peek(func(m *txn.Machine, _ time.Time) error {
		members, offsets = m.Memory()
		return nil
	})
	return members, offsets
}

// maintain runs until the server stops. It loads the state machine when the node becomes the leader, and regularly
// deletes expired offsets and transactional ids. Loading cannot be left to the first request, because lag metrics and
// expiry must work even if all consumers are dead.
func (c *Coordinator) maintain() {
	var last *txn.Machine // only its address is used
	var loadedAt, lastExpiry time.Time
	for c.scheduler.Sleep(c.limits.Stopping, loadInterval) == nil {
		// A different state machine means that the state was just loaded from the log. Expiry then waits for one
		// interval, so that members that could not be saved have time to rejoin.
		if m := c.readClock(); m != last {
			last = m
			loadedAt = c.now()
			lastExpiry = loadedAt
		}
		offsets, _ := c.offsetsRetention()
		ids := c.broker.Settings.Duration(settings.TransactionalIDRetention)
		interval := min(offsets/10, ids/10, maxExpiryInterval)
		if c.now().Sub(lastExpiry) > interval {
			c.Expire()
			lastExpiry = c.now()
		} else if lastExpiry.After(loadedAt) {
			c.evictStaleOffsets()
		}
	}
}

// readClock loads the state machine and tells it the time according to the clocks of a majority of the nodes. It
// returns the state machine, or nil if __consumer_offsets does not exist yet or the load fails.
func (c *Coordinator) readClock() *txn.Machine {
	ctx := c.limits.Stopping
	if _, exists := c.node.Catalog().Lookup(wire.OffsetsTopic); !exists || c.runner.Load(ctx) != nil {
		return nil
	}
	low, high := c.node.Clocks(ctx)
	return peek(c, func(m *txn.Machine, now time.Time) *txn.Machine {
		m.SetClock(now, low, high)
		return m
	})
}
