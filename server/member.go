package server

import (
	"cmp"
	"context"
	crand "crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/conf"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/users"
	"github.com/zue-log/zue/server/web"
	"github.com/zue-log/zue/storage"
)

// Defaults of [MemberOptions].
const (
	DefaultCleanInterval = 10 * time.Second
	DefaultMaxDowntime   = 24 * time.Hour
)

const (
	// electionTicks is the number of ticks in an election timeout.
	electionTicks = 10
	// failedDrain limits how long a failed node waits for its clients to read their answers.
	failedDrain = 2 * time.Second
	// bootIDFile has an id that changes when the machine restarts.
	bootIDFile = "/proc/sys/kernel/random/boot_id"
	// noLeaderAdvice is for a node that has renamed its data directory. It cannot join if a majority has done that.
	noLeaderAdvice = `if the cluster elects no leader, follow "A damaged disk" in docs/operations.md`
)

// Listener accepts the connections of a [Member]. A [net.TCPListener] is one.
type Listener interface {
	net.Listener
	// SetDeadline makes Accept fail at that time. A member that stops uses this to accept the connections that still
	// wait in the listener's queue. It does so only if the listener is also a [syscall.Conn].
	SetDeadline(time.Time) error
}

// MemberOptions configure a [Member].
type MemberOptions struct {
	// Dir is the data directory. It is created if it does not exist.
	Dir string
	// Conf is the configuration of the cluster, and Self the number of this node in it. If Conf has no nodes, the data
	// directory determines the number and the cluster. A new directory makes the member a single server, to which other
	// nodes can be added.
	Conf conf.Conf
	Self core.NodeID
	// Join makes a member with a new data directory wait until a cluster adds it as node Self. Conf has no nodes then.
	// If the member has joined before, it has no effect.
	Join bool
	// Advertise is the host:port at which other nodes and clients reach this one. Default: the address that it has in
	// Conf, or else in the cluster.
	Advertise string
	// SecretFile has the cluster's secret, the same on all nodes: see [ReadSecrets]. The member reloads it when it changes.
	// It proves the first secret to other nodes, and accepts all. Without a secret or TLS, any host can connect as a node.
	SecretFile string
	// TLS configures the encryption of all connections.
	TLS TLSOptions
	// Listener accepts the connections of clients and of other nodes, at the address that Conf has for this node. It is
	// closed when the member has stopped or could not start.
	Listener Listener
	// CatchUpRate limits the bytes per second that are sent to lagging followers while clients are appending. Default:
	// [replication.DefaultCatchUpRate].
	CatchUpRate int64
	// RetentionAge and RetentionBytes are the defaults of retention.ms and retention.bytes, for topics without these
	// settings. 0: no limit.
	RetentionAge   time.Duration
	RetentionBytes int64
	// CleanInterval is the time between two decisions on which records to remove. Default: [DefaultCleanInterval].
	CleanInterval time.Duration
	// MaxDowntime is how long the other nodes keep removed records for a node that is down. After that, it copies what
	// is left of the log. Default: [DefaultMaxDowntime].
	MaxDowntime time.Duration
	// Storage configures the log; the member sets ManualCommit and Preallocate. It must have no retention of its own,
	// which does not know topics. Logger and Compression also apply to the member. With a Sync other than
	// storage.SyncAlways, an append is acknowledged when a quorum has it in memory.
	Storage storage.Options
	// Server configures the sessions.
	Server Options
	// NoHTTP turns off the page, the metrics and the health checks, which the listener also serves. HTTPHosts are names under
	// which browsers reach this server; IP addresses, localhost and Advertise need not be in it. Pprof adds Go's profiles.
	NoHTTP    bool
	HTTPHosts []string
	Pprof     bool

	// For tests: bootID replaces the contents of bootIDFile, now replaces the clocks of the node, and tune changes the service
	// before it starts.
	now    func() (unix, uptime time.Duration)
	bootID string
	tune   func(*service)
}

