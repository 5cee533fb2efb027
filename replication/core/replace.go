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

// replaceCleaned handles a member's response that it cannot send the damaged entry at index, because it has cleaned
// that part of its log. The whole segment must then be replaced. The member's newest checkpoint begins at index keep or
// later.
//
// A segment cannot be replaced yet if it contains the newest checkpoint of the catalog, or entries that the backup
// still needs. The node then asks the leader for a newer checkpoint, and meanwhile asks another member for the entry.
func (c *Core) replaceCleaned(member NodeID, index, keep uint64) {
	s, sealed := c.log.SealedFrom(index)
	after, err := c.log.PositionAfter(keep - 1)
	if sealed && s.Last.Index < keep {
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
	c.repairs.checkpoint = max(c.repairs.checkpoint, last)
	if c.heldForUpload(last) {
		planted.Rare("repair: waits for the upload")
		c.awaitUpload(member)
	}
	c.retryRepair()
}

// heldForUpload reports whether the continuous backup may still need entries up to an index. The replacement of a
// segment is a cleaned segment, from which no entries can be uploaded, so a repair obeys the same limit as the cleaner.
// That includes followers, because each of them may be the next leader.
func (c *Core) heldForUpload(index uint64) bool {
	return c.cfg.Hold != nil && index > c.view().Clean
}

// damageBlocksUpload reports whether this node is the fixed leader of static elections, and the damage under repair
// keeps it from uploading the backup. The repair must then not wait for the upload: no other node can take over, so
// waiting would stop the backup for hours, and still end with a gap and a new base backup.
func (c *Core) damageBlocksUpload() bool {
	if !c.static() || !c.leads() {
		return false
	}
	uploaded := max(c.cfg.Hold(), c.view().Clean)
	lastDamaged := c.repairs.current.ranges[0].Last
	if lastDamaged == uploaded {
		_, err := c.log.PositionAfter(uploaded) // the next upload needs this entry's header, but not its body
		return err != nil
	}
	return lastDamaged > uploaded
}

// awaitUpload schedules the current repair to be repeated when the continuous backup no longer needs the damaged
// segment. If this node leads, it hands over to member, which has already cleaned the damaged entry.
func (c *Core) awaitUpload(member NodeID) {
	r := &c.repairs
	damage := r.current.damage
	if !slices.ContainsFunc(r.awaitingUpload, func(d *storage.CorruptionError) bool { return d.Path == damage.Path }) {
		r.awaitingUpload = append(r.awaitingUpload, damage)
	}
	// The damage may block a leader's own upload, so the member takes over. It has cleaned more than this node, so it
	// will not hand the leadership back for the same reason.
	if c.rn == nil || !c.leads() || c.static() || c.rn.BasicStatus().LeadTransferee != 0 {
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
	if len(r.awaitingUpload) == 0 || c.closing || c.heldForUpload(r.checkpoint) {
		return
	}
	r.waiting = append(r.waiting, r.awaitingUpload...)
	r.awaitingUpload = nil
	c.startRepair()
}

// awaitedByRepairs returns the last index of the newest damaged segment that any member has had to wait to replace, or
// 0. The leader unblocks such a repair by appending a checkpoint after that index, and permitting cleaning up to it.
func (c *Core) awaitedByRepairs() uint64 {
	last := c.repairs.checkpoint
	for _, p := range c.membership.peers {
		last = max(last, p.report.Checkpoint)
	}
	return last
}

// errMerged says that the segment to replace has become part of a larger one. A replacement with only the planned
// entries would look like a cleaned segment, and silently drop the others.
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
	c.saveBeforeCopy(c.requestCopy) // the log protects the segment until State.Keep has passed it
}

// saveBeforeCopy pauses the copying of entries while it saves the state file. Afterwards it calls then, unless the
// copying was abandoned in the meantime.
func (c *Core) saveBeforeCopy(then func()) {
	p := c.copier
	p.saving = true
	c.saveState(func() {
		p.saving = false
		if c.copier == p {
			then()
		}
	})
}

// admit reports whether the entries in a member's response may be written to the replacement of a damaged segment
// without bringing deleted keys back. If not, it saves the state and retries, starts over with the first segment, or
// postpones the repair.
func (c *Core) admit(m *Message) bool {
	p := c.copier
	admission := c.watermarks.Admit(c.view(), &c.repairs.current.watermarks, m.Source, p.after)
	switch admission {
	case watermark.GiveUp:
		c.dropCopier()
		c.postponeRepair()
	case watermark.ReplaceFromStart:
		c.dropCopier()
		c.replaceSegment(0)
	case watermark.SaveFirst:
		p.next = m
		c.saveBeforeCopy(c.useStored)
	}
	return admission == watermark.Write
}

// copyOwn writes the intact entries that follow index after in the node's own log to the replacement segment, and stops
// at the next damaged one. It returns the entries, or nil if it can read none.
func (p *copier) copyOwn(log *storage.Log, after uint64) (*storage.Stored, error) {
	// Open the writer before reading. If the cleaner then rewrites the segment, the writer fails instead of restoring
	// removed records.
	if err := p.begin(log); err != nil {
		return nil, err
	}
	s, lease, err := log.ReadStored(after, p.end.Index, maxCopyBytes)
	if err == nil && len(s.Bytes) > 0 {
		s.Bytes, err = lease.Append(nil, s.Bytes) // the disk may fail to read them again
	}
	lease.Release()
	if err != nil || s.Through <= after {
		return nil, nil // another member must send them
	}
	return &s, p.write(log, &s)
}
