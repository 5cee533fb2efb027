package core

import (
	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/planted"
)

// raft uses a new membership only when it knows that the change is committed, and it learns that only from a leader. A
// node that has missed the commit, or forgotten it in a crash, may thus wait for the votes of nodes that no longer
// exist. If it has the longest log, it also refuses to vote for the others. So nodes without a leader tell each other
// which change is committed. See "Elections after a change of membership" in docs/internals/replication.md.

// announceCommit tells the other nodes that the last change of membership is committed. A node that has missed this
// would use the old voters, and could block elections. The announcement is sent once per election timeout, and only
// while there is no leader.
func (c *Core) announceCommit() {
	if !c.leaderless() || c.ticks%uint64(c.cfg.ElectionTicks) != 0 || len(c.raftLog.confs) == 0 {
		return
	}
	lastChange := c.raftLog.confs[len(c.raftLog.confs)-1].index
	// If the cleaner has already processed that entry, announce the last cleaned entry instead. It is committed too.
	committed, err := c.log.PositionAfter(max(lastChange, c.log.CleanedEnd().Index))
	if err != nil {
		return // the next announcement tries again
	}
	// The receiver must stop following leaders from before the commit, so send a term by which it had happened. A crash
	// can set c.term back, so also use the separately saved term in which this node last learned of a commit.
	term := max(c.term, c.knownCommit.learnedInTerm)
	for _, n := range c.others() {
		c.post(&Message{Kind: KindCommitted, To: n, Committed: committed, Term: term})
	}
}

// learnCommit handles a message in which another node, while there is no leader, announces that an entry is committed.
// If this node has the same entry, it advances its commit index to it. raft has no call for that, so the node saves the
// new commit index and restarts raft.
func (c *Core) learnCommit(m *Message) {
	c.processReady() // use the latest term and commit index
	alreadyKnown := m.Committed.Index <= max(c.state.commit, c.appliedIndex)
	if c.err != nil || c.rawNode == nil || !c.leaderless() || alreadyKnown {
		return
	}
	if len(c.tail.pendingWrites) > 0 {
		return // an unfinished write may replace the entry; the announcement will be repeated
	}
	if own, err := c.log.PositionAfter(m.Committed.Index); err != nil || own != m.Committed {
		return
	}
	// Adopt the sender's term. Otherwise this node might follow a leader of an older term, which may lack the entry.
	if m.Term > c.state.term {
		c.state.term, c.state.vote = m.Term, raft.None
	}
	planted.Rare("election: learns a commit without a leader")
	c.state.commit = m.Committed.Index
	c.completeAll(ErrQuorumFailed)
	c.resetToFollower()
	c.saveState(c.startOrFail)
}