// Member is a running node of a cluster, or a single server: its log, its [replication.Node], the connections to other
// nodes, and the sessions of its clients. Its methods may be called concurrently.
type Member struct {
	opts     MemberOptions
	logger   *slog.Logger
	stopping chan struct{} // closed by Stop
	// inSyncChanges counts how often a replica got in sync or fell out of sync.
	inSyncChanges atomic.Uint64
	metrics       *web.Metrics
	keys          *keyring
	lastLeader    core.PeerID // used only by the node
	once          sync.Once
	done          chan struct{}
	closeListener func() error // closes the listener once, and returns the result to each caller

	mu         sync.Mutex
	grace      context.Context // the context of Stop
	current    *instance       // the latest one, which may have ended
	err        error
	movedAside []string // new names of damaged data directories
	// rejoin is the state for the new log after a damaged data directory was moved aside; nil otherwise. StartMember
	// uses it first, and then only the member's goroutine.
	rejoin []byte
}

// instance is one run of a member, from opening its log to closing it. After a damaged data directory was moved aside,
// the member starts a new instance.
type instance struct {
	member   *Member
	log      *storage.Log
	node     *replication.Node
	cluster  *cluster
	peers    *peerNetwork
	server   *service
	listener *instanceListener
	served   chan error
	monitor  *monitor
	accounts *accounts
	watching sync.WaitGroup  // watchSecurity
	ctx      context.Context // canceled when the instance ends
	end      context.CancelFunc
}

// StartMember starts a node or a single server. If it fails, it closes the listener. The error wraps [ErrDataDir] if
// the data directory belongs to another server; then the directory is unchanged.
//
// If the log is damaged and cannot be opened, StartMember renames the data directory and starts with an empty one. The
// node joins the cluster again as a new incarnation, and gets its records from the other nodes. The only member of a
// cluster does not do this, because no other node has a copy.
func StartMember(o MemberOptions) (*Member, error) {
	m, err := newMember(o)
	if err == nil {
		m.current, err = m.start()
	}
	if err != nil {
		return nil, errors.Join(err, o.Listener.Close())
	}
	go m.run(m.current)
	return m, nil
}

