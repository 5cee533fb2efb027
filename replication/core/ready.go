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

// processReady turns raft's output into writes, messages and results.
func (c *Core) processReady() {
	defer c.guard()
	for c.err == nil && c.rn != nil && c.rn.HasReady() {
		rd := c.rn.Ready()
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
				if m.GetType() == pb.MsgVote {
					votes = append(votes, m)
				} else {
					c.send(m)
				}
			}
		}
		c.askForVotes(votes)
	}
	if c.err == nil && c.raft != nil && c.raft.failed != nil {
		c.fail(c.raft.failed)
	}
	c.reportDamage()
	if c.err == nil && c.rn != nil {
		c.acknowledge()
		c.resolveInDoubt()
		c.readIndexRequests.completeVisible(min(c.visible, c.catalog.Next()-1), c.log.EndOffset())
	}
}

// askForVotes sends requests for votes only when the node's own vote is durable. raft itself does not wait for that.
// The other voters could then elect this node before its vote is durable. After a crash, it would not remember that
// term, and could lead in it again, with other entries.
func (c *Core) askForVotes(votes []*pb.Message) {
	if n := len(c.tail.writes); n > 0 {
		w := c.tail.writes[n-1] // the write of the vote, or a later one
		w.responses = append(w.responses, votes...)
		return
	}
	for _, m := range votes {
		c.send(m)
	}
}

// updateLeadership records the current leader and term. It settles the pending requests when this node loses its
// leadership.
func (c *Core) updateLeadership() {
	s := c.rn.BasicStatus()
	c.leader = PeerID(s.Lead)
	role, term := s.RaftState, s.GetTerm()
	if role == c.role && term == c.term {
		return
	}
	if c.role == raft.StateLeader {
		wait := uint64(c.cfg.ElectionTicks)
		if c.transfer.to != 0 { // the successor will commit these appends, but must win its election first
			wait = c.slowStepTicks()
		}
		c.appends.loseLeadership(c.ticks+wait, c.leader)
		c.readIndexRequests.completeAll(ErrQuorumFailed)
		c.forgetReserved()
	}
	c.role, c.term = role, term
	if role == raft.StateLeader {
		c.electedAt = c.ticks
		c.transfer = leaderTransfer{}
		c.membership.pending, c.membership.list = c.tail.last.Index, 0
		clear(c.membership.peers) // what they reported in an earlier term is out of date
	} else if !c.willLead() {
		c.appends.rejectQueued(c.leader)
	}
}

// write turns raft's request to store entries, a snapshot or its hard state (a MsgStorageAppend) into Writes.
func (c *Core) write(m *pb.Message) {
	w := &Write{}
	mustSave := false
	if m.GetTerm() != 0 || m.GetVote() != 0 || m.GetCommit() != 0 {
		mustSave = m.GetTerm() != c.st.term || m.GetVote() != c.st.vote
		c.st.term, c.st.vote = m.GetTerm(), m.GetVote()
		c.st.commit = max(c.st.commit, m.GetCommit())
	}
	if !raft.IsEmptySnap(m.GetSnapshot()) {
		s, err := parseSnapshot(m.GetSnapshot())
		if err != nil {
			c.fail(err)
			return
		}
		c.restore(&s)
		w.reset = &s.Position
		w.then = func() { c.visible = max(c.visible, s.Index) } // Reset has made it visible
		c.issueWithState(w, s.Index)
		w, mustSave = &Write{}, false
	}
	for _, e := range m.GetEntries() {
		if e.GetType() != pb.EntryNormal || listIn(e) != nil {
			w = c.beforeChange(w, e.GetIndex())
		}
		var err error
		if w, err = c.beforeLevel(w, e); err == nil {
			err = c.appendEntry(w, e)
		}
		if err != nil {
			c.fail(err)
			return
		}
	}
	if planted.Bug("vote not saved") {
		mustSave = false
	}
	if mustSave {
		w.savesVote = true
		c.attachState(w, c.st.commit)
	}
	w.responses = m.GetResponses()
	if len(w.entries) == 0 && w.state == nil && (len(w.responses) == 0 || len(c.tail.writes) == 0) {
		c.deliverResponses(w) // there is nothing to wait for
		return
	}
	c.issue(w)
	if planted.Bug("acknowledge before fsync") {
		c.deliverResponses(w)
		w.responses = nil
	}
}

