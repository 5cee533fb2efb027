package server

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/web"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// drainTimeoutAfterFailure limits how long a failed node waits for its clients to read their responses.
	drainTimeoutAfterFailure = 2 * time.Second
	// noLeaderAdvice ends the warnings of a node that has replaced its damaged log with an empty one. If a majority of
	// the nodes has done the same, there is no leader from which to copy the records.
	noLeaderAdvice = `if the cluster elects no leader, follow "A damaged disk" in docs/guides/disaster-recovery.md`
)

// Member is a running node of a cluster, or a single server: its log, its [replication.Node], the connections to other
// nodes, and the sessions of its clients. Its methods may be called concurrently.
type Member struct {
	opts     MemberOptions
	logger   *slog.Logger
	stopping chan context.Context // gets the context of Stop
	aborting chan func()          // gets the function of Abort
	// inSyncChanges counts how often a replica got in sync or fell out of sync.
	inSyncChanges   atomic.Uint64
	metrics         *web.Metrics
	keys            *auth.Keyring
	bucketProblem   atomic.Pointer[string] // why the check of the bucket has failed; nil: it has passed since
	bucketOnLogDisk atomic.Bool            // the bucket is a directory on the file system of the log
	waitsToStop     atomic.Bool            // AwaitDispensable has found that the quorum needs the member
	lastLeader      core.PeerID            // used only by the node
	done            chan struct{}
	closeListeners  func() error // closes the listeners once, and returns the result to each caller

	hasDefaultBackupKeep bool // nobody has chosen opts.Backup.BackupRetention

	mu         sync.Mutex
	current    *instance // the latest one, which may have ended
	err        error
	movedAside []string // directories with damaged logs
}

// StartMember starts a node or a single server. If it fails, it closes the listeners. The error wraps [ErrDataDir] if
// the data directory belongs to another server; then the directory is unchanged.
//
// If the log is damaged and cannot be opened, StartMember moves it to a subdirectory and starts with an empty one. The
// node joins the cluster again as a new incarnation, and gets its records from the other nodes. The only member of a
// cluster does not do this, because no other node has a copy.
func StartMember(o MemberOptions) (*Member, error) {
	m, err := newMember(o)
	if err == nil {
		m.current, err = m.start()
	}
	if err != nil {
		return nil, errors.Join(err, o.closeListeners())
	}
	go m.run(m.current)
	return m, nil
}

// newMember validates the options, fills in their defaults, and loads the keys. It does not open the log.
func newMember(o MemberOptions) (*Member, error) {
	err := errors.Join(o.Storage.Validate(), o.Server.Validate(), o.Addresses.check(), o.Setup.Validate())
	if err != nil {
		return nil, err
	}
	hasDefaultBackupKeep := o.Backup.BackupRetention == 0
	o.setDefaults()
	switch n, ok := o.Conf.Node(o.Self); {
	case len(o.Conf.Nodes) > 0 && o.Join:
		return nil, errors.New("join: Conf must have no nodes")
	case len(o.Conf.Nodes) > 0 && !ok:
		return nil, fmt.Errorf("node %d is not in cluster.conf", o.Self)
	case ok:
		o.Advertise = cmp.Or(o.Advertise, n.Address())
	}
	if o.Storage.RetentionAge != 0 || o.Storage.RetentionBytes != 0 || o.RetentionAge < 0 || o.RetentionBytes < 0 {
		return nil, errors.New(
			"retention: set RetentionAge and RetentionBytes of MemberOptions, not of Storage, to 0 or more")
	}
	if o.Backup.Interval < 0 || o.Backup.BackupRetention < 0 {
		return nil, errors.New("backup: Interval and Keep must be positive, or 0 for their defaults")
	}
	if o.Deadlines.Min < time.Millisecond {
		return nil, errors.New("deadlines: each must be at least 1ms, or 0 for its default")
	}
	// Without an fsync for each append, a reboot can lose acknowledged entries. The boot id lets the node notice a
	// reboot. It is needed under every sync policy, because the previous run may have used a different one.
	if o.test.bootID == "" {
		o.test.bootID = cmp.Or(bootID(), rand.Text()) // without an id, as if the machine had restarted each time
	}
	o.fitSegments()
	keys, err := auth.NewKeyring(o.TLS, o.SecretFile)
	if err != nil {
		return nil, err
	}
	// A cluster of several nodes may have users only if the nodes authenticate each other with a long enough secret.
	requiresAuth := o.Setup.Admin != "" || o.Server.OIDC.Issuer != ""
	if requiresAuth && (len(o.Conf.Nodes) > 1 || o.Join) {
		if err := keys.CheckStrong(); err != nil {
			return nil, fmt.Errorf("require authentication: %w", err)
		}
	}
	keys.Routes = o.Routes
	return &Member{
		opts:           o,
		keys:           keys,
		logger:         o.Server.Logger,
		metrics:        web.NewMetrics(Version),
		stopping:       make(chan context.Context),
		done:           make(chan struct{}),
		aborting:       make(chan func()),
		closeListeners: sync.OnceValue(o.closeListeners),

		hasDefaultBackupKeep: hasDefaultBackupKeep,
	}, nil
}

