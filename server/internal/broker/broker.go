// Package broker implements the request handling that Kafka's protocol, Zue's own protocol and HTTP share:
// authorization, topics, appends, reads, retries after a repair, forwarding to the leader, and health checks.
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
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/registry"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Options holds the dependencies and the configuration of a [Broker]. All fields are required.
type Options struct {
	Log     *storage.Log
	Dir     string             // of Log
	Sync    storage.SyncPolicy // of Log
	Self    core.NodeID
	Node    Node
	Cluster Cluster
	Keys    *auth.Keyring
	Users   *auth.Store
	Limits  *limit.Limits
	// Scheduler provides the goroutines and the clock for the coordinator and for some of the broker's waits, so that
	// the simulator can control them.
	Scheduler scheduler.Scheduler
	// Describe fills in the parts of a status that only the enclosing server knows.
	Describe func(*api.Status)
	// SettingUp reports whether the server has yet to create its initial users and topics.
	SettingUp func() bool
	// DiskTight is [replication.Node.DiskTight], except in tests.
	DiskTight func() bool
	DiskSpace func() (free, size int64) // in bytes, or 0 if unknown
	// ScrubInterval is the time between two scrubs, which read the whole log to find corruption. A negative value
	// disables them. ScrubRate is their speed in bytes per second.
	ScrubInterval time.Duration
	ScrubRate     int64
	// AuditInterval is the time between two calls of [Broker.FlushAudit]. With 0, the broker never calls it.
	AuditInterval time.Duration
	Logger        *slog.Logger
}

// Broker serves the log of a node. Its methods may be called concurrently.
type Broker struct {
	Options
	catalog    *catalog.Reader       // the metadata of topics, producers and transactions
	partitions partition.Reader      // reads partitions with ReadUncommitted
	names      topicNames            // caches the topic name of each partition
	deadlines  *deadlines            // of long polls
	operations map[string]*Operation // the handlers of administrative operations, by name
	traffic    traffic               // the byte rates and the usage of clients
	audit      *auditLog
	schemas    *registry.Store
	parser     *registry.Parser
	directState
	prefixState
	topicGuards

	// damageCount is the number of damaged ranges that the last scrub found in segment files. It is at least 1 if a
	// read has found damage since.
	damageCount atomic.Int64
	backups     atomic.Int64                // number of backups in progress
	snapshots   sync.Map                    // has the *storage.Snapshot of each backup as a key
	refusals    refusals                    // counts the batches that were refused for their contents
	imports     atomic.Pointer[importCount] // caches the number of topics that are being imported
	outages     outages                     // counts the appends that failed through the server's fault
	tasks       sync.WaitGroup              // the goroutines that scrub the log, report outages and watch backups
}

// topicGuards is the part of a [Broker] that holds back changes of topics.
type topicGuards struct {
	deleting sync.RWMutex  // locked to delete topics; BlockTopicDeletions read-locks it to prevent that
	refused  refusedTopics // the topics that must not be created automatically
}

// directState is the part of a [Broker] that serves direct topics.
type directState struct {
	bundler *bundler.Bundler
	process uint64 // random, so that the leader can tell when this node has restarted, perhaps with another bucket
	homes   homesCache
	bucket  bucketAccess

	stubsAtLeader *semaphore.Weighted // see maxStubsAtLeader
	slowProducers slowProducers
}

// New returns a broker, and starts its goroutines. The caller must call Wait.
func New(o Options) *Broker {
	b := &Broker{
		Options:    o,
		catalog:    o.Node.Catalog(),
		deadlines:  newDeadlines(o.Limits.Stopping),
		operations: map[string]*Operation{},
		audit:      newAuditLog(),
		schemas:    registry.NewStore(o.Node),
		parser:     registry.NewParser(),
		traffic: traffic{
			freeState: limit.NewRate(freeStatePerSecond, freeStateBurst),
			writeLoad: loadSampler{sampledAt: o.Limits.Started},
		},
	}
	b.partitions = o.Node.Partitions().With(partition.ReadUncommitted)
	b.process = rand.Uint64()
	b.stubsAtLeader = semaphore.NewWeighted(maxStubsAtLeader)
	b.bucket.slots = make(chan struct{}, o.Limits.Plan.Uploads)
	b.bundler = bundler.New(bundler.Options{
		NewID: o.Node.NewBundleID, Upload: o.Node.UploadBundle, Limits: o.Limits, Scheduler: o.Scheduler,
	})
	b.handleBucketReports()
	Handle(b, listHomes, (*Caller).listHomes)
	Handle(b, forwardTrims, (*Caller).trimForwarded)
	Handle(b, forwardAppend, (*Caller).appendForwarded)
	Handle(b, newProducerID, (*Caller).createProducerID)
	Handle(b, describeQuorum, (*Caller).describeQuorum)
	Handle(b, forwardAudit, appendForwardedAudit)
	b.handleTopicReads()
	b.handleTopicChanges()
	b.handleUsers()
	b.handleQuotas()
	b.handleCluster()
	b.handleSchemas()
	b.handleLostBundles()
	o.Scheduler.Go(&b.tasks, b.logOutages)
	if o.AuditInterval > 0 {
		b.tasks.Go(b.flushAuditRegularly)
	}
	if o.Limits.Plan.Schemas > 0 {
		b.tasks.Go(b.refreshSchemasRegularly)
	}
	if o.Limits.Plan.Direct > 0 && o.Node.HasBucket() {
		b.tasks.Go(b.watchBucket)
	}
	if o.ScrubInterval > 0 {
		b.tasks.Go(b.scrubRegularly)
	}
	return b
}

