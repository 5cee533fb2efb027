package core

import (
	"cmp"
	"errors"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// A node that is the only one of its cluster leads without raft, because no agreement is needed: all entries in its log
// are committed. Entries and state have the same form as with raft, so the node can switch to raft when another node is
// added.

// errSolo is returned if a single server is asked to transfer its leadership or to remove a node.
var errSolo = errors.New("this is the only node of the cluster")

// solo is the state of a single server, which leads without raft because each durable entry is committed.
type solo struct {
	write *Write // collects entries until the next Ready; nil before the first
	// writeError is the error with which the log rejected entries, for example because the disk is full. It is cleared
	// when all writes that were in flight at that time have ended.
	writeError error
}

// isSingleServer reports whether this is the only node of its cluster, and no other node can have entries of the log.
// Such a node leads without raft.
func (c *Core) isSingleServer() bool {
	if c.state.phase < phaseActive {
		// The node belongs to no cluster yet, so its configuration decides.
		return len(c.cfg.Nodes) == 1 && !c.cfg.Join
	}
	neverShared := !c.saved.replicated && len(c.state.nodeList.nodes) == 1
	if planted.Bug("grown server stays solo") { // a deliberate bug, only in test builds
		neverShared = true
	}
	// A pending AddNode call means that a second node is about to join.
	return c.state.isOnlyVoter() && c.pendingAdd == nil && neverShared
}

// Solo reports whether this node is a single server, which leads without raft. Such a node sends no heartbeats, so the
// caller can afford to block on its writes. The result is already true while the server starts, before c.solo is set.
func (c *Core) Solo() bool { return c.solo != nil || c.rawNode == nil && c.isSingleServer() }

// willLead reports whether this node does not lead yet, but soon will, because it is the only voter. Appends then wait
// instead of failing. It is false if the log has lost committed entries, or another node is the fixed leader.
func (c *Core) willLead() bool {
	return !c.leads() && !c.lostCommitted && !c.otherIsFixedLeader() &&
		(c.isSingleServer() || c.state.phase == phaseActive && c.state.isOnlyVoter())
}

// leaveSolo switches a single server to raft, with itself as the only voter, so that other nodes can join. All writes
// must have finished.
func (c *Core) leaveSolo() {
	c.solo = nil
	// The entries up to c.visibleIndex were committed and applied without raft, which must not apply them again.
	c.state.commit, c.state.applied, c.appliedIndex = c.visibleIndex, c.visibleIndex, c.visibleIndex
	c.abandonProposals()
	c.saveState(c.startOrFail) // starts raft once the state is saved
}

// leadSolo makes a single server the leader of a new term, without raft, and serves the requests that were waiting.
// last is the end of the log.
func (c *Core) leadSolo(last storage.Position) {
	c.solo, c.tail.last, c.leader = &solo{}, last, c.state.self
	// Act as if the node had elected itself. With one voter, every entry in the log is committed.
	c.state.term, c.state.vote, c.state.commit, c.state.applied =
		c.state.term+1, uint64(c.state.self), last.Index, last.Index
	c.term, c.electedTick = c.state.term, c.ticks
	if !planted.Bug("read index before commit") { // always taken, except in tests that inject this bug
		c.makeVisible(last.Index)
	}
	c.saveState(nil)
	readIndexRequests := c.readIndexRequests.waiting
	c.readIndexRequests.waiting = nil
	for _, b := range readIndexRequests {
		c.ReadIndex(b)
	}
	c.proposeQueued()
}

// appendSolo appends an entry on a single server, bypassing raft. The entry joins the write that the next Ready
// returns.
func (c *Core) appendSolo(a *Append, data []byte) {
	if c.solo.write == nil {
		c.solo.write = &Write{}
	}
	s := unenvelope(data) // splits data into the entry's kind, checksums and body
	s.Index, s.Term = c.tail.last.Index+1, c.term
	p, err := c.tail.put(c.solo.write, s)
	if err != nil {
		c.fail(err)
		c.appends.complete(a, ErrStopped)
		return
	}
	c.awaitQuorum(a, &p) // does not block: it queues a until the entry can be acknowledged
}

// writtenSolo completes the appends of a finished write on a single server. If the write has failed, for example on a
// full disk, the writes behind it fail too, and new appends wait until the last of them has ended.
func (c *Core) writtenSolo(w *Write, err error) {
	_, end := w.IndexRange()
	if err == nil {
		c.makeVisible(end)
		// Complete only the appends that readers can see. makeVisible can fall short of end only if the next write is
		// already on the disk. The call for that write then completes the rest.
		end = min(end, c.visibleIndex)
	} else {
		err = cmp.Or(c.solo.writeError, err)
		c.solo.writeError = err
	}
	n, pending := 0, c.appends.awaitingQuorum
	for ; n < len(pending) && pending[n].Index <= end; n++ {
		if err == nil {
			pending[n].Copies = 1
		}
		c.appends.complete(pending[n], err)
	}
	c.appends.awaitingQuorum = slices.Delete(pending, 0, n)
	if c.solo.writeError != nil && len(c.tail.pendingWrites) == 0 && c.solo.write == nil {
		// The last failed write has ended. Roll the in-memory state back to what is on the disk, and continue.
		c.solo.writeError = nil
		c.tail.reset(c.log.LastPosition())
		c.catalog.Truncate(c.tail.last.Index + 1)
		c.abandonProposals()
		c.proposeQueued()
	}
}
