// Package broker has the rules that all protocols share: rights, topics, appends, reads, repair and retry, forwarding to the
// leader, and health. A protocol gets only a [Caller], whose methods check its rights, so a new request cannot forget to.
//
// Unless a comment says otherwise, the errors of this package are faults, or errors of the connection's writes.
package broker

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Options are the parts that a [Broker] works with. All fields are required.
type Options struct {
	Log     *storage.Log
	Dir     string             // of Log
	Sync    storage.SyncPolicy // of Log
	Node    Node
	Cluster Cluster
	Keys    *auth.Keyring
	Users   *auth.Store
	Limits  *limit.Limits
	// Scheduler runs the coordinator, and the waits of the broker that the simulator reaches.
	Scheduler scheduler.Scheduler
	// Describe adds what only the broker's owner knows to a status.
	Describe func(*api.Status)
	// SettingUp reports whether the owner has yet to create the users and topics that the node should start with.
	SettingUp func() bool
	// DiskTight is [replication.Node.DiskTight], except in tests.
	DiskTight func() bool
	// ScrubInterval is the time between two scrubs; negative: none. ScrubRate is the bytes per second that a scrub reads.
	ScrubInterval time.Duration
	ScrubRate     int64
	Logger        *slog.Logger
}

// Broker serves the log of a node. Its methods may be called concurrently.
type Broker struct {
	Options
	catalog    *catalog.Reader
	partitions partition.Reader // with ReadUncommitted
	names      topicNames
	deadlines  *deadlines            // of long polls
	operations map[string]*Operation // see Handle

	badPositions atomic.Int64 // places in segment files that the last scrub has found; at least 1 if a reader has found one since
	backups      atomic.Int64
	snapshots    sync.Map // has the *storage.Snapshot of each backup as a key
	sentRecords  atomic.Uint64
	refusals     refusals
	imports      atomic.Pointer[importCount]
	outages      outages
	deleting     sync.RWMutex   // see KeepTopics
	tasks        sync.WaitGroup // the scrub, logOutages, and the watches of backups
}

// New returns a broker, and starts its goroutines. The caller must call Wait.
func New(o Options) *Broker {
	b := &Broker{Options: o, catalog: o.Node.Catalog(), deadlines: newDeadlines(o.Limits.Stopping), operations: map[string]*Operation{}}
	b.partitions = o.Node.Partitions().With(partition.ReadUncommitted)
	Handle(b, forwardAppend, (*Caller).appendForwarded)
	Handle(b, newProducerID, (*Caller).createProducerID)
	Handle(b, describeQuorum, (*Caller).describeQuorum)
	b.handleTopicReads()
	b.handleTopicChanges()
	b.handleUsers()
	b.handleCluster()
	o.Scheduler.Go(&b.tasks, b.logOutages)
	if o.ScrubInterval > 0 {
		b.tasks.Go(b.scrubRegularly)
	}
	return b
}

// Wait waits for the broker's goroutines. They end when Limits.Stopping has ended, and all backups are closed.
func (b *Broker) Wait() { b.tasks.Wait() }

// Caller is a client during one request. Its methods must not be called concurrently.
type Caller struct {
	// Rights are those at the start of the request, or after its last wait. If Rights.Err is set, all methods that need a right
	// return it.
	auth.Authorizer
	// Meter pays for the request.
	Meter *limit.Meter
	// External says that the client has come through the external listener, so an operation must name external addresses.
	External bool

	broker   *Broker
	id       *auth.Identity   // nil: Rights never change
	origin   *Origin          // nil, unless another node has forwarded the request
	defaults *settingDefaults // nil until the request needs them
	caughtUp bool             // a barrier has succeeded
	repaired bool             // the request has waited for a repair, and does not wait again

	downloads downloads
}

// Access returns the caller for the next request of a connection. It is [Broker.As], and all that a protocol gets of the broker.
type Access func(id *auth.Identity, m *limit.Meter) Caller

// As returns a caller with the present rights of an identity, which must not change during the request. It does not allocate.
// A nil identity has the rights [auth.Observer].
func (b *Broker) As(id *auth.Identity, m *limit.Meter) Caller {
	c := Caller{Authorizer: auth.Observer, Meter: m, broker: b, id: id}
	c.refresh()
	return c
}

// System returns a caller for the server's own work, with the rights of an administrator. If it takes memory, close its Meter.
func (b *Broker) System() Caller {
	return Caller{Authorizer: auth.All, Meter: b.Limits.NewMeter("@server"), broker: b}
}

// refresh updates the rights after a wait.
func (c *Caller) refresh() {
	if c.id != nil {
		c.Authorizer = c.broker.Users.Authorize(c.broker.Limits.Stopping, c.id)
	}
}

// Alone reports whether the server is the only node of its cluster.
func (c *Caller) Alone() bool { return c.broker.Cluster.Alone() }

