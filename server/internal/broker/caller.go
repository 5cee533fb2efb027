package broker

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/server/internal/quota"
	"github.com/zue-log/zue/server/internal/slow"
)

// Caller is the broker's API for one client during one request. Its methods check the client's permissions and resource
// limits. They must not be called concurrently.
type Caller struct {
	// Authorizer holds the client's permissions as of the start of the request, or the end of its last wait. If
	// Authorizer.Err is set, every method that requires a permission returns that error.
	auth.Authorizer
	// Meter accounts for the memory and processor time that the request uses.
	Meter *limit.Meter
	// External says that the client has come through the external listener, so an operation must name external
	// addresses.
	External bool
	// AcceptsStale says that the client prefers this node's schemas to an error, if the node cannot catch up.
	AcceptsStale bool

	broker          *Broker
	id              *auth.Identity // nil if Authorizer never changes
	forwardedFor    *Requester     // nil, unless another node has forwarded the request
	caughtUp        bool           // this node has caught up with the leader during the request
	waitedForRepair bool           // the request has waited for a repair of the log, which it does only once
	filtering       uint8          // the number of calls of BeginFiltering that have not ended

	downloads downloads   // the state of the request's reads from tiered storage
	holds     quota.Holds // of the batches that have passed CheckBatch
}

// Access creates the [Caller] for the next request of a connection. [Broker.As] implements it. Protocols receive this
// function instead of the broker, so that they cannot bypass authorization.
type Access func(id *auth.Identity, m *limit.Meter) Caller

// As returns a caller with the current permissions of id, which must not change during the request. A nil id may only
// see the server's status ([auth.Observer]). As does not allocate.
func (b *Broker) As(id *auth.Identity, m *limit.Meter) Caller {
	c := Caller{Authorizer: auth.Observer, Meter: m, broker: b, id: id}
	if id != nil {
		c.Authorizer = b.Users.Authorize(b.Limits.Stopping, id)
	}
	return c
}

// System returns a caller with an administrator's permissions, for the server's own work. Its Meter must be closed if
// the work reserves memory.
func (b *Broker) System() Caller {
	return Caller{Authorizer: auth.All, Meter: b.Limits.NewMeter("@server"), broker: b}
}

// refreshPermissions reloads the caller's permissions, which may have changed while the request was waiting.
func (c *Caller) refreshPermissions() {
	if c.id == nil || errors.Is(c.Err, auth.ErrAuthExpired) {
		return
	}
	c.Authorizer = c.broker.Users.Authorize(c.broker.Limits.Stopping, c.id)
	if errors.Is(c.Err, auth.ErrAuthExpired) {
		// The client cannot authenticate again in the middle of a request, so let the request finish.
		c.Authorizer = c.broker.Users.Authorize(c.broker.Limits.Stopping, new(c.id.Author()))
	}
}

// Alone reports whether the server is the only node of its cluster.
func (c *Caller) Alone() bool { return c.broker.Cluster.Alone() }

// CheckLeader returns nil if this node is the leader, and otherwise a NotLeader error that names the leader.
func (c *Caller) CheckLeader() error { return c.broker.Cluster.CheckLeader() }

// Leads reports whether this node was the leader after its latest Raft step. Unlike CheckLeader, it never blocks.
func (c *Caller) Leads() bool { return c.broker.Node.Term() != 0 }

// CheckMember returns an error if this node was removed from its cluster.
func (c *Caller) CheckMember() error { return c.broker.Cluster.CheckMember() }

// CheckNotDrill returns an error if the cluster is a read-only disaster recovery drill. Such a cluster refuses all
// changes, because a client that has reached it by mistake would think that the real cluster has made them.
func (c *Caller) CheckNotDrill() error {
	if p, _ := c.broker.Node.Catalog().Promotion(); p.Mode == catalog.Drill {
		return c.broker.Error(catalog.ErrDrill)
	}
	return nil
}

// CheckMaySeeStatus returns an error unless the caller may see a part of the status, as every user may.
func (c *Caller) CheckMaySeeStatus() error {
	// c.Err is also set if the node is too far behind to determine permissions. Operators need the status of such a
	// node, so the error counts only once the node knows that the cluster has users.
	if c.Err != nil && !c.StatusOnly() && c.broker.Users.AuthRequired() {
		return c.Err
	}
	return nil
}

