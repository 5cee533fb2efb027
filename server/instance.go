package server

import (
	"cmp"
	"context"
	crand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/direct"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/native"
	"github.com/zue-log/zue/server/internal/oidc"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/server/internal/registry"
	"github.com/zue-log/zue/server/internal/schedule"
	"github.com/zue-log/zue/server/internal/settings"
	"github.com/zue-log/zue/server/internal/web"
	"github.com/zue-log/zue/storage"
)

// reloadInterval is how often the server rereads its certificate and secret files.
const reloadInterval = time.Second

const unprotectedWarning = "this server listens beyond loopback and has no users, " +
	"so anyone who can connect can read and write: " +
	"add a user with \"zue-client user add\""

// instance holds the components of a running [Member], from opening the log to closing it. A member that has to replace
// its log, or is promoted, stops its instance and starts a new one.
//
// The components are listed in the order in which they start. Each uses only those before it, except for the callbacks
// of cluster, which wait for users, or are not called until conns has started.
type instance struct {
	member   *Member
	log      *storage.Log
	cluster  *cluster.Cluster
	node     *replication.Node
	users    *auth.Store
	hasUsers chan struct{}  // closed when users is set, and knows whether clients must authenticate
	sso      *oidc.Provider // nil: single sign-on is off
	broker   *broker.Broker
	schemas  *registry.Service
	groups   *coordinator.Coordinator
	direct   *direct.Service
	admin    *admin.Admin
	schedule *schedule.Service
	web      *web.Server // nil: HTTP is off
	conns    *conn.Server
	backups  backupLister

	setup struct {
		running atomic.Bool            // the users and topics of MemberOptions.Setup are still being created
		warning atomic.Pointer[string] // why the setup has failed; nil: it has not
	}

	promotion struct {
		requests chan promotion         // gets the request to promote this standby
		warning  atomic.Pointer[string] // why the last promotion has failed; nil: none has
	}

	background sync.WaitGroup // the background tasks that serve starts
	peers      struct {       // connections of other nodes
		open  sync.WaitGroup
		count atomic.Int32
	}
}

// open starts an instance: it opens the log, connects to the other nodes, starts the node, and accepts clients.
func (m *Member) open() (*instance, error) {
	log, err := m.openLog()
	if err != nil {
		return nil, err
	}
	if log, err = m.convertIfNeeded(log); err != nil {
		return nil, err
	}
	return m.startInstance(log)
}

// startInstance starts an instance on a log that was just opened. After an error, the log is closed.
func (m *Member) startInstance(log *storage.Log) (*instance, error) {
	if err := core.ResumePromotion(log, newRand(), time.Now()); err != nil {
		return nil, errors.Join(err, log.Close())
	}
	m.saveBucketLocation()
	m.saveProtections()
	in := &instance{member: m, log: log, hasUsers: make(chan struct{})}
	in.promotion.requests = make(chan promotion, 1)
	saved, _ := core.ReadFormer(log.State().Data) // startNode reports an invalid state
	if err := in.startNode(); err != nil {
		return nil, errors.Join(err, log.Close())
	}
	in.saveBackupProtection()
	in.serve()
	if saved.Cluster != 0 && !saved.Incomplete && saved.Level < catalog.MinLevel {
		in.background.Go(in.reportMinLevel)
	}
	m.logger.Info("listening", "address", m.Addr().String(), "node", m.opts.Self)
	if l := m.opts.External; l != nil {
		m.logger.Info("external listener opened", "on", l.Addr().String(), "advertised", m.opts.ExternalAdvertise)
	}
	return in, nil
}

// openLog opens the log in the data directory, and logs what crash recovery has found.
func (m *Member) openLog() (*storage.Log, error) {
	o := m.opts.Storage
	o.ManualCommit = true // Raft decides when an entry is committed
	// These files in the directory are not part of the log.
	o.OtherFiles = []string{AdminKeyFile, AuthRequiredFile, BucketFile, rebuild.OldDir, rebuild.LostAndFound}
	o.OtherFiles = append(o.OtherFiles, bootstrapFiles...)
	o.OtherFiles = append(o.OtherFiles, oidc.KeysFile, tlsRequiredFile, longBackupsFile)
	o.Events.Synced = func(e storage.SyncEvent) {
		m.metrics.Synced(e.Duration)
		if synced := m.opts.Storage.Events.Synced; synced != nil {
			synced(e)
		}
	}
	log, err := storage.Open(m.opts.Dir, o)
	if err != nil {
		return nil, err
	}
	recovery := log.Recovery()
	m.logger.Info("log opened", "node", m.opts.Self, "data_dir", m.opts.Dir, "first_offset", log.FirstOffset(),
		"end_offset", log.LastPosition().Offset,
		"sync", o.Sync.String(), "bytes_scanned", recovery.Scanned, "torn_bytes_cut", recovery.Torn)
	// Recovery saves the bytes that it truncates in separate files, in case they contain acknowledged records.
	for _, path := range cutFiles(log) {
		m.logger.Warn(health.CutProblem(path))
	}
	return log, nil
}

