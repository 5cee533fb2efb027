package core

import (
	"fmt"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"
)

// appends tracks each append request through its stages, from its arrival until Core.Ready returns its result.
type appends struct {
	queued         []*Append // not proposed yet: followers have not responded to a new leader, or the disk is full
	queuedChanges  []*Append // changes of topics, which run one at a time, and wait here for their turn
	proposed       []*Append // raft has not assigned an index yet; in order
	awaitingQuorum []*Append // in the log, by index, but not acknowledged
	inDoubt        []*Append // pending when the node lost its leadership
	bytes          int       // total size
	done           []*Append // complete, for Ready
	// heldTimeoutNow would end this node's leadership, and waits for the appends in awaitingQuorum: see handover.go.
	heldTimeoutNow *pb.Message
}

// complete ends an append with the result err, and queues it to be returned to the caller. The core's own metadata
// entries (appendInternal) have no caller.
func (s *appends) complete(a *Append, err error) {
	s.bytes -= a.size
	a.Err = err
	if a.kind != appendInternal {
		s.done = append(s.done, a)
	}
}

// reject fails an append that was definitely not applied because this node does not lead, and names the current leader.
func (s *appends) reject(a *Append, leader PeerID, err error) {
	a.Leader = leader.Node()
	s.complete(a, err)
}

// rejectQueued rejects the appends that were never proposed.
func (s *appends) rejectQueued(leader PeerID) {
	rejected := slices.Concat(s.queuedChanges, s.queued)
	s.queuedChanges, s.queued = nil, nil
	for _, a := range rejected {
		s.reject(a, leader, ErrNotLeader)
	}
}

// completeAll fails all unfinished appends. Those that were proposed to raft may still be committed, and fail with err.
// The others fail with ErrNotLeader, which tells the client that a retry is safe.
func (s *appends) completeAll(leader PeerID, err error) {
	for _, a := range slices.Concat(s.inDoubt, s.awaitingQuorum, s.proposed) {
		s.complete(a, err)
	}
	s.inDoubt, s.awaitingQuorum, s.proposed = nil, nil, nil
	s.rejectQueued(leader)
}

// mayAffect reports whether the new append a may depend on one in s.proposed. Those were just passed to raft, and the
// producers' state does not include them yet. If one of them is from the same producer, or has a transaction marker,
// it must be processed before a's sequence numbers and transaction can be checked. If in doubt, the result is true.
func (s *appends) mayAffect(a *Append) bool {
	// A proposal may raise the generation, after which a stub may be too old.
	if a.hasStub() && slices.ContainsFunc(s.proposed, func(p *Append) bool { return p.kind == appendProposal }) {
		return true
	}
	return a.hasProducer() && slices.ContainsFunc(s.proposed, func(p *Append) bool {
		if p.hasMarker() {
			return true
		}
		severalBatches := len(p.Batches)+len(a.Batches) > 2 // assume a match instead of comparing all pairs
		return p.hasProducer() && (severalBatches || p.Batches[0].header.ProducerID == a.Batches[0].header.ProducerID)
	})
}

// hasStub reports whether one of the batches is a stub.
func (a *Append) hasStub() bool {
	for i := range a.Batches {
		if a.Batches[i].bundle != nil {
			return true
		}
	}
	return false
}

// takeProposed matches e, an entry that raft has just appended, with the request that this node has proposed for it. It
// removes that request from s.proposed and returns it, or returns nil if there is none. Raft appends a term's proposals
// in order, so the match is the oldest request of e's term. Requests of earlier terms can no longer get an entry, and
// fail.
func (s *appends) takeProposed(e *pb.Entry) *Append {
	for len(s.proposed) > 0 {
		a := s.proposed[0]
		fromEarlierLeader := e.GetTerm() < a.term
		madeByRaft := e.GetType() != pb.EntryNormal || len(e.GetData()) == 0 // a membership change or a leader's no-op
		if fromEarlierLeader || e.GetTerm() == a.term && madeByRaft {
			return nil
		}
		s.proposed = slices.Delete(s.proposed, 0, 1)
		if a.term == e.GetTerm() {
			return a
		}
		s.complete(a, ErrQuorumFailed)
	}
	return nil
}

