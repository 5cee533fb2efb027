// Package broker serves the appends and reads that Kafka's protocol, Zue's own protocol and HTTP share. It also has the
// table of operations, in which the packages above it register their handlers, and forwards operations to the leader.
//
// A protocol sees the broker only through a [Caller], which represents one client during one request. The methods of
// Caller check the client's permissions, so that a new request type cannot forget to. They also charge the memory that
// they use to the connection's [limit.Meter].
//
// All partitions share one replicated log with one leader. A partition has an index within its topic, as in Kafka, and
// a cluster-wide number that is never reused. A global offset counts the records of all partitions together. The
// catalog is the topic metadata that each node derives from the log. A "scan" is a slow request, such as listing all
// topics, of which each user may run only a few at a time.
//
// Unless a comment says otherwise, an error from this package is an [errcode.Error] or a write error of the connection.
package broker

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/server/internal/quota"
	"github.com/zue-log/zue/server/internal/settings"
	"github.com/zue-log/zue/storage"
)

// Options holds the dependencies and the configuration of a [Broker]. All fields are required.
type Options struct {
	Log     *storage.Log
	Sync    storage.SyncPolicy // of Log
	Self    core.NodeID
	Node    Node
	Cluster Cluster
	Users   *auth.Store
	Schemas Schemas
	Limits  *limit.Limits
	// Scheduler provides the goroutines and the clock for the coordinator and for some of the broker's waits, so that
	// the simulator can control them.
	Scheduler scheduler.Scheduler
	// DiskTight is [replication.Node.DiskTight], except in tests.
	DiskTight func() bool
	DiskSpace func() (free, size int64) // in bytes, or 0 if unknown
	// AuditInterval is the time between two calls of [audit.Log.Flush]. With 0, the broker never calls it.
	AuditInterval time.Duration
	Logger        *slog.Logger
	Settings      settings.Values // of the cluster
}

// Broker serves the log of a node. Its methods may be called concurrently. Unlike those of a [Caller], they and the
// exported fields check no permissions, so they are only for the packages that implement requests, never for a
// protocol.
type Broker struct {
	Options
	Catalog *catalog.Reader // the metadata of topics, producers and transactions, without hidden topics
	Audit   *audit.Log
	Traffic *quota.Traffic  // the byte rates and the usage of clients
	Storage *quota.Storage  // the bytes that prefixes store
	Outages *outage.Tracker // counts the appends that failed through the server's fault
	// DamageCount is the number of damaged ranges that the last scrub found in segment files. It is at least 1 if a
	// read has found damage since.
	DamageCount atomic.Int64

	partitions partition.Reader // reads partitions with ReadUncommitted
	topics     topicState
	deadlines  *deadlines            // of long polls
	operations map[string]*Operation // the handlers of administrative operations, by name
	writeLoad  loadSampler           // decides which nodes may serve replays
	refusals   refusals              // counts the batches that were refused for their contents
	tasks      sync.WaitGroup        // the goroutines that report outages and flush the audit log
}

// topicState is what the broker keeps about the topics, apart from the catalog.
type topicState struct {
	names    topicNames   // caches the topic name of each partition
	deleting sync.RWMutex // locked to delete topics; BlockTopicDeletions read-locks it to prevent that

	checkSchedule ScheduleCheck
}

// New returns a broker, and starts its goroutines. The caller must call Wait.
func New(o Options) *Broker {
	b := &Broker{
		Options:    o,
		Catalog:    o.Node.Catalog().Visible(),
		Traffic:    quota.NewTraffic(),
		Outages:    outage.NewTracker(outage.Options{Log: o.Log, Node: o.Node, Cluster: o.Cluster, Limits: o.Limits}),
		partitions: o.Node.Partitions().With(partition.ReadUncommitted),
		deadlines:  newDeadlines(o.Limits.Stopping),
		operations: map[string]*Operation{},
		writeLoad:  loadSampler{sampledAt: o.Limits.Started},
	}
	b.partitions.Catalog = b.Catalog
	b.Audit = audit.NewLog(auditStore{b}, uint16(o.Self), o.Logger)
	b.Storage = quota.NewStorage(quota.StorageOptions{
		Quotas: o.Users.Quotas, Log: o.Log, Catalog: b.Catalog, Node: o.Node, DiskTight: o.DiskTight, Limits: o.Limits,
		CatchUp: func() error {
			_, err := b.ReadIndex(o.Limits.Aborted)
			return err
		},
	})
	Handle(b, forwardAppend, (*Caller).appendForwarded)
	Handle(b, newProducerID, (*Caller).createProducerID)
	Handle(b, forwardAudit, appendForwardedAudit)
	if o.Limits.Slow != nil {
		serveSlowRequests(b)
	}
	o.Scheduler.Go(&b.tasks, func() { b.Outages.Log(o.Scheduler, o.Logger) })
	if o.AuditInterval > 0 {
		b.tasks.Go(func() { b.Audit.FlushRegularly(o.Limits.Stopping, o.AuditInterval) })
	}
	return b
}

// Wait waits for the broker's goroutines, which end when Limits.Stopping has ended. It then writes the last audit
// records, so the node must still be running.
func (b *Broker) Wait() {
	b.tasks.Wait()
	if b.AuditInterval > 0 {
		b.Audit.FlushFinally()
	}
}

// ReadIndex waits until this node has everything that the leader has committed, and returns the log's end offset. It
// translates failures to errors for clients.
func (b *Broker) ReadIndex(ctx context.Context) (end uint64, err error) {
	end, err = b.Node.ReadIndex(ctx)
	switch {
	case err == nil:
		return end, nil
	case b.Cluster.Alone() && b.Outages.Failure() != nil: // the log has all acknowledged records, and cannot grow
		return b.Log.EndOffset(), nil
	case errors.Is(err, core.ErrOverloaded):
		return 0, errcode.New(errcode.Overloaded, "too many read index requests are in progress: retry")
	case errors.Is(err, core.ErrQuorumFailed):
		return 0, errcode.New(errcode.NotLeader, "the leader changed during the read index request: retry")
	case errors.Is(err, core.ErrNoLeader):
		return 0, errcode.New(errcode.NotLeader, "no leader responded to this node in time: retry, or try another node")
	}
	return 0, cluster.ErrUnavailable
}

// syncNow fsyncs the log, unless the sync policy already does so for each entry. It is for changes that must survive a
// crash under any policy, such as the allocation of a producer id.
func (b *Broker) syncNow() error {
	if b.Sync == storage.SyncAlways() {
		return nil
	}
	return b.Log.Sync()
}
