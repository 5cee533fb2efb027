package admin

import (
	"math"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/server/internal/quota"
	"github.com/zue-log/zue/server/internal/registry"
	"github.com/zue-log/zue/server/internal/settings"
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
func (mo *Monitor) Status(c *broker.Caller) (api.Status, error) {
	if err := c.CheckMaySeeStatus(); err != nil {
		return api.Status{}, err
	}
	b := mo.broker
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
		Topics:          api.TopicsStatus{MaxPartitions: int(b.Settings.Get(settings.MaxPartitions))},
		Limits:          mo.limitsStatus(),
	}
	st.FormatLevel, st.MaxFormatLevel = uint8(b.Catalog.Level()), uint8(catalog.MaxLevel)
	st.Topics.Count, st.Topics.Partitions = b.Catalog.Counts()
	st.Topics.Importing = mo.importingTopics()
	for _, l := range busiest(mo.broker.Catalog, busiestTopics) {
		if l.Records > 0 {
			l.Records, l.Bytes = c.Stored(l.Name)
			st.Topics.Busiest = append(st.Topics.Busiest, api.TopicStatus(l))
		}
	}
	if err := b.Outages.Failure(); err != nil {
		st.Failed = err.Error()
	}
	st.LiveBytes, st.DeadBytes = mo.opts.Node.Usage()
	b.Cluster.Describe(&st, b.Sync)
	st.Refusals = b.Outages.Status()
	mo.addWarnings(&st)
	st.Erasure = mo.erasureStatus()
	st.Security.AuthRequired = b.Users.AuthRequired()
	mo.opts.Keys.Describe(&st)
	mo.opts.Describe(&st)
	st.Transactions.AbortedRanges = b.Catalog.Transactions().AbortedRanges()
	st.Transactions.MaxAbortedRanges = catalog.MaxAborted
	return VisibleStatus(c, st), nil
}

// CheckMayMonitor returns an error unless the caller may see the metrics and the whole status. Unlike
// [auth.Authorizer.CheckMonitor], it succeeds on a joining node that has not seen any user, and if the caller is a
// monitor that is [auth.Authorizer.StatusOnly].
func (mo *Monitor) CheckMayMonitor(c *broker.Caller) error {
	if c.MayMonitor() || c.Err != nil && !mo.broker.Users.AuthRequired() {
		return nil
	}
	return c.CheckMonitor()
}

// VisibleStatus returns the parts of a node's status that the caller may see. It may modify what st refers to. For a
// caller that may not monitor, it lists the visible fields, so that a new field is hidden until someone adds it here.
func VisibleStatus(c *broker.Caller, st api.Status) api.Status {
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
func (mo *Monitor) addWarnings(st *api.Status) {
	st.Warnings = append(st.Warnings, outage.Warnings(st.Refusals)...)
	if mo.broker.AuditTooLarge() {
		st.Warnings = append(st.Warnings, wire.AuditTopic+" takes more than a tenth of the disk, so users other than "+
			"administrators can make only a few changes: trim it, or lower its retention.ms")
	}
	// The replication layer forgets damage that it cannot repair, so a single server reports the broker's own count.
	if n := mo.broker.DamageCount.Load(); n > 0 && st.Role == api.RoleAlone {
		st.Cluster.Damaged = int(n)
		st.Warnings = append(st.Warnings, "the log is damaged, and a single server cannot repair it: "+
			"restore a backup, or stop the server and run zue-server salvage")
	}
}

// erasureStatus reports what is delaying the physical removal of deleted records from this node's disk.
func (mo *Monitor) erasureStatus() api.ErasureStatus {
	delay := mo.opts.Node.Delay()
	st := api.ErasureStatus{
		OverdueSeconds:   delay.Overdue.Seconds(),
		Waiting:          delay.Waiting,
		TombstoneSeconds: delay.Tombstones.Seconds(),
	}
	st.RetentionDisputed = mo.opts.Node.RetentionDisputed()
	for _, t := range delay.Topics {
		st.SlowTopics = append(st.SlowTopics, api.SlowTopic{Name: t.Name, Reason: t.Reason.String()})
	}
	if delay.Err != nil {
		st.CleanerError = delay.Err.Error()
	}
	// A backup in progress keeps the segments of its snapshot on the disk, even after they were removed from the log.
	st.BackupRetainsFiles = mo.backups.retainFiles()
	return st
}

// Usage is a snapshot of the node's statistics, from which the metrics are exported.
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
	Audit          audit.Stats
	Registry       registry.Usage
}

// Usage returns the node's current statistics, with details for at most busiestTopics topics and as many users.
func (mo *Monitor) Usage(busiestTopics int) Usage {
	system := mo.broker.System()
	u := Usage{
		Log:            mo.broker.Log.Metrics(),
		Uploads:        mo.opts.Node.BackupStatus(),
		Downloads:      mo.opts.Node.Downloads(),
		Bundles:        mo.opts.Direct.Bundles(),
		SentRecords:    mo.broker.Traffic.SentRecords.Load(),
		Redirects:      mo.broker.Traffic.Redirects.Load(),
		RefusedBatches: mo.broker.RefusedBatches(),
		Backups:        mo.backups.count.Load(),
		Busiest:        busiest(mo.broker.Catalog, busiestTopics),
		Sizes:          map[string]uint64{},
		BusiestUsers:   mo.broker.Traffic.Users.Busiest(busiestTopics),
		MostRead:       mo.broker.Traffic.Topics.Busiest(busiestTopics),
		Prefixes:       mo.broker.Storage.WithUsage(mo.broker.Users.Quotas().Prefixes()),
		Audit:          mo.broker.Audit.Stats(),
		Registry:       mo.opts.Schemas.Usage(),
	}
	u.Status, _ = mo.Status(&system) // only a missing permission makes it fail
	if u.Role != "stopped" {
		u.Raft = mo.broker.Cluster.Observation().Status // Status has just renewed it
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

// Traffic returns the current counters. Unlike [Monitor.Usage], it does not visit all topics.
func (mo *Monitor) Traffic() Traffic {
	t := mo.broker.Traffic
	return Traffic{t.SentRecords.Load(), t.ReadBytes.Load(), t.Users.Busiest(math.MaxInt)}
}

// Load says how much is appended to a topic.
type Load = catalog.Load

// busiest returns the n topics with the highest append rates. It checks no permissions.
func busiest(topics *catalog.Reader, n int) []Load {
	loads := topics.Busiest(n, time.Now())
	return slices.DeleteFunc(loads, func(l Load) bool { return strings.HasPrefix(l.Name, wire.ReservedPrefix) })
}

// importCount caches the number of topics that are being imported. It is valid until topics or their settings change.
type importCount struct {
	version [2]uint64
	topics  int
}

// importingTopics returns the number of topics that are being imported. It caches the count until a topic or a setting
// changes.
func (mo *Monitor) importingTopics() int {
	version := [2]uint64{mo.broker.Catalog.TopicsVersion(), mo.broker.Catalog.AppliedSettingsIndex()}
	if last := mo.imports.Load(); last != nil && last.version == version {
		return last.topics
	}
	count := 0
	counted := map[uint32]bool{}
	// Imported lists partitions, not topics. To count each topic once, mark all its partitions when the first is seen.
	for _, number := range mo.broker.Catalog.Imported() {
		if policy, _ := mo.broker.Policy(number); !policy.Importing || counted[number] {
			continue
		}
		t, _ := mo.broker.Catalog.TopicOf(number) // after a deletion, the next call counts again
		for _, other := range t.Partitions {
			counted[other] = true
		}
		count++
	}
	mo.imports.Store(&importCount{version, count})
	return count
}
