package sim

import (
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/schedule"
	"github.com/zue-log/zue/server/internal/settings"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file runs the server's broker and coordinator on a simulated node: see docs/internals/simulated-server.md.

// offsetsTopic is the internal topic in which the coordinator stores the state of groups and transactional ids.
const offsetsTopic = wire.OffsetsTopic

// server holds the layers of a simulated process above replication: the append queue, the broker and the coordinator.
type server struct {
	appends         gather.Queue
	roundScheduled  bool
	respondingIndex uint64 // index of the entry whose callers are getting their responses
	// role caches the node's Raft role and term. It is updated after each output of the replication core.
	role core.BasicStatus
	// The errors, if any, with which the leader currently refuses appends. They are updated at each tick.
	refusal          error // for internal topics
	refusalOfRecords error // for users' topics

	// The remaining fields are set only in runs with groups, transactions or scheduled records.
	broker      *broker.Broker
	coordinator *coordinator.Coordinator
	machine     *txn.Machine // the coordinator's newest state machine, which may be loading or discarded
	machineTerm uint64
	electedAt   time.Duration   // when the first machine of that term was made
	locks       map[job][]*lock // the share group locks of that term; they may have expired
}

// startServer creates a new process's append queue and, if the run has groups, transactions or scheduled records, its
// broker and the services on top of it.
func (n *node) startServer() {
	n.server = &server{}
	if n.plan.groups == noGroups && !n.hasTransactions() && !n.plan.schedules {
		return
	}
	const plenty = 1 << 30 // a wait for memory would block the simulation
	n.broker = broker.New(broker.Options{
		Log:       n.log,
		Sync:      storage.SyncAlways(),
		Node:      brokerNode{n: n},
		Cluster:   brokerCluster{n: n},
		Scheduler: taskScheduler{n},
		Settings: settings.New(settings.Flags{
			settings.OffsetsRetention:         int64(time.Hour),
			settings.TransactionalIDRetention: int64(time.Hour),
			settings.MaxTransactionTimeout:    int64(time.Minute),
		}, brokerNode{n: n}.Catalog()),
		Limits: limit.New(limit.Plan{
			Requests:     plenty,
			Request:      plenty,
			Appends:      plenty,
			Members:      plenty,
			Offsets:      plenty,
			Transactions: plenty,
			Scheduled:    plenty,
		}),
		Logger: slog.New(slog.DiscardHandler),
	})
	n.coordinator = coordinator.New(n.broker, brokerNode{n: n}, coordinator.Options{Observer: observer{n}})
	if n.plan.schedules {
		schedule.New(n.broker, schedule.Options{Clocks: brokerNode{n: n}.Clocks, Tick: scheduleTick})
	}
}

// serve runs a request handler as a new task on the node, with an administrator's permissions. purpose describes the
// request to the model (see task.purpose), and may be nil.
func (n *node) serve(purpose any, handle func(*broker.Caller)) { n.serveAfter(0, purpose, handle) }

// serveAfter runs a request handler as a new task on the node after a delay. purpose tells the simulator's checks which
// request the task serves, for example a *shareRequest. It may be nil.
func (n *node) serveAfter(delay time.Duration, purpose any, handle func(*broker.Caller)) {
	t := n.startTask(n, delay, func() {
		caller := n.broker.System()
		// Give each request its own memory quota, because requests that share one would wait for each other.
		caller.Meter = n.broker.Limits.NewMeter(strconv.Itoa(n.tasks.running.id))
		defer caller.Meter.Close()
		handle(&caller)
	})
	t.purpose = purpose
}

// askCoordinator simulates a request to the coordinator of the client's node, where the callback atNode executes it. If
// atNode returns nil, the client calls onSuccess when the response arrives.
func (c *client) askCoordinator(atNode func(*node, *broker.Caller) error, onSuccess func()) {
	c.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			if atNode(n, caller) == nil { // otherwise the client times out
				respond(onSuccess)
			}
		})
	}, c.done)
}

