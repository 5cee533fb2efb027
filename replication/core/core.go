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
	state   state // the content of the state file, as it will be when all issued writes are done
	raft    *raftLog
	rawNode *raft.RawNode // nil while the node is in no cluster, and if solo is set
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

	knownCommit knownCommit // the newest entry that this node knows to be committed
	dispute     *dispute    // set while the node ignores a leader that is missing committed entries

	appends           appends
	readIndexRequests readIndexRequests
	catalog           *catalog.Catalog
	changes           changes // the change of topics that is in flight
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
	pendingAdd        *pendingAdd // an AddNode call that waits until this single server has started raft, or nil
	repairs           repairs
	claims            claims // whether this node uses the same bucket as the leader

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
	settled         bool   // this node leads, and has applied an entry of its own term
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
		state:      st,
		nonce:      cfg.Rand.Uint64(),
		catalog:    topics,
		watermarks: watermark.NewNode(st.watermarks),
		tail:       tail{log: cfg.Log, catalog: topics},
		membership: membership{peers: map[PeerID]*peer{}},
		retention:  retention{clock: clock{now: cfg.Now}},
		bootstrap:  bootstrap{contacts: map[NodeID]*contact{}, promised: map[NodeID]bool{}},
	}
	if c.state.self == 0 {
		c.state.self = newPeerID(cfg.Self, cfg.Rand.Uint64())
	}
	if len(c.state.list.nodes) == 0 && st.phase >= phaseActive {
		c.state.list.nodes = []Node{{ID: cfg.Self}} // the log was made from the files of another one
	}
	c.nodesChanged = true
	c.recoverKnownCommit()
	if err := c.startCatalog(); err != nil {
		return nil, err
	}
	switch {
	// The log may have aborted batches that would now look committed, and the only voter has nowhere to get a correct
	// log from. Uncommitted entries count here, because it will commit all its entries.
	case st.isOnlyVoter() && c.watermarks.Outdated(watermark.View{Forgotten: topics.AddedForgotten()}):
		return nil, fmt.Errorf("%w: %w", storage.ErrCorrupt, ErrStateOutdated)
	case st.phase >= phaseActive:
		// The node is in a cluster already. If it runs or ran without syncs, check whether a reboot has lost entries.
		if cfg.Unsynced || st.boot != "" {
			c.recordBoot()
		}
		if c.rawNode == nil && len(c.tail.writes) == 0 {
			c.startOrFail()
		}
	case c.isSingleServer():
		if err := c.bootstrapSolo(); err != nil {
			return nil, err
		}
	}
	// Replayed entries must not count as new traffic.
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
	c.abandonProposals()
}

// recoverPanic turns a panic of raft into the core's error, and must be deferred. raft panics when it detects an
// inconsistency or cannot read an entry. In the second case, the read error is reported instead of the panic.
func (c *Core) recoverPanic() {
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

// Ready returns the work that has come up since the last call: messages to send, writes to execute, and results to
// deliver. The caller may do it in any order, except that writes must be done in order.
func (c *Core) Ready() Output {
	// raft's progress may unblock waiting appends. Propose them, and then collect raft's output again.
	c.processReady()
	c.continueChanges()
	if len(c.appends.queued) > 0 && c.leads() && c.catalogIsCurrent() {
		c.proposeQueued()
	}
	c.processReady()
	c.completeRefused()
	// A single server bypasses raft, and puts all entries since the last call into one write.
	if c.solo != nil && c.solo.write != nil {
		c.issueWrite(c.solo.write)
		c.solo.write = nil
	}
	// Before it can add a second node, it must finish its writes and start raft.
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

// Written tells the core that a disk write from [Output.Writes] is durable, or has failed with err. The core then sends
// the votes and acknowledgements that were waiting for it. Writes must be reported in order.
func (c *Core) Written(w *Write, err error) {
	if c.err != nil {
		return
	}
	defer c.recoverPanic()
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
		// The write has saved the state file, so the cleaning progress in it now survives a crash.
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
	defer c.recoverPanic()
	if err := m.check(c.cfg.Self); err != nil {
		return err
	}
	if c.err != nil {
		return nil
	}
	if c.state.phase < phaseActive || m.Cluster == c.state.cluster || m.Kind == KindHello {
		c.noteSender(m.From)
	}
	if m.Cluster != c.state.cluster && m.Kind != KindHello && m.Kind != KindWelcome && m.Kind != KindPromise {
		return nil // from another cluster, or from one whose bootstrap never finished
	}
	switch m.Kind {
	case KindRaft:
		if c.disputes(m.Raft) {
			// The sender leads without entries that this node knows to be committed.
			return nil
		}
		return c.stepRaft(m.Raft)
	case KindJoin:
		c.addLearner(m.Peer)
	case KindCampaign:
		// The configured fixed leader is too far behind to win, and asks this node to lead until it has caught up.
		if c.hasFixedLeader() && m.From == c.cfg.Preferred && c.rawNode != nil && c.leaderless() {
			_ = c.rawNode.Campaign()
		}
	case KindCommitted:
		c.learnCommit(m)
	case KindReport:
		if c.rawNode != nil {
			p := c.membership.peer(m.Peer)
			if p.report.SeenClaim != m.Report.SeenClaim {
				c.out.ClaimsChanged = true
			}
			// heardAt is the tick plus 1, because 0 means never.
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

// Tick advances the core's clock by one tick, which is the interval between heartbeats. It handles timeouts, and does
// the periodic work of the node's current role.
func (c *Core) Tick() {
	defer c.recoverPanic()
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
		// The log has lost committed entries, so the node must join again as a learner.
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
	if c.rawNode == nil {
		c.tickBootstrap()
		return
	}
	c.tickRaft()
	c.processReady()
	if c.err != nil || c.rawNode == nil {
		return
	}
	c.makeVisible(c.applied)
	if c.watermarks.Outdated(c.cleaningLimits()) {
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
		// The membership lists an earlier raft id of this node, so join again with a new one.
		c.rejoinWithNewID()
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
	commit := c.state.commit > c.saved.commit && c.ticks-c.saved.tick >= lazyTicks && len(c.tail.writes) == 0
	if c.keepFrom() > c.saved.keep || c.watermarks.NeedsSave(c.cleaningLimits(), c.log.DurableIndex()) || commit {
		c.saveState(nil)
	}
}

// Close rejects further requests, and saves the commit index. After Close, call
// Ready once more, and finish all writes. Then the log can be closed.
func (c *Core) Close() {
	defer c.recoverPanic()
	if c.err != nil || c.closing {
		return
	}
	c.processReady()
	c.closing = true
	c.completeAll(ErrStopped)
	c.rawNode, c.solo = nil, nil
	if c.state.phase >= phaseActive {
		c.state.clean = true
		c.saveState(nil)
	}
}
