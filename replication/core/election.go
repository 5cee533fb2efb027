package core

import (
	"slices"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/planted"
)

// raft assumes that an election takes much less than an election timeout. With syncs and round trips of 200 ms, it
// takes longer, because the candidate and then the voters each need two syncs to save a vote. The rules in this file
// keep a node from interrupting an election that is making progress. They only delay campaigns, so raft's safety does
// not depend on them. docs/internals/timers.md has the durations.

// maxElectionBackoff is the largest factor by which failed elections prolong the election timeout.
const maxElectionBackoff = 4

// election is what a node remembers in order to decide when it campaigns.
type election struct {
	lastTermWithLeader uint64 // the last term in which this node knew a leader, or the term in which it started
	yieldedTerm        uint64 // the last term for which this node has granted a pre-vote
	yieldUntilTick     uint64 // tick until which it waits for that candidate instead of campaigning
}

// tickRaft advances raft's clock, unless an election needs more time.
func (c *Core) tickRaft() {
	if c.leader != 0 {
		c.election.lastTermWithLeader = c.term
	}
	switch {
	case c.opensFirstElection(): // the cluster is new, and this node is configured as its first leader
		_ = c.rawNode.Campaign()
	case !c.awaitsElection(): // no tick while, for example, this node's vote is still being written to disk
		c.rawNode.Tick()
	}
}

// opensFirstElection reports whether this node should campaign now, because the cluster is new and this node is
// configured as its first leader. It stays true until the node wins a pre-vote, which raises its term. The node thus
// tries at every tick, and reaches the others as soon as they are up, before their own election timeouts expire.
func (c *Core) opensFirstElection() bool {
	first := initialPosition(c.state.cluster) // the index and term with which the cluster's log starts
	isNew := c.state.phase == phaseActive && c.tail.last.Term == first.Term &&
		c.rawNode.BasicStatus().GetTerm() == first.Term
	if planted.Bug("first election cancelled") { // a deliberate bug, only in test builds
		isNew = c.state.phase == phaseActive && c.tail.last.Term == first.Term && c.leader == 0
	}
	return isNew && c.cfg.Self == c.cfg.Preferred
}

// awaitsElection reports whether raft's election timer must skip this tick, to give an election in progress more time.
func (c *Core) awaitsElection() bool {
	if c.role == raft.StateLeader {
		return false
	}
	// This node has recently granted a pre-vote for yieldedTerm, and that term has not begun yet.
	if c.term < c.election.yieldedTerm && c.ticks < c.election.yieldUntilTick {
		return true // the candidate that got this node's pre-vote may still be saving its own vote
	}
	if c.leader != 0 {
		return false
	}
	// The node sends its vote, or its request for votes, only after saving it. Do not count the time for that write.
	if slices.ContainsFunc(c.tail.pendingWrites, func(w *Write) bool { return w.savesVote }) {
		return true
	}
	// Back off: in the n-th election since the last known leader, count only every n-th tick. That makes the timeout n
	// times as long, and spreads the candidates further apart.
	elections := c.term - c.election.lastTermWithLeader
	return elections > 1 && c.ticks%min(elections, maxElectionBackoff) != 0
}

// yieldToCandidate delays this node's own campaign if the outgoing message m grants a pre-vote. The candidate must save
// its vote before it asks again, and a second candidate in that time would split the votes. A node yields only once for
// each term, so that a candidate that cannot receive messages does not prevent all elections.
func (c *Core) yieldToCandidate(m *pb.Message) {
	grants := m.GetType() == pb.MsgPreVoteResp && !m.GetReject()
	if grants && m.GetTerm() > c.election.yieldedTerm {
		c.election.yieldedTerm = m.GetTerm()
		c.election.yieldUntilTick = c.ticks + uint64(c.cfg.ElectionTicks)
	}
}