// transient reports whether a request has failed because of the cluster's state, so that the client repeats it.
func transient(err error) bool {
	return err != nil && slices.Contains([]errcode.Kind{
		errcode.NotCoordinator, errcode.CoordinatorUnavailable, errcode.NotLeader, errcode.NotEnoughReplicas,
		errcode.QuorumFailed, errcode.Timeout, errcode.Overloaded, errcode.DiskFull, errcode.IO,
	}, errcode.Of(err).Kind)
}

// setUpGroup creates a topic and applies a group's settings, retrying until both have succeeded. Then it calls start.
func (w *world) setUpGroup(topic catalog.Change, group string, settings map[string]*string, start func()) {
	operator := w.addWaitingClient()
	var try func()
	try = func() {
		if !operator.waiting {
			return
		}
		n, _, ok := w.leader()
		if !ok {
			w.after(100*time.Millisecond, try)
			return
		}
		w.after(time.Second, try)
		raiseForJobs(n)
		n.inCore(func() { n.append(core.NewChanges(topic), func(*core.Append) {}) })
		n.serve(nil, func(caller *broker.Caller) {
			_, err := broker.Call(caller, api.AlterGroup, api.GroupChange{Group: group, Settings: settings})
			w.tracef("%d: sets up group %s: %v", n.id, group, err)
			if _, exists := w.catalog.Reader().Lookup(topic.Name); err == nil && exists && operator.waiting {
				operator.waiting = false
				start()
			}
		})
	}
	try()
}

// millis returns a duration as the value of a setting.
func millis(d time.Duration) *string { return new(fmt.Sprint(d.Milliseconds())) }

// inCore lets a task (a simulated goroutine) call the node's replication core. It runs fn as a separate event, and then
// handles the core's output. A direct call would be unsafe, because it may crash the node and so stop the calling task.
func (n *node) inCore(fn func()) {
	n.later(0, func() {
		fn()
		n.handleReady()
	})
}

// leadingTerm returns the term in which the node leads, or else 0.
func (n *node) leadingTerm() uint64 {
	if n.role.Role != core.RoleLeader {
		return 0
	}
	return n.role.Term
}

// updateRole caches the node's Raft role, and tells the append queue about a new term. It runs after each output of the
// core.
func (n *node) updateRole() {
	former := n.role
	n.role = n.core.BasicStatus()
	// Solo means that the node is a single server, which leads without Raft.
	n.appends.Solo = n.core.Solo()
	if n.role.Term != former.Term {
		n.appends.EnterTerm(n.role.Term)
		// Propose the queued appends now, so that those from the old term are rejected instead of staying queued.
		n.inCore(n.propose)
	}
}

// propose takes the queued appends that have lingered long enough, and proposes them to the replication core.
func (n *node) propose() { gather.Propose(n.core, n.appends.Take(n.clock()), n.plan.records.codec) }

// scheduleRound sets a timer that proposes the queued appends to Raft. A real node waits up to a millisecond, so that
// several appends can share one log entry. Simulated clients rarely send that close together, so runs with
// plan.sharedEntries wait much longer.
func (n *node) scheduleRound() {
	if n.roundScheduled {
		return
	}
	n.roundScheduled = true
	delay := n.appends.Delay(n.clock())
	if n.plan.sharedEntries {
		longest := 300 * time.Millisecond
		// A request to the coordinator needs several entries in a row, so linger less.
		if n.coordinator != nil {
			longest /= 3
		}
		delay += n.random("shared entries").between(0, longest)
	}
	n.later(delay, func() {
		n.roundScheduled = false
		// For the statistics, count the entries that at least two real appends share.
		const injectedAppends = 1 // the simulator may have added an invalid batch
		if n.appends.OpenEntryCalls()-injectedAppends >= 2 {
			n.stats.SharedEntries++
		}
		n.propose()
		if n.appends.OpenEntryCalls() > 0 {
			n.scheduleRound()
		}
		n.handleReady()
	})
}