// SettingUp reports whether the node has yet to create the topics that it should start with.
func (c *Caller) SettingUp() bool { return c.broker.SettingUp() }

// CheckLeader returns a fault that names the leader, unless this node leads.
func (c *Caller) CheckLeader() error { return c.broker.Cluster.CheckLeader() }

// Leads reports whether this node led when it last ran its core. Unlike CheckLeader, it does not wait for the core.
func (c *Caller) Leads() bool { return c.broker.Node.Term() != 0 }

// ReadReplica returns the follower from which a consumer in a rack should read, or 0 if it should stay with this node.
func (c *Caller) ReadReplica(rack string) uint16 { return uint16(c.broker.Cluster.ReadReplica(rack)) }

// CheckMember returns a fault if this node was removed from its cluster.
func (c *Caller) CheckMember() error { return c.broker.Cluster.CheckMember() }

// checkObserver checks that the caller may see the state of the server. All users may. Until a node has seen users, all clients
// may, even if it cannot tell their rights: operators need the status of a node that cannot catch up.
func (c *Caller) checkObserver() error {
	if c.Err != nil && c.broker.Users.AuthRequired() {
		return c.Err
	}
	return nil
}

// ReadIndex waits until this node has all that any client was told before the call: records, topics and users. It returns the
// global offset after these records. With a timeout of 0, it waits until the node gives up.
func (c *Caller) ReadIndex(timeout time.Duration) (end uint64, err error) {
	if err := c.checkObserver(); err != nil {
		return 0, err
	}
	if err := c.Meter.BeforeWait(); err != nil {
		return 0, err
	}
	ctx := c.broker.Limits.Stopping
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	end, err = c.broker.readIndex(ctx)
	c.caughtUp = err == nil
	c.refresh()
	return end, err
}

// CatchUp is like [Caller.AwaitCurrent] for requests that should also work without a quorum. It does not wait if the node has long
// been without a leader, and reports whether the node is current.
func (c *Caller) CatchUp() bool {
	if c.CheckConnected() != nil {
		return c.caughtUp
	}
	return c.AwaitCurrent() == nil
}

// CheckConnected returns a fault if this node has reached no leader for longer than an election should take. It does not wait.
func (c *Caller) CheckConnected() error {
	st := c.broker.Cluster.Observation()
	if !c.Alone() && st.At.Sub(st.Led) > leaderlessAfter {
		return errNotCurrent
	}
	return nil
}

// AwaitCurrent is a barrier for requests whose response must not be based on outdated state. It fails without a
// quorum. It waits for an election like [Caller.AwaitLeader].
func (c *Caller) AwaitCurrent() error {
	if c.caughtUp {
		return nil
	}
	err := c.AwaitLeader(func() error {
		_, err := c.ReadIndex(leaderlessAfter)
		return err
	})
	if err != nil && c.checkObserver() == nil {
		return errNotCurrent
	}
	return err
}

var errNotCurrent = errcode.New(errcode.NotLeader, "this node reaches no leader or lags behind it, so its data may be outdated: retry, or try another node")

var errBehind = errcode.New(errcode.Overloaded, "this node has not caught up with its cluster: retry, or try another node")

// leaderPoll is the time between two attempts of AwaitLeader.
const leaderPoll = 20 * time.Millisecond

// AwaitLeader calls do, and repeats that for up to 3 s while it fails with a fault of kind NotLeader, after which nothing has changed.
// So the client of a request that goes to the leader does not notice an election.
func (c *Caller) AwaitLeader(do func() error) error {
	taken, clock := c.Meter.Taken(), c.broker.Scheduler
	for began := clock.Now(); ; c.Meter.Keep(taken) {
		err := do()
		if !errors.Is(err, errcode.NotLeader) {
			return err
		}
		if clock.Now().Sub(began) >= leaderlessAfter || clock.Sleep(c.broker.Limits.Stopping, leaderPoll) != nil {
			return errcode.New(errcode.NotLeader, "this node reaches no leader: retry, or try another node")
		}
	}
}

// CaughtUp reports whether a barrier of this request has succeeded.
func (c *Caller) CaughtUp() bool { return c.caughtUp }

func (b *Broker) readIndex(ctx context.Context) (end uint64, err error) {
	end, err = b.Node.ReadIndex(ctx)
	switch {
	case err == nil:
		return end, nil
	case b.Cluster.Alone() && b.failure() != nil: // the log has all acknowledged records, and cannot grow
		return b.Log.EndOffset(), nil
	case errors.Is(err, core.ErrOverloaded):
		return 0, errcode.New(errcode.Overloaded, "too many barriers are in progress: retry")
	case errors.Is(err, core.ErrQuorumFailed):
		return 0, errcode.New(errcode.NotLeader, "the leader has changed during the barrier: retry")
	case errors.Is(err, core.ErrNoLeader):
		return 0, errcode.New(errcode.NotLeader, "no leader answered this node in time: retry, or try another node")
	}
	return 0, cluster.ErrUnavailable
}