// beforeChange prepares for writing the entry at index, which changes the membership or the list of nodes. It returns
// the write to which the entry must be added: the current write w, or a new one that follows a save of the state.
//
// The commit of the previous change must be durable first. Otherwise the node could restart with several changes in its
// log, but use the membership from before all of them. A majority of the old voters could then elect it, although this
// majority may include no current voter. (raft applies a change when it is committed, and expects that the commit index
// is saved together with the entries.)
//
// The state that is saved here also marks the log as shared: see [storage.State].
func (c *Core) beforeChange(w *Write, index uint64) *Write {
	commit := min(c.st.commit, index-1)
	c.membership.lastChange = index
	if commit <= c.saved.commit && len(w.entries) == 0 && c.saved.shared {
		w.ordered = true // the write that saves the commit may still be in flight
		return w
	}
	c.issueWithState(w, commit)
	return &Write{ordered: true}
}

// restore resets the core's in-memory state to a raft snapshot. The caller issues the write that resets the log on
// disk.
func (c *Core) restore(s *snapshot) {
	c.tail.reset(s.Position)
	c.raft.clearRecent()
	c.raft.confs, c.raft.applied, c.membership.formerVoters = []confAt{{s.Index, s.conf}}, s.Index, 1
	c.st.commit = max(c.st.commit, s.Index)
	c.learnSnapshot(s)
}

// learnSnapshot empties the catalog, and adopts what a raft snapshot says: whether this node is a voter, the list of
// nodes, the format level, and how far records have moved to tiered storage. The caller saves the state.
func (c *Core) learnSnapshot(s *snapshot) {
	c.resetCatalog(s.Position)
	c.updatePhase(s.conf)
	c.learnList(s.list)
	c.st.level = max(c.st.level, s.level)
	if !planted.Bug("tiered not copied") {
		c.watermarks.InheritTiered(s.tiered)
	}
}

// updatePhase ends the joining phase if the node is a voter in this membership.
func (c *Core) updatePhase(cs *pb.ConfState) {
	if c.st.phase == phaseJoining && slices.Contains(cs.GetVoters(), uint64(c.st.self)) {
		c.st.phase = phaseActive
	}
}

// appendEntry appends an entry of raft to a write. If raft replaces entries that the log has, the write removes them
// first.
func (c *Core) appendEntry(w *Write, e *pb.Entry) error {
	s, err := toStored(e)
	if err != nil {
		return err
	}
	if s.Index <= c.tail.last.Index {
		end := c.tail.last.Offset
		if err := c.tail.truncate(s.Index); err != nil {
			return err
		}
		c.out.Truncations = append(c.out.Truncations, Truncation{From: c.tail.last.Offset, End: end})
		w.truncate = true
		c.membership.pending = min(c.membership.pending, s.Index-1)
	}
	p, err := c.tail.put(w, s)
	if err != nil {
		return err
	}
	if e.GetType() != pb.EntryNormal {
		c.membership.pending = s.Index
		if planted.Bug("membership at append") {
			if err := c.applyConf(e); err != nil {
				return err
			}
		}
	}
	c.raft.addRecent(e)
	if a := c.appends.takeProposed(e); a != nil {
		c.await(a, &p)
	}
	return nil
}

// attachState makes w also write the node's state file (term, vote, membership and so on), with this commit index.
func (c *Core) attachState(w *Write, commit uint64) {
	if c.raft != nil {
		c.st.applied = c.raft.applied
		c.raft.confs = neededConfs(c.log, c.raft.confs)
		c.st.confs = c.raft.confs
	}
	if w.reset != nil {
		w.watermarks = c.watermarks.BeginReset(c.view(), c.log.DurableIndex(), w.reset.Index)
	} else {
		w.watermarks = c.watermarks.BeginSave(c.view(), c.log.DurableIndex())
	}
	c.st.watermarks = w.watermarks
	c.st.level = max(c.st.level, c.catalog.Reader().Level()) // the state file may be older than the log
	st := c.st
	st.commit, st.applied = commit, min(st.applied, commit)
	st.confs = boundConfs(st)
	w.state, w.clean = &storage.State{Data: st.encode(), Shared: c.shared(), Topics: true, Keep: c.keep()}, st.clean
	c.saved.commit, c.saved.keep, c.saved.tick, c.saved.shared = commit, w.state.Keep, c.ticks, w.state.Shared
}