// startNode sets up the connections to the other nodes, and starts replication. On a single server, it waits until the
// node has become the leader, and has looked at its bucket.
func (in *instance) startNode() error {
	m, o := in.member, &in.member.opts
	identity, err := core.ReadIdentity(in.log.State().Data)
	if err != nil {
		return err
	}
	in.cluster, err = cluster.New(cluster.Options{
		Self: o.Self, Conf: &o.Conf, Dir: o.Dir, Identity: identity, Join: o.Join, Keys: m.keys,
		Announcement:  transport.Announcement{Address: o.Advertise, External: o.ExternalAdvertise, Rack: o.Rack},
		InSyncChanges: &m.inSyncChanges, Logger: m.logger,
		Trust: func() error {
			<-in.hasUsers // a node that this one has dialed can respond before the instance is complete
			return in.users.CheckSecret()
		},
		Admitted:       func(c net.Conn) { in.conns.Admit(c) },
		ServeForwarded: func(request []byte) []byte { return in.broker.ServeForwarded(request) },
	})
	if err != nil {
		return err
	}
	// A new node must not form a cluster before it has checked that no earlier cluster has used its backup bucket.
	in.holdBootstrap(identity)
	if in.node, err = replication.Start(in.nodeOptions()); err != nil {
		in.cluster.Close()
		return fmt.Errorf("start node %d: %w", o.Self, err)
	}
	in.cluster.Start(in.node)
	in.awaitSelfElection()
	if !identity.Member && in.cluster.Alone() {
		// This server has just formed a new cluster. Load the cluster id before any connection is accepted.
		in.cluster.Refresh()
	} else if in.cluster.Alone() {
		in.awaitBucketVerdict()
	}
	return nil
}

// awaitSelfElection waits until a single server has elected itself, which makes its log readable. Any error other than
// ErrNoLeader ends the wait too, because a node that has failed still serves reads.
func (in *instance) awaitSelfElection() {
	for in.cluster.Alone() {
		if _, err := in.node.ReadIndex(context.Background()); !errors.Is(err, core.ErrNoLeader) {
			return
		}
	}
}

// newRand returns a random generator with an unpredictable seed.
func newRand() *rand.Rand {
	var seed [32]byte
	_, _ = crand.Read(seed[:]) // never fails
	return rand.New(rand.NewChaCha8(seed))
}

// initialNodes returns the member list with which the node would form a new cluster.
func (o *MemberOptions) initialNodes() []core.Node {
	nodes := make([]core.Node, len(o.Conf.Nodes))
	for i, n := range o.Conf.Nodes {
		nodes[i] = core.Node{ID: n.ID, Address: n.Address()}
		if n.ID == o.Self {
			nodes[i].Address = o.Advertise
		}
	}
	if len(nodes) == 1 {
		// The cluster's list of nodes would store the address, but a single server may have a different one at each
		// start.
		nodes[0].Address = ""
	}
	return nodes
}

// checkpointBytes returns how much log the leader writes between two checkpoints, which are snapshots of the metadata.
// Retention can remove only what precedes the newest checkpoint. So there is at least one per segment, and more if the
// retention size is small.
func (o *MemberOptions) checkpointBytes() int {
	interval := min(cmp.Or(o.Storage.SegmentBytes, storage.DefaultSegmentBytes), core.DefaultCheckpointBytes)
	if o.RetentionBytes > 0 {
		interval = min(interval, o.RetentionBytes/4)
	}
	return int(interval)
}