// newMember checks the options. It opens nothing.
func newMember(o MemberOptions) (*Member, error) {
	if o.Storage.Logger == nil {
		o.Storage.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Server.Logger == nil {
		o.Server.Logger = o.Storage.Logger
	}
	if o.TLS.CertFile != "" && o.Server.MaxConnections == 0 {
		o.Server.MaxConnections = o.Server.withDefaults().MaxConnections / tlsConnectionCost
	}
	o.CleanInterval = cmp.Or(o.CleanInterval, DefaultCleanInterval)
	o.MaxDowntime = cmp.Or(o.MaxDowntime, DefaultMaxDowntime)
	switch n, ok := o.Conf.Node(o.Self); {
	case len(o.Conf.Nodes) > 0 && o.Join:
		return nil, errors.New("join: Conf must have no nodes")
	case len(o.Conf.Nodes) > 0 && !ok:
		return nil, fmt.Errorf("node %d is not in cluster.conf", o.Self)
	case o.Advertise != "":
		if _, err := checkAddress(o.Advertise); err != nil {
			return nil, fmt.Errorf("address %q of this node: %w", o.Advertise, err)
		}
	case ok:
		o.Advertise = n.Address()
	}
	if err := errors.Join(o.Storage.Validate(), o.Server.Validate()); err != nil {
		return nil, err
	}
	if o.Storage.RetentionAge != 0 || o.Storage.RetentionBytes != 0 || o.RetentionAge < 0 || o.RetentionBytes < 0 {
		return nil, errors.New("retention: set RetentionAge and RetentionBytes of MemberOptions, not of Storage, to 0 or more")
	}
	if o.Storage.Sync != storage.SyncAlways() && o.bootID == "" {
		b, err := os.ReadFile(bootIDFile)
		if o.bootID = strings.TrimSpace(string(b)); err != nil { // not Linux
			o.bootID = crand.Text() // as if the machine had restarted each time
		}
	}
	if dir, err := filepath.EvalSymlinks(o.Dir); err == nil {
		o.Dir = dir // so that renameDamaged renames the directory and not the link
	}
	keys, err := newKeyring(o.TLS, o.SecretFile)
	if err != nil {
		return nil, err
	}
	return &Member{
		opts: o, keys: keys, logger: o.Server.Logger, metrics: web.NewMetrics(Version), stopping: make(chan struct{}), done: make(chan struct{}),
		closeListener: sync.OnceValue(func() error {
			if err := o.Listener.Close(); err != nil {
				return fmt.Errorf("close the listener: %w", err)
			}
			return nil
		}),
	}, nil
}

// start starts the first instance. If the log is damaged and moveAside permits it, the instance has an empty log.
func (m *Member) start() (*instance, error) {
	if err := m.checkDir(); err != nil {
		return nil, err
	}
	in, err := m.open()
	if !errors.Is(err, storage.ErrCorrupt) {
		return in, err
	}
	if err := m.moveAside(err); err != nil {
		return nil, err
	}
	return m.open()
}

// checkDir checks that the data directory belongs to this node. Without a cluster.conf, the directory determines the
// number of the node.
func (m *Member) checkDir() error {
	o := &m.opts
	held, err := inspectDir(o.Dir)
	if len(o.Conf.Nodes) > 0 || o.Join {
		err = cmp.Or(err, checkMember(o.Dir, o.Self, held))
	} else {
		if errors.Is(err, core.ErrState) {
			return fmt.Errorf("%w: %w", ErrDataDir, err)
		}
		if errors.Is(err, catalog.ErrNewerFormat) {
			return err
		}
		err = nil // storage.Open describes other errors better
		o.Self = max(held.member.Peer.Node(), 1)
	}
	if len(o.Conf.Nodes) == 0 {
		o.Conf = conf.Alone(o.Self)
	}
	return err
}

// moveAside renames the data directory of a damaged log, so that the node can start with an empty one. The log must be
// closed; cause is the error that reported the damage. If the directory must stay, the returned error wraps cause and
// gives the reason.
func (m *Member) moveAside(cause error) error {
	held, err := inspectDir(m.opts.Dir)
	refuse := func(reason string) error {
		return fmt.Errorf("%w; the node does not start with an empty directory, because %s", cause, reason)
	}
	switch {
	case err != nil:
		return refuse(fmt.Sprintf("it cannot tell whether another node has a copy (%v). If it has other nodes that work, move %s away, and start the node again with --join or its cluster.conf", err, m.opts.Dir))
	case held.member.Peer == 0, held.member.Alone, held.entries && !held.member.Member: // there is no other copy
		return fmt.Errorf("%w; run \"zue-server salvage %s\" to keep all undamaged records", cause, m.opts.Dir)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.movedAside) > 0 {
		return refuse("it has already done so since it was started: the disk may be failing")
	}
	to, err := renameDamaged(m.opts.Dir, time.Now())
	if err != nil {
		return errors.Join(cause, err)
	}
	m.movedAside = append(m.movedAside, to)
	if held.member.Member {
		m.rejoin = held.member.Rejoin(newRand())
	}
	m.logger.Warn("the log is damaged: the node has renamed its data directory, and gets the records from other nodes. "+
		"Keep the renamed directory until the node is in sync; "+noLeaderAdvice, "node", m.opts.Self, "data_dir", m.opts.Dir, "renamed_to", to, "err", cause)
	return nil
}

// open starts an instance: it opens the log, connects to the other nodes, starts the node, and accepts clients.
func (m *Member) open() (_ *instance, err error) {
	o := &m.opts
	options := o.Storage
	options.ManualCommit, options.Preallocate = true, true
	options.OtherFiles = []string{AdminKeyFile, LoginRequiredFile}
	m.countSyncs(&options)
	in := &instance{member: m, accounts: newAccounts(o.Dir), served: make(chan error, 1)}
	if in.log, err = storage.Open(o.Dir, options); err != nil {
		return nil, err
	}
	if m.rejoin != nil {
		if err := in.log.SetState(storage.State{Data: m.rejoin, Shared: true}); err != nil {
			return nil, errors.Join(fmt.Errorf("prepare the new log: %w", err), in.log.Close())
		}
		m.rejoin = nil
	}
	recovery := in.log.Recovery()
	m.logger.Info("log opened", "node", o.Self, "data_dir", o.Dir, "first_offset", in.log.FirstOffset(), "end_offset", in.log.LastPlace().Offset,
		"sync", o.Storage.Sync.String(), "bytes_scanned", recovery.Scanned, "torn_bytes_cut", recovery.Torn)
	identity, err := core.ReadIdentity(in.log.State().Data)
	if err != nil {
		return nil, errors.Join(err, in.log.Close())
	}
	in.ctx, in.end = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			in.end()
			err = errors.Join(err, in.close())
		}
	}()
	started := make(chan struct{}) // closed when in.node can receive messages
	in.peers, err = in.connect(started)
	if err != nil {
		return nil, fmt.Errorf("connect to other nodes: %w", err)
	}
	in.cluster = &cluster{
		self: o.Self, conf: &o.Conf, advertised: o.Advertise, peers: in.peers, memberWarnings: m.warnings, inSyncChanges: m.inSyncChanges.Load,
	}
	in.cluster.only.Store(identity.Alone || !identity.Member && !o.Join && len(o.Conf.Nodes) == 1)
	if identity.Member {
		in.cluster.id = identity.Cluster
	}
	if in.node, err = replication.Start(m.nodeOptions(in)); err != nil {
		return nil, fmt.Errorf("start node %d: %w", o.Self, err)
	}
	close(started)
	if in.cluster.alone() {
		// The log is visible to readers once the node leads. If the node has failed, the server still answers reads.
		for err := error(core.ErrNoLeader); errors.Is(err, core.ErrNoLeader); {
			_, err = in.node.Barrier(in.ctx)
		}
	}
	return in, in.serve()
}

