package core

import (
	"errors"
	"fmt"
	"runtime/debug"
	"slices"

	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Core is the state machine that makes one node's replication decisions. The caller feeds it ticks, messages and
// requests, and carries out the writes and sends that [Core.Ready] returns. Its methods must not be called
// concurrently.
type Core struct {
	cfg     Config
	log     *storage.Log
	st      state // as it will be when all issued writes are done
	raft    *raftLog
	rn      *raft.RawNode // nil while the node is in no cluster, and if solo is set
	solo    *solo         // nil unless the node leads without raft
	err     error         // why the core has failed; nil: it has not
	ticks   uint64
	nonce   uint64 // distinguishes this run of the node from earlier ones
	closing bool

	leadership
	election election
	transfer leaderTransfer
	tail     tail
	// visible is the index of the last entry that readers see. It does not grow while a membership is being saved.
	// Otherwise retention could remove the entry of that membership too early.
	visible    uint64
	applied    uint64 // index of the last applied entry; visible follows it
	incomplete bool   // the log has lost committed entries: see startIncomplete
	saved      saved

	knownCommit knownCommit
	dispute     *dispute // nil: none

	appends           appends
	readIndexRequests readIndexRequests
	catalog           *catalog.Catalog
	changes           changes
	checkpoint        checkpoint
	retention         retention
	watermarks        watermark.Node
	copier            *copier        // nil: no entries are being copied
	copied            transferTarget // of the last finished state transfer
	rows              []batch.Row    // reused by encode
	readOnlyErr       error          // why a single server with a damaged log refuses appends: see skipDamage
	bootstrap         bootstrap
	membership        membership
	unlisted          []NodeID    // nodes that have sent messages to this one, but are not in the list of nodes
	nodesChanged      bool        // Output.Nodes has changed
	pendingAdd        *pendingAdd // nil: none
	repairs           repairs
	claims            claims

	out Output
}

// leadership describes the current leader, as of raft's last Ready.
type leadership struct {
	role      raft.StateType
	leader    PeerID // 0: unknown
	term      uint64
	electedAt uint64 // tick at which this node became leader
	// leaderHeard is the tick of the last message that only a leader sends.
	leaderHeard     uint64
	leaderlessSince uint64 // tick since which no leader is known: see requestCampaign
	settled         bool   // this node leads, and an entry of its term is visible: see Core.settled
}

// saved remembers what the most recent write of the state file contained, to decide when the next one is needed.
type saved struct {
	commit uint64 // the commit index
	keep   uint64 // storage.State.Keep: the first entry that is needed to rebuild the catalog
	tick   uint64 // when the write was issued
	shared bool   // storage.State.Shared: other nodes may have entries of this log
}

// Output is what the caller of [Core.Ready] must do.
type Output struct {
	// Messages must be sent, each to its To.
	Messages []*Message
	// Writes must be done in order, after all earlier ones.
	Writes []*Write
	// Repairs must be done one at a time. They may run at the same time as writes.
	Repairs []*Repair
	// Outcomes has the repairs that have ended, for the node's log of events.
	Outcomes []Outcome
	// Truncations has the uncommitted entries that Writes remove, for the node's log of events.
	Truncations []Truncation
	// Diverged is set when the node begins to ignore a leader. If that node continues to lead, the core fails with this
	// error.
	Diverged *DivergedError
	// Replaced, unless zero, says from where the log must be compacted again, because a repair may bring back
	// overwritten records. It must be passed to the cleaner before the Repairs begin.
	Replaced watermark.Ceiling
	// ClaimsChanged says that the log has a new claim of the bucket, or that a follower has reported one, so tiering
	// may have work.
	ClaimsChanged bool
	// Appends and ReadIndexRequests are the completed requests, which contain their results.
	Appends           []*Append
	ReadIndexRequests []*ReadIndex
	// Nodes are all nodes with which this one may exchange messages, sorted by ID: those of [Core.Nodes], and others
	// that have sent messages to this node, without addresses. It is nil if they are the same as before.
	Nodes []Node
}

// New creates the core of a node whose log was just opened. It returns the errors of [Config.Validate] and of the log,
// and errors that wrap [ErrState], [ErrStateLost], [ErrStateOutdated] or [catalog.ErrNewerFormat].
func New(cfg Config) (*Core, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("replication: %w", err)
	}
	cfg = cfg.withDefaults()
	st, err := decodeState(cfg.Log.State().Data)
	if err != nil {
		return nil, err
	}
	if st.self != 0 && st.self.Node() != cfg.Self {
		return nil, fmt.Errorf("%w: it belongs to node %d, not to node %d", ErrState, st.self.Node(), cfg.Self)
	}
	topics := catalog.New(cfg.MaxPartitions, cfg.Defaults)
	topics.SetReservedTopics(cfg.ReservedTopics)
	topics.SetDurable(st.watermarks)
	topics.SetCluster(st.cluster)
	c := &Core{
		cfg:        cfg,
		log:        cfg.Log,
		st:         st,
		nonce:      cfg.Rand.Uint64(),
		catalog:    topics,
		watermarks: watermark.NewNode(st.watermarks),
		tail:       tail{log: cfg.Log, catalog: topics},
		membership: membership{peers: map[PeerID]*peer{}},
		retention:  retention{clock: clock{now: cfg.Now}},
		bootstrap:  bootstrap{contacts: map[NodeID]*contact{}, promised: map[NodeID]bool{}},
	}
	if c.st.self == 0 {
		c.st.self = newPeerID(cfg.Self, cfg.Rand.Uint64())
	}
	if len(c.st.list.nodes) == 0 && st.phase >= phaseActive {
		c.st.list.nodes = []Node{{ID: cfg.Self}} // the log was made from the files of another one
	}
	c.nodesChanged = true
	c.recoverKnownCommit()
	if err := c.startCatalog(); err != nil {
		return nil, err
	}
	switch {
	// Uncommitted entries count here, because the only voter will commit all its entries.
	case st.alone() && c.watermarks.Outdated(watermark.View{Forgotten: topics.AddedForgotten()}):
		return nil, fmt.Errorf("%w: %w", storage.ErrCorrupt, ErrStateOutdated)
	case st.phase >= phaseActive:
		if cfg.Unsynced || st.boot != "" {
			c.recordBoot()
		}
		if c.rn == nil && len(c.tail.writes) == 0 {
			c.startOrFail()
		}
	case c.single():
		if err := c.bootstrapSolo(); err != nil {
			return nil, err
		}
	}
	topics.ExcludeFromLoad(c.log.Metrics().LastIndex)
	return c, c.err
}

