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

// replaceCleaned continues the repair of the damaged entry at index, after member has responded that it has already
// compacted that part of its log. This node must then replace its whole segment with a compacted one.
//
// A compacted segment is missing entries. So the replacement must wait until the backup has the original, and until a
// checkpoint (a snapshot of the metadata) follows it. Meanwhile, the node asks another member for the entry.
func (c *Core) replaceCleaned(member NodeID, index, memberCheckpointIndex uint64) {
	segment, sealed := c.log.SealedFrom(index)
	segmentEnd := segment.EndLogPos.Index

	// The replay of the metadata may be stuck at the damage. Skip to the end of the segment or to member's checkpoint,
	// whichever comes first.
	resumeAt, err := c.log.PositionAfter(memberCheckpointIndex - 1)
	if sealed && segmentEnd < memberCheckpointIndex {
		c.skipCatalogTo(segment.EndLogPos)
	} else if err == nil {
		c.skipCatalogTo(resumeAt)
	}

	waitsForUpload := c.neededByBackup(segmentEnd)
	checkpointFollows := sealed && segmentEnd < c.catalog.KeepFromIndex()
	if checkpointFollows && !waitsForUpload {
		c.replaceDamaged(index)
		return
	}
	planted.Rare("repair: the segment may not be replaced yet") // marks a case that the simulator must reach
	if !sealed {
		// The active segment cannot be replaced, so seal it. After an error, the next attempt comes here again.
		segmentEnd, _ = c.log.Roll()
	}
	// The leader learns of this index, and appends a checkpoint after it.
	c.repairs.blockedSegmentEnd = max(c.repairs.blockedSegmentEnd, segmentEnd)
	if c.neededByBackup(segmentEnd) {
		planted.Rare("repair: waits for the upload")
		c.awaitUpload(member)
	}
	c.retryRepair()
}

// skipCatalogTo makes the replay of the metadata jump forward to a committed position, in order to get past damaged
// entries. A later snapshot of the metadata in the log supplies what was skipped.
func (c *Core) skipCatalogTo(position storage.Position) {
	if c.catalog.NextIndex() <= position.Index && position.Index <= c.committedIndex() {
		c.resetCatalog(position)
	}
}

// neededByBackup reports whether the continuous backup may still need the entries up to index. If so, their segment
// must not be replaced in a repair, because a replacement may have gaps, and cannot be uploaded. This applies to
// followers too, because each of them may be the next leader.
func (c *Core) neededByBackup(index uint64) bool {
	// The leader permits cleaning only up to the last uploaded entry, so later entries may still await their upload.
	return c.cfg.hasBackup() && index > c.cleaningLimits().CleanableUpTo
}

// awaitUpload postpones the repair of a damaged segment, which must not be replaced until the continuous backup has its
// entries. Only the leader uploads. If this node leads, the damage may block the very upload that it waits for, so it
// hands the leadership to member, the node that it has asked for intact copies.
func (c *Core) awaitUpload(member NodeID) {
	damage := c.repairs.current.damage
	sameSegment := func(other *storage.CorruptionError) bool { return other.Path == damage.Path }
	if !slices.ContainsFunc(c.repairs.awaitingUpload, sameSegment) {
		c.repairs.awaitingUpload = append(c.repairs.awaitingUpload, damage)
	}
	mayHandOver := c.rawNode != nil && c.leads()
	if !mayHandOver || c.rawNode.BasicStatus().LeadTransferee != 0 {
		return
	}
	// The leadership will not bounce back for the same reason, because member has cleaned more of its log.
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
	job := c.repairs.current
	members := c.repairSources()
	if job.damagedIndex <= c.log.Origin().Index {
		// Retention has removed the damage, and SealedFrom would find a healthy segment.
		c.endRepair()
		return
	}
	segment, ok := c.log.SealedFrom(index)
	if !ok || len(members) == 0 {
		c.postponeRepair()
		return
	}
	if job.watermarks.MayKeepOwnEntries() {
		// Read the intact entries from this node's own log before asking the others.
		members = slices.Insert(members, 0, c.cfg.Self)
	}
	c.copier = &copier{
		receivedUpTo: segment.StartLogPos.Index,
		finishedUpTo: segment.StartLogPos.Index,
		end:          segment.EndLogPos,
		segmentBytes: math.MaxInt64, // the replacement is a single segment
		members:      members,
		repair:       job,
		open: func(log *storage.Log, afterIndex uint64) (*storage.SegmentWriter, error) {
			w, found, err := log.Replace(afterIndex + 1)
			if err == nil && (found.StartLogPos != segment.StartLogPos || found.EndLogPos != segment.EndLogPos) {
				// The cleaner has merged the segment with another one in the meantime.
				w.Discard()
				return nil, errMerged
			}
			return w, err
		},
		onComplete: func() {
			c.watermarks.NoteSegmentReplaced(&job.watermarks, segment.EndLogPos.Index)
			if segment.EndLogPos.Index < job.damagedIndex {
				c.replaceSegment(segment.EndLogPos.Index + 1)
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
	copier := c.copier
	copier.savingState = true
	c.saveState(func() {
		copier.savingState = false
		if c.copier == copier {
			onSaved()
		}
	})
}

// admitRepairCopy reports whether a repair may now write the entries in m, which another node has sent to replace a
// damaged segment. The two nodes may have compacted differently, so mixing their entries could bring deleted keys back.
// If admitRepairCopy returns false, it has arranged the repair's next step.
func (c *Core) admitRepairCopy(m *Message) bool {
	job := c.repairs.current
	admission := c.watermarks.Admit(c.cleaningLimits(), &job.watermarks, m.Source, c.copier.receivedUpTo)
	switch admission {
	case watermark.GiveUp:
		// The limit for removing tombstones has changed in the middle of the repair. Try again later.
		c.dropCopier()
		c.postponeRepair()
	case watermark.ReplaceFromStart:
		// Earlier segments may have records whose tombstones the sender has removed, so replace them too.
		c.dropCopier()
		c.replaceSegment(c.watermarks.FirstToReplace(&job.watermarks, job.damagedIndex))
	case watermark.SaveFirst:
		// The entries may be less compacted than this node's state file says, so save the lower progress first.
		c.saveStateAndRetry(m)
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
	stored, lease, err := log.ReadStored(afterIndex, p.end.Index, maxCopyBytes)
	if err == nil && len(stored.Bytes) > 0 {
		// Copy the bytes out of the memory-mapped file.
		stored.Bytes, err = lease.Append(nil, stored.Bytes) // the disk may fail to read them again
	}
	lease.Release()
	if err != nil || stored.ThroughIndex <= afterIndex {
		return nil, nil // another member must send them
	}
	return &stored, p.write(log, &stored)
}
