package core

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"
)

// In a transfer of leadership, raft tells the successor to start an election (MsgTimeoutNow) as soon as that node has
// all entries. From then on, the followers no longer tell the old leader what they have stored. It learns only that its
// entries are committed, which does not always prove that a quorum has them: see minCopies. With four voters, for
// example, the successor might still count the three voters of the previous membership, and commit with two copies.
//
// So the leader holds that message back until it knows of enough copies. raft accepts no appends during a transfer, so
// the wait is as long as one disk write.

// releaseSuccessor tells the successor to start its election, unless that would fail a pending append.
func (c *Core) releaseSuccessor() {
	m := c.appends.heldTimeoutNow
	if m == nil {
		return
	}
	if c.rawNode.BasicStatus().LeadTransferee != m.GetTo() {
		c.appends.heldTimeoutNow = nil // the transfer has ended; if it is renewed, raft sends another message
		return
	}
	c.appends.noteKnownCopies(c.rawNode, c.conf().GetVoters(), c.quorum())
	wouldFail := func(a *Append) bool { return a.kind != appendInternal && a.minCopies < c.quorum() }
	// A follower may never store the entries. Leave half of the transfer's time for the election.
	mayWait := c.ticks-c.leaderTransfer.startTick < c.slowStepTicks()/2
	if mayWait && slices.ContainsFunc(c.appends.awaitingQuorum, wouldFail) {
		return
	}
	c.appends.heldTimeoutNow = nil
	c.send(m)
}

// noteKnownCopies records which pending appends are known to be on a quorum of the voters, when node is about to stop
// leading. The leader counts itself, because it completes an append only when its own copy is durable. So a stuck disk
// does not delay its transfer.
func (s *appends) noteKnownCopies(node *raft.RawNode, voters []uint64, quorum int) {
	self := node.BasicStatus().ID
	for _, a := range s.awaitingQuorum {
		copies := 0
		node.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			hasEntry := pr.Match >= a.Index || id == self
			if hasEntry && slices.Contains(voters, id) {
				copies++
			}
		})
		if copies >= quorum {
			a.minCopies = max(a.minCopies, quorum)
		}
	}
}
