package core

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// This file copies entries that raft cannot send. When members clean their segments, they remove old records and with
// them whole entries, so raft's log begins only after the last cleaned segment. A node that needs earlier entries asks
// any member for the records that remain, and writes them as whole cleaned segments.
//
// A node does so to replace a damaged segment (see replace.go), and in a state transfer, when it is new or was down for
// too long. A state transfer begins when the leader sends a raft snapshot, which consists of a log position, the
// target, and the membership there. The node saves both, stops raft so that it neither votes nor acknowledges, and
// copies until its log ends at the target. After a restart, it continues where its log ends.
//
// Other nodes may have removed a tombstone while this node still has an older record of its key. So a state transfer
// begins with an empty log unless the cluster has never removed tombstones, and starts over if the limit for removing
// tombstones rises. Members send entries only if their own logs have no such older records.
// docs/internals/watermarks.md explains why that is enough.

// maxCopyBytes limits the size of the entries in one response of a state transfer. A single entry may exceed it. Only
// one request is in flight while the previous response is written, so a smaller value would be slow between distant
// nodes.
const maxCopyBytes = 4 << 20

// transferTarget is the saved state of a state transfer, in which a node that is too far behind for raft copies the log
// from other members. The node copies until its log ends at Position. Index is 0 if no transfer is in progress.
type transferTarget struct {
	storage.Position
	watermark.Transfer // how far tombstones may have been removed from the copied entries
}

// copier fetches a range of entries from other members and writes them as new segments, either to catch up (a state
// transfer) or to replace a damaged segment. The writing happens in steps outside the core, and while a step runs, only
// its goroutine may use writer.
type copier struct {
	after uint64           // entries up to this index were received
	end   storage.Position // end of the range
	size  int64            // bytes at which a segment is finished
	// open begins a new segment after the given index.
	open   func(*storage.Log, uint64) (*storage.SegmentWriter, error)
	writer *storage.SegmentWriter // nil: the next response begins a segment
	// finished is the index up to which entries are in finished segments.
	finished uint64
	upto     storage.Position // the position after the last entry that was written

	job     *repairJob // the repair whose segment is being replaced; nil in a state transfer
	members []NodeID   // the nodes to ask in turn; this node's own id means reading the local log
	sourceRotation
	requestedAt uint64   // tick of the last request
	step        *Repair  // the disk write in progress, or nil
	saving      bool     // the next step waits until the state is saved
	next        *Message // a response that waits for the running step to end
	ended       func()   // called when the log has the whole range
}

// sourceRotation chooses which member to ask for copies of entries. It moves to the next member after each failure,
// because an entry that is damaged on one member may be intact on another.
type sourceRotation struct {
	turn     int    // position of the member to ask, modulo the number of members
	failures int    // failed requests since a member last sent new entries
	furthest uint64 // highest index that a member has sent
}

// member returns the member to which the next request for entries must go.
func (t *sourceRotation) member(members []NodeID) NodeID { return members[t.turn%len(members)] }

// received records that a member has sent the entries up to index. If that is progress, it resets the count of
// failures.
func (t *sourceRotation) received(index uint64) {
	if index > t.furthest {
		t.furthest, t.failures = index, 0
	}
}

// failOver counts a failed request for entries, and moves on to the next member. It reports whether each member has now
// failed twice since the last progress.
func (t *sourceRotation) failOver(members []NodeID) (exhausted bool) {
	t.turn++
	t.failures++
	return t.exhausted(members)
}

// exhausted reports whether each member has failed twice since the last progress.
func (t *sourceRotation) exhausted(members []NodeID) bool { return t.failures >= 2*len(members) }

// needsStateTransfer reports whether this node must copy the records before a raft snapshot from other members before
// it can use the snapshot, which contains no records itself. term is the term of the leader that sent it.
func (c *Core) needsStateTransfer(s *snapshot, term uint64) bool {
	if s.first == s.Offset || term < c.term || s.Index <= c.applied {
		return false // there are no records before it, or raft ignores it
	}
	own, err := c.tail.positionAfter(s.Index)
	return err != nil || own.Term != s.Term // otherwise the log has all entries
}

