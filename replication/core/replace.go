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

// replaceCleaned continues a repair after a member has responded that it cannot send the damaged entry at index,
// because its cleaner has rewritten that part of the log. The whole segment must then be replaced. The member's newest
// checkpoint (a snapshot of the metadata, or catalog) begins at checkpointIndex or later.
//
// A segment cannot be replaced yet if it contains this node's newest checkpoint, or entries that the backup still
// needs. The node then asks the leader for a newer checkpoint, and meanwhile asks another member for the entry.
func (c *Core) replaceCleaned(member NodeID, index, checkpointIndex uint64) {
	s, sealed := c.log.SealedFrom(index)
	// Find a position between the damage and that checkpoint, preferably the end of the damaged segment.
	after, err := c.log.PositionAfter(checkpointIndex - 1)
	if sealed && s.Last.Index < checkpointIndex {
		after, err = s.Last, nil
	}
	if err == nil && c.catalog.Next() <= after.Index && after.Index <= c.committed() {
		// The catalog cannot read the damaged entries. It continues after them, and is complete again at the
		// checkpoint.
		c.resetCatalog(after)
	}
	waitsForUpload := c.heldForUpload(s.Last.Index) && !c.damageBlocksUpload()
	if sealed && s.Last.Index < c.catalog.Keep() && !waitsForUpload {
		c.replaceDamaged(index)
		return
	}
	planted.Rare("repair: the segment may not be replaced yet")
	last := s.Last.Index
	if !sealed { // a deadline has made the member clean entries that are in this node's active segment
		last, _ = c.log.Roll() // after an error, the next attempt comes here again
	}
	// The leader learns of this index, and appends a checkpoint after it.
	c.repairs.checkpoint = max(c.repairs.checkpoint, last)
	if c.heldForUpload(last) {
		planted.Rare("repair: waits for the upload")
		c.awaitUpload(member)
	}
	c.retryRepair()
}

// heldForUpload reports whether the continuous backup may still need the entries up to index. If so, their segment must
// not be replaced in a repair, because a replacement may have gaps, and cannot be uploaded. This applies to followers
// too, because each of them may be the next leader.
func (c *Core) heldForUpload(index uint64) bool {
	// Hold is set only if there is a backup. The leader then permits cleaning (Clean) as the upload advances.
	return c.cfg.Hold != nil && index > c.cleaningLimits().Clean
}

// damageBlocksUpload reports whether the damage under repair stops the continuous backup for good. That is so if this
// node is the configured fixed leader, so that no other node can take over, and it has yet to upload a damaged entry.
// A repair normally waits until its segment is uploaded, but in this case waiting would only stall the backup.
func (c *Core) damageBlocksUpload() bool {
	if !c.hasFixedLeader() || !c.leads() {
		return false
	}
	// The backup needs neither what it has uploaded (Hold), nor what the nodes may already clean.
	uploaded := max(c.cfg.Hold(), c.cleaningLimits().Clean)
	lastDamaged := c.repairs.current.ranges[0].Last
	if lastDamaged == uploaded {
		_, err := c.log.PositionAfter(uploaded) // the next upload needs this entry's header, but not its body
		return err != nil
	}
	return lastDamaged > uploaded
}

// awaitUpload schedules the current repair to be repeated when the continuous backup no longer needs the damaged
// segment. If this node leads, it also transfers its leadership to the given member, because only the leader uploads,
// and the damage may keep this node from doing so.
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
			c.startTransfer(p)
		}
	}
}

// resumeHeldRepairs restarts the repairs that were waiting for the continuous backup, once it no longer needs their
// segments.
func (c *Core) resumeHeldRepairs() {
	r := &c.repairs
	// r.checkpoint is the last index of the newest of these segments.
	if len(r.awaitingUpload) == 0 || c.closing || c.heldForUpload(r.checkpoint) {
		return
	}
	r.waiting = append(r.waiting, r.awaitingUpload...)
	r.awaitingUpload = nil
	c.startRepair()
}

