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
	watermark.Transfer // tracks how far the senders had removed tombstones, so that their copies fit together
}

// copier fetches a range of entries from other members and writes them as new segments, either to catch up (a state
// transfer) or to replace a damaged segment. The core does not write them itself, but hands each disk write, called a
// step, to another goroutine. While a step runs, only that goroutine may use writer.
type copier struct {
	receivedUpTo uint64           // entries up to this index were received
	end          storage.Position // end of the range
	segmentBytes int64            // bytes at which a segment is finished
	// open begins a new segment after the given index.
	open   func(*storage.Log, uint64) (*storage.SegmentWriter, error)
	writer *storage.SegmentWriter // nil: the next response begins a segment
	// finishedUpTo is the index up to which entries are in finished segments.
	finishedUpTo uint64
	writtenEnd   storage.Position // the position after the last entry that was written

	job     *repairJob // the repair whose segment is being replaced; nil in a state transfer
	members []NodeID   // the nodes to ask in turn; this node's own id means reading the local log
	sourceRotation
	requestTick    uint64   // tick of the last request
	diskStep       *Repair  // the disk write in progress, or nil
	savingState    bool     // the next step waits until the state is saved
	queuedResponse *Message // a response that waits for the running step to end
	onComplete     func()   // called when the log has the whole range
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

// needsStateTransfer reports whether this node must copy records from other members before it can use a raft snapshot.
// A snapshot contains no records. It only names a log position, before which the sender has the offsets
// [s.firstOffset, s.Offset). term is the sender's term.
func (c *Core) needsStateTransfer(s *snapshot, term uint64) bool {
	if s.firstOffset == s.Offset || term < c.term || s.Index <= c.appliedIndex {
		return false // there is nothing to copy, or raft will ignore the snapshot as stale
	}
	own, err := c.tail.positionAfter(s.Index)
	return err != nil || own.Term != s.Term // a log that has the snapshot's last entry needs no copy
}

// startStateTransfer stops raft, and begins to copy the entries before the leader's snapshot from other members.
func (c *Core) startStateTransfer(s *snapshot) {
	c.stopRaft()
	c.state.commit, c.state.applied = c.appliedIndex, c.appliedIndex
	// Copy up to the snapshot's position. A "raise" is a version of the cluster's limit for removing tombstones. The
	// node tracks it, because mixing entries that were cleaned under different versions could bring deleted keys back.
	c.state.copyTarget = transferTarget{s.Position, watermark.Transfer{LeaderMetLimitVersion: s.metRaise}}
	if c.lastStateTransfer.Index == c.appliedIndex {
		// The node has just finished a copy, but the leader's snapshot has moved on meanwhile. This copy continues that
		// one, so it keeps its version.
		c.state.copyTarget.SourceLimitVersion = c.lastStateTransfer.SourceLimitVersion
	}
	c.state.confs = []confAt{{s.Index, s.conf}}
	c.learnSnapshot(s)
	// startOrFail finds the saved target, and begins to copy instead of starting raft.
	c.saveState(c.startOrFail)
}

// continueStateTransfer starts or resumes copying the log from other members, up to the saved target position. It keeps
// the entries that are committed or were already copied, and fetches the rest, because the local ones may be wrong.
func (c *Core) continueStateTransfer() {
	// Copied entries are stored as cleaned segments, so CleanedEnd says how far an interrupted copy has come.
	from := max(c.log.CleanedEnd().Index, min(c.state.commit, c.log.LastPosition().Index))
	if from == c.state.copyTarget.Index { // all is copied, but the node restarted before it could record that
		planted.Rare("transfer: restarts after its last write")
		c.endStateTransfer()
		return
	}
	if err := c.log.Commit(from); err != nil && storage.DamageIn(err) == nil { // damage is repaired later
		c.fail(err)
		return
	}
	c.copier = &copier{
		receivedUpTo: from, finishedUpTo: from, end: c.state.copyTarget.Position, segmentBytes: c.cfg.SegmentBytes, members: c.others(),
		open: func(log *storage.Log, after uint64) (*storage.SegmentWriter, error) {
			if err := log.TruncateSuffix(after); err != nil {
				return nil, err
			}
			return log.Extend()
		},
		onComplete: c.endStateTransfer,
	}
	c.requestCopy()
}

// endStateTransfer is called when a node that was too far behind has copied the log from other nodes, up to the
// position of the leader's snapshot (the target). It saves the target as committed and applied, and then restarts raft.
func (c *Core) endStateTransfer() {
	// The copied log lacks the tombstones that the senders had removed, so record how far they were allowed to do that.
	c.watermarks.FinishTransfer(c.state.copyTarget.Transfer)
	c.lastStateTransfer = c.state.copyTarget // a later transfer may continue from here
	c.state.commit, c.state.applied, c.state.copyTarget = c.state.copyTarget.Index, c.state.copyTarget.Index, transferTarget{}
	c.saveState(c.startOrFail)
}

// dropCopier abandons the copying of entries from other members, and removes the unfinished segment.
func (c *Core) dropCopier() {
	if p := c.copier; p != nil && p.diskStep == nil { // if a write is running, the segment is removed when it ends
		p.discard()
	}
	c.copier = nil
}

// requestCopy asks a member for the next entries that this node is copying, either to catch up or to replace a damaged
// segment. The members take turns as the source, and this node can be one of them.
func (c *Core) requestCopy() {
	p := c.copier
	p.requestTick = c.ticks
	if to := p.member(p.members); to != c.cfg.Self {
		c.post(&Message{Kind: KindStateTransfer, To: to, FirstIndex: p.receivedUpTo + 1, LastIndex: p.end.Index})
		return
	}
	// It is this node's turn. For an empty "response" from this node, writeReceived reads the entries from the local
	// log.
	p.queuedResponse = &Message{From: c.cfg.Self}
	c.writeReceived()
}

// tickCopy runs at each tick while the node copies entries from other members, either to catch up (a state transfer)
// or to repair a segment. If a request has timed out, it asks the next member.
func (c *Core) tickCopy() {
	p := c.copier
	// The timeout applies only while the copy is not waiting for this node's own disk (p.diskStep, p.savingState).
	if p.diskStep == nil && !p.savingState && c.ticks-p.requestTick >= uint64(c.cfg.ElectionTicks) {
		// A deliberate bug, only in test builds: pretend that the copy is complete.
		if planted.Bug("unfinished state transfer") {
			p.queuedResponse = &Message{Stored: &storage.Stored{ThroughIndex: p.end.Index}}
			p.queuedResponse.Source.TombstoneLimitVersion = c.state.copyTarget.SourceLimitVersion
			c.writeReceived()
			return
		}
		// When each member has failed twice, postpone a repair (which has no target). A state transfer must keep
		// trying, because the node is useless without it.
		if exhausted := p.failOver(p.members); exhausted && c.state.copyTarget.Index == 0 {
			planted.Rare("repair: no member sends the segment")
			c.dropCopier()
			c.postponeRepair()
			return
		}
		planted.Rare("recipient: asks another member after a timeout")
		c.requestCopy()
	}
	if c.rawNode == nil {
		// raft is stopped during a state transfer. Report to the leader, or it would stop keeping entries for this
		// node.
		c.reportIfDue()
	}
}

// askNextMember asks the next member for entries after one could not supply them. Once all members have failed, it does
// nothing, so that further attempts wait for the timeout in tickCopy.
func (c *Core) askNextMember() {
	if p := c.copier; p.failures+1 < len(p.members) {
		p.failOver(p.members)
		c.requestCopy()
	}
}

// serveStateTransfer responds to a node that is copying the log, and asks for entries of cleaned segments. The response
// is empty if this node does not have them. It is also empty if this node is behind with cleaning (Offer returns
// false), because its entries could then bring back deleted keys or aborted records.
func (c *Core) serveStateTransfer(m *Message) {
	response := &Message{Kind: KindStored, To: m.From, FirstIndex: m.FirstIndex, LastIndex: m.LastIndex}
	has := c.raft != nil && m.FirstIndex <= min(c.visibleIndex, m.LastIndex)
	if source, ok := c.watermarks.PrepareToSend(c.cleaningLimits()); ok && has {
		// Source tells the recipient how far this node has cleaned. The entries are not read yet: a non-nil topics
		// makes Message.Load read them later, on another goroutine. catchUp lets the message be throttled.
		response.Source = source
		response.topics, response.catchUp = c.catalog.Reader(), true
	}
	c.post(response)
}

// receiveCopy handles a member's response with entries that this node has requested, in order to catch up or to replace
// a damaged segment. It ignores duplicates, and responses to earlier requests.
func (c *Core) receiveCopy(m *Message) {
	p := c.copier
	if p == nil || p.queuedResponse != nil || m.FirstIndex != p.receivedUpTo+1 || m.LastIndex != p.end.Index {
		return // too late
	}
	// Accept usable entries from any member. Pass on an unusable response only if it is from the member that was asked
	// last, because it makes writeReceived ask the next member.
	if c.isUsable(m) || m.From == p.member(p.members) {
		p.queuedResponse = m
		c.writeReceived()
	}
}

// isUsable reports whether this node can use m, a member's response to its request for a range of the log. m must have
// the next entries. The node must also be able to add them to its log safely, or else to start the copy over with them.
func (c *Core) isUsable(m *Message) bool {
	p := c.copier
	// The response must have new entries, and must not bring back aborted batches that this node has reported as gone.
	if m.Stored == nil || m.Stored.ThroughIndex <= p.receivedUpTo || !c.watermarks.StaysFreeOfAborts(m.Source, m.Stored.ThroughIndex) {
		return false
	}
	if t := &c.state.copyTarget; t.Index > 0 {
		// The node is catching up to the leader's snapshot, t. It avoids two kinds of senders, until it has tried all
		// members in vain (exhausted):
		//   - A sender whose limit for removing tombstones is outdated (!Prefers) forces the copy to start over. But
		//     refusing it forever could deadlock. The sender needs a leader to learn the new limit, and the election
		//     may need this node's vote.
		//   - A sender whose log begins after t (m.Origin) lacks the requested entries. But waiting may not help,
		//     because the leader may send the same snapshot again and again.
		return t.Prefers(m.Source) && m.Origin.Index <= t.Index || p.exhausted(p.members)
	}
	// This is a repair. Both nodes must know the same limit for removing tombstones, or deleted keys could reappear.
	return c.watermarks.MayRepairFrom(c.cleaningLimits(), m.Source)
}

// writeReceived handles the next response while this node copies entries from another member. The node does that either
// to catch up (a state transfer, t.Index > 0) or to replace a damaged segment (a repair). Normally, writeReceived
// starts to write the entries, and requests the following ones. It does nothing while an earlier write or a save of the
// state file is in progress.
func (c *Core) writeReceived() {
	p, t := c.copier, &c.state.copyTarget
	m := p.queuedResponse
	if m == nil || p.diskStep != nil || p.savingState {
		return
	}
	p.queuedResponse = nil
	if planted.Bug("tiered not copied") { // a deliberate bug, only in test builds
		m.Source.TieredUpTo = 0
	}
	switch {
	case m.From == c.cfg.Self:
		// A repair reuses this node's own intact entries. nil tells the write to read them from the local log.
		c.queueCopyWrite(nil)
	case !c.isUsable(m):
		c.askNextMember() // try another member
	case !c.watermarks.Durable().MayDropTiered(m.Source.TieredUpTo):
		// The sender has dropped records that are in tiered storage. Note that in the state file, so that readers never
		// take them for deleted. Then handle m again.
		planted.Rare("recipient: saves the Tiered of the sender")
		c.watermarks.InheritTiered(m.Source.TieredUpTo)
		p.queuedResponse = m
		c.saveBeforeCopy(c.writeReceived)
	case m.Source.CleanedAsOf > c.watermarks.Durable().CleanedAsOf:
		// The sender's compaction may have removed a key's old value, while the new value has not arrived here yet.
		// Note that in the state file, so that no cluster is recovered from this log too early. Then handle m again.
		c.watermarks.InheritCleanedAsOf(m.Source.CleanedAsOf)
		p.queuedResponse = m
		c.saveBeforeCopy(c.writeReceived)
	case t.Index > 0 && (!c.watermarks.MayContinueTransfer(t.Transfer, m.Source) || m.Origin.Index > p.receivedUpTo):
		// The sender's log does not fit what this node has so far: it was cleaned with other limits, or begins later.
		c.restartStateTransfer(m)
	case t.Index > 0 || c.admitRepairCopy(m):
		// A state transfer can write now. In a repair, admitRepairCopy first checks that the entries bring no deleted
		// key back.
		c.queueCopyWrite(m.Stored)
		c.advanceCopy(m.Stored.ThroughIndex)
	}
}

// queueCopyWrite queues the next disk write for a segment that this node is building from copied entries, either to
// catch up or to replace a damaged segment. s holds the entries, as received from another node. If s is nil, the write
// takes them from this node's own log.
func (c *Core) queueCopyWrite(s *storage.Stored) {
	p := c.copier
	// The type Repair describes the write in both cases, even if nothing is damaged.
	p.diskStep = &Repair{copier: p, afterIndex: p.receivedUpTo, fromOwnLog: s == nil, stored: s}
	if p.job != nil {
		// p.job is set only when replacing a damaged segment. The sender may have compacted less than this node, so the
		// copy may bring old records back. During the write, cap the compaction progress (watermarks) that this node
		// reports at the sender's.
		c.repairs.writeWatermarks = &p.job.watermarks
	}
	// Core does not write to the disk itself. Its caller performs the writes that are listed in c.out.
	c.out.Repairs = append(c.out.Repairs, p.diskStep)
}

// advanceCopy is called while the node copies a range of the log from other members. It records that the entries up to
// lastIndex have arrived, and requests the following ones unless the range is complete.
func (c *Core) advanceCopy(lastIndex uint64) {
	p := c.copier
	p.receivedUpTo = lastIndex
	p.received(lastIndex) // resets the count of failed requests
	if lastIndex < p.end.Index {
		c.requestCopy()
	}
}

// restartStateTransfer starts the copying of the log over. It is called when the sender of from has cleaned its entries
// in a way that does not fit those copied so far. It empties the log, and continues at from.Origin, where the sender's
// log begins.
func (c *Core) restartStateTransfer(from *Message) {
	c.dropCopier()
	t := &c.state.copyTarget
	if from.Origin.Index > t.Index {
		// The copy was to end at t.Index, but all entries up to there have expired since. Rejoin the cluster, so that
		// the leader sends a new snapshot with a later end.
		c.state.copyTarget = transferTarget{}
		if err := c.rejoinAfterDataLoss(min(c.state.commit, c.log.LastPosition().Index)); err != nil {
			c.fail(err)
		}
		return
	}
	c.watermarks.RestartTransfer(&t.Transfer, from.Source)
	c.state.commit, c.state.applied = from.Origin.Index, from.Origin.Index
	c.visibleIndex, c.appliedIndex = 0, 0
	c.issueWithState(&Write{resetTo: &from.Origin, onDurable: c.startOrFail}, from.Origin.Index)
}

// copyWritten is called when the disk write r has ended. The write has put copied entries into a new segment, either to
// catch up with the cluster or to repair a damaged segment. copyWritten continues, retries or finishes the copying.
func (c *Core) copyWritten(r *Repair) {
	p := r.copier
	p.diskStep = nil
	if p.job != nil {
		// The write belongs to a repair. Its entries may be less compacted, so lower the node's compaction progress.
		c.repairs.writeWatermarks = nil
		c.watermarks.NoteRepairWritten(c.cleaningLimits(), &p.job.watermarks)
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
		// Go back to the end of the last finished segment.
		p.receivedUpTo, p.queuedResponse, p.requestTick = p.finishedUpTo, nil, c.ticks // tickCopy asks another member
	case r.stored == nil:
		// This node's own log has no intact copy of the next entry.
		c.askNextMember()
	case r.stored.ThroughIndex >= p.end.Index:
		// The whole range is copied.
		c.copier = nil
		p.onComplete()
	case r.fromOwnLog:
		// These entries came from this node's own log. Request the following ones.
		c.advanceCopy(r.stored.ThroughIndex)
	default:
		// The following entries were requested during the write. Write them if they have arrived.
		c.writeReceived()
	}
}

// ensureSegmentOpen opens a new segment for the copied entries, unless one is already open.
func (p *copier) ensureSegmentOpen(log *storage.Log) (err error) {
	if p.writer != nil {
		return nil
	}
	if p.writer, err = p.open(log, p.finishedUpTo); err != nil {
		return fmt.Errorf("copy entries after %d: %w", p.finishedUpTo, err)
	}
	return nil
}

// write adds copied entries to the new segment, and finishes the segment when it is full or the range is complete.
// After an error, the unfinished segment is discarded.
func (p *copier) write(log *storage.Log, s *storage.Stored) (err error) {
	if err := p.ensureSegmentOpen(log); err != nil {
		return err
	}
	// A segment can end only where the full log position, with its term and hash, is known. s covers the indexes up to
	// s.ThroughIndex, but the sender's cleaner may have removed that entry. So the segment can end at
	// s.LastKnownLogPos, the last position that the sender knows (zero if none), or at p.end, the end of the whole
	// range.
	end := s.LastKnownLogPos
	if s.ThroughIndex >= p.end.Index {
		end = p.end
	}
	err = p.writer.Add(s)
	if errors.Is(err, storage.ErrTooLarge) && p.writtenEnd.Index > p.finishedUpTo {
		// The entries do not fit. Finish the segment at p.writtenEnd, where the earlier calls have left it, and write
		// the entries to the next one.
		if err = p.writer.Finish(p.writtenEnd); err == nil {
			p.finishedUpTo, p.writer = p.writtenEnd.Index, nil
			return p.write(log, s)
		}
	}
	if s.LastKnownLogPos.Index > 0 {
		p.writtenEnd = s.LastKnownLogPos
	}
	if err == nil && (end == p.end || end.Index > 0 && p.writer.Bytes() >= p.segmentBytes) {
		if err = p.writer.Finish(end); err == nil {
			p.finishedUpTo, p.writer = end.Index, nil
		}
	}
	if err != nil {
		p.discard()
		return fmt.Errorf("copy entries %d to %d: %w", p.finishedUpTo+1, s.ThroughIndex, err)
	}
	return nil
}

// discard removes the unfinished segment.
func (p *copier) discard() {
	if p.writer != nil {
		p.writer.Discard()
		p.writer, p.writtenEnd = nil, storage.Position{}
	}
}
