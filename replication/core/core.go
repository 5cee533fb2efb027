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
	cfg          Config
	log          *storage.Log
	state        state // the content of the state file, as it will be when all issued writes are done
	raftLog      *raftLog
	rawNode      *raft.RawNode // nil while the node is in no cluster, and on a single server
	singleServer *singleServer // nil unless the node leads without raft
	err          error         // why the core has failed; nil: it has not
	ticks        uint64
	nonce        uint64 // distinguishes this run of the node from earlier ones
	closing      bool

	leadership
	election       election
	leaderTransfer leaderTransfer
	tail           tail
	// visibleIndex is the index of the last entry that readers see. Retention can remove visible entries, so after a
	// change of membership, visibleIndex stops until the new membership is saved in the state file.
	visibleIndex  uint64
	appliedIndex  uint64 // index of the last applied entry; visibleIndex follows it
	lostCommitted bool   // the log has lost committed entries: see rejoinAfterDataLoss
	saved         saved
	// durableLevel is the format level in the state file on the disk. It lags behind state.level during a save.
	durableLevel  catalog.Level
	durableCommit uint64 // the commit index in that file

	knownCommit knownCommit // the newest entry that this node knows to be committed
	dispute     *dispute    // set while the node ignores a leader that is missing committed entries

	// Requests in progress.
	appends           appends
	readIndexRequests readIndexRequests
	topicChanges      changes
	rows              []batch.Row // a buffer for encoding appends

	// The cluster's metadata, and the removal of old records.
	catalog    *catalog.Catalog
	checkpoint checkpoint // snapshots of the catalog in the log
	retention  retention
	watermarks watermark.Node // how far this node has cleaned its log
	claims     claims         // whether this node uses the same bucket as the leader

	// Copying entries from other members, to repair damage or to catch up.
	repairs           repairs
	copier            *copier        // nil: no entries are being copied
	lastStateTransfer transferTarget // of the last finished state transfer
	readOnlyErr       error          // why a single server with a damaged log refuses appends: see skipDamage

	// The cluster's nodes.
	bootstrap       bootstrap
	membership      membership
	unlistedSenders []NodeID    // nodes that have sent messages to this one, but are not in the list of nodes
	nodesChanged    bool        // Output.Nodes has changed
	pendingAdd      *pendingAdd // an AddNode call that waits until this single server has started raft, or nil

	out Output
}

// leadership describes the current leader, as of raft's last Ready.
type leadership struct {
	role        raft.StateType
	leader      PeerID // 0: unknown
	term        uint64
	electedTick uint64 // tick at which this node became leader
	// termFirstIndex is the index of the first entry that this node has appended as the leader of this term.
	termFirstIndex uint64
	termIDTick     uint64 // tick at which this node last recorded an id for its term
	// leaderHeardTick is the tick at which this node last received a message from a leader.
	leaderHeardTick uint64
	appliedOwnTerm  bool // this node leads, and has applied an entry of its own term
}

// saved remembers what the most recent write of the state file contained, to decide when the next one is needed.
type saved struct {
	commit          uint64 // the commit index
	checkpointIndex uint64 // storage.State.KeepFromIndex: the first entry that is needed to rebuild the catalog
	tick            uint64 // when the write was issued
	replicated      bool   // storage.State.Replicated: other nodes may have entries of this log
}