// connect returns the network to the other nodes. Their messages wait until started is closed.
func (in *instance) connect(started <-chan struct{}) (*peerNetwork, error) {
	m := in.member
	return newPeerNetwork(networkOptions{
		self: m.opts.Self, keys: m.keys, logger: m.logger,
		admit: func(conn net.Conn) error { return in.server.admitPeer(conn) },
		receive: func(msg *core.Message) error {
			if err := in.accounts.checkSecret(m.keys); err != nil { // the connection may be older than the first user
				return err
			}
			select {
			case <-started:
				return in.node.Step(in.ctx, msg)
			case <-in.ctx.Done():
				return in.ctx.Err()
			}
		},
		unreachable: func(id core.NodeID) {
			select {
			case <-started:
				_ = in.node.Unreachable(in.ctx, id) // it fails only if the node has stopped
			default:
			}
		},
	})
}

// tickOf returns the time between two ticks of a node with this election timeout.
func tickOf(electionTimeout time.Duration) time.Duration {
	return max(electionTimeout/electionTicks, time.Millisecond)
}

// newRand returns a random generator with an unpredictable seed.
func newRand() *rand.Rand {
	var seed [32]byte
	_, _ = crand.Read(seed[:]) // never fails
	return rand.New(rand.NewChaCha8(seed))
}