// startStateTransfer stops raft, and begins to copy the entries before the leader's snapshot from other members.
func (c *Core) startStateTransfer(s *snapshot) {
	c.stopRaft()
	c.state.commit, c.state.applied = c.applied, c.applied
	// Copy up to the snapshot's position. The "raise" fields record how far tombstones may have been removed, so that
	// the node does not mix entries that would bring deleted keys back.
	c.state.target = transferTarget{s.Position, watermark.Transfer{LeaderMetRaise: s.metRaise}}
	if c.copied.Index == c.applied { // the leader has cleaned more during the last copy, which this one continues
		c.state.target.SourceRaise = c.copied.SourceRaise
	}
	c.state.confs = []confAt{{s.Index, s.conf}}
	c.learnSnapshot(s)
	// startOrFail finds the saved target, and begins to copy instead of starting raft.
	c.saveState(c.startOrFail)
}

// continueStateTransfer starts or resumes copying the log from other members, up to the saved target position. It keeps
// the entries that are committed or were already copied, and fetches the rest, because the local ones may be wrong.
func (c *Core) continueStateTransfer() {
	from := max(c.log.CleanedEnd().Index, min(c.state.commit, c.log.LastPosition().Index))
	if from == c.state.target.Index { // the node has stopped after the last step
		planted.Rare("transfer: restarts after its last write")
		c.endStateTransfer()
		return
	}
	if err := c.log.Commit(from); err != nil && storage.DamageIn(err) == nil { // damage is repaired later
		c.fail(err)
		return
	}
	c.copier = &copier{
		after: from, finished: from, end: c.state.target.Position, size: c.cfg.SegmentBytes, members: c.others(),
		open: func(log *storage.Log, after uint64) (*storage.SegmentWriter, error) {
			if err := log.TruncateSuffix(after); err != nil {
				return nil, err
			}
			return log.Extend()
		},
		ended: c.endStateTransfer,
	}
	c.requestCopy()
}

// endStateTransfer is called when the node has copied the log up to its target. It saves that, and then restarts raft.
func (c *Core) endStateTransfer() {
	// Adopt the senders' limits for removing tombstones. Remember the target, in case another transfer continues there.
	c.watermarks.FinishTransfer(c.state.target.Transfer)
	c.copied = c.state.target
	c.state.commit, c.state.applied, c.state.target = c.state.target.Index, c.state.target.Index, transferTarget{}
	c.saveState(c.startOrFail)
}

// dropCopier abandons the copying of entries from other members, and removes the unfinished segment.
func (c *Core) dropCopier() {
	if p := c.copier; p != nil && p.step == nil { // if a write is running, the segment is removed when it ends
		p.discard()
	}
	c.copier = nil
}

// requestCopy asks a member for the next entries of a state transfer or of a segment that is being replaced. If the
// member to ask is this node, the entries are read from its own log.
func (c *Core) requestCopy() {
	p := c.copier
	p.requestedAt = c.ticks
	if to := p.member(p.members); to != c.cfg.Self {
		c.post(&Message{Kind: KindStateTransfer, To: to, FirstIndex: p.after + 1, LastIndex: p.end.Index})
		return
	}
	// A pretended response from this node itself causes the local read.
	p.next = &Message{From: c.cfg.Self}
	c.writeReceived()
}

// tickCopy runs at each tick while entries are being copied, and asks another member if a request has timed out. During
// a state transfer it also reports to the leader, which would otherwise stop keeping entries for this node.
func (c *Core) tickCopy() {
	p := c.copier
	if p.step == nil && !p.saving && c.ticks-p.requestedAt >= uint64(c.cfg.ElectionTicks) {
		if planted.Bug("unfinished copy") {
			p.next = &Message{Stored: &storage.Stored{Through: p.end.Index}}
			p.next.Source.Raise = c.state.target.SourceRaise
			c.writeReceived()
			return
		}
		// A repair can be postponed, but a state transfer must keep trying, because the node is useless without it.
		if exhausted := p.failOver(p.members); exhausted && c.state.target.Index == 0 {
			planted.Rare("repair: no member sends the segment")
			c.dropCopier()
			c.postponeRepair()
			return
		}
		planted.Rare("recipient: asks another member after a timeout")
		c.requestCopy()
	}
	if c.rawNode == nil {
		c.report()
	}
}

