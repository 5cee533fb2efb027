// Package coordinator runs the machine of consumer groups and transactions on the leader. Each of its requests takes a [broker.Caller], and
// checks the caller's rights. Its errors are faults, or errors of the connection's writes.
//
// The simulator runs this package, so it uses a scheduler for time, goroutines and all waits but long polls:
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
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

const (
	// loadInterval is the time between two checks whether the node has become the leader, and two readings of the clocks.
	loadInterval = time.Second
	// maxExpiryInterval is the time between two searches for offsets that have expired, unless the retention is short.
	maxExpiryInterval = time.Minute
)

// Options configure a [Coordinator]. All fields but Observer are required.
type Options struct {
	// OffsetsRetention is how long the offsets of an unused group stay, and TransactionalIDRetention how long an unused id does.
	OffsetsRetention, TransactionalIDRetention time.Duration
	// MaxTransactionTimeout is the longest timeout that a producer can have.
	MaxTransactionTimeout time.Duration
	// Observer is set only by the simulator.
	Observer Observer
}

// Node is a replication.Node, which documents the methods, or a simulated node.
type Node interface {
	statelog.Replica
	RefusalOfRecords() error
	Clocks(context.Context) (low, high int64)
}

// Coordinator coordinates all groups and transactions while its node leads. Its methods may be called concurrently.
type Coordinator struct {
	broker    *broker.Broker
	node      Node
	scheduler scheduler.Scheduler
	limits    *limit.Limits
	logger    *slog.Logger
	runner    *statelog.Runner[*txn.Machine]
	options   Options
	tasks     sync.WaitGroup
	measuring sync.Mutex // held while the offsets of all groups are copied, one group at a time
	history   lagHistory

	failingDeadLetters atomic.Int64 // number of groups
	drops              *dropReport

	// The term of the last machine, and the time of that term's first one. The runner makes one machine at a time.
	term    uint64
	elected time.Time
	locks   *share.Locks // of that term
}

// New starts a coordinator. The caller must call Wait.
func New(b *broker.Broker, node Node, o Options) *Coordinator {
	if o.Observer == nil {
		o.Observer = noObserver{}
	}
	c := &Coordinator{broker: b, node: node, scheduler: b.Scheduler, limits: b.Limits, logger: b.Logger, options: o, drops: newDropReport()}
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

// Options returns the coordinator's options.
func (c *Coordinator) Options() Options { return c.options }

func (c *Coordinator) now() time.Time { return c.scheduler.Now() }

func (c *Coordinator) newMachine() *txn.Machine {
	limits, node := c.limits, c.node
	if term := node.Term(); term != c.term {
		c.term, c.elected, c.locks = term, c.now(), new(share.Locks)
	}
	if planted.Bug("locks not inherited") {
		c.locks = new(share.Locks)
	}
	m := groups.New(groups.Config{
		Catalog: c.catalog(),
		Members: limit.NewQuota(limits.Plan.Members, &limits.Reached.Members),
		Offsets: limit.NewQuota(limits.Plan.Offsets, &limits.Reached.Offsets), Retention: c.options.OffsetsRetention, Locks: c.locks,
		Dropped: c.drops.add,
	})
	low, high := node.Clocks(limits.Stopping)
	m.SetClock(c.now(), low, high)
	machine := txn.New(m, txn.Config{
		Memory: limit.NewQuota(limits.Plan.Transactions, &limits.Reached.Transactions), Retention: c.options.TransactionalIDRetention,
		Elected: c.elected, BootstrapID: node.Catalog().Producers().BootstrapID, MayBegin: c.mayBegin,
	})
	c.options.Observer.NewMachine(machine)
	return machine
}

// mayBegin is [catalog.TransactionReader.MayBegin], and counts the refusals.
func (c *Coordinator) mayBegin(producer int64) bool {
	may := c.node.Catalog().Transactions().MayBegin(producer)
	if !may {
		c.limits.Reached.Aborted.Add()
	}
	return may
}

// Wait waits for the coordinator's goroutines. They end with Limits.Stopping. All requests must have ended.
func (c *Coordinator) Wait() {
	c.tasks.Wait()
	c.runner.Wait()
	c.logDrops()
}

// read looks at a group, if the caller has a right on it. It returns when the state that look has seen is committed.
func (c *Coordinator) read(caller *broker.Caller, right api.Permission, group string, look func(*txn.Machine, time.Time) error) error {
	if err := caller.CheckGroup(right, group); err != nil {
		return err
	}
	return c.fault(c.runner.Read(c.limits.Stopping, look))
}

// write changes a group, if the caller has a right on it. It returns when the change is committed. The faults of decide keep
// their kinds and messages, except for an overload.
func (c *Coordinator) write(
	caller *broker.Caller, right api.Permission, group string, decide func(*txn.Machine, time.Time) (statelog.Change, error),
) error {
	if err := caller.CheckGroup(right, group); err != nil {
		return err
	}
	var refused error
	err := c.runner.Write(c.limits.Aborted, func(m *txn.Machine, now time.Time) (change statelog.Change, _ error) {
		change, refused = decide(m, now)
		return change, nil
	})
	if err != nil || errors.Is(refused, errcode.Overloaded) {
		return c.fault(cmp.Or(err, refused))
	}
	return refused
}

// consult returns what look says about the machine, whose state may be out of date. Without a machine, it returns the runner's error.
func consult[T any](c *Coordinator, look func(*txn.Machine, time.Time) T) (value T, err error) {
	err = c.runner.Peek(func(m *txn.Machine, now time.Time) error {
		value = look(m, now)
		return nil
	})
	return value, err
}

// peek is like consult, but returns the zero value without a machine. The caller must not rely on its next read or write to fail
// then, because that may load a new machine.
func peek[T any](c *Coordinator, look func(*txn.Machine, time.Time) T) T {
	value, _ := consult(c, look)
	return value
}

// measure is like peek, but loads the machine first. A request uses it to pay for its answer.
func (c *Coordinator) measure(size func(*txn.Machine) int) int {
	_ = c.runner.Load(c.limits.Stopping) // the request's read tries again
	return peek(c, func(m *txn.Machine, _ time.Time) int { return size(m) })
}

// fault turns an error of the runner or the meter into a fault of groups. After most of them, clients look for the coordinator,
// and try again.
func (c *Coordinator) fault(err error) error {
	if _, refused := err.(errcode.Kind); refused || err == nil { // by the machine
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

// Memory returns the bytes that all members and all offsets need on this node.
func (c *Coordinator) Memory() (members, offsets int64) {
	_ = c.runner.Peek(func(m *txn.Machine, _ time.Time) error {
		members, offsets = m.Memory()
		return nil
	})
	return members, offsets
}

// maintain loads the machine when the node has become the leader, and expires offsets. Lag and expiry must not wait for the
// request of a client: all members may be dead.
func (c *Coordinator) maintain() {
	var last *txn.Machine // only its address is used
	var searched time.Time
	for c.scheduler.Sleep(c.limits.Stopping, loadInterval) == nil {
		// A new machine waits one interval, in which members that its predecessor could not save come back.
		if m := c.readClock(); m != last {
			last, searched = m, c.now()
		}
		if c.now().Sub(searched) > min(c.options.OffsetsRetention/10, c.options.TransactionalIDRetention/10, maxExpiryInterval) {
			c.Expire()
			searched = c.now()
		}
	}
}

// readClock gives the machine the time of a majority, and returns the machine, or nil.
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
