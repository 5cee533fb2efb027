package core

import (
	"fmt"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// raft assumes that a leader has all committed entries. That is false if a voter's disk was rolled back, and this node
// may then have the only copy of some. So it compares a leader's messages with its log before raft sees them: see
// docs/internals/bootstrap.md.

// DivergedError says that a leader's history contradicts entries that this node knows to be committed.
type DivergedError struct {
	Cluster uint64
	Leader  PeerID
	// Offset is the global offset at which the node has noticed the difference, which may begin earlier.
	Offset uint64
}

// Error implements error.
func (e *DivergedError) Error() string {
	return fmt.Sprintf(
		"node %d leads without entries that this node knows to be committed, from global offset %d or earlier",
		e.Leader.Node(), e.Offset)
}

// Truncation describes uncommitted records that this node has removed from the end of its log, because a new leader has
// other entries in their place.
type Truncation struct {
	// The records had the global offsets [From, End). Global offsets count the records of all partitions.
	From, End uint64
}

// knownCommit identifies the newest entry that the node has applied, in this run or an earlier one. It is used to
// detect a leader that has lost committed entries, for example because its disk was rolled back.
type knownCommit struct {
	index, term uint64
	// learnedInTerm is the term in which the node learned of the commit. Only leaders of this or a later term must have
	// the entry. It is saved here, because a crash may come before raft's own term is saved.
	learnedInTerm uint64
	leader        PeerID // of term learnedInTerm; 0: unknown
}

// dispute records that the node ignores a leader whose log contradicts committed entries, and since when.
type dispute struct {
	DivergedError
	sinceTick uint64
}

// disputeTimeouts is the number of election timeouts for which a node ignores a leader that is missing committed
// entries. If the leader is the one that has diverged, a majority ignores it, and it steps down within two timeouts.
// If it still leads after three, a majority agrees with it, and this node stops with an error.
const disputeTimeouts = 3

// recoveredCommit returns, at startup, which entry the node last knew to be committed. noteCommit has saved that in
// the log's hint, a small array of numbers in the state file. The first number is the cluster id, so that a hint from
// another cluster is ignored.
func recoveredCommit(log *storage.Log, cluster uint64) knownCommit {
	h := log.RecoveredHint()
	if h[0] != cluster {
		return knownCommit{}
	}
	return knownCommit{index: h[1], term: h[2], learnedInTerm: h[3], leader: PeerID(h[4])}
}

// noteCommit remembers e as the newest committed entry, so that the node can later detect a leader that has lost it. It
// also tries to write this to the disk, so that it survives a restart. Call it before clients can see the entry.
func (c *Core) noteCommit(e *pb.Entry) {
	if e.GetIndex() <= c.knownCommit.index {
		return // raft applies entries again after a restart
	}
	k := knownCommit{index: e.GetIndex(), term: e.GetTerm(), learnedInTerm: c.term, leader: c.leader}
	c.knownCommit = k
	// c.dispute names a leader that this node ignores for having lost committed entries. If another leader commits
	// entries, that conflict is over.
	if c.dispute != nil && c.leader != 0 && c.leader != c.dispute.Leader {
		c.dispute = nil // a majority continues this node's history
	}
	if !planted.Bug("commit forgotten at kill") {
		// The error can be ignored: the disk then still names an older committed entry, which only weakens the check.
		_ = c.log.SaveHint(storage.Hint{c.state.cluster, k.index, k.term, k.learnedInTerm, uint64(k.leader)})
	}
}

// addHashChain adds the log's chain hash (a hash of all entries up to an index) to heartbeats and to appends for a
// lagging follower, so that the follower can detect a diverged log. It uses fields that raft leaves empty in these
// messages. Terms alone do not show all differences, because a node that has forgotten its vote can elect a second
// leader for a term.
func (c *Core) addHashChain(m *pb.Message) {
	var index uint64
	switch {
	case m.GetType() == pb.MsgHeartbeat:
		index = min(m.GetCommit(), c.appliedIndex) // the recipient has confirmed this entry
	case m.GetType() == pb.MsgApp && m.GetIndex() < c.appliedIndex:
		index = m.GetIndex()
	default:
		return
	}
	if p, err := c.log.PositionAfter(index); err == nil {
		// The hash travels in the otherwise unused field Vote.
		m.Index, m.LogTerm, m.Vote = &p.Index, &p.Term, &p.ChainHash
	}
}

// chainHashIn returns the hash of the leader's log up to m.Index, or 0 if m has none. Leaders send it in the field
// Vote, which raft does not use in heartbeats and appends.
func chainHashIn(m *pb.Message) uint64 { return m.GetVote() }

// sentByLeader reports whether m is of a type with which a leader replicates its log.
func sentByLeader(m *pb.Message) bool {
	return m.GetType() == pb.MsgApp || m.GetType() == pb.MsgSnap || m.GetType() == pb.MsgHeartbeat
}

// ignoresAsDiverged reports whether a raft message must be ignored, because its sender's log contradicts entries that
// this node knows to be committed. If the sender continues to lead nevertheless, the core fails with a *DivergedError.
func (c *Core) ignoresAsDiverged(m *pb.Message) bool {
	sender := PeerID(m.GetFrom())
	// A leader of an old term may rightly lack entries that were committed later, so only a current leader counts.
	current := sentByLeader(m) && m.GetTerm() >= max(c.state.term, c.knownCommit.learnedInTerm)
	if d := c.dispute; d != nil && d.Leader == sender {
		// The sender is already being ignored.
		if current && c.ticks-d.sinceTick >= uint64(disputeTimeouts*c.cfg.ElectionTicks) {
			c.fail(&d.DivergedError)
		}
		return true
	}
	if planted.Bug("divergence not noticed") { // true only in tests that inject this bug
		return false
	}
	if !current {
		return false
	}
	index := c.contradictedIndex(m)
	if index == 0 {
		return false
	}
	// Begin to ignore the sender, and report the offset at which the logs differ.
	before, err := c.log.PositionAfter(index - 1)
	if err != nil {
		before = c.log.CleanedEnd()
	}
	c.dispute = &dispute{DivergedError{Cluster: c.state.cluster, Leader: sender, Offset: before.Offset}, c.ticks}
	c.out.Diverged = &c.dispute.DivergedError
	return true
}

// contradictedIndex detects a leader whose log has diverged from this node's. Raft guarantees that a leader has every
// committed entry. If the leader's message m proves otherwise, contradictedIndex returns the index of a committed entry
// at which the two logs disagree. If not, it returns 0.
func (c *Core) contradictedIndex(m *pb.Message) uint64 {
	// Compare the sender with the leader from which this node last learned of a commit.
	sameTerm := m.GetTerm() == c.knownCommit.learnedInTerm && c.knownCommit.leader != 0
	sameLeader := PeerID(m.GetFrom()) == c.knownCommit.leader
	onlyNewEntries := m.GetType() == pb.MsgApp && chainHashIn(m) == 0 && m.GetIndex() >= c.knownCommit.index
	if sameTerm && sameLeader && onlyNewEntries {
		return 0 // the usual case: the same leader appends after the committed entries, so there is nothing to compare
	}
	committed, err := c.lastCommitted()
	if err != nil || committed.Index == 0 {
		return 0 // the log has nothing to compare
	}
	if sameTerm && !sameLeader {
		return committed.Index // Raft allows one leader per term, so the sender belongs to a diverged cluster
	}
	return c.findMismatch(m, committed)
}

// findMismatch compares a leader's message with this node's log, which is committed up to the given position. It
// returns the index of a committed entry at which the two logs disagree, or 0 if the message shows no difference.
func (c *Core) findMismatch(m *pb.Message, committed storage.Position) uint64 {
	// First check the position in the leader's log that m refers to: the entry before m's entries, or the end of m's
	// snapshot.
	theirs := storage.Position{Index: m.GetIndex(), Term: m.GetLogTerm(), ChainHash: chainHashIn(m)}
	if m.GetType() == pb.MsgSnap {
		s, err := parseSnapshot(m.GetSnapshot())
		if err != nil {
			return 0 // a malformed snapshot proves nothing; stepRaft deals with it
		}
		if s.Index >= committed.Index && s.Offset < committed.Offset {
			return committed.Index // a log with all our committed entries cannot end at a lower record offset
		}
		theirs = s.Position
	}
	if c.contradicts(theirs, committed) {
		return min(theirs.Index, committed.Index)
	}
	// Then check those entries of m that this node has already committed. Their terms and contents must match.
	for _, e := range m.GetEntries() {
		if e.GetIndex() > committed.Index {
			break
		}
		if c.contradicts(storage.Position{Index: e.GetIndex(), Term: e.GetTerm()}, committed) || c.hasOtherBody(e) {
			return e.GetIndex()
		}
	}
	return 0
}

// hasOtherBody reports whether this node's log has different content at the index of e, an entry from the leader. It
// returns false if the local entry cannot be read or e is corrupt, because neither proves that the logs have diverged.
func (c *Core) hasOtherBody(e *pb.Entry) bool {
	own, err := c.log.ReadHeaders(nil, e.GetIndex(), e.GetIndex(), maxFetchBytes)
	if err != nil {
		return false
	}
	theirs, err := toStored(e)
	return err == nil && theirs.Checksum != own[0].Checksum && verify(e) == nil
}

// lastCommitted returns the log position after the newest entry that this node has and knows to be committed. A current
// leader must have that entry too, so leaders' messages are checked against it.
func (c *Core) lastCommitted() (storage.Position, error) {
	if p, err := c.log.PositionAfter(c.knownCommit.index); err == nil && p.Term == c.knownCommit.term {
		return p, nil
	}
	// The remembered entry is no longer in the log, for example after a power failure of a node that does not sync.
	// Fall back to the last entry that readers see.
	return c.log.PositionAfter(min(c.knownCommit.index, c.visibleIndex))
}

// contradicts reports whether the leader's log has diverged from this node's. leaderPos is a position in the leader's
// log, and commitPos is the end of this node's committed entries. leaderPos.ChainHash, a hash of all entries up to that
// position, is 0 if unknown.
func (c *Core) contradicts(leaderPos, commitPos storage.Position) bool {
	own, err := c.log.PositionAfter(leaderPos.Index)
	switch {
	case err == nil && own.Term == leaderPos.Term:
		// Both logs have this index in the same term, so only the hashes can show a difference.
		return leaderPos.ChainHash != 0 && leaderPos.ChainHash != own.ChainHash
	case leaderPos.Index > commitPos.Index:
		// The leader's entry comes after our last committed one. Terms never fall within a log, so it cannot be older.
		return leaderPos.Term < commitPos.Term
	case err != nil:
		// Our entry is committed, but was cleaned or is damaged. We only know that its term was at most commitPos.Term.
		return leaderPos.Term > commitPos.Term
	}
	// The two logs have different terms at a committed index.
	return true
}