// raftConfig translates the member's options into the configuration of its Raft node, which measures time in ticks.
func (in *instance) raftConfig() core.Config {
	o := &in.member.opts
	tick := in.cluster.Tick()
	ticks := func(d time.Duration) int { return max(int((d+tick-1)/tick), 1) }
	c := core.Config{
		Self:           o.Self,
		Nodes:          o.initialNodes(),
		Join:           o.Join,
		Preferred:      o.Conf.Preferred(),
		Quorum:         o.Conf.Quorum,
		MaxLag:         o.Conf.MaxLag,
		ElectionTicks:  cluster.ElectionTicks,
		ReportTicks:    ticks(o.Conf.Heartbeat),
		TimeoutTicks:   ticks(o.Conf.Timeout),
		MaxPartitions:  o.Server.MaxPartitions,
		Log:            in.log,
		Rand:           newRand(),
		Now:            o.test.now,
		Defaults:       broker.BuiltinPolicy(),
		SegmentBytes:   o.Storage.SegmentBytes,
		RetentionTicks: ticks(o.CleanInterval),
		AwayTicks:      ticks(o.MaxDowntime),
		ReservedTopics: []string{
			wire.UsersTopic, wire.OffsetsTopic, wire.AuditTopic, wire.AccessAuditTopic, wire.SchemasTopic,
		},
		MayBootstrap:    in.cluster.MayBootstrap,
		CheckpointBytes: o.checkpointBytes(),
	}
	c.OffsetsRetention, c.TransactionalIDRetention = o.Server.OffsetsRetention, o.Server.TransactionalIDRetention
	c.Defaults.SegmentMillis = o.Deadlines.SegmentAge.Milliseconds()
	c.Defaults.MaxCompactionLagMillis = o.Deadlines.MaxCompactionLag.Milliseconds()
	if o.RetentionAge > 0 {
		c.Defaults.RetentionMillis = o.RetentionAge.Milliseconds()
	}
	if o.RetentionBytes > 0 {
		c.Defaults.RetentionBytes = o.RetentionBytes
	}
	// Point-in-time recovery can only stop at an entry in which the leader has recorded the time. RetentionTicks is the
	// interval of those entries, and a node with a backup needs one every second.
	if o.Backup.Bucket != nil {
		c.RetentionTicks = min(c.RetentionTicks, ticks(time.Second))
	}
	// Unsynced entries can be lost in a reboot, which the node detects by a change of the machine's boot id.
	c.Unsynced, c.BootID = o.Storage.Sync != storage.SyncAlways(), o.test.bootID
	return c
}

// nodeOptions translates the member's options into those of the replication layer.
func (in *instance) nodeOptions() replication.Options {
	m := in.member
	o := &m.opts
	return replication.Options{
		Core:          in.raftConfig(),
		Tick:          in.cluster.Tick(),
		MemoryBytes:   o.Server.nodeMemory(),
		Transport:     in.cluster,
		CatchUpRate:   o.CatchUpRate,
		CleanInterval: o.CleanInterval,
		Free:          func() (free, size int64) { return diskSpace(o.Dir) },
		Compression:   o.Storage.Compression,
		Logger:        m.logger,
		Backup:        o.Backup,
		MinBound:      o.Deadlines.Min,
		NodesChanged:  in.cluster.SetNodes,
		StatusChanged: in.statusChanged,
		Replaced:      in.cluster.Replaced,
		Appended:      m.metrics.Appended,
		Completed:     m.metrics.Requests.EntryCompleted,
	}
}

// statusChanged is called when the node's Raft status changes. It passes the new status to the cluster layer, and
// counts elections and leader changes for the metrics.
func (in *instance) statusChanged(old, current core.BasicStatus) {
	in.cluster.SetRole(current)
	m := in.member
	if current.Role == core.RoleCandidate && old.Term != current.Term {
		m.metrics.Campaigned()
	}
	if current.Leader != 0 && current.Leader != m.lastLeader {
		m.metrics.LeaderChanged()
		m.lastLeader = current.Leader
	}
}

