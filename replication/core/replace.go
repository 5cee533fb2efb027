package core

import (
	"errors"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// This file replaces a damaged segment that this node or another member has cleaned. The node writes the segment again,
// with entries from its own log and the logs of the other members: see state_transfer.go.
// docs/internals/watermarks.md explains why no deleted key comes back.

// replaceDamaged begins to rebuild the whole segment that contains the damaged entry at index.
func (c *Core) replaceDamaged(index uint64) {
	c.repairs.current.damagedIndex = index
	c.replaceSegment(index)
}

// replaceCleaned continues the repair of the damaged entry at index. This node has asked member for a copy, but member
// has already compacted that part of its log. So this node must replace its whole segment with a compacted one.
//
// A compacted segment lacks entries. The replacement must therefore wait while the backup still needs the segment, or
// until a checkpoint (a snapshot of the metadata) follows it. Meanwhile, the node asks another member for the entry.
// member's newest checkpoint begins at checkpointIndex or later.
func (c *Core) replaceCleaned(member NodeID, index, checkpointIndex uint64) {
	s, sealed := c.log.SealedFrom(index)
	// The replay of the metadata (the catalog) may be stuck at the damage. Find a position at which it can resume:
	// after the damaged segment, or just before member's checkpoint if that comes first.
	after, err := c.log.PositionAfter(checkpointIndex - 1)
	if sealed && s.EndLogPos.Index < checkpointIndex {
		after, err = s.EndLogPos, nil
	}
	if err == nil && c.catalog.NextIndex() <= after.Index && after.Index <= c.committedIndex() {
		// Skip to that position. The checkpoint will supply the metadata that is skipped.
		c.resetCatalog(after)
	}
	// Waiting for the backup is pointless if the damage itself blocks it. Keep is where this node's checkpoint begins.
	waitsForUpload := c.neededByBackup(s.EndLogPos.Index) && !c.damageBlocksUpload()
	if sealed && s.EndLogPos.Index < c.catalog.KeepFromIndex() && !waitsForUpload {
		c.replaceDamaged(index)
		return
	}
	planted.Rare("repair: the segment may not be replaced yet") // marks a case that the simulator must reach
	last := s.EndLogPos.Index
	if !sealed { // the damage is in the active segment, and only a sealed one can be replaced
		last, _ = c.log.Roll() // after an error, the next attempt comes here again
	}
	// The leader learns of this index, and appends a checkpoint after it.
	c.repairs.blockedSegmentEnd = max(c.repairs.blockedSegmentEnd, last)
	if c.neededByBackup(last) {
		planted.Rare("repair: waits for the upload")
		c.awaitUpload(member)
	}
	c.retryRepair()
}

// neededByBackup reports whether the continuous backup may still need the entries up to index. If so, their segment
// must not be replaced in a repair, because a replacement may have gaps, and cannot be uploaded. This applies to
// followers too, because each of them may be the next leader.
func (c *Core) neededByBackup(index uint64) bool {
	// cfg.BackedUpIndex is nil without a backup. With one, the leader permits cleaning only up to the last uploaded
	// entry, so entries after that limit may still await their upload.
	return c.cfg.BackedUpIndex != nil && index > c.cleaningLimits().CleanableUpTo
}

// damageBlocksUpload detects a deadlock between a repair and the continuous backup. A repair normally waits until the
// leader has uploaded the damaged segment's entries. That never happens if this node has yet to upload a damaged entry,
// and is configured as the fixed leader, so that no other node can upload it instead.
func (c *Core) damageBlocksUpload() bool {
	if !c.hasFixedLeader() || !c.leads() {
		return false
	}
	// The backup needs neither what it has uploaded (BackedUpIndex), nor what the nodes may already clean.
	uploaded := max(c.cfg.BackedUpIndex(), c.cleaningLimits().CleanableUpTo)
	lastDamaged := c.repairs.current.ranges[0].Last
	if lastDamaged == uploaded {
		_, err := c.log.PositionAfter(uploaded) // the next upload needs this entry's header, but not its body
		return err != nil
	}
	return lastDamaged > uploaded
}

// awaitUpload postpones the repair of a damaged segment, which must not be replaced until the continuous backup has its
// entries. Only the leader uploads. If this node leads, the damage may block the very upload that it waits for, so it
// hands the leadership to member, the node that it has asked for intact copies.
func (c *Core) awaitUpload(member NodeID) {
	r := &c.repairs
	damage := r.current.damage
	if !slices.ContainsFunc(r.awaitingUpload, func(d *storage.CorruptionError) bool { return d.Path == damage.Path }) {
		r.awaitingUpload = append(r.awaitingUpload, damage)
	}
	// The member has cleaned more of its log than this node, so it will not hand the leadership back for the same
	// reason.
	if c.rawNode == nil || !c.leads() || c.hasFixedLeader() || c.rawNode.BasicStatus().LeadTransferee != 0 {
		return
	}
	for _, p := range c.inSync() {
		if p.Node() == member {
			c.startLeaderTransfer(p)
		}
	}
}

// resumeHeldRepairs restarts the repairs that were waiting for the backup. Such a repair replaces a whole segment, and
// the replacement cannot be uploaded, so the backup must get the segment's entries first.
func (c *Core) resumeHeldRepairs() {
	r := &c.repairs
	// r.blockedSegmentEnd is the last entry index of the newest segment that waits.
	if len(r.awaitingUpload) == 0 || c.closing || c.neededByBackup(r.blockedSegmentEnd) {
		return
	}
	r.waiting = append(r.waiting, r.awaitingUpload...)
	r.awaitingUpload = nil
	c.startRepair()
}

// damagedSegmentEnd returns the last entry index of the newest damaged segment that any member has asked to replace, or
// 0. A member can replace a whole segment only after the leader has done two things: appended a checkpoint (a snapshot
// of the metadata) after the segment, and permitted cleaning up to the segment's end.
func (c *Core) damagedSegmentEnd() uint64 {
	last := c.repairs.blockedSegmentEnd
	for _, p := range c.membership.peers {
		last = max(last, p.report.DamagedSegmentEnd)
	}
	return last
}

// errMerged reports that the cleaner has merged a damaged segment into a larger one while its repair was being
// prepared. The repair must start over, because it would replace the larger segment with only a part of its entries.
var errMerged = errors.New("the cleaner has merged the segment with another one")

// replaceSegment rebuilds the segment that contains the entry at index, from the intact entries of this node and the
// other members. That is usually the damaged segment. If the repair has to begin earlier in the log, replaceSegment
// goes on segment by segment until it has replaced the damaged one.
func (c *Core) replaceSegment(index uint64) {
	job, members := c.repairs.current, c.repairSources()
	if job.damagedIndex <= c.log.Origin().Index {
		// Retention has removed the damage, and SealedFrom would find a healthy segment.
		c.endRepair()
		return
	}
	s, ok := c.log.SealedFrom(index)
	if !ok || len(members) == 0 {
		c.postponeRepair()
		return
	}
	if job.watermarks.MayKeepOwnEntries() {
		// Read the intact entries from this node's own log before asking the others.
		members = slices.Insert(members, 0, c.cfg.Self)
	}
	c.copier = &copier{
		receivedUpTo: s.StartLogPos.Index, finishedUpTo: s.StartLogPos.Index, end: s.EndLogPos, segmentBytes: math.MaxInt64, members: members, job: job,
		open: func(log *storage.Log, after uint64) (*storage.SegmentWriter, error) {
			w, now, err := log.Replace(after + 1)
			if err == nil && (now.StartLogPos != s.StartLogPos || now.EndLogPos != s.EndLogPos) {
				// The cleaner has merged the segment with another one in the meantime.
				w.Discard()
				return nil, errMerged
			}
			return w, err
		},
		onComplete: func() {
			if s.EndLogPos.Index < job.damagedIndex {
				c.replaceSegment(s.EndLogPos.Index + 1)
				return
			}
			c.repairs.repaired++
			c.finishRepair()
		},
	}
	// The log refuses to replace a segment that a restart needs for rebuilding the metadata. It learns which segments
	// those are from the state file (State.KeepFromIndex), so bring that file up to date before requesting the entries.
	c.saveBeforeCopy(c.requestCopy)
}

// saveBeforeCopy pauses the copying of entries from other nodes while it saves the state file. Afterwards it calls
// onSaved, unless the copying was abandoned in the meantime.
func (c *Core) saveBeforeCopy(onSaved func()) {
	p := c.copier
	p.savingState = true
	c.saveState(func() {
		p.savingState = false
		if c.copier == p {
			onSaved()
		}
	})
}

// admitRepairCopy reports whether a repair may now write the entries in m, which another node has sent to replace a
// damaged segment. The two nodes may have compacted differently, so mixing their entries could bring deleted keys back.
// If admitRepairCopy returns false, it has arranged the repair's next step.
func (c *Core) admitRepairCopy(m *Message) bool {
	p := c.copier
	admission := c.watermarks.Admit(c.cleaningLimits(), &c.repairs.current.watermarks, m.Source, p.receivedUpTo)
	switch admission {
	case watermark.GiveUp:
		// The limit for removing tombstones has changed in the middle of the repair. Try again later.
		c.dropCopier()
		c.postponeRepair()
	case watermark.ReplaceFromStart:
		// Earlier segments may have records whose tombstones the sender has removed, so replace them too.
		c.dropCopier()
		c.replaceSegment(0)
	case watermark.SaveFirst:
		// The entries may be less compacted than this node's state file says. Save the lower progress first, and then
		// process m again.
		p.queuedResponse = m
		c.saveBeforeCopy(c.writeReceived)
	}
	return admission == watermark.Write
}

// copyOwn copies intact entries from this node's own log to the segment that will replace a damaged one. It begins
// after afterIndex, and stops at the next damaged entry. It returns the entries, or nil if it can read none.
func (p *copier) copyOwn(log *storage.Log, afterIndex uint64) (*storage.Stored, error) {
	// Open the writer before reading. If the cleaner then rewrites the segment, the writer fails instead of restoring
	// removed records.
	if err := p.ensureSegmentOpen(log); err != nil {
		return nil, err
	}
	s, lease, err := log.ReadStored(afterIndex, p.end.Index, maxCopyBytes)
	if err == nil && len(s.Bytes) > 0 {
		// Copy the bytes out of the memory-mapped file.
		s.Bytes, err = lease.Append(nil, s.Bytes) // the disk may fail to read them again
	}
	lease.Release()
	if err != nil || s.ThroughIndex <= afterIndex {
		return nil, nil // another member must send them
	}
	return &s, p.write(log, &s)
}