// nodeOptions returns the options for an instance's node.
func (m *Member) nodeOptions(in *instance) replication.Options {
	o := &m.opts
	tick := tickOf(o.Conf.ElectionTimeout)
	ticks := func(d time.Duration) int { return max(int((d+tick-1)/tick), 1) }
	nodes := make([]core.Node, len(o.Conf.Nodes))
	for i, n := range o.Conf.Nodes {
		nodes[i] = core.Node{ID: n.ID, Address: n.Address()}
		if n.ID == o.Self {
			nodes[i].Address = o.Advertise
		}
	}
	c := core.Config{
		Self: o.Self, Nodes: nodes, Join: o.Join, Preferred: o.Conf.Preferred(), Static: o.Conf.Static, Quorum: o.Conf.Quorum, MaxLag: o.Conf.MaxLag,
		ElectionTicks: electionTicks, ReportTicks: ticks(o.Conf.Heartbeat), TimeoutTicks: ticks(o.Conf.Timeout),
		MaxPartitions: o.Server.MaxPartitions, Log: in.log, Rand: newRand(), Now: o.now, Defaults: catalog.DefaultPolicy,
		SegmentBytes: o.Storage.SegmentBytes, RetentionTicks: ticks(o.CleanInterval), AwayTicks: ticks(o.MaxDowntime),
		ReservedTopics: []string{users.Topic, users.OffsetsTopic},
	}
	// Nothing after the newest checkpoint is cleaned, so smaller segments need more checkpoints.
	c.CheckpointBytes = int(min(cmp.Or(c.SegmentBytes, storage.DefaultSegmentBytes), core.DefaultCheckpointBytes))
	if o.RetentionAge > 0 {
		c.Defaults.RetentionMillis = o.RetentionAge.Milliseconds()
	}
	if o.RetentionBytes > 0 {
		c.Defaults.RetentionBytes = o.RetentionBytes
		c.CheckpointBytes = int(min(o.RetentionBytes/4, int64(c.CheckpointBytes))) // retention must not wait long for one
	}
	if o.Storage.Sync != storage.SyncAlways() {
		c.Unsynced, c.BootID = true, o.bootID
	}
	return replication.Options{
		Core: c, Tick: tick, MemoryBytes: int(planMemory(o.Server.withDefaults().MaxMemory).node), Transport: in.peers, CatchUpRate: o.CatchUpRate, CleanInterval: o.CleanInterval,
		Free: func() (free, size int64) { return diskSpace(o.Dir) }, Compression: o.Storage.Compression, Logger: m.logger,
		NodesChanged: in.cluster.setNodes, StatusChanged: in.statusChanged, Appended: m.metrics.Appended,
	}
}

// serve starts to accept connections.
func (in *instance) serve() (err error) {
	m := in.member
	in.server = newService(in.log, m.opts.Storage.Sync, in.node, in.cluster, m.opts.Server)
	in.server.host, in.server.exposed = m.hostStatus, !isLoopback(m.Addr())
	in.server.keys, in.server.accounts = m.keys, in.accounts
	if err := m.keys.writeAdminKey(m.opts.Dir); err != nil {
		m.logger.Warn("cannot write the key for local administrators", "err", err)
	}
	if m.opts.tune != nil {
		m.opts.tune(in.server)
	}
	if in.listener, err = newInstanceListener(m.opts.Listener); err != nil {
		return err
	}
	in.monitor = startMonitor(in)
	in.server.running.Go(in.server.maintainGroups)
	in.watching.Go(in.watchSecurity)
	in.startWeb()
	go func() { in.served <- in.server.Serve(in.listener) }()
	m.logger.Info("listening", "address", m.opts.Listener.Addr().String(), "node", m.opts.Self)
	return nil
}

// warnings returns the warnings for the status that concern the data directory.
func (m *Member) warnings() (w []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, dir := range m.movedAside {
		w = append(w, fmt.Sprintf("the log was damaged, and the data directory was renamed to %s: delete it when this node is in sync; %s", dir, noLeaderAdvice))
	}
	return w
}

