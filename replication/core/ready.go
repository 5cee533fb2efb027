package core

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// processReady handles all pending output of raft: it issues disk writes, applies committed entries, and queues
// messages. It then completes the appends and read index requests whose results are now known.
func (c *Core) processReady() {
	defer c.recoverPanic()
	for c.err == nil && c.rawNode != nil && c.rawNode.HasReady() {
		rd := c.rawNode.Ready()
		c.updateLeadership()
		var votes []*pb.Message
		for _, s := range rd.ReadStates {
			c.readIndexRequests.setIndex(s)
		}
		for _, m := range rd.Messages {
			switch m.GetTo() {
			case raft.LocalAppendThread:
				c.write(m)
			case raft.LocalApplyThread:
				c.apply(m)
			default:
				switch m.GetType() {
				case pb.MsgVote:
					// Requests for votes must wait until this node's own vote is durable.
					votes = append(votes, m)
				case pb.MsgTimeoutNow:
					c.appends.heldTimeoutNow = m // releaseSuccessor sends it
				default:
					c.send(m)
				}
			}
		}
		c.askForVotes(votes)
	}
	if c.err == nil && c.raftLog != nil && c.raftLog.failed != nil {
		c.fail(c.raftLog.failed)
	}
	c.reportDamage()
	if c.err == nil && c.rawNode != nil {
		c.acknowledge()
		c.releaseSuccessor()
		c.resolveInDoubt()
		// A read can proceed when its entries are both readable and reflected in the metadata.
		c.readIndexRequests.completeVisible(min(c.visibleIndex, c.catalog.NextIndex()-1), c.log.EndOffset())
	}
}

// askForVotes sends requests for votes only when the node's own vote is durable. raft itself does not wait for that.
// The other voters could then elect this node before its vote is durable. After a crash, it would not remember that
// term, and could lead in it again, with other entries.
func (c *Core) askForVotes(votes []*pb.Message) {
	if n := len(c.tail.pendingWrites); n > 0 {
		w := c.tail.pendingWrites[n-1] // the write of the vote, or a later one
		w.responses = append(w.responses, votes...)
		return
	}
	for _, m := range votes {
		c.send(m)
	}
}

// updateLeadership copies the current leader, role and term from raft. If this node has lost its leadership, its
// requests fail, except that appends which are already in the log wait briefly for the next leader to commit them.
func (c *Core) updateLeadership() {
	s := c.rawNode.BasicStatus()
	hasNewLeader := c.leader != PeerID(s.Lead)
	c.leader = PeerID(s.Lead)
	if hasNewLeader && c.state.phase == phaseJoining {
		c.reportNow() // the leader makes this node a voter only when it knows which format levels the node supports
	}
	role, term := s.RaftState, s.GetTerm()
	if role == c.role && term == c.term {
		return
	}
	if c.role == raft.StateLeader {
		wait := uint64(c.cfg.ElectionTicks)
		if c.leaderTransfer.to != 0 { // the successor will commit these appends, but must win its election first
			wait = c.slowStepTicks()
		}
		c.appends.loseLeadership(c.ticks+wait, c.leader)
		c.readIndexRequests.completeAll(ErrQuorumFailed)
		c.abandonProposals()
	}
	c.role, c.term = role, term
	if role == raft.StateLeader {
		c.electedTick = c.ticks
		c.termFirstIndex = c.tail.last.Index + 1
		c.leaderTransfer = leaderTransfer{}
		// Any entry of an earlier leader may be a change of membership, so allow no new one until all are applied.
		c.membership.pendingConfIndex = c.tail.last.Index
		c.membership.nodeListIndex = 0 // this leader has not appended a list of nodes yet
		clear(c.membership.peers)      // what they reported in an earlier term is out of date
	} else if !c.willLead() {
		c.appends.rejectQueued(c.leader)
	}
}