// serve starts everything above replication (authentication, the broker, the coordinator, the protocols and the
// background tasks), and begins to accept connections.
func (in *instance) serve() {
	m, o := in.member, &in.member.opts
	if err := m.keys.WriteAdminKey(o.Dir); err != nil {
		m.logger.Warn("cannot write the key for local administrators", "err", err)
	}
	in.users = auth.NewStore(in.node, in.cluster.Alone, o.Dir, m.keys, m.logger)
	if o.Setup.Admin != "" {
		in.users.RequireAuth()
	}
	in.setup.running.Store(!o.Setup.empty())
	schemas := registry.NewStore(in.node)
	brokerOptions := broker.Options{
		Scheduler:     scheduler.Goroutines{},
		Log:           in.log,
		Sync:          o.Storage.Sync,
		Node:          in.node,
		Cluster:       in.cluster,
		Users:         in.users,
		Limits:        limit.New(o.Server.plan()),
		Schemas:       schemas,
		DiskTight:     in.node.DiskTight,
		DiskSpace:     func() (free, size int64) { return diskSpace(o.Dir) },
		Self:          o.Self,
		AuditInterval: audit.DefaultInterval,
		Logger:        m.logger,
		Settings:      settings.New(o.flags(), in.node.Catalog()),
	}
	brokerOptions.Limits.Slow = m.metrics.Requests
	m.metrics.Requests.SetThreshold(o.Server.SlowRequestThreshold) // runHousekeeping applies a stored value
	if o.test.tune != nil {
		o.test.tune(&brokerOptions)
	}
	in.startSSO(brokerOptions.Limits.Stopping)
	close(in.hasUsers)
	in.broker = broker.New(brokerOptions)
	in.startServices(schemas)
	in.conns = conn.NewServer(o.listeners(), conn.Options{
		Protocols:   in.startProtocols(brokerOptions.Limits),
		Limits:      brokerOptions.Limits,
		Keys:        m.keys,
		Users:       in.users,
		SSO:         in.sso,
		Audit:       &in.broker.Audit.Tally,
		Alone:       in.cluster.Alone,
		Logger:      m.logger,
		Descriptors: fileLimitMinus(reservedFiles),

		Neighborhood: o.neighborhood(),
	})
	in.conns.Start()
	in.background.Go(in.awaitUnusedBucket)
	in.background.Go(in.runHousekeeping)
	in.background.Go(func() { in.users.Watch(brokerOptions.Limits.Stopping, brokerOptions.Limits.Timeouts.CutOff) })
	in.background.Go(in.recheckBucket)
	in.background.Go(in.pruneKeptLogs)
	if !o.Setup.empty() {
		in.background.Go(in.setUp)
	}
}

// startServices starts the packages above the broker, which register their operations in it. That must be complete
// before the protocols start.
func (in *instance) startServices(schemas *registry.Store) {
	o := &in.member.opts
	in.schemas = registry.NewService(in.broker, schemas)
	in.groups = coordinator.New(in.broker, in.node, coordinator.Options{})
	in.direct = direct.New(in.broker, direct.Options{
		Node: in.node, Cluster: in.cluster, AppendTransactional: in.groups.Append,
	})
	in.admin = admin.New(in.broker, admin.Options{
		Dir: o.Dir, Node: in.node, Cluster: in.cluster, Keys: in.member.keys, Schemas: schemas, Direct: in.direct,
		Describe: in.describe, SettingUp: in.setup.running.Load,
		ScrubInterval: o.Server.ScrubInterval, ScrubRate: o.Server.ScrubRate, MinDeadline: o.Deadlines.Min,
		MoveOffsets: func(t catalog.Topic) error { return coordinator.MoveOffsets(in.groups, t) },
		WouldExpire: func(d time.Duration) (int, error) { return coordinator.WouldExpire(in.groups, d) },
	})
	in.schedule = schedule.New(in.broker, schedule.Options{
		Clocks: in.node.Clocks,
		Create: func(c *broker.Caller, name string) error { return admin.CreateSchedule(in.admin.Topics, c, name) },
	})
	broker.Handle(in.broker, api.ListClients, in.listClients)
	in.backups.busy = make(chan struct{}, 1)
	broker.Handle(in.broker, api.ListBackups, in.listBackups)
	broker.Handle(in.broker, api.Promote, in.requestPromotion)
}

// startSSO turns on single sign-on if it is configured, and fetches the provider's keys until ctx ends.
func (in *instance) startSSO(ctx context.Context) {
	if o := &in.member.opts; o.Server.OIDC.Issuer != "" {
		if o.Join {
			in.users.RequireAuthOnceJoined()
		} else {
			in.users.RequireAuth()
		}
		in.sso = oidc.New(o.Server.OIDC, o.Dir, in.member.logger)
		in.background.Go(func() { in.sso.Run(ctx) })
	}
}

