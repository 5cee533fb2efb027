package core

import (
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"
)

// leaderTransfer is what a leader remembers in order to hand its leadership over.
type leaderTransfer struct {
	to        PeerID // 0: no transfer is in progress
	startedAt uint64 // tick

	// followerIndex is an entry that a follower had on its disk at the tick followerIndexAt: see diskLags.
	followerIndex, followerIndexAt uint64
}

// successor returns the voter with the most entries among those in sync, without this node; 0 if only this node is in
// sync.
func (c *Core) successor() (best PeerID) {
	most := uint64(0)
	inSync := c.inSync()
	c.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if p := PeerID(id); p != c.st.self && slices.Contains(inSync, p) && pr.Match > most {
			best, most = p, pr.Match
		}
	})
	return best
}

// Transfer asks raft to transfer leadership to node n. If n is 0, it selects the voter with the most entries among
// those in sync. It returns the number of the node. The transfer may still fail after that. Only the leader can do
// this.
func (c *Core) Transfer(n NodeID) (NodeID, error) {
	defer c.guard()
	if c.err != nil || !c.leads() {
		return 0, ErrNotLeader
	}
	if c.solo != nil {
		return 0, errSolo
	}
	to := PeerID(0)
	if n == 0 {
		to = c.successor()
	}
	for _, id := range c.conf().GetVoters() {
		if p := PeerID(id); p.Node() == n {
			to = p
		}
	}
	if to == 0 || c.static() {
		reason := fmt.Sprintf("node %d is not a voter", n)
		if n == 0 {
			reason = "no other voter is in sync"
		}
		return 0, fmt.Errorf("transfer leadership: %s, or elections are static", reason)
	}
	c.startTransfer(to)
	return to.Node(), nil
}

// startTransfer begins a transfer of leadership. raft refuses appends until the transfer ends.
func (c *Core) startTransfer(to PeerID) {
	if to == c.transfer.to {
		return
	}
	c.transfer.to = to
	c.transfer.startedAt = c.ticks
	c.rn.TransferLeader(uint64(to))
}

// continueTransfer renews a transfer that raft has given up after one election timeout, if the successor is only slow.
// If the leader accepted another append while the successor saves its vote, the successor would depose it and then lose
// the election.
func (c *Core) continueTransfer() {
	t := &c.transfer
	if t.to == 0 || c.rn.BasicStatus().LeadTransferee != 0 {
		return
	}
	hasResponded := c.membership.peer(t.to).heardAt > t.startedAt+1
	inTime := c.ticks-t.startedAt < c.slowStepTicks()
	if hasResponded && inTime && slices.Contains(c.inSync(), t.to) {
		c.rn.TransferLeader(uint64(t.to))
		return
	}
	t.to = 0
}

// transferIfStalled transfers leadership if another node would do better, because this node's disk is stuck, or because
// damage keeps this node from reading the catalog.
func (c *Core) transferIfStalled() {
	diskLags := c.diskLags()
	cannotStart := !c.settled() && !c.justElected()
	if c.static() || !diskLags && !cannotStart {
		return
	}
	if to := c.successor(); to != 0 {
		c.startTransfer(to)
	}
}

// maxDiskLag is the number of election timeouts by which a leader's disk may be behind that of a follower.
const maxDiskLag = 2

// diskLags reports whether this leader's disk is still missing an entry that a follower had maxDiskLag ago. The
// duration of a write alone says nothing, because all disks may be equally slow. It must be called at each tick.
func (c *Core) diskLags() bool {
	var own, furthest uint64
	c.rn.WithProgress(func(id uint64, typ raft.ProgressType, pr tracker.Progress) {
		if PeerID(id) == c.st.self {
			own = pr.Match
		} else if typ == raft.ProgressTypePeer {
			furthest = max(furthest, pr.Match)
		}
	})
	t := &c.transfer
	if own >= t.followerIndex {
		t.followerIndex = furthest
		t.followerIndexAt = c.ticks
	}
	return c.ticks-t.followerIndexAt >= uint64(maxDiskLag*c.cfg.ElectionTicks)
}