// appendShared queues an append that may share a log entry with other requests, like replication.Node.AppendShared.
func (n *node) appendShared(a *core.Append, next gather.Next, done func(*core.Append)) {
	if !gather.Shareable(a) {
		n.appendAt(gather.AnyTerm, a, done)
		return
	}
	// In some runs, put an invalid batch into the same entry. It must not affect this append.
	n.addInvalidBatch(a.Batches[0].Partition)
	n.appends.Share(a, next, done, n.clock())
	n.scheduleRound()
}

// appendAt queues an append as a log entry of its own, which fails unless the node is in the given Raft term (or term
// is gather.AnyTerm). It mirrors replication.Node.AppendAt.
func (n *node) appendAt(term uint64, a *core.Append, done func(*core.Append)) {
	if err := n.appends.AddEntry(term, a, done, n.clock()); err != nil {
		a.Err = err
		done(a)
		return
	}
	n.inCore(n.propose)
}

// appendRecordsAt queues individual records, which the node combines into a batch. They fail unless the node is in the
// given Raft term (or term is gather.AnyTerm). next says when the caller will append again, and done gets the result.
// It mirrors replication.Node.AppendRecordsAt.
func (n *node) appendRecordsAt(term uint64, r gather.Records, next gather.Next, done gather.Done) {
	// In some runs, put an invalid batch into the same entry. It must not affect these records.
	n.addInvalidBatch(r.Partition)
	size, err := r.Check()
	if err == nil {
		err = n.appends.AddRecords(term, &r, size, next, done, n.clock())
	}
	if err != nil {
		done(0, 0, err)
	}
	n.scheduleRound()
}

// addInvalidBatch queues a batch of an unknown producer at the start of a log entry that several requests will share.
// The batch must be refused without affecting the other requests.
func (n *node) addInvalidBatch(partition uint32) {
	if !n.plan.sharedEntries || n.appends.OpenEntryCalls() > 0 {
		return
	}
	body := batch.Append(nil, []batch.Record{{Value: []byte("intruder")}}, 1)
	// The producer id was never issued, and its first sequence number is 7 instead of 0.
	if err := batch.SetProducer(body, catalog.HashUser("intruder").Bind(1), 0, 7); err != nil {
		n.failRun("%v", err)
	}
	partition = max(partition, 1)
	if t, _ := n.core.Catalog().Lookup(offsetsTopic); slices.Contains(t.Partitions, partition) {
		partition++ // only the coordinator writes to its topic
	}
	a := core.NewAppend([]core.Batch{{Partition: partition, Checksum: batch.Checksum(body)}}, body)
	a.Independent = true
	if !gather.Shareable(&a) {
		n.failRun("the batch of the unknown producer cannot share an entry: %v", a.Check())
	}
	n.appends.Share(&a, gather.NextUnknown, func(a *core.Append) {
		if a.Err == nil && a.Batches[0].Err == nil {
			n.failRun("node %d has accepted the batch of an unknown producer", n.id)
		}
	}, n.clock())
}

// brokerCluster implements the methods of broker.Cluster that the coordinator needs. The others panic.
type brokerCluster struct {
	broker.Cluster
	n *node
}

// Alone reports whether the node is a single server.
func (c brokerCluster) Alone() bool { return c.n.appends.Solo }

// Leader returns the node that this node believes to be the leader.
func (c brokerCluster) Leader() core.NodeID { return c.n.role.Leader.Node() }

// Observation returns an empty status of the cluster, because simulated brokers do not poll other nodes.
func (c brokerCluster) Observation() cluster.Observation { return cluster.Observation{} }

// Tick returns the period of Raft's logical clock.
func (c brokerCluster) Tick() time.Duration { return tick }

// NotLeader returns an error that does not name the leader, so that the broker does not forward the request.
func (c brokerCluster) NotLeader(core.NodeID) *errcode.Error {
	return errcode.New(errcode.NotLeader, "this node is not the leader")
}

// CheckLeader returns an error unless this node is the leader.
func (c brokerCluster) CheckLeader() error {
	if c.n.leadingTerm() == 0 {
		return c.NotLeader(0)
	}
	return nil
}
