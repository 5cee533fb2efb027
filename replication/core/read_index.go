package core

import (
	"encoding/binary"
	"errors"
	"slices"

	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/planted"
)

// ErrNoLeader reports that no leader responded to a read index request in time.
var ErrNoLeader = errors.New("no leader responded in time")

// ReadIndex is a request for an up-to-date end offset of the log, as needed for a linearizable read. All records that
// were acknowledged to any client before the request are below that offset, and readable on this node.
type ReadIndex struct {
	// Tag is for the caller. The core does not use it.
	Tag any

	// EndOffset is the end offset, unless Err is set. Both are valid when the request is in [Output.ReadIndexRequests].
	EndOffset uint64
	Err       error

	id          [24]byte // matches raft's response to this request
	commitIndex uint64   // the leader's commit index; 0: raft has not responded yet
	minIndex    uint64   // the request also waits until this entry is visible
	startTick   uint64   // tick at which the core received the request
	requestTick uint64   // tick of the last request to raft
	term        uint64   // of that request; 0: none
	tooEarly    bool     // the leader may have ignored that request, because it had not committed an entry yet
}

// answered reports whether the leader has responded to the request with its commit index.
func (r *ReadIndex) answered() bool { return r.commitIndex > 0 }

// maxReadIndexRequests limits the number of pending read index requests. Further ones fail with ErrOverloaded.
const maxReadIndexRequests = 10_000

// readIndexRequests tracks each read index request from its arrival until its result is handed out.
type readIndexRequests struct {
	waiting  []*ReadIndex
	refusals []*ReadIndex // completed requests with which the core checked that it leads, before refusing an append
	done     []*ReadIndex // other completed requests, for Ready
	sequence uint64       // number of requests to raft
}

// complete queues a finished read index request for whoever made it. Usually that is the core's caller. But the core
// also makes such a request before it refuses an invalid append, because a deposed leader could be judging by stale
// metadata. That request has a *refusal as its Tag.
func (s *readIndexRequests) complete(req *ReadIndex) {
	if _, own := req.Tag.(*refusal); own {
		s.refusals = append(s.refusals, req)
		return
	}
	s.done = append(s.done, req)
}

// completeIf completes the waiting requests for which selected returns true, with this end offset or this error.
func (s *readIndexRequests) completeIf(selected func(*ReadIndex) bool, end uint64, err error) {
	s.waiting = slices.DeleteFunc(s.waiting, func(req *ReadIndex) bool {
		if !selected(req) {
			return false
		}
		req.EndOffset, req.Err = end, err
		s.complete(req)
		return true
	})
}

// completeAll fails all waiting read index requests with err.
func (s *readIndexRequests) completeAll(err error) {
	s.completeIf(func(*ReadIndex) bool { return true }, 0, err)
}

// setIndex records the commit index that raft has returned for one of the waiting requests.
func (s *readIndexRequests) setIndex(r raft.ReadState) {
	for _, req := range s.waiting {
		if string(req.id[:]) == string(r.RequestCtx) {
			req.commitIndex = r.Index
		}
	}
}

// completeVisible completes the requests that this node has caught up with. visible is the index of the last entry that
// readers see, and end is the offset after its records.
func (s *readIndexRequests) completeVisible(visible, end uint64) {
	caughtUp := func(req *ReadIndex) bool { return req.answered() && max(req.commitIndex, req.minIndex) <= visible }
	s.completeIf(caughtUp, end, nil)
}

// ReadIndex starts a request for an up-to-date end offset. When it is complete, [Core.Ready] returns it in
// [Output.ReadIndexRequests].
func (c *Core) ReadIndex(req *ReadIndex) {
	defer c.recoverPanic()
	switch {
	case c.err != nil || c.closing:
		req.Err = ErrStopped
	case len(c.readIndexRequests.waiting) >= maxReadIndexRequests:
		req.Err = ErrOverloaded
	case c.BasicStatus().Role == RoleRemoved:
		req.Err = ErrNoLeader
	}
	if req.Err != nil || c.singleServer != nil { // without raft, readers see all acknowledged records
		req.EndOffset = c.log.EndOffset()
		c.readIndexRequests.complete(req)
		return
	}
	req.startTick = c.ticks
	// The id must be unique in the cluster, because the leader finds requests by their ids. A repeated request keeps
	// its id, so that a slow response to the first one still counts.
	c.readIndexRequests.sequence++
	binary.LittleEndian.PutUint64(req.id[:], uint64(c.state.self))
	binary.LittleEndian.PutUint64(req.id[8:], c.nonce)
	binary.LittleEndian.PutUint64(req.id[16:], c.readIndexRequests.sequence)
	c.readIndexRequests.waiting = append(c.readIndexRequests.waiting, req)
	c.requestReadIndex(req)
}