// start checks the data directory and the bucket, opens the log, and starts serving. If the log is damaged and other
// nodes have a copy, it moves the log aside and starts with an empty one.
func (m *Member) start() (*instance, error) {
	if err := m.check(); err != nil {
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

var (
	errUnfinishedSwap = errors.New("the replacement of the log is unfinished")
	errHoldsBackups   = errors.New("holds backups, and is no data directory")
)

// optionsError is a refusal to start that other options could lift. It says nothing about the log.
type optionsError struct{ error }

// Unwrap returns the reason.
func (e optionsError) Unwrap() error { return e.error }

// isRehearsal reports whether the member only runs its checks for [Diagnose], and so must not write anything.
func (o *MemberOptions) isRehearsal() bool { return o.Storage.ReadOnly }

// check returns the reason why the member must not open its log, if there is one.
func (m *Member) check() error {
	if err := m.opts.checkVolume(); err != nil {
		return err
	}
	// Finish any replacement of the log that a crash has interrupted.
	var disk vfs.FS = vfs.OS{}
	if m.opts.isRehearsal() {
		disk = unchangedFS{}
	}
	switch resumed, err := rebuild.Resume(disk, m.opts.Dir); {
	case resumed && m.opts.isRehearsal():
		return errUnfinishedSwap
	case err != nil:
		return fmt.Errorf("prepare the data directory: %w", err)
	}
	if err := m.checkDir(); err != nil {
		return err
	}
	// Refuse to start if an earlier run has found that this log conflicts with the history of its cluster.
	if err := cluster.CheckSuperseded(m.opts.Dir); err != nil {
		return err
	}
	if err := m.checkProtections(); err != nil {
		return optionsError{err}
	}
	if err := m.checkBucket(); err != nil {
		return optionsError{m.suggestJoin(err)}
	}
	return nil
}

// checkDir checks that the data directory belongs to this node. Without a cluster.conf, the directory determines the
// number of the node.
func (m *Member) checkDir() error {
	o := &m.opts
	contents, err := inspectDir(o.Dir)
	// Stop before storage.Open creates a new state file, which a second attempt to copy the directory might not
	// overwrite.
	if contents.stateLost {
		return fmt.Errorf("%s: %w. If it is a copy, copy all files again. If other nodes have the log, "+
			"join them with an empty directory. "+
			"Otherwise run \"zue-server salvage %[1]s\"", o.Dir, core.ErrStateLost)
	}
	isNew := err == nil && !contents.hasEntries && contents.identity.Peer == 0
	if isNew && repository.IsIn(o.Dir) {
		return fmt.Errorf(`%s %w: run "zue-server restore %[1]s <data_dir>"`, o.Dir, errHoldsBackups)
	}
	nodeIDIsConfigured := len(o.Conf.Nodes) > 0 || o.Join
	if nodeIDIsConfigured {
		err = cmp.Or(err, checkMember(o.Dir, o.Self, contents))
	} else {
		if errors.Is(err, core.ErrState) || errors.Is(err, catalog.ErrNewerFormat) {
			return err
		}
		err = nil // storage.Open describes other errors better
		// A new directory has no node id yet, and becomes node 1.
		o.Self = max(contents.identity.Peer.Node(), 1)
	}
	if len(o.Conf.Nodes) == 0 {
		o.Conf = conf.Alone(o.Self)
	}
	return err
}

// moveAside moves a damaged log to a subdirectory, so that the node can start with an empty one. The log must be
// closed; cause is the error that reported the damage. If the log must stay, the returned error wraps cause and
// gives the reason.
func (m *Member) moveAside(cause error) error {
	contents, err := inspectDir(m.opts.Dir)
	refuse := func(reason string) error {
		return fmt.Errorf("%w; the node does not start with an empty directory, because %s", cause, reason)
	}
	switch {
	case err != nil:
		return refuse(fmt.Sprintf("it cannot tell whether another node has a copy (%v). "+
			"If it has other nodes that work, move the files in %s away, "+
			"and start the node again with --join or its cluster.conf", err, m.opts.Dir))
	case contents.isOnlyCopy():
		advice := fmt.Sprintf("run \"zue-server salvage %s\" to keep all undamaged records", m.opts.Dir)
		if m.opts.Backup.Bucket != nil {
			advice = "restore from the bucket with \"zue-server restore\", or " + advice
		}
		return fmt.Errorf("%w; %s", cause, advice)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.movedAside) > 0 {
		return refuse("it has already done so since it was started: the disk may be failing")
	}
	to, err := replaceDamaged(m.opts.Dir, contents.identity)
	if err != nil {
		return errors.Join(cause, err)
	}
	m.movedAside = append(m.movedAside, to)
	m.logger.Warn("the log is damaged: the node has put it aside, and gets the records from other nodes. "+
		"Keep the damaged log until the node is in sync; "+noLeaderAdvice,
		"node", m.opts.Self, "data_dir", m.opts.Dir, "moved_to", to, "err", cause)
	return nil
}

// warnings returns the warnings for the status that concern the data directory.
func (m *Member) warnings() (w []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, dir := range m.movedAside {
		w = append(w, fmt.Sprintf("the log was damaged, and was moved to %s: delete it when this node is in sync; %s",
			dir, noLeaderAdvice))
	}
	return w
}

// run is the member's main goroutine. It supervises the running instance, and any instance that replaces it, until the
// member stops or fails. Then it records the final error and closes m.done.
func (m *Member) run(in *instance) {
	defer close(m.done)
	var err error
	for in != nil {
		if in, err = m.supervise(in); in != nil {
			m.mu.Lock()
			m.current = in
			m.mu.Unlock()
		}
	}
	err = errors.Join(err, m.closeListeners())
	m.mu.Lock()
	defer m.mu.Unlock()
	m.err = err
}

// supervise watches the server's running components (in). It blocks until the server is told to stop or something
// fails, and then shuts them down. If the server restarts with an empty log, or is promoted, supervise returns the new
// components. Otherwise it returns nil, and the error that ended the server.
func (m *Member) supervise(in *instance) (*instance, error) {
	failed := in.node.Done()
	for {
		select {
		case grace := <-m.stopping:
			// Graceful shutdown: serve the clients that have already connected, and hand over the leadership.
			in.conns.StopAccepting()
			in.conns.AcceptWaiting()
			_ = m.closeListeners() // run returns the error
			in.cluster.Resign(grace)
			return nil, in.stop(grace)
		case disconnected := <-m.aborting:
			return nil, in.abort(disconnected)
		case refusal := <-in.cluster.Superseded():
			// Another node has shown that this log is not the cluster's current one, so stop serving it at once.
			return nil, errors.Join(refusal, in.abort(func() {}))
		case p := <-in.promotion.requests:
			return m.promote(in, p)
		case <-failed:
			if diverged, ok := errors.AsType[*core.DivergedError](in.node.Err()); ok {
				// The log conflicts with the leader's. Save that fact, so that a restart does not serve the log either.
				refusal := in.cluster.RefuseDiverged(diverged)
				return nil, errors.Join(refusal, in.abort(func() {}))
			}
			if !in.cluster.Alone() {
				return m.restart(in)
			}
			failed = nil // no other node has the records, so the server still answers reads
		case err := <-in.conns.Failed():
			grace, cancel := context.WithTimeout(context.Background(), drainTimeoutAfterFailure)
			defer cancel()
			return nil, errors.Join(err, in.stop(grace))
		}
	}
}

// restart ends an instance whose node has failed. If the log is damaged, or is that of a standby that is too far
// behind, it starts a new instance with an empty log. New connections wait for it in the listener's queue.
func (m *Member) restart(in *instance) (*instance, error) {
	cause := in.node.Err()
	grace, cancel := context.WithTimeout(context.Background(), drainTimeoutAfterFailure)
	defer cancel()
	err := in.stop(grace)
	if errors.Is(err, storage.ErrFailed) {
		err = nil // the same failure as cause, or its consequence
	}
	recopy, mustRecopy := errors.AsType[*core.RecopyError](cause)
	switch {
	case mustRecopy:
		err = m.keepLog(recopy.CompleteLog)
	case errors.Is(cause, storage.ErrCorrupt):
		err = m.moveAside(cause)
	default:
		err = errors.Join(explainFailure(cause), err)
	}
	if err != nil {
		return nil, err
	}
	return m.open()
}

// explainFailure wraps the error of a failed node, and adds advice if the disk is the cause.
func explainFailure(cause error) error {
	if errors.Is(cause, storage.ErrFailed) || storage.IsFull(cause) {
		return fmt.Errorf("the node has failed: %w; check the disk and its free space, then start the node again",
			cause)
	}
	return fmt.Errorf("the node has failed: %w", cause)
}

// Stop stops the member: it accepts the clients that have already connected, makes another node the leader, answers the
// requests that have arrived, and closes the log. When ctx ends, it closes the remaining connections without waiting
// for responses. It returns [Member.Err].
func (m *Member) Stop(ctx context.Context) error {
	select {
	case m.stopping <- ctx:
		<-m.done
	case <-m.done:
	}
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

// instance returns the member's current components. They are replaced when the member restarts with an empty log.
func (m *Member) instance() *instance {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.current
}

// Status returns the same status that clients get.
func (m *Member) Status() api.Status {
	in := m.instance()
	st, _ := in.admin.Monitor.Status(new(in.broker.System())) // fails only for a caller without permission
	return st
}

// Alive is the liveness check behind /livez. It returns an error if only a restart can help the member.
func (m *Member) Alive() error {
	const withReadiness = false
	liveness := m.instance().admin.Monitor.Health(withReadiness)[0]
	return liveness.Err
}

// Ready is the readiness check behind /readyz. It returns nil if the member knows a leader and has all committed
// records.
func (m *Member) Ready() error {
	const withReadiness = true
	for _, check := range m.instance().admin.Monitor.Health(withReadiness) {
		if check.Err != nil {
			return check.Err
		}
	}
	return nil
}
