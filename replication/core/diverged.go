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

// Truncation describes entries that a leader has replaced, and that this node did not know to be committed.
type Truncation struct {
	// From and End are the global offsets of the first removed record, and after the last one.
	From, End uint64
}

// knownCommit identifies the newest entry that the node has applied, in this run or an earlier one. It is used to
// detect a leader that has lost committed entries, for example because its disk was rolled back.
type knownCommit struct {
	index, term uint64
	// learnedIn is the node's term at that time. Leaders of earlier terms need not have the entry. The term in the
	// state cannot replace learnedIn, because a crash may come before that term is saved.
	learnedIn uint64
	leader    PeerID // of term learnedIn; 0: unknown
}

// dispute records that the node ignores a leader whose log contradicts committed entries, and since when.
type dispute struct {
	DivergedError
	since uint64 // tick
}

// disputeTimeouts is the number of election timeouts for which a node ignores a contradicting leader before it fails. A
// leader that a majority ignores steps down within two, so one node with another history cannot stop all others.
const disputeTimeouts = 3

// recoverKnownCommit restores, at startup, which entry the node last knew to be committed. noteCommit has saved that in
// the log's hint.
func (c *Core) recoverKnownCommit() {
	if h := c.log.RecoveredHint(); h[0] == c.st.cluster {
		c.knownCommit = knownCommit{index: h[1], term: h[2], learnedIn: h[3], leader: PeerID(h[4])}
	}
}

// noteCommit saves that an entry is committed, before any client can learn that from this node.
func (c *Core) noteCommit(e *pb.Entry) {
	if e.GetIndex() <= c.knownCommit.index {
		return // raft applies entries again after a restart
	}
	k := knownCommit{index: e.GetIndex(), term: e.GetTerm(), learnedIn: c.term, leader: c.leader}
	c.knownCommit = k
	if c.dispute != nil && c.leader != 0 && c.leader != c.dispute.Leader {
		c.dispute = nil // a majority continues this node's history
	}
	if !planted.Bug("commit forgotten at kill") {
		// After an error, an earlier hint remains, which is still true.
		_ = c.log.SaveHint(storage.Hint{c.st.cluster, k.index, k.term, k.learnedIn, uint64(k.leader)})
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
		index = min(m.GetCommit(), c.applied) // the recipient has confirmed this entry
	case m.GetType() == pb.MsgApp && m.GetIndex() < c.applied:
		index = m.GetIndex()
	default:
		return
	}
	if p, err := c.log.PositionAfter(index); err == nil {
		m.Index, m.LogTerm, m.Vote = &p.Index, &p.Term, &p.ChainHash
	}
}

// disputes reports whether a raft message must be ignored, because its sender's log contradicts entries that this node
// knows to be committed. If the sender continues to lead nevertheless, the core fails with a *DivergedError.
func (c *Core) disputes(m *pb.Message) bool {
	sender := PeerID(m.GetFrom())
	fromLeader := m.GetType() == pb.MsgApp || m.GetType() == pb.MsgSnap || m.GetType() == pb.MsgHeartbeat
	current := fromLeader && m.GetTerm() >= max(c.st.term, c.knownCommit.learnedIn)
	if d := c.dispute; d != nil && d.Leader == sender {
		if current && c.ticks-d.since >= uint64(disputeTimeouts*c.cfg.ElectionTicks) {
			c.fail(&d.DivergedError)
		}
		return true
	}
	if planted.Bug("divergence not noticed") {
		return false
	}
	if !current {
		return false
	}
	index := c.contradictedIndex(m)
	if index == 0 {
		return false
	}
	before, err := c.log.PositionAfter(index - 1)
	if err != nil {
		before = c.log.CleanedEnd()
	}
	c.dispute = &dispute{DivergedError{Cluster: c.st.cluster, Leader: sender, Offset: before.Offset}, c.ticks}
	c.out.Diverged = &c.dispute.DivergedError
	return true
}

// contradictedIndex compares a leader's message with this node's log. It returns the index of a committed entry that
// the leader evidently does not have, or 0 if the message shows no conflict.
func (c *Core) contradictedIndex(m *pb.Message) uint64 {
	sameTerm := m.GetTerm() == c.knownCommit.learnedIn && c.knownCommit.leader != 0
	sameLeader := PeerID(m.GetFrom()) == c.knownCommit.leader
	onlyNewEntries := m.GetType() == pb.MsgApp && m.GetVote() == 0 && m.GetIndex() >= c.knownCommit.index
	if sameTerm && sameLeader && onlyNewEntries {
		return 0 // the usual append reads nothing from the log
	}
	committed, err := c.lastCommitted()
	if err != nil || committed.Index == 0 {
		return 0 // the log has nothing to compare
	}
	if sameTerm && !sameLeader {
		return committed.Index // two leaders in one term cannot belong to the same history
	}
	theirs := storage.Position{Index: m.GetIndex(), Term: m.GetLogTerm(), ChainHash: m.GetVote()}
	if m.GetType() == pb.MsgSnap {
		s, err := parseSnapshot(m.GetSnapshot())
		if err != nil {
			return 0 // stepRaft handles it
		}
		if s.Index >= committed.Index && s.Offset < committed.Offset {
			return committed.Index // the leader has more entries, but fewer records
		}
		theirs = s.Position
	}
	if c.contradicts(theirs, committed) {
		return min(theirs.Index, committed.Index)
	}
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

// hasOtherBody reports whether the log has an entry with the index of e, but with another checksum.
func (c *Core) hasOtherBody(e *pb.Entry) bool {
	own, err := c.log.ReadHeaders(nil, e.GetIndex(), e.GetIndex(), maxFetchBytes)
	if err != nil {
		return false
	}
	theirs, err := toStored(e)
	return err == nil && theirs.Checksum != own[0].Checksum && verify(e) == nil
}

// lastCommitted returns the position after the newest entry in this node's log that every leader from term
// knownCommit.learnedIn on must also have, because the entry was committed by then.
func (c *Core) lastCommitted() (storage.Position, error) {
	if p, err := c.log.PositionAfter(c.knownCommit.index); err == nil && p.Term == c.knownCommit.term {
		return p, nil
	}
	// The hint has outlived its entry, for example in a power failure of a node that does not sync.
	return c.log.PositionAfter(min(c.knownCommit.index, c.visible))
}

// contradicts reports whether a leader's log that contains the position theirs has diverged from this node's log, which
// is committed up to the position committed. theirs.ChainHash is 0 if unknown.
func (c *Core) contradicts(theirs, committed storage.Position) bool {
	own, err := c.log.PositionAfter(theirs.Index)
	switch {
	case err == nil && own.Term == theirs.Term:
		return theirs.ChainHash != 0 && theirs.ChainHash != own.ChainHash
	case theirs.Index > committed.Index:
		return theirs.Term < committed.Term // terms never fall within a log
	case err != nil: // the entry was cleaned, or is damaged
		return theirs.Term > committed.Term
	}
	return true
}