// write turns raft's request to store entries, a snapshot or its hard state (a MsgStorageAppend) into Writes, which the
// core's caller carries out on disk. (planted.Bug is true only in tests that inject the named bug.)
func (c *Core) write(m *pb.Message) {
	mustSave := false
	hasHardState := m.GetTerm() != 0 || m.GetVote() != 0 || m.GetCommit() != 0
	if hasHardState {
		// A new term or vote must be durable before raft responds. A new commit index can be saved later.
		mustSave = m.GetTerm() != c.state.term || m.GetVote() != c.state.vote
		c.state.term, c.state.vote = m.GetTerm(), m.GetVote()
		c.state.commit = max(c.state.commit, m.GetCommit())
	}
	if !raft.IsEmptySnap(m.GetSnapshot()) {
		s, err := parseSnapshot(m.GetSnapshot())
		if err != nil {
			c.fail(err)
			return
		}
		c.restore(&s)
		mustSave = false // the snapshot's write saves the term and the vote too
	}
	w, err := c.prepareWrite(m.GetEntries())
	if err != nil {
		c.fail(err)
		return
	}
	if planted.Bug("vote not saved") {
		mustSave = false
	}
	if mustSave {
		w.savesVote = true
		c.attachState(w, c.state.commit)
	}
	w.responses = m.GetResponses()
	storesNothing := len(w.entries) == 0 && w.state == nil
	responsesAwaitEarlierWrites := len(w.responses) > 0 && len(c.tail.pendingWrites) > 0
	if storesNothing && !responsesAwaitEarlierWrites {
		c.deliverResponses(w)
		return
	}
	c.issueWrite(w)
	if planted.Bug("acknowledge before fsync") {
		c.deliverResponses(w)
		w.responses = nil
	}
}

// prepareWrite returns a disk write for raft's new entries, which the caller must issue.
//
// The state file may have to be saved before an entry that changes the membership, the list of nodes or the format
// level. The entries before such an entry are then issued with that save, and the result has only the rest.
func (c *Core) prepareWrite(entries []*pb.Entry) (w *Write, err error) {
	w = &Write{}
	for _, e := range entries {
		if e.GetType() != pb.EntryNormal || nodeListIn(e) != nil {
			w = c.saveBeforeConfChange(w, e.GetIndex())
		}
		if w, err = c.saveBeforeLevelChange(w, e); err != nil {
			return nil, err
		}
		if err := c.appendEntry(w, e); err != nil {
			return nil, err
		}
	}
	return w, nil
}

// saveBeforeConfChange makes sure that the commit index is saved before the entry at index, a change of the membership
// or of the list of nodes, is written. It returns the write to which the entry must be added. That is w, or a new write
// if w was used for the save. Either one waits for all earlier writes.
//
// Suppose that the voters change from A to B, and then to C. raft applies only committed changes. If the node restarted
// with both changes in its log, but with an older commit index, it would use A. A majority of A could then elect it
// without any voter of C.
func (c *Core) saveBeforeConfChange(w *Write, index uint64) *Write {
	commit := min(c.state.commit, index-1)
	c.membership.lastConfIndex = index
	// The state file must also say that other nodes may have entries of this log.
	alreadySaved := commit <= c.saved.commit && c.saved.replicated
	if alreadySaved && len(w.entries) == 0 {
		w.waitsForEarlier = true // the write that saves the commit may still be in flight
		return w
	}
	c.issueWithState(w, commit)
	return &Write{waitsForEarlier: true}
}

// restore resets the node to a raft snapshot. It replaces the in-memory state, and issues a write that empties the log
// and restarts it at the snapshot's position.
func (c *Core) restore(s *snapshot) {
	c.tail.reset(s.Position)
	c.raftLog.clearRecent()
	c.raftLog.applied = s.Index
	c.raftLog.confs = []confAt{{s.Index, s.conf}}
	c.membership.formerVoterCount = minFormerVoters(s.conf)
	c.state.commit = max(c.state.commit, s.Index)
	c.learnSnapshot(s)
	c.issueWithState(&Write{
		resetTo:   &s.Position,
		onDurable: func() { c.visibleIndex = max(c.visibleIndex, s.Index) },
	}, s.Index)
}