// Err returns why the core has failed, or nil. The core fails if the log fails, if raft needs an entry that is damaged,
// if raft detects an inconsistency, or with a [*DivergedError]. A failed core ignores all calls.
func (c *Core) Err() error { return c.err }

// fail stops the core permanently with err, and fails all pending requests. Only the first error is kept.
func (c *Core) fail(err error) {
	if c.err == nil {
		c.err = err
		c.completeAll(ErrStopped)
	}
}

// completeAll fails all pending appends and read index requests with err. Appends that were not proposed yet fail with
// ErrNotLeader instead, because they are safe to retry.
func (c *Core) completeAll(err error) {
	c.appends.completeAll(c.leader, err)
	c.readIndexRequests.completeAll(err)
	c.forgetReserved()
}

// guard turns a panic of raft into the core's error. raft panics when it detects an inconsistency.
func (c *Core) guard() {
	switch e := recover(); {
	case e == nil:
	case c.raft != nil && c.raft.failed != nil:
		c.fail(c.raft.failed)
	case c.raft != nil && c.raft.damaged != nil: // raft needs the damaged entry
		c.fail(c.raft.damaged)
	default:
		c.fail(fmt.Errorf("raft: %v\n%s", e, debug.Stack()))
	}
}

// Ready returns the work that has come up since the last call. The caller may do it in any order, except that writes
// must be done in order.
func (c *Core) Ready() Output {
	c.processReady()
	c.continueChanges()
	if len(c.appends.queued) > 0 && c.leads() && c.settled() {
		c.proposeQueued()
	}
	c.processReady()
	c.completeRefused()
	if c.solo != nil && c.solo.write != nil {
		c.issue(c.solo.write)
		c.solo.write = nil
	}
	if c.solo != nil && c.pendingAdd != nil && len(c.tail.writes) == 0 {
		c.leaveSolo()
	}
	c.noteCurrentClaim()
	out := c.out
	out.Replaced = c.watermarks.TakeReplaced()
	if c.nodesChanged {
		out.Nodes, c.nodesChanged = c.knownNodes(), false
	}
	out.Appends, out.ReadIndexRequests = c.appends.done, c.readIndexRequests.done
	c.out, c.appends.done, c.readIndexRequests.done = Output{}, nil, nil
	return out
}

// Written reports that a write is finished, or has failed with err. Writes must be finished in order.
func (c *Core) Written(w *Write, err error) {
	if c.err != nil {
		return
	}
	defer c.guard()
	if order := c.tail.finished(w); order != nil {
		c.fail(order)
		return
	}
	// A single server survives a rejected write, for example on a full disk, unless the log itself has failed.
	if err != nil && (!w.solo || errors.Is(err, storage.ErrFailed)) {
		c.fail(err)
		return
	}
	if w.state != nil && err == nil {
		c.watermarks.FinishSave(w.watermarks)
		c.catalog.SetDurable(w.watermarks)
	}
	c.deliverResponses(w)
	if w.then != nil {
		w.then()
	}
	if w.solo && c.solo != nil {
		c.writtenSolo(w, err)
	}
}