// Output is what the caller of [Core.Ready] must do.
type Output struct {
	// Messages must be sent, each to its To.
	Messages []*Message
	// Writes must be done in order, after all earlier ones.
	Writes []*Write
	// Repairs must be done one at a time. They may run at the same time as writes.
	Repairs []*Repair
	// RepairOutcomes has the repairs that have ended, for the node's log of events.
	RepairOutcomes []RepairOutcome
	// Truncations has the uncommitted entries that Writes remove, for the node's log of events.
	Truncations []Truncation
	// Diverged is set when the node begins to ignore a leader whose log contradicts committed entries. If that leader
	// stays in office, the core fails with this error.
	Diverged *DivergedError
	// RecompactFrom, unless zero, says from where the log must be compacted again, because a repair may bring back
	// overwritten records. It must be passed to the cleaner before the Repairs begin.
	RecompactFrom watermark.Ceiling
	// ClaimsChanged says that the log has recorded a new claim (the object that marks the bucket as this cluster's), or
	// that a follower has seen one. Uploads to tiered storage may be waiting for that.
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
	if err := st.level.Check(cfg.MaxLevel); err != nil {
		return nil, fmt.Errorf("the log has %w", err)
	}
	if st.phase == phasePromoting {
		return nil, fmt.Errorf("%w: its promotion is unfinished: call ResumePromotion first", ErrState)
	}
	if st.self != 0 && st.self.Node() != cfg.Self {
		return nil, fmt.Errorf("%w: it belongs to node %d, not to node %d", ErrState, st.self.Node(), cfg.Self)
	}
	topics := catalog.New(cfg.MaxPartitions, cfg.Defaults)
	topics.SetReservedTopics(cfg.ReservedTopics)
	topics.SetSavedCleaningState(st.watermarks)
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
	if len(c.state.nodeList.nodes) == 0 && st.inCluster() {
		c.state.nodeList.nodes = []Node{{ID: cfg.Self}} // the log was made from the files of another one
	}
	c.durableLevel, c.durableCommit = st.level, st.commit
	c.recordBoot()
	c.nodesChanged = true
	c.knownCommit = recoveredCommit(c.log, st.cluster)
	if err := c.startCatalog(); err != nil {
		return nil, err
	}
	switch {
	case st.isOnlyVoter() && c.mayHaveUntrackedAborts(): // and no other node can supply a correct log
		return nil, fmt.Errorf("%w: %w", storage.ErrCorrupt, ErrStateOutdated)
	case st.inCluster():
		// If the node runs or ran without syncs, check whether a reboot has lost entries.
		if cfg.Unsynced || st.bootID != "" {
			c.startAfterBootCheck(&st)
		}
		if c.rawNode == nil && len(c.tail.pendingWrites) == 0 {
			c.startOrFail()
		}
	case c.isSingleServer():
		if err := c.bootstrapSingleServer(); err != nil {
			return nil, err
		}
	}
	// Replayed entries must not count as new traffic.
	topics.ExcludeFromRates(c.log.Metrics().LastIndex)
	return c, c.err
}

// mayHaveUntrackedAborts reports whether the only voter's log may still have batches of aborted transactions that the
// catalog no longer lists as aborted. Consumers would take such batches for committed.
func (c *Core) mayHaveUntrackedAborts() bool {
	// This includes what uncommitted entries drop from the list, because the only voter will commit them all.
	forgottenUpTo := c.catalog.AbortsForgottenUpTo()
	return c.watermarks.HasForgottenAborts(watermark.View{AbortsForgottenUpTo: forgottenUpTo})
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
	case c.raftLog != nil && c.raftLog.failed != nil:
		c.fail(c.raftLog.failed)
	case c.raftLog != nil && c.raftLog.damaged != nil: // raft needs the damaged entry
		c.fail(c.raftLog.damaged)
	default:
		c.fail(fmt.Errorf("raft: %v\n%s", e, debug.Stack()))
	}
}

// Ready returns the work that has come up since the last call: messages to send, writes to execute, and results to
// deliver. The caller may do it in any order, except that writes must be done in order.
func (c *Core) Ready() Output {
	// processReady collects raft's output. That may unblock waiting topic changes and appends, so propose them, and
	// then collect raft's output again.
	c.processReady()
	c.proposeNextTopicChange()
	if len(c.appends.queued) > 0 && c.leads() && c.catalogIsCurrent() {
		c.proposeQueued()
	}
	c.processReady()
	// A refused append gets its error only after a majority has confirmed that this node still leads.
	c.completeRefused()
	// A single server bypasses raft, and puts all entries since the last call into one write.
	if c.singleServer != nil && c.singleServer.write != nil {
		c.issueWrite(c.singleServer.write)
		c.singleServer.write = nil
	}
	// Before it can add a second node, it must finish its writes and start raft.
	if c.singleServer != nil && c.pendingAdd != nil && len(c.tail.pendingWrites) == 0 {
		c.switchToRaft()
	}
	return c.takeOutput()
}