// askNext asks the next member for entries after one could not supply them. Once all members have failed, it does
// nothing, so that further attempts wait for the timeout in tickCopy.
func (c *Core) askNext() {
	if p := c.copier; p.failures+1 < len(p.members) {
		p.failOver(p.members)
		c.requestCopy()
	}
}

// serveStateTransfer responds to another node's request for entries of cleaned segments. The response is empty if this
// node does not have them, or if it may still have a record whose tombstone other nodes have removed.
func (c *Core) serveStateTransfer(m *Message) {
	response := &Message{Kind: KindStored, To: m.From, FirstIndex: m.FirstIndex, LastIndex: m.LastIndex}
	has := c.raft != nil && m.FirstIndex <= min(c.visible, m.LastIndex)
	if source, ok := c.watermarks.Offer(c.cleaningLimits()); ok && has {
		// Message.Load reads the entries later, on another goroutine. Setting topics tells it to do so, and catchUp
		// lets the message be throttled.
		response.Source = source
		response.topics, response.catchUp = c.catalog.Reader(), true
	}
	c.post(response)
}

// takeStored handles a member's response with entries that this node has requested, in order to catch up or to replace
// a damaged segment. It ignores duplicates, and responses to earlier requests.
func (c *Core) takeStored(m *Message) {
	p := c.copier
	if p == nil || p.next != nil || m.FirstIndex != p.after+1 || m.LastIndex != p.end.Index {
		return // too late
	}
	// An unusable response matters only if it is from the member that was asked last: then the next one is asked.
	if c.isUsable(m) || m.From == p.member(p.members) {
		p.next = m
		c.writeReceived()
	}
}

// isUsable reports whether a member's response to a state transfer request can be acted on: it has the next entries,
// and this node can either add them to its log safely or use them to start the transfer over.
func (c *Core) isUsable(m *Message) bool {
	p := c.copier
	// The response must have new entries, and must not bring back aborted batches that this node has reported as gone.
	if m.Stored == nil || m.Stored.Through <= p.after || !c.watermarks.KeepsPurged(m.Source, m.Stored.Through) {
		return false
	}
	if t := &c.state.target; t.Index > 0 {
		// This is a state transfer. Two kinds of senders are accepted only when all members have failed:
		//   - One with an outdated limit for removing tombstones, because the transfer must then start over. Refusing
		//     it forever could deadlock: it learns the new limit from a leader, whose election may need this node's
		//     vote.
		//   - One whose log begins after the target. The leader may send the same target again and again.
		return t.Prefers(m.Source) && m.Origin.Index <= t.Index || p.exhausted(p.members)
	}
	// This is a repair. Both nodes must know the same limit for removing tombstones, or deleted keys could reappear.
	return c.watermarks.MayMix(c.cleaningLimits(), m.Source)
}

// writeReceived starts to write the entries that another member has sent, and requests the following ones in the
// meantime. It does nothing while an earlier write or a save of the state is in progress.
func (c *Core) writeReceived() {
	p, t := c.copier, &c.state.target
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
		// The entries come from this node's own log.
		c.issueCopy(nil)
	case !c.isUsable(m):
		c.askNext()
	case !c.watermarks.Durable().MayDropTiered(m.Source.Tiered):
		// The sender has dropped tiered records. Save that first, so that readers never take the gap for deleted
		// records.
		planted.Rare("recipient: saves the Tiered of the sender")
		c.watermarks.InheritTiered(m.Source.Tiered)
		p.next = m
		c.saveBeforeCopy(c.writeReceived)
	case m.Source.CleanedAsOf > c.watermarks.Durable().CleanedAsOf:
		// Compaction may have removed values whose successors this node does not have yet. Save that first, so that no
		// cluster is recovered from this log before they have arrived.
		c.watermarks.InheritCleanedAsOf(m.Source.CleanedAsOf)
		p.next = m
		c.saveBeforeCopy(c.writeReceived)
	case t.Index > 0 && (!c.watermarks.MayContinue(t.Transfer, m.Source) || m.Origin.Index > p.after):
		// The sender's log does not fit what this node has so far: it was cleaned with other limits, or begins later.
		c.restartStateTransfer(m)
	case t.Index > 0 || c.admit(m):
		// A state transfer (t.Index > 0) can write now. A repair first checks that no deleted key comes back.
		c.issueCopy(m.Stored)
		c.advanceCopy(m.Stored.Through)
	}
}

