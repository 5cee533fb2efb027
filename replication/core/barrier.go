package core

import (
	"encoding/binary"
	"errors"
	"slices"

	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/planted"
)

// ErrNoLeader reports that no leader answered a barrier in time.
var ErrNoLeader = errors.New("no leader answered in time")

// ReadIndex is a request for an up-to-date end offset. All records that were acknowledged to any client before the
// request are below it.
type ReadIndex struct {
	// Tag is for the caller. The core does not use it.
	Tag any

	// End is the end offset, unless Err is set. Both are valid when the barrier is in [Output.ReadIndexRequests].
	End uint64
	Err error

	id    [24]byte
	index uint64 // 0: raft has not answered yet
	after uint64 // the barrier also waits until this entry is visible
	since uint64
	asked uint64 // tick of the last request to raft
	term  uint64 // of that request; 0: none
}

// maxReadIndexRequests bounds the number of pending barriers.
const maxReadIndexRequests = 10_000

// readIndexRequests holds the barriers that are not complete.
type readIndexRequests struct {
	waiting  []*ReadIndex
	refusals []*ReadIndex // complete barriers of the core itself: see refusal
	done     []*ReadIndex // other complete barriers, for Ready
	sequence uint64       // number of requests to raft
}

// complete completes a barrier.
func (s *readIndexRequests) complete(b *ReadIndex) {
	if _, own := b.Tag.(*refusal); own {
		s.refusals = append(s.refusals, b)
		return
	}
	s.done = append(s.done, b)
}

// completeIf completes the selected barriers, with this end offset or this error.
func (s *readIndexRequests) completeIf(selected func(*ReadIndex) bool, end uint64, err error) {
	s.waiting = slices.DeleteFunc(s.waiting, func(b *ReadIndex) bool {
		if !selected(b) {
			return false
		}
		b.End, b.Err = end, err
		s.complete(b)
		return true
	})
}

// completeAll completes all barriers with an error.
func (s *readIndexRequests) completeAll(err error) {
	s.completeIf(func(*ReadIndex) bool { return true }, 0, err)
}

// setIndex records raft's answer to a request.
func (s *readIndexRequests) setIndex(r raft.ReadState) {
	for _, b := range s.waiting {
		if string(b.id[:]) == string(r.RequestCtx) {
			b.index = r.Index
		}
	}
}

// completeVisible completes the barriers whose index is visible to readers. end is the end offset that readers see.
func (s *readIndexRequests) completeVisible(visible, end uint64) {
	s.completeIf(func(b *ReadIndex) bool { return b.index > 0 && max(b.index, b.after) <= visible }, end, nil)
}

// ReadIndex starts a barrier. The next [Output] or a later one contains it when it is complete.
func (c *Core) ReadIndex(b *ReadIndex) {
	defer c.guard()
	switch {
	case c.err != nil || c.closing:
		b.Err = ErrStopped
	case len(c.readIndexRequests.waiting) >= maxReadIndexRequests:
		b.Err = ErrOverloaded
	case c.BasicStatus().Role == RoleRemoved:
		b.Err = ErrNoLeader
	}
	if b.Err != nil || c.solo != nil { // without raft, readers see all acknowledged records
		b.End = c.log.EndOffset()
		c.readIndexRequests.complete(b)
		return
	}
	b.since = c.ticks
	// The id must be unique in the cluster, because the leader finds requests by their ids. A repeated request keeps its id,
	// so that a slow response to the first one still counts.
	c.readIndexRequests.sequence++
	binary.LittleEndian.PutUint64(b.id[:], uint64(c.st.self))
	binary.LittleEndian.PutUint64(b.id[8:], c.nonce)
	binary.LittleEndian.PutUint64(b.id[16:], c.readIndexRequests.sequence)
	c.readIndexRequests.waiting = append(c.readIndexRequests.waiting, b)
	c.requestReadIndex(b)
}

// Drain starts a barrier that also waits until all entries that this leader has proposed to raft are committed. If the node still
// leads in the same term then, each append that had failed before the call is visible, or never will be.
func (c *Core) Drain(b *ReadIndex) {
	c.processReady() // so that the tail has all proposed entries
	b.after = c.tail.last.Index
	c.ReadIndex(b)
}

// requestReadIndex asks raft for the commit index of the current leader. Request and answer may get lost.
func (c *Core) requestReadIndex(b *ReadIndex) {
	if c.rn == nil || !c.mayAnswerReadIndex() || c.leader == 0 { // without a leader, raft would drop the request
		return // the next tick asks again
	}
	b.asked, b.term = c.ticks, c.term
	c.rn.ReadIndex(b.id[:])
}

// mayAnswerReadIndex reports whether raft may process a ReadIndex request. A leader must have committed an entry of its
// term first, because its commit index may be out of date before that. raft does not check this if there is only one
// voter.
func (c *Core) mayAnswerReadIndex() bool {
	c.processReady()
	if c.err != nil || c.rn == nil {
		return false
	}
	if planted.Bug("barrier before commit") {
		return true
	}
	if c.role != raft.StateLeader {
		return true
	}
	p, err := c.tail.positionAfter(c.visible)
	return err == nil && p.Term == c.term
}

// refusal is the tag of a barrier that the core uses before it refuses an append: see refuse.
type refusal struct {
	append    *Append
	err       error  // nil if the append's batches or changes have their own errors
	duplicate uint64 // if other batches of the append are duplicates: the index of the last entry with one
}

// refuse completes an append that the catalog does not permit. A deposed leader does not know what its successor has
// appended, and an entry of the catalog may still get lost. So refuse waits until this node has confirmed that it leads, and
// all entries in the catalog are committed.
func (c *Core) refuse(r refusal) {
	if c.solo != nil {
		c.confirmRefusal(&r)
		return
	}
	c.Drain(&ReadIndex{Tag: &r})
}

// completeRefused completes the refused appends whose barrier is complete.
func (c *Core) completeRefused() {
	for _, b := range c.readIndexRequests.refusals {
		if r := b.Tag.(*refusal); b.Err != nil {
			c.appends.reject(r.append, c.leader, ErrNotLeader)
		} else {
			c.confirmRefusal(r)
		}
	}
	c.readIndexRequests.refusals = nil
}

// confirmRefusal completes a refused append, but not before its duplicates may be acknowledged.
func (c *Core) confirmRefusal(r *refusal) {
	switch {
	case r.duplicate == 0:
		c.appends.complete(r.append, r.err)
	case c.err != nil || !c.leads():
		c.appends.reject(r.append, c.leader, ErrNotLeader)
	default:
		c.awaitDuplicate(r.append, r.duplicate)
		c.acknowledge()
	}
}

// tickReadIndexRequests completes barriers whose time is up, and repeats requests that were not answered.
func (c *Core) tickReadIndexRequests() {
	late := func(b *ReadIndex) bool { return c.ticks-b.since >= uint64(c.cfg.TimeoutTicks) }
	c.readIndexRequests.completeIf(late, 0, ErrNoLeader)
	for _, b := range slices.Clone(c.readIndexRequests.waiting) { // raft may answer at once, and change the slice
		if b.index == 0 && (b.term != c.term || c.ticks-b.asked >= uint64(c.cfg.ElectionTicks)) {
			c.requestReadIndex(b)
		}
	}
}
