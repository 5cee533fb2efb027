package core

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"
)

// leaderTransfer is what a leader remembers in order to hand its leadership over.
type leaderTransfer struct {
	to        PeerID // 0: no transfer is in progress
	startTick uint64

	// A follower had the entry sampledIndex on its disk at the tick sampleTick. If the leader's own disk takes
	// much longer to write that entry, the leader hands over.
	sampledIndex, sampleTick uint64
}

// successorAmong returns the best of the in-sync voters to transfer the leadership to: the follower with the most
// entries, or 0 if there is no follower among them.
func (c *Core) successorAmong(inSync []PeerID) (best PeerID) {
	most := uint64(0)
	c.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if p := PeerID(id); p != c.state.self && slices.Contains(inSync, p) && pr.Match > most {
			best, most = p, pr.Match
		}
	})
	return best
}

// Transfer asks raft to transfer this node's leadership to node n or, if n is 0, to the in-sync voter with the most
// entries. It returns the chosen node without waiting, so the transfer may still fail.
func (c *Core) Transfer(n NodeID) (NodeID, error) {
	defer c.recoverPanic()
	if c.err != nil || !c.leads() {
		return 0, ErrNotLeader
	}
	if c.singleServer != nil {
		return 0, errSingleServer
	}
	to := PeerID(0)
	if n == 0 {
		to = c.successorAmong(c.inSync())
	}
	for _, id := range c.conf().GetVoters() {
		if p := PeerID(id); p.Node() == n {
			to = p
		}
	}
	if to == 0 && n == 0 {
		return 0, errors.New("transfer leadership: no other voter is in sync")
	}
	if to == 0 {
		return 0, fmt.Errorf("transfer leadership: node %d is not a voter", n)
	}
	c.startLeaderTransfer(to)
	return to.Node(), nil
}

// startLeaderTransfer begins a transfer of leadership. raft refuses appends until the transfer ends.
func (c *Core) startLeaderTransfer(to PeerID) {
	if to == c.leaderTransfer.to {
		return
	}
	c.leaderTransfer.to = to
	c.leaderTransfer.startTick = c.ticks
	c.rawNode.TransferLeader(uint64(to))
}

// renewLeaderTransfer gives a slow successor more time to take over the leadership. raft gives up a transfer after one
// election timeout, and accepts appends again. A successor that is still saving its vote would miss these appends, so
// it would depose this leader and then lose the election. The transfer is therefore renewed for a few more timeouts.
func (c *Core) renewLeaderTransfer() {
	transfer := &c.leaderTransfer
	if transfer.to == 0 || c.rawNode.BasicStatus().LeadTransferee != 0 {
		return
	}
	successor := c.membership.peer(transfer.to)
	hasResponded := successor.wasHeard() && successor.lastMessageTick() > transfer.startTick
	inTime := c.ticks-transfer.startTick < c.slowStepTicks()
	if hasResponded && inTime && slices.Contains(c.inSync(), transfer.to) {
		c.rawNode.TransferLeader(uint64(transfer.to))
		return
	}
	transfer.to = 0
}

// transferIfStalled transfers leadership if another node would do better, because this node's disk is stuck, or because
// damage keeps this node from reading the catalog.
func (c *Core) transferIfStalled() {
	diskLags := c.diskLags()
	// A new leader needs a moment to bring its catalog (the cluster's metadata) up to date. Taking longer means
	// trouble.
	cannotStart := !c.catalogIsCurrent() && !c.justElected()
	if !diskLags && !cannotStart {
		return
	}
	if to := c.successorAmong(c.inSync()); to != 0 {
		c.startLeaderTransfer(to)
	}
}

// maxDiskLagTimeouts is the number of election timeouts by which a leader's disk may be behind that of a follower.
const maxDiskLagTimeouts = 2

// diskLags reports whether this leader's disk is stuck: it has still not written an entry that a follower had written
// maxDiskLagTimeouts election timeouts ago. The duration of a write alone says nothing, because all disks may be
// equally slow. diskLags must be called at each tick.
func (c *Core) diskLags() bool {
	var own, furthest uint64
	c.rawNode.WithProgress(func(id uint64, typ raft.ProgressType, pr tracker.Progress) {
		if PeerID(id) == c.state.self {
			own = pr.Match
		} else if typ == raft.ProgressTypePeer {
			furthest = max(furthest, pr.Match)
		}
	})
	transfer := &c.leaderTransfer
	if own >= transfer.sampledIndex {
		// The leader has reached the previous sample, so take a new one and restart the timer.
		transfer.sampledIndex = furthest
		transfer.sampleTick = c.ticks
	}
	return c.ticks-transfer.sampleTick >= uint64(maxDiskLagTimeouts*c.cfg.ElectionTicks)
}