// issueCopy asks the core's caller to write copied entries to the new segment, by adding a step to Output.Repairs. If s
// is nil, the step reads the entries from this node's own log.
func (c *Core) issueCopy(s *storage.Stored) {
	p := c.copier
	p.step = &Repair{copier: p, after: p.after, own: s == nil, stored: s}
	if p.job != nil {
		// During a repair's write, the cleaner's progress is capped, because the copies may be less compacted.
		c.repairs.writing = &p.job.watermarks
	}
	c.out.Repairs = append(c.out.Repairs, p.step)
}

// advanceCopy records that the entries up to lastIndex have been received for copying, and requests the following ones
// unless the range is complete.
func (c *Core) advanceCopy(lastIndex uint64) {
	p := c.copier
	p.after = lastIndex
	p.received(lastIndex)
	if lastIndex < p.end.Index {
		c.requestCopy()
	}
}

// restartStateTransfer starts the copying of the log over, because a member's response cannot be combined with the
// entries copied so far. It empties the log, and continues at from.Origin, where that member's log begins.
func (c *Core) restartStateTransfer(from *Message) {
	c.dropCopier()
	t := &c.state.target
	if from.Origin.Index > t.Index { // everything up to the target has expired since, so a new snapshot is needed
		c.state.target = transferTarget{}
		if err := c.startIncomplete(min(c.state.commit, c.log.LastPosition().Index)); err != nil {
			c.fail(err)
		}
		return
	}
	c.watermarks.RestartTransfer(&t.Transfer, from.Source)
	c.state.commit, c.state.applied = from.Origin.Index, from.Origin.Index
	c.visible, c.applied = 0, 0
	c.issueWithState(&Write{reset: &from.Origin, then: c.startOrFail}, from.Origin.Index)
}

// stepCopied handles the result of writing copied entries to a new segment: it continues, retries or finishes the
// copying.
func (c *Core) stepCopied(r *Repair) {
	p := r.copier
	p.step = nil
	if p.job != nil {
		// The write belongs to a repair. Its entries may be less compacted, so lower the node's compaction progress.
		c.repairs.writing = nil
		c.watermarks.NoteWritten(c.cleaningLimits(), &p.job.watermarks)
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
		// The cleaner has merged the damaged segment with another one, so replace the merged segment.
		p.job.err = nil
		c.dropCopier()
		c.replaceSegment(p.end.Index)
	case r.err != nil:
		planted.Rare("recipient: begins a segment again after an error")
		p.after, p.next, p.requestedAt = p.finished, nil, c.ticks // tickCopy asks another member
	case r.stored == nil:
		// This node's own log has no intact copy of the next entry.
		c.askNext()
	case r.stored.Through >= p.end.Index:
		c.copier = nil
		p.ended()
	case r.own:
		c.advanceCopy(r.stored.Through)
	default:
		c.writeReceived()
	}
}

// begin opens a new segment for the copied entries, unless one is already open.
func (p *copier) begin(log *storage.Log) (err error) {
	if p.writer != nil {
		return nil
	}
	if p.writer, err = p.open(log, p.finished); err != nil {
		return fmt.Errorf("copy entries after %d: %w", p.finished, err)
	}
	return nil
}

// write adds copied entries to the new segment, and finishes the segment when it is full or the range is complete.
// After an error, the unfinished segment is discarded.
func (p *copier) write(log *storage.Log, s *storage.Stored) (err error) {
	if err := p.begin(log); err != nil {
		return err
	}
	// s covers the indexes up to s.Through, but the cleaner may have removed entries. s.Upto is the last known log
	// position among them, or zero if there is none. A segment can end only there, or at the end of the whole range.
	end := s.Upto
	if s.Through >= p.end.Index {
		end = p.end
	}
	err = p.writer.Add(s)
	if errors.Is(err, storage.ErrTooLarge) && p.upto.Index > p.finished {
		// The entries do not fit. Finish the segment with what it has, and write them to the next one.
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