// run is the goroutine of a member.
func (m *Member) run(in *instance) {
	defer close(m.done)
	var err error
	for in != nil {
		in, err = m.await(in)
	}
	err = errors.Join(err, m.closeListener())
	m.mu.Lock()
	defer m.mu.Unlock()
	m.err = err
}

// await waits until the member must stop or the instance fails, and ends the instance. It returns the next instance, or
// nil and the error that ended the member.
func (m *Member) await(in *instance) (*instance, error) {
	failed := in.node.Done()
	for stopping := false; !stopping; {
		select {
		case <-m.stopping:
			stopping = true
		case <-failed:
			if !in.cluster.alone() {
				return m.restart(in)
			}
			failed = nil // no other node has the records, so the server still answers reads
		case err := <-in.served:
			in.served <- err // stop receives it
			grace, cancel := context.WithTimeout(context.Background(), failedDrain)
			defer cancel()
			return nil, errors.Join(err, in.stop(grace))
		}
	}
	m.mu.Lock()
	grace := m.grace
	m.mu.Unlock()
	in.listener.closeWith(m.closeListener)
	in.server.stopAccepting()
	in.transferLeadership(grace)
	return nil, in.stop(grace)
}

// restart ends an instance whose node has failed. If the log is damaged, it starts a new instance with an empty log.
func (m *Member) restart(in *instance) (*instance, error) {
	cause := in.node.Err()
	_ = in.listener.Close() // connections wait for the next instance
	grace, cancel := context.WithTimeout(context.Background(), failedDrain)
	defer cancel()
	err := in.stop(grace)
	if errors.Is(err, storage.ErrFailed) {
		err = nil // the same failure as cause, or its consequence
	}
	if !errors.Is(cause, storage.ErrCorrupt) {
		return nil, errors.Join(explain(cause), err)
	}
	if err := m.moveAside(cause); err != nil {
		return nil, err
	}
	next, err := m.open()
	if err != nil {
		return nil, err
	}
	m.mu.Lock()
	m.current = next
	m.mu.Unlock()
	return next, nil
}

// explain wraps the error of a failed node with what to do.
func explain(cause error) error {
	if errors.Is(cause, storage.ErrFailed) || storage.IsFull(cause) {
		return fmt.Errorf("the node has failed: %w; check the disk and its free space, then start the node again", cause)
	}
	return fmt.Errorf("the node has failed: %w", cause)
}

// transferLeadership makes another node the leader, if this node leads. It waits for the new leader, but at most for an
// election timeout.
func (in *instance) transferLeadership(ctx context.Context) {
	conf := &in.member.opts.Conf
	ctx, cancel := context.WithTimeout(ctx, conf.ElectionTimeout)
	defer cancel()
	st, err := in.node.Status(ctx)
	if err != nil || st.Role != core.RoleLeader || len(st.Voters) < 2 || conf.Static {
		return
	}
	to := in.successor(&st)
	if to == 0 {
		in.member.logger.Warn("leadership not transferred: no other node is in sync and connected", "node", in.member.opts.Self)
		return
	}
	if _, err := in.node.Transfer(ctx, to); err != nil {
		in.member.logger.Warn("leadership not transferred", "node", in.member.opts.Self, "to", to, "err", err)
		return
	}
	poll := time.NewTicker(max(conf.ElectionTimeout/(5*electionTicks), time.Millisecond))
	defer poll.Stop()
	for {
		st, err := in.node.Status(ctx)
		switch {
		case err != nil:
			in.member.logger.Warn("leadership not transferred in time", "node", in.member.opts.Self, "to", to)
			return
		case st.Leader != 0 && st.Leader != st.Self:
			in.member.logger.Info("leadership transferred", "node", in.member.opts.Self, "to", st.Leader.Node())
			return
		}
		select {
		case <-poll.C:
		case <-ctx.Done(): // Status returns the error
		}
	}
}