// learnSnapshot empties the catalog, and adopts what a raft snapshot says: whether this node is a voter, the list of
// nodes, the format level, and how far records have moved to tiered storage. The caller saves the state.
func (c *Core) learnSnapshot(s *snapshot) {
	c.resetCatalog(s.Position)
	c.updatePhase(s.conf)
	c.adoptNodeList(s.nodeList)
	c.state.level = max(c.state.level, s.level)
	c.state.requiredIndex = max(c.state.requiredIndex, s.cleanedAsOf)
	// Always true, except in test builds that inject this bug.
	if !planted.Bug("tiered not copied") {
		c.watermarks.InheritTiered(s.tieredUpTo)
	}
}

// updatePhase ends the joining phase if the node is a voter in this membership.
func (c *Core) updatePhase(cs *pb.ConfState) {
	if c.state.phase == phaseJoining && slices.Contains(cs.GetVoters(), uint64(c.state.self)) {
		c.state.phase = phaseActive
	}
}

// appendEntry adds the raft entry e to w, the next disk write. If the log already has an entry at that index, a new
// leader is overwriting it, and w first truncates the log there. c.tail is the log's end, including unfinished writes.
func (c *Core) appendEntry(w *Write, e *pb.Entry) error {
	stored, err := toStored(e)
	if err != nil {
		return err
	}
	var toKeep CompleteLog
	if stored.Kind == storage.KindControl {
		toKeep = c.logToKeep()
	}
	if stored.Index <= c.tail.last.Index {
		end := c.tail.last.Offset
		if err := c.tail.truncate(stored.Index); err != nil {
			return err
		}
		c.out.Truncations = append(c.out.Truncations, Truncation{From: c.tail.last.Offset, End: end})
		w.truncate = true
		c.membership.pendingConfIndex = min(c.membership.pendingConfIndex, stored.Index-1)
	}
	added, err := c.tail.put(w, stored)
	if err != nil {
		return err
	}
	if toKeep != (CompleteLog{}) && c.forgetsUnpurgedAborts() {
		c.fail(&RecopyError{toKeep})
		return c.err
	}
	if e.GetType() != pb.EntryNormal {
		// This is a change of membership. No other one may be proposed until it is applied.
		c.membership.pendingConfIndex = stored.Index
		if planted.Bug("membership at append") {
			if err := c.applyConf(e); err != nil {
				return err
			}
		}
	}
	c.raftLog.addRecent(e)
	if a := c.appends.takeProposed(e); a != nil {
		// The entry is this node's own proposal, which now has an index, and waits to be committed.
		c.awaitQuorum(a, &added)
	}
	return nil
}

// attachState makes w also write the node's state file (term, vote, membership and so on), with this commit index.
func (c *Core) attachState(w *Write, commit uint64) {
	if c.raftLog != nil {
		// Save only the past memberships that a snapshot may still need.
		c.state.applied = c.raftLog.applied
		c.raftLog.confs = neededConfs(c.log, c.raftLog.confs)
		c.state.confs = c.raftLog.confs
	}
	// Save how far the log has been compacted and cleaned (the watermarks). A reset empties the log, and changes that.
	if w.resetTo != nil {
		w.watermarks = c.watermarks.BeginReset(c.cleaningLimits(), c.log.DurableIndex(), w.resetTo.Index)
	} else {
		w.watermarks = c.watermarks.BeginSave(c.cleaningLimits(), c.log.DurableIndex())
	}
	c.state.watermarks = w.watermarks
	// Never save a lower format level (like Kafka's metadata.version) than the log itself declares.
	c.state.level = max(c.state.level, c.catalog.Reader().Level())
	toSave := c.state
	toSave.commit, toSave.applied = commit, min(toSave.applied, commit)
	toSave.confs = boundConfs(toSave) // drop past memberships that do not fit into the file
	w.level, w.commit = toSave.level, commit
	w.syncsLog = toSave.cleanShutdown // a clean stop promises that all entries are durable
	w.state = &storage.State{
		Data: toSave.encode(),
		// These two flags make the storage layer refuse appends that bypass replication.
		Replicated: c.logIsReplicated(),
		HasTopics:  true,
		// A restart rebuilds the metadata from here.
		KeepFromIndex: c.durableCheckpointIndex(),
	}
	c.saved = saved{
		commit:          commit,
		checkpointIndex: w.state.KeepFromIndex,
		tick:            c.ticks,
		replicated:      w.state.Replicated,
	}
}