// ReadIndex makes later reads linearizable, using Raft's read index: it waits until this node has all records, topics
// and users that were acknowledged before the call. It returns the global (log-wide) offset after those records. With a
// timeout of 0, it waits until the node itself gives up.
func (c *Caller) ReadIndex(timeout time.Duration) (end uint64, err error) {
	if err := c.CheckMaySeeStatus(); err != nil {
		return 0, err
	}
	// Send the responses to earlier requests before blocking.
	if err := c.Meter.BeforeWait(); err != nil {
		return 0, err
	}
	ctx := c.broker.Limits.Stopping
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	wait := TimeReadIndex(c)
	end, err = c.broker.ReadIndex(ctx)
	wait.End()
	c.caughtUp = err == nil
	c.refreshPermissions()
	return end, err
}

// CatchUp tries to catch up with the leader, and reports whether it succeeded. It is a best-effort
// [Caller.AwaitCurrent] for requests that should also work without a quorum, so it does not wait if the node has had no
// leader for a long time.
func (c *Caller) CatchUp() bool {
	if c.CheckConnected() != nil {
		return c.caughtUp
	}
	return c.AwaitCurrent() == nil
}

// CheckConnected returns an error if this node has reached no leader for longer than an election should take. It does
// not wait.
func (c *Caller) CheckConnected() error {
	st := c.broker.Cluster.Observation()
	if !c.Alone() && outage.Leaderless(&st) {
		return errNotCurrent
	}
	return nil
}

// AwaitCurrent waits until this node has caught up with the leader, for requests that must not see stale data. It fails
// without a quorum, and retries during an election like [Caller.AwaitLeader].
func (c *Caller) AwaitCurrent() error {
	if c.caughtUp {
		return nil
	}
	err := c.AwaitLeader(func() error {
		_, err := c.ReadIndex(outage.LeaderlessAfter)
		return err
	})
	// Keep an authentication error, and report any other failure as stale data.
	if err != nil && c.CheckMaySeeStatus() == nil {
		return errNotCurrent
	}
	return err
}

var errNotCurrent = errcode.New(errcode.NotLeader,
	"this node cannot reach a leader or lags behind it, so its data may be outdated: retry, or try another node")

var errBehind = errcode.New(errcode.Overloaded,
	"this node has not caught up with its cluster: retry, or try another node")

// LeaderPoll is the time between two attempts of AwaitLeader.
const LeaderPoll = 20 * time.Millisecond

// AwaitLeader calls do, and retries for up to 3 s while it fails with errcode.NotLeader, so that the client does not
// notice an election. Retrying is safe because this error means that nothing was changed.
func (c *Caller) AwaitLeader(do func() error) error {
	memoryBefore := c.Meter.Taken()
	clock := c.broker.Scheduler
	began := clock.Now()
	for {
		err := do()
		if !errors.Is(err, errcode.NotLeader) {
			return err
		}
		timedOut := clock.Now().Sub(began) >= outage.LeaderlessAfter
		wait := c.Meter.Timer.Begin(slow.Leader)
		givesUp := timedOut || clock.Sleep(c.broker.Limits.Stopping, LeaderPoll) != nil
		wait.End()
		if givesUp {
			return errcode.New(errcode.NotLeader, "this node cannot reach a leader: retry, or try another node")
		}
		c.Meter.Keep(memoryBefore) // release the memory that the failed attempt has reserved
	}
}

// CaughtUp reports whether this node has caught up with the leader during this request, for example in
// [Caller.ReadIndex].
func (c *Caller) CaughtUp() bool { return c.caughtUp }

// Author returns the identity on whose behalf users are changed: the client's, or "@server" for the server's own work,
// which is treated like an admin key.
func (c *Caller) Author() *auth.Identity { return cmp.Or(c.id, &auth.Identity{Name: "@server"}) }

// Nodes returns only the cluster's part of the status. Unlike Status, it does not visit all topics.
func (c *Caller) Nodes() *api.ClusterStatus {
	var st api.Status
	c.broker.Cluster.Describe(&st, c.broker.Sync)
	return st.Cluster
}