// successor returns the next leader: among the connected voters in sync, the one with the smallest lag; 0 if there is
// none. The node could choose one itself, but it does not know which nodes are connected.
func (in *instance) successor(st *core.Status) (best core.NodeID) {
	up := map[core.NodeID]bool{}
	for _, link := range in.peers.links() {
		up[link.node] = link.up
	}
	var least uint64
	for i := range st.Replicas {
		r := &st.Replicas[i]
		if up[r.Peer.Node()] && r.InSync && slices.Contains(st.Voters, r.Peer) && (best == 0 || r.Lag < least) {
			best, least = r.Peer.Node(), r.Lag
		}
	}
	return best
}

// stop ends an instance. Clients get the answers to their requests first, until ctx ends.
func (in *instance) stop(ctx context.Context) error {
	if err := in.server.Shutdown(ctx); err != nil {
		// No acknowledged record is lost: the clients were too slow to read their answers.
		in.member.logger.Warn("connections closed with requests unanswered", "node", in.member.opts.Self, "err", err)
	}
	<-in.served
	in.end()
	in.watching.Wait()
	if in.monitor != nil {
		in.monitor.stop()
	}
	return in.close()
}

// close stops everything that open has started, except the server's sessions.
func (in *instance) close() error {
	in.stopWeb()
	if in.node != nil {
		in.node.Stop()
	}
	if in.peers != nil {
		in.peers.Close()
	}
	if in.server != nil {
		in.server.peers.Wait()
	}
	return in.log.Close()
}

// Stop stops the member: it accepts the clients that have already connected, makes another node the leader, answers the
// requests that have arrived, and closes the log. When ctx ends, it closes the remaining connections without waiting
// for answers. It returns [Member.Err].
func (m *Member) Stop(ctx context.Context) error {
	m.once.Do(func() {
		m.mu.Lock()
		m.grace = ctx
		m.mu.Unlock()
		close(m.stopping)
	})
	<-m.done
	return m.Err()
}

// Done returns a channel that is closed when the member has stopped or failed.
func (m *Member) Done() <-chan struct{} { return m.done }

// Err returns the error that ended the member, or nil if it was stopped without one. Call it after Done.
func (m *Member) Err() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.err
}

// Addr returns the address of the listener.
func (m *Member) Addr() net.Addr { return m.opts.Listener.Addr() }

// Status returns the same status that clients get.
func (m *Member) Status() wire.Status {
	m.mu.Lock()
	in := m.current
	m.mu.Unlock()
	return in.server.status()
}

// instanceListener is the member's listener, lent to one instance. Close makes Accept fail but leaves the port open, so
// that clients wait for the next instance.
type instanceListener struct {
	Listener
	mu            sync.Mutex
	closed        bool
	closeListener func() error // set for the last instance, whose Close closes the port
}

func newInstanceListener(l Listener) (*instanceListener, error) {
	if err := l.SetDeadline(time.Time{}); err != nil {
		return nil, fmt.Errorf("listen on %s: %w", l.Addr(), err)
	}
	return &instanceListener{Listener: l}, nil
}

// closeWith makes Close call closeListener, which closes the port.
func (l *instanceListener) closeWith(closeListener func() error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closeListener = closeListener
}

// SyscallConn implements syscall.Conn, if the listener does.
func (l *instanceListener) SyscallConn() (syscall.RawConn, error) {
	if conn, ok := l.Listener.(syscall.Conn); ok {
		return conn.SyscallConn()
	}
	return nil, errors.ErrUnsupported
}

// Accept implements net.Listener.
func (l *instanceListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil && l.closed {
		err = net.ErrClosed
	}
	return conn, err
}

// Close implements net.Listener.
func (l *instanceListener) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	if l.closeListener != nil {
		return l.closeListener()
	}
	return l.SetDeadline(time.Unix(1, 0)) // makes Accept return
}
