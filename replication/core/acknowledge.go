package core

import (
	"cmp"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"
)

// awaitQuorum adds an append to the list of those that wait for their acknowledgement, which is sorted by index. p is
// the append's entry in the leader's log.
func (c *Core) awaitQuorum(a *Append, p *tailEntry) {
	a.Term, a.Index = p.term, p.index
	if a.kind == appendChanges {
		// The next change of topics waits until this entry is applied.
		c.topicChanges.index = p.index
	}
	switch {
	case c.singleServer == nil:
		// The node is part of a cluster. If it is deposed, followers stop telling it whether they have the entry. So
		// note now how many copies a commit guarantees, to compare that with the configured quorum later.
		a.minCopies = c.minCopies(p.index)
	case a.Index <= c.visibleIndex: // on a single server, a retry whose original entry is already committed
		a.Copies = 1
		c.appends.complete(a, nil)
		return
	}
	byIndex := func(a *Append, i uint64) int { return cmp.Compare(a.Index, i) }
	at, _ := slices.BinarySearchFunc(c.appends.awaitingQuorum, a.Index+1, byIndex)
	c.appends.awaitingQuorum = slices.Insert(c.appends.awaitingQuorum, at, a)
}

// minCopies returns a lower bound for the number of voters that have the entry at index on disk once it is committed.
// Raft commits with a majority, but Config.Quorum may require more copies before an append is acknowledged. A deposed
// leader compares this bound with Config.Quorum, because the followers no longer tell it what they have.
func (c *Core) minCopies(index uint64) int {
	lastConfChange := c.raftLog.confs[len(c.raftLog.confs)-1].index
	if c.confChangePending() || index <= lastConfChange {
		return 1 // the membership changes, so it is unknown which voters commit the entry
	}
	// A commit needs a majority of the current voters, or of the former ones if the committing leader has not applied
	// the last change of membership yet.
	voters := min(len(c.conf().GetVoters()), c.membership.formerVoterCount)
	return voters/2 + 1
}

// acknowledge completes the pending appends whose entries are committed, durable on this node (up to c.visibleIndex),
// and durable on a quorum of the voters.
//
// raft's Progress.Match says what is durable on a follower, because a follower responds only after its write has
// finished. A follower that has lost its data returns with a new raft id, so its old Match is not counted for it.
func (c *Core) acknowledge() {
	if len(c.appends.awaitingQuorum) == 0 || c.role != raft.StateLeader {
		return
	}
	matches := c.voterMatchIndexes()
	if quorum := c.quorum(); len(matches) >= quorum {
		// matches is sorted in descending order, so a quorum has all entries up to matches[quorum-1].
		c.appends.acknowledge(min(c.visibleIndex, matches[quorum-1]), matches)
	}
}

// voterMatchIndexes returns, for each voter, the index up to which its durable log equals the leader's. The largest
// comes first.
func (c *Core) voterMatchIndexes() (matches []uint64) {
	voters := c.conf().GetVoters()
	c.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if slices.Contains(voters, id) {
			matches = append(matches, pr.Match)
		}
	})
	slices.SortFunc(matches, func(a, b uint64) int { return cmp.Compare(b, a) })
	return matches
}
