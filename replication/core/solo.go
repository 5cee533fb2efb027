package core

import (
	"cmp"
	"errors"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// A node that is the only one of its cluster leads without raft, because no agreement is needed: all entries in its log
// are committed. Entries and state have the same form as with raft, so the node can switch to raft when another node is
// added.

// errSingleServer is returned if a single server is asked to transfer its leadership or to remove a node.
var errSingleServer = errors.New("this is the only node of the cluster")

// singleServer is the state of a single server, which leads without raft because each durable entry is committed.
type singleServer struct {
	write *Write // collects entries until the next Ready; nil before the first
	// writeError is the error with which the log rejected entries, for example because the disk is full. It is cleared
	// when all writes that were in flight at that time have ended.
	writeError error
}

// isSingleServer reports whether this is the only node of its cluster, and no other node can have entries of the log.
// Such a node leads without raft.
func (c *Core) isSingleServer() bool {
	if !c.state.inCluster() {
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
// caller can afford to block on its writes. The result is already true while the server starts.
func (c *Core) Solo() bool { return c.singleServer != nil || c.rawNode == nil && c.isSingleServer() }

// willLead reports whether this node does not lead yet, but soon will, because it is the only voter. Appends then wait
// instead of failing. It is false if the log has lost committed entries.
func (c *Core) willLead() bool {
	if c.leads() || c.lostCommitted {
		return false
	}
	return c.isSingleServer() || c.state.phase == phaseActive && c.state.isOnlyVoter()
}

// switchToRaft switches a single server to raft, with itself as the only voter, so that other nodes can join. All
// writes must have finished.
func (c *Core) switchToRaft() {
	c.singleServer = nil
	// The entries up to c.visibleIndex were committed and applied without raft, which must not apply them again.
	c.state.commit, c.state.applied, c.appliedIndex = c.visibleIndex, c.visibleIndex, c.visibleIndex
	c.abandonProposals()
	c.saveState(c.startOrFail) // starts raft once the state is saved
}

// leadAsSingleServer makes a single server the leader of a new term, without raft, and serves the requests that were
// waiting. last is the end of the log.
func (c *Core) leadAsSingleServer(last storage.Position) {
	c.singleServer = &singleServer{}
	c.tail.last = last
	// Act as if the node had elected itself.
	c.state.term++
	c.state.vote = uint64(c.state.self)
	c.term = c.state.term
	c.leader = c.state.self
	c.electedTick = c.ticks
	// With one voter, every entry in the log is committed.
	c.state.commit, c.state.applied = last.Index, last.Index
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

// appendWithoutRaft appends an entry on a single server, bypassing raft. The entry joins the write that the next Ready
// returns.
func (c *Core) appendWithoutRaft(a *Append, data []byte) {
	if c.singleServer.write == nil {
		c.singleServer.write = &Write{}
	}
	s := unenvelope(data) // splits data into the entry's kind, checksums and body
	s.Index, s.Term = c.tail.last.Index+1, c.term
	p, err := c.tail.put(c.singleServer.write, s)
	if err != nil {
		c.fail(err)
		c.appends.complete(a, ErrStopped)
		return
	}
	c.awaitQuorum(a, &p) // does not block: it queues a until the entry can be acknowledged
}

// completeSingleServerWrite completes the appends of a finished write on a single server. If the write has failed, for
// example on a full disk, the writes behind it fail too, and new appends wait until the last of them has ended.
func (c *Core) completeSingleServerWrite(w *Write, err error) {
	_, end := w.IndexRange()
	if err == nil {
		c.makeVisible(end)
		// Complete only the appends that readers can see. makeVisible can fall short of end only if the next write is
		// already on the disk. The call for that write then completes the rest.
		end = min(end, c.visibleIndex)
	} else {
		err = cmp.Or(c.singleServer.writeError, err)
		c.singleServer.writeError = err
	}
	c.appends.completeUnreplicated(end, err)
	allWritesEnded := len(c.tail.pendingWrites) == 0 && c.singleServer.write == nil
	if c.singleServer.writeError != nil && allWritesEnded {
		// Roll the in-memory state back to what is on the disk, and continue.
		c.singleServer.writeError = nil
		c.tail.reset(c.log.LastPosition())
		c.catalog.Truncate(c.tail.last.Index + 1)
		c.abandonProposals()
		c.proposeQueued()
	}
}