// startProtocols sets up the protocols that share the server's port. It returns them in the order in which they are
// tried on a new connection: between nodes, HTTP, Kafka, and Zue's own.
func (in *instance) startProtocols(limits *limit.Limits) []conn.Protocol {
	m := in.member
	o := &m.opts
	protocols := []conn.Protocol{in.peerProtocol()}
	if !o.HTTP.Off {
		in.web = web.New(web.Options{
			Access: in.broker.As, Operations: in.broker.Operations(), Monitor: in.admin.Monitor,
			Addresses: in.cluster, Users: in.users, Keys: m.keys, Limits: limits, SSO: in.sso, Schemas: in.schemas,
			Groups: in.groups, Metrics: m.metrics, Connections: func() conn.Stats { return in.conns.Stats() },
			Hosts: o.HTTP.Hosts, Origins: o.HTTP.Origins, ReadOnly: o.HTTP.ReadOnly, Pprof: o.HTTP.Pprof,
			Scheduled: in.schedule.Stats,
		})
		protocols = append(protocols, in.web.Protocol())
	}
	// A Kafka client that had seen a drill's leader epoch would ignore the real leader, whose epoch is lower.
	if !o.Server.NoKafka && !in.isReadOnlyDrill() {
		protocols = append(protocols, kafka.Protocol(kafka.Options{
			Access:        in.broker.As,
			Coordinator:   in.groups,
			Direct:        in.direct,
			Topics:        in.admin.Topics,
			Users:         in.admin.Users,
			Nodes:         in.admin.Nodes,
			SSO:           in.sso != nil,
			Settings:      in.broker.Settings,
			CleanInterval: o.CleanInterval,
			SegmentBytes:  cmp.Or(o.Storage.SegmentBytes, storage.DefaultSegmentBytes),
		}))
	}
	return append(protocols, native.Protocol(in.broker.As, in.admin.Backups, "zue-server/"+Version))
}

// describe completes a node's status with what the broker does not know itself: connections, the machine, transactions,
// share groups, the bucket, and warnings.
func (in *instance) describe(st *api.Status) {
	stats := in.conns.Stats()
	st.BootstrapsAlone = in.member.opts.bootstrapsAlone()
	st.Version = Version
	st.Host = in.hostStatus()
	st.Connections = stats.Connections
	st.Security.UnauthenticatedConns = stats.UnauthenticatedConns
	st.Security.FailedAuthentications = stats.FailedAuthentications
	st.Transactions = in.transactionsStatus()
	for _, n := range in.groups.DroppedJobs() {
		st.DroppedJobs += n
	}
	for _, n := range in.groups.FailingJobs() {
		st.FailingJobs += n
	}
	for _, n := range in.groups.LostRecords() {
		st.LostRecords += n
	}
	if st.Transactions.Open > 0 { // otherwise the sample is out of date
		st.BlockedGroups = in.groups.BlockedGroups()
	}
	st.QueuesFullOfDelays = in.groups.FullOfDelays()
	if err := in.users.CheckNotRolledBack(); err != nil {
		st.Warnings = append(st.Warnings, err.Error())
	}
	in.describeBucket(st)
	in.describeStandby(st)
	if in.sso != nil {
		in.sso.Describe(st)
	}
	st.CutFiles = cutFiles(in.log)
	st.Erasure.OldDirectories = oldDirectories(in.member.opts.Dir)
	st.Warnings = append(st.Warnings, in.member.warnings()...)
	if warning := in.setup.warning.Load(); warning != nil {
		st.Warnings = append(st.Warnings, *warning)
	}
	if n := in.groups.FailingDeadLetters(); n > 0 { // all users see warnings, so this one names no group
		st.Warnings = append(st.Warnings, "cannot write the dead letters of "+units.Count(n, "share group")+
			`, so their records stay pending: "zue-client group describe" shows the cause`)
	}
	if n := in.schedule.Stats().Overdue; n > 0 {
		st.Warnings = append(st.Warnings, units.Count(n, "scheduled record")+units.Verb(n, " is", " are")+
			` overdue: "zue-client schedule list" shows the cause`)
	}
	st.Warnings = append(st.Warnings, in.suspendedSettings()...)
	st.WaitsToStop = in.member.waitsToStop.Load()
	if st.WaitsToStop {
		st.Warnings = append(st.Warnings, waitsToStopWarning)
	}
	if in.unprotected() {
		st.Warnings = append(st.Warnings, unprotectedWarning)
	}
}

