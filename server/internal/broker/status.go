package broker

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/quota"
	"github.com/zue-log/zue/server/internal/registry"
	"github.com/zue-log/zue/storage"
)

const (
	// busiestTopics is how many of the busiest topics the server's status lists.
	busiestTopics = 10
	// healthTimeout limits a health check. It is shorter than the default timeouts of Kubernetes and of load balancers.
	healthTimeout = 900 * time.Millisecond
)

// Status returns the status of the server, as far as the caller may see it. It visits all topics, so a client's request
// should hold a slot from [limit.Meter.EnterScan].
func (c *Caller) Status() (api.Status, error) {
	if err := c.checkMaySeeStatus(); err != nil {
		return api.Status{}, err
	}
	b := c.broker
	m := b.Log.Metrics()
	st := api.Status{
		Storage:         storage.Version,
		Protocol:        wire.ProtocolVersion,
		Uptime:          time.Since(b.Limits.Started).Seconds(),
		Sync:            b.Sync.String(),
		FirstOffset:     m.FirstOffset,
		FirstHashOffset: b.Log.CleanedEnd().Offset,
		CommittedOffset: m.EndOffset,
		EndOffset:       m.EndOffset,
		LastIndex:       m.LastIndex,
		DurableIndex:    m.DurableIndex,
		Segments:        m.Segments,
		FileBytes:       m.FileBytes,
		MaxConnections:  b.Limits.Plan.Connections,
		Topics:          api.TopicsStatus{MaxPartitions: b.Limits.Plan.Partitions},
		Limits:          b.limitsStatus(),
	}
	st.FormatLevel, st.MaxFormatLevel = uint8(b.catalog.Level()), uint8(catalog.MaxLevel)
	st.Topics.Count, st.Topics.Partitions = b.catalog.Counts()
	st.Topics.Importing = b.importingTopics()
	for _, l := range c.busiest(busiestTopics) {
		if l.Records > 0 {
			l.Records, l.Bytes = c.Stored(l.Name)
			st.Topics.Busiest = append(st.Topics.Busiest, api.TopicStatus(l))
		}
	}
	if err := b.failure(); err != nil {
		st.Failed = err.Error()
	}
	st.LiveBytes, st.DeadBytes = b.Node.Usage()
	b.Cluster.Describe(&st, b.Sync)
	st.Refusals = b.refusalStatus()
	b.addWarnings(&st)
	st.Erasure = b.erasureStatus()
	st.Security.AuthRequired = b.Users.AuthRequired()
	b.Keys.Describe(&st)
	b.Describe(&st)
	st.Transactions.AbortedRanges = b.catalog.Transactions().AbortedRanges()
	st.Transactions.MaxAbortedRanges = catalog.MaxAborted
	return c.VisibleStatus(st), nil
}

// CheckMayMonitor returns an error unless the caller may see the metrics and the whole status. Unlike
// [auth.Authorizer.CheckMonitor], it succeeds on a joining node that has not seen any user, and if the caller is a
// monitor that is [auth.Authorizer.StatusOnly].
func (c *Caller) CheckMayMonitor() error {
	if c.MayMonitor() || c.Err != nil && !c.broker.Users.AuthRequired() {
		return nil
	}
	return c.CheckMonitor()
}

// VisibleStatus returns the parts of a node's status that the caller may see. It may modify what st refers to. For a
// caller that may not monitor, it lists the visible fields, so that a new field is hidden until someone adds it here.
func (c *Caller) VisibleStatus(st api.Status) api.Status {
	if c.MayMonitor() {
		return st
	}
	hidden := func(t api.TopicStatus) bool { return !c.Allows(api.PermissionDescribe, t.Name) }
	st.Topics.Busiest = slices.DeleteFunc(st.Topics.Busiest, hidden)
	if !st.Security.AuthRequired && c.Err != nil {
		return st // the node is joining, and its operator needs the warnings to find out why that does not end
	}
	if oldest := st.Transactions.Oldest; oldest != nil && !c.MayUseTransactionalID(api.PermissionDescribe, oldest.ID) {
		oldest.ID = ""
	}
	return api.Status{
		Restricted:      true,
		Role:            st.Role,
		Version:         st.Version,
		Storage:         st.Storage,
		Protocol:        st.Protocol,
		Uptime:          st.Uptime,
		FormatLevel:     st.FormatLevel,
		MaxFormatLevel:  st.MaxFormatLevel,
		Sync:            st.Sync,
		SyncMeaning:     st.SyncMeaning,
		FirstOffset:     st.FirstOffset,
		CommittedOffset: st.CommittedOffset,
		EndOffset:       st.EndOffset,
		Host:            api.HostStatus{Now: st.Host.Now},
		Topics:          api.TopicsStatus{Busiest: st.Topics.Busiest},
		Security:        api.SecurityStatus{TLS: st.Security.TLS, AuthRequired: st.Security.AuthRequired},
		Transactions:    api.TransactionsStatus{Oldest: st.Transactions.Oldest},
		Refusals:        st.Refusals,
		Cluster:         st.Cluster,
	}
}