// Wait waits for the broker's goroutines. They end when Limits.Stopping has ended, and all backups are closed.
// It then writes the last audit records, so the node must still be running.
func (b *Broker) Wait() {
	b.tasks.Wait()
	if b.AuditInterval > 0 {
		b.flushAuditFinally()
	}
	// These come last, because they hang while a directory does.
	b.bundler.Wait()
	b.bucket.calls.Wait()
}

// Bundles returns how many bundles of direct topics this node has uploaded.
func (b *Broker) Bundles() bundler.Stats { return b.bundler.Stats() }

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
	id              *auth.Identity   // nil if Authorizer never changes
	forwardedFor    *Requester       // nil, unless another node has forwarded the request
	defaults        *settingDefaults // nil until the request needs them
	caughtUp        bool             // this node has caught up with the leader during the request
	waitedForRepair bool             // the request has waited for a repair of the log, which it does only once
	filtering       uint8            // the number of calls of BeginFiltering that have not ended

	downloads downloads    // the state of the request's reads from tiered storage
	holds     storageHolds // of the batches that have passed CheckBatch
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

// SettingUp reports whether the node has yet to create the topics that it should start with.
func (c *Caller) SettingUp() bool { return c.broker.SettingUp() }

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

// checkMaySeeStatus returns an error unless the caller may see a part of the status, as every user may.
func (c *Caller) checkMaySeeStatus() error {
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
	if err := c.checkMaySeeStatus(); err != nil {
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
	end, err = c.broker.readIndex(ctx)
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
	if !c.Alone() && timeWithoutLeader(&st) > leaderlessAfter {
		return errNotCurrent
	}
	return nil
}

// timeWithoutLeader returns for how long the node had been without a working leader when its status was observed.
func timeWithoutLeader(st *cluster.Observation) time.Duration { return st.At.Sub(st.LastHadLeader) }

// AwaitCurrent waits until this node has caught up with the leader, for requests that must not see stale data. It fails
// without a quorum, and retries during an election like [Caller.AwaitLeader].
func (c *Caller) AwaitCurrent() error {
	if c.caughtUp {
		return nil
	}
	err := c.AwaitLeader(func() error {
		_, err := c.ReadIndex(leaderlessAfter)
		return err
	})
	// Keep an authentication error, and report any other failure as stale data.
	if err != nil && c.checkMaySeeStatus() == nil {
		return errNotCurrent
	}
	return err
}

var errNotCurrent = errcode.New(errcode.NotLeader,
	"this node cannot reach a leader or lags behind it, so its data may be outdated: retry, or try another node")

var errBehind = errcode.New(errcode.Overloaded,
	"this node has not caught up with its cluster: retry, or try another node")

// leaderPoll is the time between two attempts of AwaitLeader.
const leaderPoll = 20 * time.Millisecond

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
		if clock.Now().Sub(began) >= leaderlessAfter || clock.Sleep(c.broker.Limits.Stopping, leaderPoll) != nil {
			return errcode.New(errcode.NotLeader, "this node cannot reach a leader: retry, or try another node")
		}
		c.Meter.Keep(memoryBefore) // release the memory that the failed attempt has reserved
	}
}

// CaughtUp reports whether this node has caught up with the leader during this request, for example in
// [Caller.ReadIndex].
func (c *Caller) CaughtUp() bool { return c.caughtUp }