// syncNow makes all entries durable on a node that does not sync each one. Some must not be lost, whatever the policy.
func (b *Broker) syncNow() error {
	if b.Sync == storage.SyncAlways() {
		return nil
	}
	return b.Log.Sync()
}

type kindOf struct {
	err  error
	kind errcode.Kind
}

// kinds has the kinds of the errors of the node and the log. The first match counts. All other errors are of kind IO.
var kinds = []kindOf{
	{core.ErrInsufficientISR, errcode.NotEnoughReplicas},
	{core.ErrOverloaded, errcode.Overloaded},
	{core.ErrDiskFull, errcode.DiskFull},
	{core.ErrQuorumFailed, errcode.QuorumFailed},
	{core.ErrStopped, errcode.QuorumFailed},
	{core.ErrReplicationTimeout, errcode.Timeout},
	{core.ErrNoLeader, errcode.NotLeader},
	// These two come before the errors that they may wrap. After the first, the record may be in the log, whatever the cause.
	{storage.ErrFailed, errcode.IO},
	{storage.ErrCorrupt, errcode.IO},
	{partition.ErrBucket, errcode.BucketUnavailable},
	{storage.ErrBusy, errcode.Overloaded},
	{storage.ErrOutdated, errcode.Overloaded},
	{catalog.ErrUnknownProducer, errcode.UnknownProducer},
	{catalog.ErrFenced, errcode.ProducerFenced},
	{catalog.ErrNoTransaction, errcode.NotEnoughReplicas}, // the coordinator has accepted the batch, and decides again about the retry
	{catalog.ErrInTransaction, errcode.TransactionState},
	{catalog.ErrGap, errcode.SequenceGap},
	{catalog.ErrForgotten, errcode.DuplicateForgotten},
	{catalog.ErrIncomplete, errcode.Overloaded},
	{catalog.ErrOtherID, errcode.UnknownTopicID},
	{catalog.ErrUnknown, errcode.UnknownTopic},
	{catalog.ErrExists, errcode.TopicExists},
	{catalog.ErrCount, errcode.InvalidPartitions},
	{catalog.ErrSetting, errcode.InvalidSetting},
	{catalog.ErrInvalid, errcode.InvalidTopic},
	{storage.ErrOutOfRange, errcode.OutOfRange},
	{storage.ErrNoRecord, errcode.NoRecord},
	{storage.ErrTooLarge, errcode.TooLarge},
	{storage.ErrNotAtEnd, errcode.NotAtEnd},
	{batch.ErrNoKey, errcode.NoKey},
	{catalog.ErrChanging, errcode.Overloaded},
	{batch.ErrTimestamp, errcode.InvalidTimestamp},
	{batch.ErrMalformed, errcode.InvalidRecord},
	{batch.ErrUnsupported, errcode.InvalidRecord},
	{batch.ErrTooLarge, errcode.InvalidRecord},
}

// freeSpace says what to do about a full disk.
const freeSpace = `shorten the retention of large topics with "zue-client topic alter", remove old records with "zue-client topic trim", or make the disk larger`

// Error returns the fault for an error of the node or the log. It returns a fault, and nil, unchanged. It does not wait for the
// node, so the node's callbacks may call it.
func (b *Broker) Error(err error) error { return b.faultOf(err, 0) }

// faultOf is like Fault. leader is the node that an append has named as the leader, or 0.
func (b *Broker) faultOf(err error, leader core.NodeID) error {
	if err == nil {
		return nil
	}
	if f, ok := errors.AsType[*errcode.Error](err); ok {
		return f
	}
	switch notLeader := errors.Is(err, core.ErrNotLeader); {
	case b.Cluster.Alone() && (notLeader || errors.Is(err, core.ErrStopped)):
		if failed := b.Node.Err(); failed != nil && !errors.Is(failed, replication.ErrStopped) {
			err = failed
		} else if notLeader {
			return errcode.New(errcode.Overloaded, "this server is shutting down; nothing was appended")
		}
	case notLeader && errors.Is(err, replication.ErrStopped):
		return errcode.New(errcode.NotLeader, "this node is shutting down; nothing was appended: retry on another node")
	case notLeader:
		return b.Cluster.NotLeader(cmp.Or(leader, b.Cluster.Leader()))
	}
	kind := errcode.IO
	errors.As(err, &kind)
	if i := slices.IndexFunc(kinds, func(k kindOf) bool { return errors.Is(err, k.err) }); i >= 0 {
		kind = kinds[i].kind
	} else if storage.IsFull(err) {
		kind = errcode.DiskFull
	}
	if kind == errcode.DiskFull {
		return errcode.New(kind, "%w: %s", err, freeSpace)
	}
	return errcode.New(kind, "%w", err)
}