// logIsReplicated reports whether other nodes may have entries of this log, or may soon receive some. The result is
// saved in the state file, because such a log must not be appended to without raft.
func (c *Core) logIsReplicated() bool {
	if !c.state.inCluster() {
		return false // the node is not a member yet, so it has never sent an entry
	}
	if !c.onlyMember() {
		return true
	}
	// This node is the only member, but an entry that is not applied yet may add another.
	if c.raftLog == nil && c.singleServer == nil {
		return c.saved.replicated // raft is not running, so the node cannot tell: keep the saved answer
	}
	return c.raftLog != nil && c.membership.lastConfIndex > c.raftLog.applied
}

// issueWrite hands a log write to the core's caller through the next Output, and tracks it until it has finished.
func (c *Core) issueWrite(w *Write) {
	w.onSingleServer = c.singleServer != nil
	// During a membership change, sync every write regardless of the sync policy. This node may become the only voter,
	// which keeps its raft id after a power failure, so the change and all earlier entries must be durable.
	changing := c.membership.savesInFlight > 0 || len(c.state.latestConf().GetVotersOutgoing()) > 0
	w.syncsLog = w.syncsLog || c.cfg.Unsynced && changing
	c.tail.trackWrite(w, c.ticks)
	c.out.Writes = append(c.out.Writes, w)
}

// issueWithState asks the core's caller to execute the write w, and to save the state file (term, vote, membership)
// with it. commit is the commit index to save.
func (c *Core) issueWithState(w *Write, commit uint64) {
	c.attachState(w, commit)
	c.issueWrite(w)
}

// saveState asks the core's caller to write the state file (term, vote, membership). onSaved, which may be nil, is
// called when the file is durable.
func (c *Core) saveState(onSaved func()) {
	c.issueWithState(&Write{onDurable: onSaved}, c.state.commit)
}

// deliverResponses delivers the raft messages, such as votes and acknowledgements, that had to wait until w was
// durable.
func (c *Core) deliverResponses(w *Write) {
	if c.rawNode == nil {
		return
	}
	for _, m := range w.responses {
		if m.GetTo() == uint64(c.state.self) {
			_ = c.rawNode.Step(m) // raft ignores outdated responses
		} else {
			c.send(m)
		}
	}
}

// apply applies committed entries: it makes them visible to readers, and changes the membership.
// The planted.Bug branches are deliberate bugs that exist only in test builds.
func (c *Core) apply(m *pb.Message) {
	entries := m.GetEntries()
	// Remember the commit first, so that a leader that later loses these entries is detected.
	c.noteCommit(entries[len(entries)-1])
	for _, e := range entries {
		var err error
		if list := nodeListIn(e); list != nil { // a new list of the nodes and their addresses
			err = c.applyNodeList(e.GetIndex(), list)
		} else if e.GetType() != pb.EntryNormal {
			if planted.Bug("membership at append") {
				continue
			}
			err = c.applyConf(e)
		}
		if err != nil {
			c.fail(err)
			return
		}
	}
	c.raftLog.applied = entries[len(entries)-1].GetIndex()
	c.appliedIndex = c.raftLog.applied
	c.makeVisible(c.appliedIndex)
	if planted.Bug("serve above commit") {
		c.makeVisible(min(c.tail.last.Index, c.log.LastPosition().Index))
	}
	// Tell raft that the entries are applied.
	for _, r := range m.GetResponses() {
		_ = c.rawNode.Step(r)
	}
}

// makeVisible makes the entries up to index visible to readers. If damage or a shortage of file descriptors prevents
// that, the next tick tries again, or on a single server the next write.
func (c *Core) makeVisible(index uint64) {
	// Wait while a new membership is being saved, because the cleaner could remove its entry once that is visible.
	if c.membership.savesInFlight > 0 || index <= c.visibleIndex {
		return
	}
	err := c.log.Commit(index)
	if damage := storage.DamageIn(err); damage != nil {
		c.Damaged(damage)
		return
	}
	if errors.Is(err, storage.ErrBusy) {
		return
	}
	if err != nil {
		c.fail(fmt.Errorf("commit entry %d: %w", index, err))
		return
	}
	c.visibleIndex = index
	c.catalog.Commit(index)
}

