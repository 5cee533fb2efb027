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

// standbyCopyTimeouts is the number of election timeouts for which a standby waits for such a response. If it asked
// again sooner, the duplicate responses would choke a slow link.
const standbyCopyTimeouts = 10

// transferTarget is the saved state of a state transfer, in which a node that is too far behind for raft copies the log
// from other members. The node copies until its log ends at Position. Index is 0 if no transfer is in progress.
type transferTarget struct {
	storage.Position
	watermark.Transfer // tracks how far the senders had removed tombstones, so that their copies fit together
}

// copier fetches a range of entries from other members and writes them as new segments, either to catch up (a state
// transfer) or to replace a damaged segment (a repair).
type copier struct {
	end        storage.Position // end of the range
	repair     *repairJob       // the repair whose segment is being replaced; nil in a state transfer
	onComplete func()           // called when the log has the whole range

	// Fetching the entries.
	members []NodeID // the nodes to ask in turn; this node's own id means reading the local log
	sourceRotation
	requestTick    uint64   // tick of the last request
	awaitsResponse bool     // no member has responded since
	receivedUpTo   uint64   // entries up to this index were received
	queuedResponse *Message // a response that waits until the disk is idle
	diskStep       *Repair  // the write of entries that is in progress, or nil
	savingState    bool     // a write of the state file is in progress

	// Writing the segments. Another goroutine executes diskStep, and meanwhile only that goroutine may use writer.
	open         func(log *storage.Log, afterIndex uint64) (*storage.SegmentWriter, error)
	writer       *storage.SegmentWriter // of the unfinished segment; nil: the next response begins a segment
	segmentBytes int64                  // size at which a segment is finished
	finishedUpTo uint64                 // entries up to this index are in finished segments
	writtenEnd   storage.Position       // the position after the last entry that was written
}

// replacesDamagedSegment reports whether the entries are copied for a repair, rather than to catch up with the cluster.
func (p *copier) replacesDamagedSegment() bool { return p.repair != nil }

// waitsForDisk reports whether copying is paused until a write of entries or of the state file has ended.
func (p *copier) waitsForDisk() bool { return p.diskStep != nil || p.savingState }

// sourceRotation chooses which member to ask for copies of entries. It moves to the next member after each failure,
// because an entry that is damaged on one member may be intact on another.
type sourceRotation struct {
	turn     int    // position of the member to ask, modulo the number of members
	failures int    // failed requests since a member last sent new entries
	furthest uint64 // highest index that a member has sent
}

// nextSource returns the member to which the next request for entries must go.
func (t *sourceRotation) nextSource(members []NodeID) NodeID { return members[t.turn%len(members)] }

