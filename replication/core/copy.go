package core

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// How a node gets entries that raft cannot send. Members clean their segments: they remove old records, and with them
// entries. To raft, the log of a member begins after its last cleaned segment. A node that lacks earlier entries asks any
// member for the records that remain, and writes whole cleaned segments.
//
// There are two reasons to do so. A cleaned segment may be damaged: see replace.go. Or the node was away for too
// long, or is new. Then the leader sends raft's snapshot, which is a place, the target, and the membership there. The
// node saves both, stops raft, so that it neither votes nor acknowledges, and copies until its log ends at the target.
// After a restart, it continues where its log ends.
//
// A tombstone may be gone elsewhere although this node still has an older record of its key. So it begins with an empty
// log unless the cluster has never removed tombstones, and begins again if the limit for tombstones has risen. Members
// answer only if their own logs have no such records. docs/internals/watermarks.md explains why that is enough.

// maxCopyBytes bounds the entries of one answer. A single entry may exceed it. Only one request is in flight while the
// answer before it is written, so a smaller value would make the copy slow if the members are far from each other.
const maxCopyBytes = 4 << 20

// target is what the state has about a node that copies entries until its log ends at a place. Index is 0 if it does not.
type target struct {
	storage.Position
	watermark.Transfer
}

// copier copies the entries of a range of indexes from other members. Only the goroutine that does its step uses writer.
type copier struct {
	after  uint64                                                     // entries up to this index were received
	end    storage.Position                                           // of the range
	size   int64                                                      // at which a segment is finished
	open   func(*storage.Log, uint64) (*storage.SegmentWriter, error) // begins a segment after this index
	writer *storage.SegmentWriter                                     // nil: the next answer begins a segment
	// finished is the index up to which entries are in finished segments.
	finished uint64
	upto     storage.Position // the last place that was added

	job     *repairJob // whose segment it replaces; nil in a state transfer
	members []NodeID   // to ask in turn; this node itself stands for its own log
	turns
	asked  uint64   // tick
	step   *Repair  // being done; nil: none
	saving bool     // the next step waits until the state is saved
	next   *Message // an answer that waits for the step
	ended  func()   // called when the log has the whole range
}

// turns says which member to ask for entries. Each member may have damage in other ones.
type turns struct {
	turn     int
	failures int    // since furthest has grown
	furthest uint64 // highest index that a member has sent
}

// member returns the member whose turn it is.
func (t *turns) member(members []NodeID) NodeID { return members[t.turn%len(members)] }

// received records that a member has sent the entries up to an index.
func (t *turns) received(index uint64) {
	if index > t.furthest {
		t.furthest, t.failures = index, 0
	}
}

// pass gives the turn to the next member. It reports whether the turns are exhausted.
func (t *turns) pass(members []NodeID) (exhausted bool) {
	t.turn++
	t.failures++
	return t.exhausted(members)
}

// exhausted reports whether each member has failed twice since the last progress.
func (t *turns) exhausted(members []NodeID) bool { return t.failures >= 2*len(members) }

// needsCopy reports whether this node must copy entries before it can use the snapshot of the leader of a term.
func (c *Core) needsCopy(s *snapshot, term uint64) bool {
	if s.first == s.Offset || term < c.term || s.Index <= c.applied {
		return false // there are no records before it, or raft ignores it
	}
	own, err := c.tail.positionAfter(s.Index)
	return err != nil || own.Term != s.Term // otherwise the log has all entries
}

// startCopy stops raft, and copies the entries before a leader's snapshot.
func (c *Core) startCopy(s *snapshot) {
	c.stopRaft()
	c.st.commit, c.st.applied, c.st.target = c.applied, c.applied, target{s.Position, watermark.Transfer{LeaderMetRaise: s.metRaise}}
	if c.copied.Index == c.applied { // the leader has cleaned more during the last copy, which this one continues
		c.st.target.SourceRaise = c.copied.SourceRaise
	}
	c.st.confs = []confAt{{s.Index, s.conf}}
	c.learnSnapshot(s)
	c.saveState(c.startOrFail)
}

// continueCopy copies the entries up to the target in the state. Entries after the commit index may differ from the ones
// that were committed, unless they were copied.
func (c *Core) continueCopy() {
	from := max(c.log.FirstPosition().Index, min(c.st.commit, c.log.LastPosition().Index))
	if from == c.st.target.Index { // the node has stopped after the last step
		planted.Rare("transfer: restarts after its last write")
		c.endCopy()
		return
	}
	if err := c.log.Commit(from); err != nil && storage.DamageIn(err) == nil { // damage is repaired later
		c.fail(err)
		return
	}
	c.copier = &copier{
		after: from, finished: from, end: c.st.target.Position, size: c.cfg.SegmentBytes, members: c.others(),
		open: func(log *storage.Log, after uint64) (*storage.SegmentWriter, error) {
			if err := log.TruncateSuffix(after); err != nil {
				return nil, err
			}
			return log.Extend()
		},
		ended: c.endCopy,
	}
	c.requestCopy()
}