// readIndex waits until this node has everything that the leader has committed, and returns the log's end offset. It
// translates failures to errors for clients.
func (b *Broker) readIndex(ctx context.Context) (end uint64, err error) {
	end, err = b.Node.ReadIndex(ctx)
	switch {
	case err == nil:
		return end, nil
	case b.Cluster.Alone() && b.failure() != nil: // the log has all acknowledged records, and cannot grow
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

// errorMapping assigns a client-visible error kind to an error of the replication or storage layer.
type errorMapping struct {
	err  error
	kind errcode.Kind
}

// errorMappings translates errors of the replication and storage layers. The first match wins, and the default is
// errcode.IO.
var errorMappings = []errorMapping{
	{core.ErrInsufficientISR, errcode.NotEnoughReplicas},
	{core.ErrOverloaded, errcode.Overloaded},
	{core.ErrDiskFull, errcode.DiskFull},
	{core.ErrQuorumFailed, errcode.QuorumFailed},
	{core.ErrStopped, errcode.QuorumFailed},
	{core.ErrReplicationTimeout, errcode.Timeout},
	{core.ErrNoLeader, errcode.NotLeader},
	// These two precede the errors that they may wrap. After ErrFailed, the record may be in the log, whatever the
	// cause.
	{storage.ErrFailed, errcode.IO},
	{storage.ErrCorrupt, errcode.IO},
	{partition.ErrBucket, errcode.BucketUnavailable},
	{storage.ErrBusy, errcode.Overloaded},
	{storage.ErrOutdated, errcode.Overloaded},
	{catalog.ErrGeneration, errcode.NotLeader}, // usually the cause, and it makes the client retry
	{catalog.ErrDrill, errcode.ChangeRefused},
	{catalog.ErrUnknownProducer, errcode.UnknownProducer},
	{catalog.ErrFenced, errcode.ProducerFenced},
	// This kind makes the client retry. The coordinator has accepted the batch, and will check the retry again.
	{catalog.ErrNoTransaction, errcode.NotEnoughReplicas},
	{catalog.ErrInTransaction, errcode.TransactionState},
	{catalog.ErrGap, errcode.SequenceGap},
	{catalog.ErrSequenceTooOld, errcode.DuplicateForgotten},
	{catalog.ErrStillLoading, errcode.Overloaded},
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

// diskFullAdvice is appended to messages about a full disk, to tell the operator what to do.
const diskFullAdvice = `shorten the retention of large topics with "zue-client topic alter", ` +
	`remove old records with "zue-client topic trim", or make the disk larger`

// Error converts an error of the replication or storage layer to an [errcode.Error] for the client. It returns nil for
// nil, and keeps an existing errcode.Error. It does not wait for the node, so the node's callbacks may call it.
func (b *Broker) Error(err error) error { return b.clientError(err, 0) }

// clientError converts an internal error to an [errcode.Error], like [Broker.Error]. If leader is not 0, a NotLeader
// error redirects the client to that node.
func (b *Broker) clientError(err error, leader core.NodeID) error {
	if err == nil {
		return nil
	}
	if f, ok := errors.AsType[*errcode.Error](err); ok {
		return f
	}
	switch notLeader := errors.Is(err, core.ErrNotLeader); {
	case b.Cluster.Alone() && (notLeader || errors.Is(err, core.ErrStopped)):
		// A single server has no other leader to redirect to. It has either failed, or is shutting down.
		if failed := b.Node.Err(); failed != nil && !errors.Is(failed, replication.ErrStopped) {
			err = failed
		} else if notLeader {
			return errcode.New(errcode.Overloaded, "this server is shutting down; nothing was appended")
		}
	case notLeader && errors.Is(err, replication.ErrStopped):
		return errcode.New(errcode.NotLeader, "this node is shutting down; nothing was appended: retry on another node")
	case notLeader:
		return b.Cluster.NotLeader(cmp.Or(leader, b.Cluster.Leader()))
	case errors.Is(err, partition.ErrBucket) && !errors.Is(err, partition.ErrSlow) && b.Users != nil && b.Users.AuthRequired():
		// The bucket's own error reveals its location, which only those who may monitor the cluster should see.
		hidden := errcode.New(errcode.BucketUnavailable, "%w", err)
		hidden.Message = partition.ErrBucket.Error() + `: "zue-client status" shows the reason to an administrator`
		return hidden
	}
	return withErrorCode(err)
}

// withErrorCode wraps an error of the replication or storage layer with the code that clients see, by default IO.
func withErrorCode(err error) error {
	kind := errcode.IO
	// A Kind is itself an error, so err may already wrap one.
	errors.As(err, &kind)
	if i := slices.IndexFunc(errorMappings, func(k errorMapping) bool { return errors.Is(err, k.err) }); i >= 0 {
		kind = errorMappings[i].kind
	} else if storage.IsFull(err) {
		kind = errcode.DiskFull
	}
	if kind == errcode.DiskFull {
		return errcode.New(kind, "%w: %s", err, diskFullAdvice)
	}
	return errcode.New(kind, "%w", err)
}