// transactionsStatus returns what the coordinator knows about transactions.
func (in *instance) transactionsStatus() api.TransactionsStatus {
	t := in.groups.TransactionStats()
	st := api.TransactionsStatus{
		IDs:         t.IDs,
		Open:        t.Open,
		MemoryBytes: t.Memory,
		Commits:     t.Commits,
		Aborts:      t.Aborts,
		Timeouts:    t.Timeouts,
	}
	if o := t.Oldest; o.ID != "" {
		st.Oldest = &api.OpenTransaction{
			ID:             o.ID,
			AgeSeconds:     o.Age.Seconds(),
			TimeoutSeconds: o.Timeout.Seconds(),
			Partitions:     len(o.Partitions),
		}
	}
	return st
}

// unprotected reports whether other machines can use the server without authentication.
func (in *instance) unprotected() bool {
	return in.users.Open() && in.member.opts.listensBeyondLoopback()
}

// runHousekeeping repeats until the server stops. It reloads certificates, secrets and users, warns if the
// disk is almost full or the server is open to anyone, and updates the count of evicted idempotent producers.
func (in *instance) runHousekeeping() {
	m := in.member
	limits := in.broker.Limits
	// An Episode logs a problem when it begins, once a minute while it lasts, and when it ends.
	space := outage.Episode{Began: "the disk is almost full", Ended: "the disk has free space again"}
	rollback := outage.Episode{Began: "the server refuses its clients", Ended: "the server serves its clients again"}
	warned := false
	slowFrom := m.opts.Server.SlowRequestThreshold
	for {
		if d := in.broker.Settings.Duration(settings.SlowRequestThreshold); d != slowFrom {
			slowFrom = d
			limits.Slow.SetThreshold(d)
		}
		space.Log(m.logger, in.spaceProblem())
		rollback.Log(m.logger, textOf(in.users.CheckNotRolledBack()))
		_, _ = in.users.Table(limits.Stopping, 5*reloadInterval) // reloads the users; requests report any error
		if m.keys.Reload(m.logger) {
			// A CA or a secret is no longer trusted, so the other nodes must authenticate again.
			in.cluster.Disconnect()
		}
		if !warned && in.unprotected() {
			warned = true
			m.logger.Warn(unprotectedWarning)
		}
		in.saveBackupProtection()
		limits.Reached.Producers.RaiseTo(in.node.Catalog().Producers().Evicted())
		if limit.Sleep(limits.Stopping, reloadInterval) != nil {
			return
		}
	}
}

// reportMinLevel waits until a cluster with old data has raised its format level by itself. That ends the way back to
// the old version, so each node logs it, and the leader records it like the change of an administrator.
func (in *instance) reportMinLevel() {
	const event, poll = "format level raised", 100 * time.Millisecond
	for in.node.Catalog().Level() < catalog.MinLevel {
		if limit.Sleep(in.broker.Limits.Stopping, poll) != nil {
			return
		}
	}
	system := in.broker.System()
	defer system.Meter.Close()
	if !system.Leads() {
		in.member.logger.Info(event, "format_level", catalog.MinLevel)
		return
	}
	_, _ = in.users.Table(in.broker.Limits.Stopping, auth.CatchUpWait) // the users decide whether there is an audit log
	record := system.AuditLater(event, "format_level", catalog.MinLevel)
	record(in.broker, nil)
}

// stop shuts the instance down and closes its log. Until ctx ends, it waits for clients to receive their pending
// responses.
func (in *instance) stop(ctx context.Context) error {
	in.conns.StopAccepting()
	if err := in.conns.Shutdown(ctx); err != nil {
		// No acknowledged record is lost: the clients were too slow to read their responses.
		in.member.logger.Warn("connections closed with requests unanswered", "node", in.member.opts.Self, "err", err)
	}
	in.broker.Limits.Abort() // ends the waits of the server's own work
	in.background.Wait()
	in.saveBackupProtection()
	if in.web != nil {
		in.web.Close()
	}
	in.schedule.Wait()
	in.groups.Wait()
	in.admin.Wait()
	in.schemas.Wait()
	in.direct.Wait()
	in.broker.Wait()
	in.direct.WaitForBucket()
	in.node.FlushBackup(ctx)
	in.node.Stop()
	in.cluster.Close()
	in.peers.open.Wait()
	return in.log.Close()
}