// endCopy starts raft when the log ends at the target.
func (c *Core) endCopy() {
	c.watermarks.FinishTransfer(c.st.target.Transfer)
	c.copied = c.st.target
	c.st.commit, c.st.applied, c.st.target = c.st.target.Index, c.st.target.Index, target{}
	c.saveState(c.startOrFail)
}

// dropCopier ends the copying, and removes the unfinished segment.
func (c *Core) dropCopier() {
	if p := c.copier; p != nil && p.step == nil { // otherwise stepCopied does it
		p.discard()
	}
	c.copier = nil
}

// requestCopy asks a member for the next entries.
func (c *Core) requestCopy() {
	p := c.copier
	p.asked = c.ticks
	if to := p.member(p.members); to != c.cfg.Self {
		c.post(&Message{Kind: KindStateTransfer, To: to, FirstIndex: p.after + 1, LastIndex: p.end.Index})
		return
	}
	p.next = &Message{From: c.cfg.Self}
	c.useStored()
}

// tickCopy asks another member if one does not answer. It also reports to the leader, which otherwise would not wait for
// this node.
func (c *Core) tickCopy() {
	p := c.copier
	if p.step == nil && !p.saving && c.ticks-p.asked >= uint64(c.cfg.ElectionTicks) {
		if planted.Bug("unfinished copy") {
			p.next = &Message{Stored: &storage.Stored{Through: p.end.Index}}
			p.next.Source.Raise = c.st.target.SourceRaise
			c.useStored()
			return
		}
		if exhausted := p.pass(p.members); exhausted && c.st.target.Index == 0 {
			planted.Rare("repair: no member sends the segment")
			c.dropCopier()
			c.postponeRepair()
			return
		}
		planted.Rare("recipient: asks another member after a timeout")
		c.requestCopy()
	}
	if c.rn == nil {
		c.report()
	}
}

// askNext asks the next member after one could not help. After a whole round without progress, tickCopy sets the pace.
func (c *Core) askNext() {
	if p := c.copier; p.failures+1 < len(p.members) {
		p.pass(p.members)
		c.requestCopy()
	}
}

// answerCopy answers a KindStateTransfer, unless this node may have older records of a key whose tombstone is gone elsewhere.
func (c *Core) answerCopy(m *Message) {
	answer := &Message{Kind: KindStored, To: m.From, FirstIndex: m.FirstIndex, LastIndex: m.LastIndex}
	has := c.raft != nil && m.FirstIndex <= min(c.visible, m.LastIndex)
	if source, ok := c.watermarks.Offer(c.view()); ok && has {
		answer.Source = source
		answer.topics, answer.catchUp = c.catalog.Reader(), true
	}
	c.post(answer)
}

// takeStored processes an answer to a KindStateTransfer.
func (c *Core) takeStored(m *Message) {
	p := c.copier
	if p == nil || p.next != nil || m.FirstIndex != p.after+1 || m.LastIndex != p.end.Index {
		return // too late
	}
	if c.helps(m) || m.From == p.member(p.members) {
		p.next = m
		c.useStored()
	}
}

// helps reports whether an answer has the next entries, and this node can use them or must begin its copy again.
func (c *Core) helps(m *Message) bool {
	p := c.copier
	if m.Stored == nil || m.Stored.Through <= p.after || !c.watermarks.KeepsPurged(m.Source, m.Stored.Through) {
		return false
	}
	if t := &c.st.target; t.Index > 0 {
		// A sender with an earlier limit is the last resort, because the copy then begins again. Waiting could deadlock: the
		// sender learns the later limit only from a leader, and the election may need this node's vote.
		// So is a sender whose log begins after the target: the leader may send the same target again and again.
		return t.Prefers(m.Source) && m.Origin.Index <= t.Index || p.exhausted(p.members)
	}
	return c.watermarks.MayMix(c.view(), m.Source)
}