// acknowledge completes the pending appends up to and including lastIndex. matches has each voter's last durable index,
// from which it counts the copies of each entry.
func (s *appends) acknowledge(lastIndex uint64, matches []uint64) {
	n := 0
	for _, a := range s.awaitingQuorum {
		if a.Index > lastIndex {
			break
		}
		a.Copies = 0
		for _, m := range matches {
			if m >= a.Index {
				a.Copies++
			}
		}
		s.complete(a, nil)
		n++
	}
	s.awaitingQuorum = slices.Delete(s.awaitingQuorum, 0, n)
}

// completeUnreplicated completes a single server's pending appends up to and including lastIndex, with the result of
// their disk write.
func (s *appends) completeUnreplicated(lastIndex uint64, writeErr error) {
	pending := s.awaitingQuorum
	n := 0
	for ; n < len(pending) && pending[n].Index <= lastIndex; n++ {
		if writeErr == nil {
			pending[n].Copies = 1
		}
		s.complete(pending[n], writeErr)
	}
	s.awaitingQuorum = slices.Delete(pending, 0, n)
}

// loseLeadership handles the unfinished appends when this node stops leading. Those whose entries are already in the
// log become "in doubt": the next leader may still commit them, so they wait for that until the tick deadlineTick. All
// others fail at once.
func (s *appends) loseLeadership(deadlineTick uint64, leader PeerID) {
	for _, a := range s.awaitingQuorum {
		a.deadlineTick = deadlineTick
	}
	// Set the appends in doubt aside, so that completeAll does not fail them.
	inDoubt := append(s.inDoubt, s.awaitingQuorum...)
	s.inDoubt, s.awaitingQuorum = nil, nil
	s.completeAll(leader, ErrQuorumFailed)
	s.inDoubt = inDoubt
}

// errNotAccepted completes appends that this node did not propose in time.
var errNotAccepted = fmt.Errorf("%w: this node could not accept it in time", ErrOverloaded)

// expire fails the appends that have waited for timeout ticks. An append whose outcome is unknown after a loss of
// leadership fails at its own deadline, deadlineTick.
func (s *appends) expire(tick, timeout uint64) {
	complete := func(list *[]*Append, err error, late func(*Append) bool) {
		*list = slices.DeleteFunc(*list, func(a *Append) bool {
			if !late(a) {
				return false
			}
			s.complete(a, err)
			return true
		})
	}
	old := func(a *Append) bool { return tick-a.startTick >= timeout }
	complete(&s.queued, errNotAccepted, old)                // not proposed yet
	complete(&s.queuedChanges, errNotAccepted, old)         // changes of topics that wait for their turn
	complete(&s.awaitingQuorum, ErrReplicationTimeout, old) // in the log, but not acknowledged
	complete(&s.inDoubt, ErrQuorumFailed, func(a *Append) bool { return tick >= a.deadlineTick })
}

// resolveInDoubt completes the appends that were unacknowledged when this node lost its leadership, once the log is
// committed up to their index. If the log still has the append's entry there, the entry is durable on a majority.
// Otherwise another leader has replaced it, and it will never be committed.
func (c *Core) resolveInDoubt() {
	s := &c.appends
	s.inDoubt = slices.DeleteFunc(s.inDoubt, func(a *Append) bool {
		if a.Index > c.visibleIndex {
			return false
		}
		p, err := c.log.PositionAfter(a.Index)
		switch {
		case err == nil && p.Term != a.Term:
			replaced := fmt.Errorf("%w any more: another leader has replaced the entry of this append", ErrNotLeader)
			s.reject(a, c.leader, replaced)
		case err == nil && a.minCopies >= c.quorum():
			// The entry is committed, so a majority (minCopies) has it. That satisfies the configured quorum.
			a.Copies = a.minCopies
			s.complete(a, nil)
		default:
			// The entry cannot be read, or is not known to have as many copies as the configured quorum requires.
			s.complete(a, ErrQuorumFailed)
		}
		return true
	})
}