// awaitedByRepairs returns the highest index at which a repair on any member has needed the leader's help, or 0. The
// index is the end of a damaged segment. The member can replace that segment only when the leader has appended a
// checkpoint (a snapshot of the metadata) after it, and has permitted cleaning up to it.
func (c *Core) awaitedByRepairs() uint64 {
	last := c.repairs.checkpoint
	for _, p := range c.membership.peers {
		last = max(last, p.report.Checkpoint)
	}
	return last
}

// errMerged reports that the cleaner has merged a damaged segment into a larger one while its repair was being
// prepared. The repair must start over, because it would replace the larger segment with only a part of its entries.
var errMerged = errors.New("the cleaner has merged the segment with another one")

// replaceSegment rebuilds the segment that contains the entry at index, from the intact entries of this node and the
// other members. It then does the same with each following segment, up to the damaged one.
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
		after: s.Before.Index, finished: s.Before.Index, end: s.Last, size: math.MaxInt64, members: members, job: job,
		open: func(log *storage.Log, after uint64) (*storage.SegmentWriter, error) {
			w, now, err := log.Replace(after + 1)
			if err == nil && (now.Before != s.Before || now.Last != s.Last) {
				w.Discard()
				return nil, errMerged
			}
			return w, err
		},
		ended: func() {
			if s.Last.Index < job.damagedIndex {
				c.replaceSegment(s.Last.Index + 1)
				return
			}
			c.repairs.repaired++
			c.finishRepair()
		},
	}
	// Save the state file first, because it tells the log that the segment is no longer needed to rebuild the metadata.
	c.saveBeforeCopy(c.requestCopy) // the log protects the segment until State.Keep has passed it
}

// saveBeforeCopy pauses the copying of entries from other nodes while it saves the state file. Afterwards it calls
// onSaved, unless the copying was abandoned in the meantime.
func (c *Core) saveBeforeCopy(onSaved func()) {
	p := c.copier
	p.saving = true
	c.saveState(func() {
		p.saving = false
		if c.copier == p {
			onSaved()
		}
	})
}

// admit reports whether the entries in a member's response may be written to the replacement of a damaged segment
// without bringing deleted keys back. If not, it saves the state and retries, starts over with the first segment, or
// postpones the repair.
func (c *Core) admit(m *Message) bool {
	p := c.copier
	admission := c.watermarks.Admit(c.cleaningLimits(), &c.repairs.current.watermarks, m.Source, p.after)
	switch admission {
	case watermark.GiveUp:
		c.dropCopier()
		c.postponeRepair()
	case watermark.ReplaceFromStart:
		// Earlier segments may have records whose tombstones the sender has removed, so replace them too.
		c.dropCopier()
		c.replaceSegment(0)
	case watermark.SaveFirst:
		// Keep the response, and process it again after the save.
		p.next = m
		c.saveBeforeCopy(c.writeReceived)
	}
	return admission == watermark.Write
}

// copyOwn copies intact entries from this node's own log to the segment that will replace a damaged one. It begins
// after afterIndex, and stops at the next damaged entry. It returns the entries, or nil if it can read none.
func (p *copier) copyOwn(log *storage.Log, afterIndex uint64) (*storage.Stored, error) {
	// Open the writer before reading. If the cleaner then rewrites the segment, the writer fails instead of restoring
	// removed records.
	if err := p.begin(log); err != nil {
		return nil, err
	}
	s, lease, err := log.ReadStored(afterIndex, p.end.Index, maxCopyBytes)
	if err == nil && len(s.Bytes) > 0 {
		// Copy the bytes out of the memory-mapped file.
		s.Bytes, err = lease.Append(nil, s.Bytes) // the disk may fail to read them again
	}
	lease.Release()
	if err != nil || s.Through <= afterIndex {
		return nil, nil // another member must send them
	}
	return &s, p.write(log, &s)
}