// useStored writes the next answer, and asks for the one after it in the meantime.
func (c *Core) useStored() {
	p, t := c.copier, &c.st.target
	m := p.next
	if m == nil || p.step != nil || p.saving {
		return
	}
	p.next = nil
	if planted.Bug("tiered not copied") {
		m.Source.Tiered = 0
	}
	switch {
	case m.From == c.cfg.Self:
		c.issueCopy(nil)
	case !c.helps(m):
		c.askNext()
	case !c.watermarks.Durable().MayDropTiered(m.Source.Tiered):
		planted.Rare("recipient: saves the Tiered of the sender")
		c.watermarks.InheritTiered(m.Source.Tiered)
		p.next = m
		c.saveBeforeCopy(c.useStored)
	case t.Index > 0 && (!c.watermarks.MayContinue(t.Transfer, m.Source) || m.Origin.Index > p.after):
		c.restartCopy(m)
	case t.Index > 0 || c.admit(m):
		c.issueCopy(m.Stored)
		c.advanceCopy(m.Stored.Through)
	}
}

// issueCopy adds a step to the output that writes these entries. If s is nil, the step takes them from this node's log.
func (c *Core) issueCopy(s *storage.Stored) {
	p := c.copier
	p.step = &Repair{copier: p, after: p.after, own: s == nil, stored: s}
	if p.job != nil {
		c.repairs.writing = &p.job.watermarks
	}
	c.out.Repairs = append(c.out.Repairs, p.step)
}

// advanceCopy asks for the entries after an index, unless the range ends there.
func (c *Core) advanceCopy(through uint64) {
	p := c.copier
	p.after = through
	p.received(through)
	if through < p.end.Index {
		c.requestCopy()
	}
}

// restartCopy empties the log, and copies it from where that of a member begins.
func (c *Core) restartCopy(from *Message) {
	c.dropCopier()
	t := &c.st.target
	if from.Origin.Index > t.Index { // everything up to the target has expired since, so a new snapshot is needed
		c.st.target = target{}
		if err := c.startIncomplete(min(c.st.commit, c.log.LastPosition().Index)); err != nil {
			c.fail(err)
		}
		return
	}
	c.watermarks.RestartTransfer(&t.Transfer, from.Source)
	c.st.commit, c.st.applied = from.Origin.Index, from.Origin.Index
	c.visible, c.applied = 0, 0
	c.issueWithState(&Write{reset: &from.Origin, then: c.startOrFail}, from.Origin.Index)
}

// stepCopied reports that a step of copying is done.
func (c *Core) stepCopied(r *Repair) {
	p := r.copier
	p.step = nil
	if p.job != nil {
		c.repairs.writing = nil
		c.watermarks.NoteWritten(c.view(), &p.job.watermarks)
		p.job.err = cmp.Or(r.err, p.job.err)
	}
	if p != c.copier {
		planted.Rare("recipient: a write ends after its repair or transfer was abandoned")
		p.discard()
		return
	}
	switch {
	case errors.Is(r.err, storage.ErrFailed):
		c.fail(r.err)
	case errors.Is(r.err, errMerged):
		p.job.err = nil
		c.dropCopier()
		c.replaceSegment(p.end.Index)
	case r.err != nil:
		planted.Rare("recipient: begins a segment again after an error")
		p.after, p.next, p.asked = p.finished, nil, c.ticks // tickCopy asks another member
	case r.stored == nil:
		c.askNext()
	case r.stored.Through >= p.end.Index:
		c.copier = nil
		p.ended()
	case r.own:
		c.advanceCopy(r.stored.Through)
	default:
		c.useStored()
	}
}

// begin begins a segment, unless one is unfinished.
func (p *copier) begin(log *storage.Log) (err error) {
	if p.writer != nil {
		return nil
	}
	if p.writer, err = p.open(log, p.finished); err != nil {
		return fmt.Errorf("copy entries after %d: %w", p.finished, err)
	}
	return nil
}

// write writes entries that another member has stored.
func (p *copier) write(log *storage.Log, s *storage.Stored) (err error) {
	if err := p.begin(log); err != nil {
		return err
	}
	end := s.Upto
	if s.Through >= p.end.Index {
		end = p.end
	}
	err = p.writer.Add(s)
	if errors.Is(err, storage.ErrTooLarge) && p.upto.Index > p.finished {
		if err = p.writer.Finish(p.upto); err == nil {
			p.finished, p.writer = p.upto.Index, nil
			return p.write(log, s)
		}
	}
	if s.Upto.Index > 0 {
		p.upto = s.Upto
	}
	if err == nil && (end == p.end || end.Index > 0 && p.writer.Bytes() >= p.size) {
		if err = p.writer.Finish(end); err == nil {
			p.finished, p.writer = end.Index, nil
		}
	}
	if err != nil {
		p.discard()
		return fmt.Errorf("copy entries %d to %d: %w", p.finished+1, s.Through, err)
	}
	return nil
}

// discard removes the unfinished segment.
func (p *copier) discard() {
	if p.writer != nil {
		p.writer.Discard()
		p.writer, p.upto = nil, storage.Position{}
	}
}