// Step processes a message from another node. If the message is invalid, Step ignores it, and returns an error that
// wraps [ErrMessage].
func (c *Core) Step(m *Message) error {
	defer c.guard()
	if err := m.check(c.cfg.Self); err != nil {
		return err
	}
	if c.err != nil {
		return nil
	}
	if c.st.phase < phaseActive || m.Cluster == c.st.cluster || m.Kind == KindHello {
		c.noteSender(m.From)
	}
	if m.Cluster != c.st.cluster && m.Kind != KindHello && m.Kind != KindWelcome && m.Kind != KindPromise {
		return nil // from another cluster, or from one whose bootstrap never finished
	}
	switch m.Kind {
	case KindRaft:
		if c.disputes(m.Raft) {
			return nil
		}
		return c.stepRaft(m.Raft)
	case KindJoin:
		c.addLearner(m.Peer)
	case KindCampaign:
		if c.static() && m.From == c.cfg.Preferred && c.rn != nil && c.leaderless() {
			_ = c.rn.Campaign()
		}
	case KindCommitted:
		c.learnCommit(m)
	case KindReport:
		if c.rn != nil {
			p := c.membership.peer(m.Peer)
			if p.report.SeenClaim != m.Report.SeenClaim {
				c.out.ClaimsChanged = true
			}
			p.heardAt, p.report = c.ticks+1, m.Report
			_, p.reportedAt = c.cfg.Now()
		}
	case KindFetch:
		c.serveFetch(m)
	case KindEntries:
		return c.takeEntries(m)
	case KindStateTransfer:
		c.serveStateTransfer(m)
	case KindStored:
		c.takeStored(m)
	default:
		c.stepBootstrap(m)
	}
	return nil
}

// Tick advances the core's clock by one tick, which is the interval between heartbeats.
func (c *Core) Tick() {
	defer c.guard()
	if c.err != nil {
		return
	}
	// A repair, the cleaner or a background task may have failed. The next write would show that, but there may be
	// none.
	if err := c.log.Err(); err != nil && c.solo == nil { // a single server continues to serve reads
		c.fail(err)
		return
	}
	c.ticks++
	c.tail.tick(int(c.slowStepTicks()))
	c.tickReadIndexRequests()
	c.tickRepair()
	if c.incomplete {
		c.requestJoin()
	}
	c.requestCampaign()
	c.forgetLeader()
	if c.catalog.Next() <= c.tail.last.Index {
		if err := c.loadCatalog(loadsPerTick); err != nil {
			c.fail(err)
			return
		}
	}
	if c.solo != nil { // its appends may take as long as its disk needs
		c.tickRetention()
		c.tickForget()
		c.tickCheckpoint()
		c.saveLazily()
		return
	}
	if c.copier != nil {
		c.tickCopy()
	}
	if c.rn == nil {
		c.tickBootstrap()
		return
	}
	c.tickRaft()
	c.processReady()
	if c.err != nil || c.rn == nil {
		return
	}
	c.makeVisible(c.applied)
	if c.watermarks.Outdated(c.view()) {
		// The log may still have aborted batches that the cluster no longer lists as aborted.
		c.startEmpty()
		return
	}
	c.continueTransfer()
	c.appends.expire(c.ticks, uint64(c.cfg.TimeoutTicks))
	c.proposeQueued()
	switch {
	case c.role == raft.StateLeader:
		c.tickLeader()
		c.tickRetention()
		c.tickForget()
		c.tickCheckpoint()
	default:
		c.report()
		c.announceCommit()
	}
	if c.replaced() {
		c.reincarnate()
		return
	}
	c.join()
	c.saveLazily()
}

// SlowStepTimeouts is the number of election timeouts for which a node waits for a step that needs several syncs or
// round trips, such as a transfer of leadership. One election timeout is enough only for a message that does not wait
// for a disk.
const SlowStepTimeouts = 3

// slowStepTicks returns how many ticks to wait for an operation that needs several syncs or round trips.
func (c *Core) slowStepTicks() uint64 { return uint64(SlowStepTimeouts * c.cfg.ElectionTicks) }

// saveLazily writes the state file if it has changes that no other write has saved. A new commit index can wait for
// lazyTicks and an idle disk. A new checkpoint or new progress of the cleaner is saved at once, because the removal of
// old records waits for it.
func (c *Core) saveLazily() {
	if slices.ContainsFunc(c.tail.writes, func(w *Write) bool { return w.state != nil }) {
		return // a slow disk needs several ticks for a save, so the saves would pile up in front of the appends
	}
	commit := c.st.commit > c.saved.commit && c.ticks-c.saved.tick >= lazyTicks && len(c.tail.writes) == 0
	if c.keep() > c.saved.keep || c.watermarks.NeedsSave(c.view(), c.log.DurableIndex()) || commit {
		c.saveState(nil)
	}
}

// Close rejects further requests, and saves the commit index. After Close, call
// Ready once more, and finish all writes. Then the log can be closed.
func (c *Core) Close() {
	defer c.guard()
	if c.err != nil || c.closing {
		return
	}
	c.processReady()
	c.closing = true
	c.completeAll(ErrStopped)
	c.rn, c.solo = nil, nil
	if c.st.phase >= phaseActive {
		c.st.clean = true
		c.saveState(nil)
	}
}