// addWarnings adds warnings about appends, the audit log and damage to a status whose Refusals and Role are set.
func (b *Broker) addWarnings(st *api.Status) {
	for reason, refusal := range st.Refusals {
		if refusal.Problem != "" && outageReason(reason) != logFailed { // st.Failed already reports a failed log
			st.Warnings = append(st.Warnings, refusal.Problem)
		}
	}
	if b.auditTooLarge() {
		st.Warnings = append(st.Warnings, wire.AuditTopic+" takes more than a tenth of the disk, so users other than "+
			"administrators can make only a few changes: trim it, or lower its retention.ms")
	}
	// The replication layer forgets damage that it cannot repair, so a single server reports the broker's own count.
	if n := b.damageCount.Load(); n > 0 && st.Role == api.RoleAlone {
		st.Cluster.Damaged = int(n)
		st.Warnings = append(st.Warnings, "the log is damaged, and a single server cannot repair it: "+
			"restore a backup, or stop the server and run zue-server salvage")
	}
}

// erasureStatus reports what is delaying the physical removal of deleted records from this node's disk.
func (b *Broker) erasureStatus() api.ErasureStatus {
	delay := b.Node.Delay()
	st := api.ErasureStatus{
		OverdueSeconds:   delay.Overdue.Seconds(),
		Waiting:          delay.Waiting,
		TombstoneSeconds: delay.Tombstones.Seconds(),
	}
	st.RetentionDisputed = b.Node.RetentionDisputed()
	for _, t := range delay.Topics {
		st.SlowTopics = append(st.SlowTopics, api.SlowTopic{Name: t.Name, Reason: t.Reason.String()})
	}
	if delay.Err != nil {
		st.CleanerError = delay.Err.Error()
	}
	// A backup in progress keeps the segments of its snapshot on the disk, even after they were removed from the log.
	b.snapshots.Range(func(snap, _ any) bool {
		st.BackupRetainsFiles = b.Log.HoldsRemoved(snap.(*storage.Snapshot))
		return !st.BackupRetainsFiles
	})
	return st
}

// Nodes returns only the cluster's part of the status. Unlike Status, it does not visit all topics.
func (c *Caller) Nodes() *api.ClusterStatus {
	var st api.Status
	c.broker.Cluster.Describe(&st, c.broker.Sync)
	return st.Cluster
}

// limitsStatus returns how often each limit was reached.
func (b *Broker) limitsStatus() (all []api.LimitStatus) {
	const raise = ": look for a client that misbehaves, or raise --max-memory"
	l, reached := b.Limits, &b.Limits.Reached
	for _, row := range []struct {
		name    string
		counter *limit.Counter
		problem string
	}{
		{"request_memory", &l.Requests.Delayed, "requests have waited for memory" + raise},
		{"slow_request", &l.Requests.Evicted, "slow requests were ended, because others needed their memory" + raise},
		{
			"unread_responses",
			&reached.Unread,
			"connections were closed, because there was no memory for their unread responses" + raise,
		},
		{"request_size", &l.Requests.TooLarge, "requests were refused, because they need too much memory" + raise},
		{
			"append_memory",
			&l.Appends.Delayed,
			"appends have waited for earlier ones: the disks or the network between the nodes are at their limit",
		},
		{
			"connections",
			&reached.Connections,
			"connections were refused: " +
				"look for a client that does not close them, or raise --max-connections and ulimit -n",
		},
		{
			"busy_user",
			&reached.Busy,
			"requests have waited for other slow requests of their user, or were refused: " +
				"look for a client that floods the server",
		},
		{
			"direct_memory",
			&reached.Direct,
			"writes to direct topics have waited for memory: check the speed of the bucket, or raise --max-memory",
		},
		{"group_memory", &reached.Members, "members of consumer groups were refused" + raise},
		{
			"offset_memory",
			&reached.Offsets,
			"commits of offsets were refused: delete unused consumer groups, or raise --max-memory",
		},
		{
			"unused_offsets",
			&reached.StaleOffsets,
			"offsets that were unused for over 7 days were deleted to free memory, and the server's log names " +
				"their groups: delete the groups that you no longer need, or raise --max-memory",
		},
		{
			"prefix_quota",
			&reached.PrefixQuota,
			`appends were refused, because their topics have reached the quota of a prefix: "zue-client quota list" ` +
				"shows which; raise the quota, or remove records",
		},
		{
			"transaction_memory",
			&reached.Transactions,
			"idle transactional ids have expired early, or transactions were refused" + raise,
		},
		{
			"aborted_transactions",
			&reached.Aborted,
			"transactions were refused until all nodes have removed aborted ones: start or remove a node that is down",
		},
		{
			"fetch_sessions",
			&reached.Sessions,
			"fetch sessions were refused, so consumers send all their partitions in each request" + raise,
		},
		{
			"schemas",
			&reached.Schemas,
			"new schemas were refused" + raise,
		},
		{
			"partitions",
			&reached.Partitions,
			"new partitions were refused: delete unused topics, or raise --max-partitions",
		},
		{
			"producers",
			&reached.Producers,
			"active idempotent producers were forgotten, so their retries can be stored twice: " +
				"use fewer producers for each partition",
		},
		{
			"panic",
			&reached.Panics,
			"requests have ended with a panic: please report this bug, with the stack in the server's log",
		},
	} {
		count, ago := row.counter.Load()
		st := api.LimitStatus{Name: row.name, Count: count, SecondsAgo: ago.Seconds()}
		if count > 0 {
			st.Problem = row.problem
		}
		all = append(all, st)
	}
	return all
}