// noteProgress records that a member has sent the entries up to index. If that is progress, it resets the count of
// failures.
func (t *sourceRotation) noteProgress(index uint64) {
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

// replacesLog reports whether a raft snapshot shows that this node is too far behind to continue with its log.
func (c *Core) replacesLog(snap *snapshot, senderTerm uint64) bool {
	if stale := senderTerm < c.term || snap.Index <= c.appliedIndex; stale {
		return false // raft will ignore the snapshot
	}
	own, err := c.tail.positionAfter(snap.Index)
	return err != nil || own.Term != snap.Term // a log that has the snapshot's last entry needs no copy
}

// startStateTransfer stops raft, and begins to copy the entries before the leader's snapshot from other members.
func (c *Core) startStateTransfer(s *snapshot) {
	c.stopRaft()
	c.state.commit, c.state.applied = c.appliedIndex, c.appliedIndex
	// Copy up to the snapshot's position. Also note which version of the limit for removing tombstones the leader has
	// reached, because mixing entries that were compacted under different versions could bring deleted keys back.
	c.state.copyTarget = transferTarget{s.Position, watermark.Transfer{LeaderMetLimitVersion: s.metLimitVersion}}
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
		receivedUpTo: from,
		finishedUpTo: from,
		end:          c.state.copyTarget.Position,
		segmentBytes: c.cfg.SegmentBytes,
		members:      c.others(),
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
	target := c.state.copyTarget
	// The copied log lacks the tombstones that the senders had removed, so record how far they were allowed to do that.
	c.watermarks.FinishTransfer(target.Transfer)
	c.lastStateTransfer = target // a later transfer may continue from here
	c.state.commit, c.state.applied = target.Index, target.Index
	c.state.copyTarget = transferTarget{}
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
	copier := c.copier
	copier.requestTick, copier.awaitsResponse = c.ticks, true
	if to := copier.nextSource(copier.members); to != c.cfg.Self {
		c.post(&Message{
			Kind: KindStateTransfer, To: to,
			FirstIndex: copier.receivedUpTo + 1, LastIndex: copier.end.Index,
		})
		return
	}
	// It is this node's turn. For an empty "response" from this node, writeReceived reads the entries from the local
	// log.
	copier.queuedResponse = &Message{From: c.cfg.Self}
	c.writeReceived()
}

// tickCopy runs at each tick while the node copies entries from other members, either to catch up (a state transfer)
// or to repair a segment. If a request has timed out, it asks the next member.
func (c *Core) tickCopy() {
	copier := c.copier
	timeoutTicks := uint64(c.cfg.ElectionTicks)
	if copier.awaitsResponse && c.isStandby() {
		timeoutTicks *= standbyCopyTimeouts
	}
	if !copier.waitsForDisk() && c.ticks-copier.requestTick >= timeoutTicks {
		// A deliberate bug, only in test builds: pretend that the copy is complete.
		if planted.Bug("unfinished state transfer") {
			copier.queuedResponse = &Message{Stored: &storage.Stored{ThroughIndex: copier.end.Index}}
			copier.queuedResponse.Source.TombstoneLimitVersion = c.state.copyTarget.SourceLimitVersion
			c.writeReceived()
			return
		}
		// A repair can be postponed, but a state transfer must keep trying, because the node is useless without it.
		if allMembersFailed := copier.failOver(copier.members); allMembersFailed && !c.state.inStateTransfer() {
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
// is empty if this node does not have them. It is also empty if this node is behind with cleaning, because its entries
// could then bring back deleted keys or aborted records.
func (c *Core) serveStateTransfer(m *Message) {
	response := &Message{Kind: KindStored, To: m.From, FirstIndex: m.FirstIndex, LastIndex: m.LastIndex}
	hasEntries := c.raftLog != nil && m.FirstIndex <= min(c.visibleIndex, m.LastIndex)
	cleaningProgress, cleanEnough := c.watermarks.PrepareToSend(c.cleaningLimits())
	if hasEntries && cleanEnough {
		response.Source = cleaningProgress
		c.noteSentCopy(cleaningProgress.CompactedUpTo)
		response.catchUp = true // may be throttled
		response.loadStoredLater(c.catalog.Reader())
	}
	c.post(response)
}

// receiveCopy handles a member's response with entries that this node has requested, in order to catch up or to replace
// a damaged segment. It ignores duplicates, and responses to earlier requests.
func (c *Core) receiveCopy(m *Message) {
	copier := c.copier
	if copier == nil || copier.queuedResponse != nil {
		return // no response is expected
	}
	if m.FirstIndex != copier.receivedUpTo+1 || m.LastIndex != copier.end.Index {
		return // a response to an earlier request
	}
	// Accept usable entries from any member. Pass on an unusable response only if it is from the member that was asked
	// last, because it makes writeReceived ask the next member.
	if c.isUsable(m) || m.From == copier.nextSource(copier.members) {
		copier.queuedResponse, copier.awaitsResponse = m, false
		c.writeReceived()
	}
}

// isUsable reports whether this node can use m, a member's response to its request for a range of the log. m must have
// new entries, which must not bring back aborted batches or deleted keys.
func (c *Core) isUsable(m *Message) bool {
	hasNewEntries := m.Stored != nil && m.Stored.ThroughIndex > c.copier.receivedUpTo
	if !hasNewEntries || !c.watermarks.StaysFreeOfAborts(m.Source, m.Stored.ThroughIndex) {
		return false
	}
	if c.state.inStateTransfer() {
		return c.acceptsTransferSource(m)
	}
	// A repair must not make a standby's log incomplete, by removing records because of entries that it does not have.
	if c.isStandby() && max(m.Source.CleanedAsOf, m.Source.TieredUpTo) > c.appliedIndex {
		return false
	}
	// This is a repair. Both nodes must know the same limit for removing tombstones, or deleted keys could reappear.
	return c.watermarks.MayRepairFrom(c.cleaningLimits(), m.Source)
}

// acceptsTransferSource reports whether a node that is catching up should copy the log from the sender of m. A sender
// that would force the copy to start over is accepted only after all members have been tried.
func (c *Core) acceptsTransferSource(m *Message) bool {
	target := &c.state.copyTarget
	knowsTombstoneLimit := target.Prefers(m.Source)
	logBeginsByTarget := m.Origin.Index <= target.Index
	if knowsTombstoneLimit && logBeginsByTarget {
		return true
	}
	// Waiting for a better sender could take forever. Senders learn a new tombstone limit only from a leader, whose
	// election may need this node's vote. And the leader may name the same outdated target again and again.
	return c.copier.exhausted(c.copier.members)
}

// writeReceived handles the queued response while this node copies entries from other members, to catch up or to
// replace a damaged segment. Normally, it starts to write the entries, and requests the following ones.
func (c *Core) writeReceived() {
	m := c.copier.queuedResponse
	if m == nil || c.copier.waitsForDisk() {
		return
	}
	c.copier.queuedResponse = nil
	if planted.Bug("tiered not copied") { // a deliberate bug, only in test builds
		m.Source.TieredUpTo = 0
	}
	switch {
	case m.From == c.cfg.Self: // a repair reuses this node's own intact entries
		c.queueCopyWrite(&Repair{fromOwnLog: true})
	case !c.isUsable(m):
		c.askNextMember()
	case !c.watermarks.Durable().MayDropTiered(m.Source.TieredUpTo):
		// The sender has dropped records that are in tiered storage. Save that fact first, so that readers never take
		// them for deleted.
		planted.Rare("recipient: saves the Tiered of the sender")
		c.watermarks.InheritTiered(m.Source.TieredUpTo)
		c.saveStateAndRetry(m)
	case m.Source.CleanedAsOf > c.watermarks.Durable().CleanedAsOf:
		// The sender's compaction may have removed a key's old value, while the new value has not arrived here yet.
		// Save that fact first, so that no cluster is recovered from this log too early.
		c.watermarks.InheritCleanedAsOf(m.Source.CleanedAsOf)
		c.saveStateAndRetry(m)
	case c.state.inStateTransfer() && !c.continuesCopiedLog(m):
		c.restartStateTransfer(m)
	case c.state.inStateTransfer() || c.admitRepairCopy(m):
		c.queueCopyWrite(&Repair{stored: m.Stored})
		c.advanceCopy(m.Stored.ThroughIndex)
	}
}

// continuesCopiedLog reports whether the entries in m can follow those that this node has copied from other members so
// far. They cannot if the sender has compacted with other limits, or if its log begins so late that there is a gap.
func (c *Core) continuesCopiedLog(m *Message) bool {
	leavesGap := m.Origin.Index > c.copier.receivedUpTo
	return c.watermarks.MayContinueTransfer(c.state.copyTarget.Transfer, m.Source) && !leavesGap
}

// saveStateAndRetry holds back a response with copied entries until the state file is saved, and then handles it again.
func (c *Core) saveStateAndRetry(response *Message) {
	c.copier.queuedResponse = response
	c.saveBeforeCopy(c.writeReceived)
}

// queueCopyWrite asks the core's caller to execute step, the next disk write for a segment that this node is building
// from copied entries.
func (c *Core) queueCopyWrite(step *Repair) {
	step.copier = c.copier
	step.afterIndex = c.copier.receivedUpTo
	c.copier.diskStep = step
	if c.copier.replacesDamagedSegment() {
		// The sender may have compacted less than this node, so the write may bring old records back. Until it ends,
		// this node must not report more compaction progress than the sender.
		c.repairs.writeWatermarks = &c.copier.repair.watermarks
	}
	c.out.Repairs = append(c.out.Repairs, step)
}

// advanceCopy is called while the node copies a range of the log from other members. It records that the entries up to
// lastIndex have arrived, and requests the following ones unless the range is complete.
func (c *Core) advanceCopy(lastIndex uint64) {
	copier := c.copier
	copier.receivedUpTo = lastIndex
	copier.noteProgress(lastIndex) // resets the count of failed requests
	if lastIndex < copier.end.Index {
		c.requestCopy()
	}
}

// restartStateTransfer starts the copying of the log over, because the sender of m has cleaned its entries in a way
// that does not fit those copied so far. It empties the log, and continues where the sender's log begins.
func (c *Core) restartStateTransfer(m *Message) {
	c.dropCopier()
	senderLogStart := &m.Origin
	if senderLogStart.Index > c.state.copyTarget.Index {
		// All entries that were to be copied have expired. Rejoin the cluster, so that the leader sends a new snapshot
		// with a later target.
		c.state.copyTarget = transferTarget{}
		if err := c.rejoinAfterDataLoss(min(c.state.commit, c.log.LastPosition().Index)); err != nil {
			c.fail(err)
		}
		return
	}
	c.watermarks.RestartTransfer(&c.state.copyTarget.Transfer, m.Source)
	c.state.commit, c.state.applied = senderLogStart.Index, senderLogStart.Index
	c.visibleIndex, c.appliedIndex = 0, 0
	c.issueWithState(&Write{resetTo: senderLogStart, onDurable: c.startOrFail}, c.state.commit)
}

// copyWritten continues, retries or finishes the copying of entries from other members, after one disk write of such
// entries has ended.
func (c *Core) copyWritten(step *Repair) {
	copier := step.copier
	copier.diskStep = nil
	if copier.replacesDamagedSegment() {
		// The new entries may be less compacted than the old ones, so lower the node's compaction progress.
		c.repairs.writeWatermarks = nil
		c.watermarks.NoteRepairWritten(c.cleaningLimits(), &copier.repair.watermarks)
		copier.repair.err = cmp.Or(step.err, copier.repair.err)
	}
	if copier != c.copier {
		planted.Rare("recipient: a write ends after its repair or transfer was abandoned")
		copier.discard()
		return
	}
	switch {
	case errors.Is(step.err, storage.ErrFailed):
		c.fail(step.err)
	case errors.Is(step.err, errMerged):
		// The cleaner has merged the damaged segment with another one, so replace the merged segment.
		copier.repair.err = nil
		c.dropCopier()
		c.replaceSegment(copier.end.Index)
	case step.err != nil:
		planted.Rare("recipient: begins a segment again after an error")
		// Go back to the end of the last finished segment. After a timeout, tickCopy asks another member.
		copier.receivedUpTo = copier.finishedUpTo
		copier.queuedResponse = nil
		copier.requestTick = c.ticks
	case step.stored == nil:
		// This node's own log has no intact copy of the next entry.
		c.askNextMember()
	case step.stored.ThroughIndex >= copier.end.Index:
		// The whole range is copied.
		c.copier = nil
		copier.onComplete()
	case step.fromOwnLog:
		// These entries came from this node's own log. Request the following ones.
		c.advanceCopy(step.stored.ThroughIndex)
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
	// A segment can end only at a position whose term and hash are known. The sender may have cleaned the last entries
	// away, so it names the last such position, which is zero if there is none.
	possibleEnd := s.LastKnownLogPos
	if s.ThroughIndex >= p.end.Index {
		possibleEnd = p.end
	}
	err = p.writer.Add(s)
	hasEarlierEntries := p.writtenEnd.Index > p.finishedUpTo
	if errors.Is(err, storage.ErrTooLarge) && hasEarlierEntries {
		// The new entries do not fit, so they go into the next segment.
		if err = p.finishSegment(p.writtenEnd); err == nil {
			return p.write(log, s)
		}
	}
	if s.LastKnownLogPos.Index > 0 {
		p.writtenEnd = s.LastKnownLogPos
	}
	if err == nil {
		rangeComplete := possibleEnd == p.end
		if rangeComplete || possibleEnd.Index > 0 && p.writer.Bytes() >= p.segmentBytes {
			err = p.finishSegment(possibleEnd)
		}
	}
	if err != nil {
		p.discard()
		return fmt.Errorf("copy entries %d to %d: %w", p.finishedUpTo+1, s.ThroughIndex, err)
	}
	return nil
}

// finishSegment completes the segment that is being written, so that the entries after end begin a new one.
func (p *copier) finishSegment(end storage.Position) error {
	if err := p.writer.Finish(end); err != nil {
		return err
	}
	p.finishedUpTo = end.Index
	p.writer = nil
	return nil
}

// discard removes the unfinished segment.
func (p *copier) discard() {
	if p.writer != nil {
		p.writer.Discard()
		p.writer, p.writtenEnd = nil, storage.Position{}
	}
}