// applyConf applies a committed change of membership.
func (c *Core) applyConf(e *pb.Entry) error {
	var cc pb.ConfChangeI = &pb.ConfChangeV2{}
	if e.GetType() == pb.EntryConfChange {
		cc = &pb.ConfChange{}
	}
	if err := proto.Unmarshal(e.GetData(), cc.(proto.Message)); err != nil {
		return fmt.Errorf("change of membership in entry %d: %w", e.GetIndex(), err)
	}
	c.membership.formerVoterCount = len(c.conf().GetVoters())
	cs := c.rawNode.ApplyConfChange(cc)
	c.raftLog.confs = append(c.raftLog.confs, confAt{e.GetIndex(), cs})
	c.raftLog.applied = e.GetIndex()
	c.updatePhase(cs)
	c.saveMembership()
	return nil
}

// saveMembership writes a new membership or list of nodes to the state file. Until that is durable, no further entries
// become visible to readers. The cleaner may remove visible entries, and could otherwise remove the only record of the
// change.
func (c *Core) saveMembership() {
	c.membership.savesInFlight++
	c.saveState(func() {
		c.membership.savesInFlight--
		c.makeVisible(c.appliedIndex)
	})
}

// send queues one of raft's messages for another node.
func (c *Core) send(m *pb.Message) {
	if m.GetType() == pb.MsgSnap {
		// raft ignores a snapshot whose membership does not include the recipient.
		m = addRecipient(m)
		c.membership.peer(PeerID(m.GetTo())).snapshotSentTick = c.ticks
	}
	// If the message grants a pre-vote, delay this node's own campaign.
	c.yieldToCandidate(m)
	// Add a hash of the log, with which a follower can detect that its log has diverged.
	c.addHashChain(m)
	to := PeerID(m.GetTo())
	if to.Node() == c.cfg.Self {
		return // to a former incarnation of this node
	}
	out := &Message{Kind: KindRaft, To: to.Node(), Raft: m}
	// Old entries for a lagging follower may be throttled.
	out.catchUp = out.NeedsLoad() && !slices.Contains(c.inSync(), to)
	c.post(out)
}

// post queues a message for another node, and fills in the sender. The core's caller sends it after the next Ready.
func (c *Core) post(m *Message) {
	m.From, m.Cluster, m.Peer = c.cfg.Self, c.state.cluster, c.state.self
	c.out.Messages = append(c.out.Messages, m)
}

// addRecipient adds the recipient of a snapshot to its membership as a learner, unless it is a member. raft ignores a
// snapshot whose recipient is no member. Our snapshots have the membership at the beginning of the log, which never
// includes a new node. A learner has no vote. The entry that adds it for all nodes follows later.
func addRecipient(m *pb.Message) *pb.Message {
	if slices.Contains(members(m.GetSnapshot().GetMetadata().GetConfState()), PeerID(m.GetTo())) {
		return m
	}
	m = proto.Clone(m).(*pb.Message)
	cs := m.GetSnapshot().GetMetadata().GetConfState()
	cs.Learners = append(cs.Learners, m.GetTo())
	return m
}

// discardLogger is raft's logger. It discards messages, because Status has the same information. Its panics become the
// core's error: see recoverPanic.
type discardLogger struct{}

func (discardLogger) Debug(...any)                   {}
func (discardLogger) Debugf(string, ...any)          {}
func (discardLogger) Error(...any)                   {}
func (discardLogger) Errorf(string, ...any)          {}
func (discardLogger) Info(...any)                    {}
func (discardLogger) Infof(string, ...any)           {}
func (discardLogger) Warning(...any)                 {}
func (discardLogger) Warningf(string, ...any)        {}
func (discardLogger) Fatal(v ...any)                 { panic(fmt.Sprint(v...)) }
func (discardLogger) Fatalf(format string, v ...any) { panic(fmt.Sprintf(format, v...)) }
func (discardLogger) Panic(v ...any)                 { panic(fmt.Sprint(v...)) }
func (discardLogger) Panicf(format string, v ...any) { panic(fmt.Sprintf(format, v...)) }