// Usage is a snapshot of the broker's statistics, from which the metrics are exported.
type Usage struct {
	api.Status
	Log            storage.Metrics
	Raft           core.Status // zero if the node has stopped, or does not respond
	Uploads        replication.BackupStatus
	Downloads      partition.CacheStatus
	Bundles        bundler.Stats
	SentRecords    uint64            // to clients, since the start
	Redirects      uint64            // of a consumer's partition to another node, since the start
	RefusedBatches uint64            // because of their contents or a quota, since the start
	Backups        int64             // in progress
	Busiest        []Load            // the topics to which the most is appended
	Sizes          map[string]uint64 // of the busiest topics, in bytes
	BusiestUsers   []*quota.Counter
	MostRead       []*quota.Counter // topics
	Prefixes       []api.QuotaUsage
	Audit          AuditStats
	Registry       registry.Usage
}

// Usage returns the broker's current statistics, with details for at most busiestTopics topics and as many users.
func (b *Broker) Usage(busiestTopics int) Usage {
	system := b.System()
	u := Usage{
		Log:            b.Log.Metrics(),
		Uploads:        b.Node.BackupStatus(),
		Downloads:      b.Node.Downloads(),
		Bundles:        b.Bundles(),
		SentRecords:    b.traffic.sentRecords.Load(),
		Redirects:      b.traffic.redirects.Load(),
		RefusedBatches: b.refusals.count.Load(),
		Backups:        b.backups.Load(),
		Busiest:        system.busiest(busiestTopics),
		Sizes:          map[string]uint64{},
		BusiestUsers:   b.traffic.users.Busiest(busiestTopics),
		MostRead:       b.traffic.topics.Busiest(busiestTopics),
		Prefixes:       b.withUsage(b.Users.Quotas().Prefixes()),
		Audit:          b.audit.stats(),
		Registry:       b.schemas.Usage(),
	}
	u.Status, _ = system.Status() // only a missing permission makes it fail
	if u.Role != "stopped" {
		u.Raft = b.Cluster.Observation().Status // Status has just renewed it
	}
	for _, l := range u.Busiest {
		_, u.Sizes[l.Name] = system.Stored(l.Name)
	}
	return u
}

// Traffic counts what clients have read from this node since its start, and what each user has appended and read.
type Traffic struct {
	ReadRecords, ReadBytes uint64
	// Users has the users with traffic in the last 5 to 10 minutes. A user who returns after that has a new counter.
	Users []*quota.Counter
}

// Traffic returns the current counters. Unlike [Broker.Usage], it does not visit all topics.
func (b *Broker) Traffic() Traffic {
	return Traffic{b.traffic.sentRecords.Load(), b.traffic.readBytes.Load(), b.traffic.users.Busiest(math.MaxInt)}
}

// Check is the result of a health check.
type Check struct {
	Name string
	Err  error // nil if the check has passed; not always an errcode.Error
}

// Health runs the liveness check, which fails if only a restart can help the node. If ready is set, it also runs the
// readiness checks, which say whether clients should use the node. It requires no permissions, and returns within a
// second.
func (b *Broker) Health(ready bool) []Check {
	// A single server whose disk has failed still serves reads. After a restart, it might not open the log any more.
	if b.Cluster.Alone() && b.failure() != nil {
		return []Check{{"log", nil}}
	}
	ctx, cancel := context.WithTimeout(context.Background(), healthTimeout)
	defer cancel()
	st, err := b.Node.Status(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("the node has not responded for %v: its disk may be stuck", healthTimeout)
	}
	waited := time.Duration(st.OldestWriteTicks) * b.Cluster.Tick()
	if err == nil && waited > b.Limits.Timeouts.StuckWrite {
		err = fmt.Errorf("a write has waited for the disk for %v", waited.Round(time.Second))
	}
	if failed := b.Log.Err(); failed != nil {
		err = failed
	}
	checks := []Check{{"log", err}}
	if !ready {
		return checks
	}
	// Once a check has failed, the following ones report the same error.
	if err == nil && st.Leader == 0 {
		err = errors.New("no leader is known")
	}
	checks = append(checks, Check{"leader", err})
	if err == nil {
		if _, err = b.Node.ReadIndex(ctx); err == nil {
			b.Users.Confirm() // a node that is ready must not refuse its users
		}
		if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, core.ErrNoLeader) {
			err = errors.New("this node is missing records that others have, or cannot reach the leader")
		}
	}
	if err == nil {
		err = b.Users.CheckNotRolledBack()
	}
	if err == nil && b.SettingUp() {
		err = errors.New("the first user and the topics are not created yet")
	}
	return append(checks, Check{"up to date", err})
}