// shared reports whether other nodes have entries of this log, or can get some.
func (c *Core) shared() bool {
	if c.st.phase < phaseActive {
		return false // its entries were never sent
	}
	if !c.onlyMember() {
		return true
	}
	if c.raft == nil && c.solo == nil {
		return c.saved.shared // the log may have a change that is not applied yet
	}
	return c.raft != nil && c.membership.lastChange > c.raft.applied
}

// issue hands a log write to the core's caller through the next Output, and tracks it until it has finished.
func (c *Core) issue(w *Write) {
	w.solo = c.solo != nil
	c.tail.issued(w, c.ticks)
	c.out.Writes = append(c.out.Writes, w)
}

// issueWithState issues a write that also saves the current state, with this commit index.
func (c *Core) issueWithState(w *Write, commit uint64) {
	c.attachState(w, commit)
	c.issue(w)
}

// saveState issues a write that saves only the state, and calls then when it is durable.
func (c *Core) saveState(then func()) { c.issueWithState(&Write{then: then}, c.st.commit) }

// deliverResponses delivers the raft messages, such as votes and acknowledgements, that had to wait until w was
// durable.
func (c *Core) deliverResponses(w *Write) {
	if c.rn == nil {
		return
	}
	for _, m := range w.responses {
		if m.GetTo() == uint64(c.st.self) {
			_ = c.rn.Step(m) // raft ignores outdated responses
		} else {
			c.send(m)
		}
	}
}

// apply applies committed entries: it makes them visible to readers, and changes the membership.
func (c *Core) apply(m *pb.Message) {
	entries := m.GetEntries()
	c.noteCommit(entries[len(entries)-1])
	for _, e := range entries {
		var err error
		if list := listIn(e); list != nil {
			err = c.applyList(e.GetIndex(), list)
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
	c.raft.applied = entries[len(entries)-1].GetIndex()
	c.applied = c.raft.applied
	c.makeVisible(c.applied)
	if planted.Bug("serve above commit") {
		c.makeVisible(min(c.tail.last.Index, c.log.LastPosition().Index))
	}
	for _, r := range m.GetResponses() {
		_ = c.rn.Step(r)
	}
}

// makeVisible makes the entries up to index visible to readers. If damage or a shortage of file descriptors prevents
// that, the next tick tries again, or on a single server the next write.
func (c *Core) makeVisible(index uint64) {
	if c.membership.unsaved > 0 || index <= c.visible {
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
	c.visible = index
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
	c.membership.formerVoters = len(c.conf().GetVoters())
	cs := c.rn.ApplyConfChange(cc)
	c.raft.confs = append(c.raft.confs, confAt{e.GetIndex(), cs})
	c.raft.applied = e.GetIndex()
	c.updatePhase(cs)
	c.saveMembership()
	return nil
}

// saveMembership saves a new membership or list of nodes. No further entries become visible until it is durable.
func (c *Core) saveMembership() {
	c.membership.unsaved++
	c.saveState(func() {
		c.membership.unsaved--
		c.makeVisible(c.applied)
	})
}

// send adds a message of raft to the output.
func (c *Core) send(m *pb.Message) {
	if m.GetType() == pb.MsgSnap {
		m = addRecipient(m)
		c.membership.peer(PeerID(m.GetTo())).snapshotAt = c.ticks
	}
	c.yieldToCandidate(m)
	c.addHashChain(m)
	to := PeerID(m.GetTo())
	if to.Node() == c.cfg.Self {
		return // to a former incarnation of this node
	}
	out := &Message{Kind: KindRaft, To: to.Node(), Raft: m}
	out.catchUp = out.NeedsLoad() && !slices.Contains(c.inSync(), to)
	c.post(out)
}

// post adds a message to the output, with this node as its sender.
func (c *Core) post(m *Message) {
	m.From, m.Cluster, m.Peer = c.cfg.Self, c.st.cluster, c.st.self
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
// core's error: see guard.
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