// takeOutput returns all work and results that have accumulated for the core's caller, and clears them.
func (c *Core) takeOutput() Output {
	c.noteCurrentClaim() // sets c.out.ClaimsChanged
	out := c.out
	c.out = Output{}
	// Entries copied from another node may be less compacted than ours. RecompactFrom sets the cleaner's progress back.
	out.RecompactFrom = c.watermarks.TakeCompactionCeiling()
	if c.nodesChanged {
		out.Nodes = c.knownNodes()
		c.nodesChanged = false
	}
	out.Appends, c.appends.done = c.appends.done, nil
	out.ReadIndexRequests, c.readIndexRequests.done = c.readIndexRequests.done, nil
	return out
}

// Written tells the core that a disk write from [Output.Writes] is durable, or has failed with err. The core then sends
// the votes and acknowledgements that were waiting for it. Writes must be reported in order.
func (c *Core) Written(w *Write, err error) {
	if c.err != nil {
		return
	}
	defer c.recoverPanic()
	if orderErr := c.tail.untrackWrite(w); orderErr != nil {
		c.fail(orderErr)
		return
	}
	// A single server survives a rejected write, for example on a full disk, unless the log itself has failed.
	if err != nil && (!w.MayFail() || errors.Is(err, storage.ErrFailed)) {
		c.fail(err)
		return
	}
	if w.state != nil && err == nil {
		// The write has saved the state file, so the format level and cleaning progress in it now survive a crash.
		c.durableLevel, c.durableCommit = w.level, w.commit
		c.watermarks.FinishSave(w.watermarks)
		c.catalog.SetSavedCleaningState(w.watermarks)
	}
	c.deliverResponses(w)
	if w.onDurable != nil {
		w.onDurable()
	}
	if w.onSingleServer && c.singleServer != nil {
		c.completeSingleServerWrite(w, err)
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
	if !c.state.inCluster() || m.Cluster == c.state.cluster || m.Kind == KindHello {
		c.noteSender(m.From) // so that this node can respond even if the sender is not in its list of nodes
	}
	formsCluster := m.Kind == KindHello || m.Kind == KindWelcome || m.Kind == KindPromise
	if m.Cluster != c.state.cluster && !formsCluster {
		return nil // from another cluster, or from one whose bootstrap never finished
	}
	switch m.Kind {
	case KindRaft:
		if c.ignoresAsDiverged(m.Raft) {
			// The sender leads without entries that this node knows to be committed.
			return nil
		}
		return c.stepRaft(m.Raft)
	case KindJoin:
		c.addLearner(m.Peer)
	case KindCampaign: // obsolete
	case KindCommitted: // the sender announces a committed entry
		c.learnCommit(m)
	case KindReport:
		c.receiveReport(m)
	case KindFetch: // asks for copies of entries that are damaged on the sender; KindEntries is the response
		c.serveFetch(m)
	case KindEntries:
		return c.receiveRepairEntries(m)
	case KindStateTransfer: // asks for old entries that raft can no longer send; KindStored is the response
		c.serveStateTransfer(m)
	case KindStored:
		c.receiveCopy(m)
	default:
		c.stepBootstrap(m)
	}
	return nil
}

// receiveReport records a follower's status report, and when it has arrived.
func (c *Core) receiveReport(m *Message) {
	if c.rawNode == nil {
		return
	}
	follower := c.membership.peer(m.Peer)
	// SeenClaim says which of the leader's marker objects the follower has found in its backup bucket.
	if follower.report.SeenClaim != m.Report.SeenClaim {
		c.out.ClaimsChanged = true
	}
	follower.noteHeard(c.ticks)
	follower.report = m.Report
	_, follower.reportUptime = c.cfg.Now()
}

// Tick advances the core's clock by one tick, which is the interval between heartbeats. It handles timeouts, and does
// the periodic work of the node's current role.
func (c *Core) Tick() {
	defer c.recoverPanic()
	if c.err != nil {
		return
	}
	// A background task, such as the cleaner, may have put the log into its failed state. Check for that here, because
	// an idle node has no write that would report it.
	if err := c.log.Err(); err != nil && c.singleServer == nil { // a single server continues to serve reads
		c.fail(err)
		return
	}
	c.ticks++
	c.tail.tick(int(c.slowStepTicks())) // sample the end offset, for measuring the followers' lag
	c.tickReadIndexRequests()
	c.tickRepair()
	if c.lostCommitted {
		// The log has lost committed entries, so the node must join again as a learner.
		c.requestJoin()
	}
	c.forgetLeader() // if the leader has been silent for an election timeout
	if c.catalog.NextIndex() <= c.tail.last.Index {
		if err := c.loadCatalog(loadsPerTick); err != nil {
			c.fail(err)
			return
		}
	}
	if c.singleServer != nil { // a single server runs without raft, and its appends never time out
		c.appendOwnEntries()
		c.saveLazily() // write the state file, if that is due
		return
	}
	if c.copier != nil {
		c.tickCopy()
	}
	if c.rawNode == nil {
		c.tickBootstrap()
		return
	}
	c.tickMember()
}

// tickMember does the periodic work of a node on which raft runs, as a leader or as a follower.
func (c *Core) tickMember() {
	c.tickRaft()
	c.processReady()
	if c.err != nil || c.rawNode == nil {
		return
	}
	c.makeVisible(c.appliedIndex)
	if c.watermarks.HasForgottenAborts(c.cleaningLimits()) {
		// The log may still have aborted batches that the cluster no longer lists as aborted. Readers would take them
		// for committed, so discard the log and join again.
		c.discardLogAndRejoin()
		return
	}
	c.renewLeaderTransfer()
	c.appends.expire(c.ticks, uint64(c.cfg.TimeoutTicks))
	c.proposeQueued()
	switch {
	case c.role == raft.StateLeader:
		c.tickLeader()
		c.appendOwnEntries()
	default:
		c.reportIfDue()
		c.announceCommit()
	}
	if c.listedUnderOldID() {
		// The membership lists an earlier raft id of this node, so join again with a new one.
		c.rejoinWithNewID()
		return
	}
	c.join() // only if this node is not a member yet
	c.saveLazily()
}

// appendOwnEntries lets a leader or a single server append the control entries that are due.
func (c *Core) appendOwnEntries() {
	if c.belowMinLevel() {
		c.raiseToMinLevel()
		return
	}
	c.recordTerm()
	c.recordDefaultRetention()
	c.tickRetention()     // record the time, and what the cleaner may remove
	c.tickForgetAborted() // drop aborted transactions whose batches are gone
	c.tickCheckpoint()    // append a snapshot of the metadata, if one is due
}

// SlowStepTimeouts is the number of election timeouts for which a node waits for a step that needs several syncs or
// round trips, such as a transfer of leadership. One election timeout is enough only for a message that does not wait
// for a disk.
const SlowStepTimeouts = 3

// slowStepTicks returns how many ticks to wait for an operation that needs several syncs or round trips.
func (c *Core) slowStepTicks() uint64 { return uint64(SlowStepTimeouts * c.cfg.ElectionTicks) }

// saveLazily writes the state file if it has changes that no other write has saved. A new commit index is not urgent,
// so it waits for commitSaveTicks and an idle disk. A new checkpoint of the metadata and new progress of the log
// cleaner are saved at once, because the removal of old records waits for them.
func (c *Core) saveLazily() {
	if slices.ContainsFunc(c.tail.pendingWrites, func(w *Write) bool { return w.state != nil }) {
		return // a save is still running; on a slow disk, more of them would pile up in front of the appends
	}
	commitDue := c.state.commit > c.saved.commit && c.ticks-c.saved.tick >= commitSaveTicks
	diskIdle := len(c.tail.pendingWrites) == 0
	newCheckpoint := c.durableCheckpointIndex() > c.saved.checkpointIndex
	if newCheckpoint || c.watermarks.NeedsSave(c.cleaningLimits(), c.log.DurableIndex()) || commitDue && diskIdle {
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
	c.rawNode, c.singleServer = nil, nil
	if c.state.inCluster() {
		c.state.cleanShutdown = true
		c.saveState(nil)
	}
}