// Drain is like [Core.ReadIndex], but also waits until all entries that this leader has proposed are committed. If the
// node then still leads in the same term, each append that failed before the call, for example with a timeout, either
// is visible to readers or never will be.
func (c *Core) Drain(req *ReadIndex) {
	c.processReady() // so that the tail has all proposed entries
	req.minIndex = c.tail.last.Index
	c.ReadIndex(req)
}

// requestReadIndex asks raft for the commit index of the current leader. The request or its response may get lost.
func (c *Core) requestReadIndex(req *ReadIndex) {
	if c.rawNode == nil || !c.mayServeReadIndex() || c.leader == 0 { // without a leader, raft would drop the request
		return // the next tick asks again
	}
	req.requestTick = c.ticks
	req.term = c.term
	req.tooEarly = !c.seesCommitOfTerm()
	c.rawNode.ReadIndex(req.id[:])
}

// mayServeReadIndex reports whether raft may process a ReadIndex request. A leader must have committed an entry of its
// term first, because its commit index may be out of date before that. raft does not check this if there is only one
// voter.
func (c *Core) mayServeReadIndex() bool {
	c.processReady()
	if c.err != nil || c.rawNode == nil {
		return false
	}
	if planted.Bug("read index before commit") { // a deliberate bug, only in test builds
		return true
	}
	return c.role != raft.StateLeader || c.seesCommitOfTerm()
}

// seesCommitOfTerm reports whether the last committed entry on this node is from the current term.
func (c *Core) seesCommitOfTerm() bool {
	p, err := c.tail.positionAfter(c.visibleIndex)
	return err == nil && p.Term == c.term
}

// refusal is an append that has failed validation, for example because its topic does not exist. A deposed leader could
// be wrong about that, so the error is held back until a read index request has confirmed that this node still leads.
// The refusal is stored in that request's Tag.
type refusal struct {
	append *Append
	err    error // nil if the append's batches or changes have their own errors
	// Some batches of the append may be retries of batches that are already in the log. duplicateIndex is the index of
	// the last entry with such an original, or 0. The response also waits until that entry is acknowledged.
	duplicateIndex uint64
}

// refuse fails an append that is invalid according to the catalog, for example because its topic does not exist. The
// catalog could be wrong: a deposed leader does not know what its successor has appended, and uncommitted entries may
// still be lost. So the error is held back until this node has confirmed that it leads, and its entries are committed.
func (c *Core) refuse(r refusal) {
	if c.singleServer != nil {
		// A single server cannot be deposed, so it responds at once.
		c.confirmRefusal(&r)
		return
	}
	// Drain waits for both conditions. When it has finished, completeRefused finds r in Tag, and delivers the error.
	c.Drain(&ReadIndex{Tag: &r})
}

// completeRefused delivers the errors of refused appends. A deposed leader could refuse an append because of stale
// metadata, so each refusal first waits for a read index request, which confirms that this node still leads. If that
// request has failed, the append gets ErrNotLeader instead of its own error.
func (c *Core) completeRefused() {
	for _, req := range c.readIndexRequests.refusals {
		r := req.Tag.(*refusal)
		if req.Err != nil {
			c.appends.reject(r.append, c.leader, ErrNotLeader)
		} else {
			c.confirmRefusal(r)
		}
	}
	c.readIndexRequests.refusals = nil
}

// confirmRefusal responds to an append that the leader has not written to the log. Some of its batches may be a
// producer's retries of batches that the log already has. These count as successful, so the response must wait until a
// quorum has the original batches.
func (c *Core) confirmRefusal(r *refusal) {
	hasRetries := r.duplicateIndex != 0
	switch {
	case !hasRetries:
		c.appends.complete(r.append, r.err)
	case c.err != nil || !c.leads():
		c.appends.reject(r.append, c.leader, ErrNotLeader)
	default:
		c.awaitDuplicate(r.append, r.duplicateIndex)
		c.acknowledge() // a quorum may have that entry already
	}
}

// tickReadIndexRequests fails the read index requests that have timed out, and repeats those that have had no response.
func (c *Core) tickReadIndexRequests() {
	late := func(req *ReadIndex) bool { return c.ticks-req.startTick >= uint64(c.cfg.TimeoutTicks) }
	c.readIndexRequests.completeIf(late, 0, ErrNoLeader)
	if len(c.readIndexRequests.waiting) == 0 || c.rawNode == nil {
		return
	}
	leaderHasCommitted := c.seesCommitOfTerm()
	for _, req := range slices.Clone(c.readIndexRequests.waiting) { // raft may respond at once, and change the slice
		mayBeLost := req.term != c.term || c.ticks-req.requestTick >= uint64(c.cfg.ElectionTicks)
		mayBeServedNow := req.tooEarly && leaderHasCommitted
		if !req.answered() && (mayBeLost || mayBeServedNow) {
			c.requestReadIndex(req)
		}
	}
}
