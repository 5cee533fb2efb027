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
	if !c.leaderless() || c.ticks%uint64(c.cfg.ElectionTicks) != 0 || len(c.raft.confs) == 0 {
		return
	}
	lastChange := c.raft.confs[len(c.raft.confs)-1].index
	// If the entry was cleaned, the beginning of the log stands in for it, because only committed entries are cleaned.
	committed, err := c.log.PositionAfter(max(lastChange, c.log.CleanedEnd().Index))
	if err != nil {
		return // the next announcement tries again
	}
	// Name a term by which the entry was surely committed. After a crash, c.term alone may be too low.
	term := max(c.term, c.knownCommit.learnedIn)
	for _, n := range c.others() {
		c.post(&Message{Kind: KindCommitted, To: n, Committed: committed, Term: term})
	}
}

// learnCommit advances the commit index to the entry that another node has announced, if this node has the same entry.
// raft has no call for that, so the node saves the new commit index and restarts raft.
func (c *Core) learnCommit(m *Message) {
	c.processReady() // use the latest term and commit index
	if c.err != nil || c.rawNode == nil || !c.leaderless() || m.Committed.Index <= max(c.state.commit, c.applied) {
		return
	}
	if len(c.tail.writes) > 0 {
		return // an unfinished write may replace the entry; the announcement will be repeated
	}
	if own, err := c.log.PositionAfter(m.Committed.Index); err != nil || own != m.Committed {
		return
	}
	// A leader of an earlier term than the sender's need not have the entry, so this node must no longer follow one.
	if m.Term > c.state.term {
		c.state.term, c.state.vote = m.Term, 0
	}
	planted.Rare("election: learns a commit without a leader")
	c.state.commit = m.Committed.Index
	c.completeAll(ErrQuorumFailed)
	c.role, c.rawNode, c.leader = raft.StateFollower, nil, 0
	c.saveState(c.startOrFail)
}
