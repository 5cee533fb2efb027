package core

import (
	"errors"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// How a damaged segment is replaced if this node or another member has cleaned it. The node writes the segment again, with
// entries from its own log and the logs of the other members: see copy.go. docs/internals/watermarks.md says why
// no deleted key comes back.

// replaceDamaged replaces the segment with a damaged entry.
func (c *Core) replaceDamaged(index uint64) {
	c.repairs.current.damagedIndex = index
	c.replaceSegment(index)
}

// replaceCleaned replaces the segment with a damaged entry, after a member has answered that it has cleaned the entry,
// and that a checkpoint begins at index keep or later. A segment with the newest checkpoint cannot be replaced. The node then
// asks the leader for a newer checkpoint, and asks another member for the entry. It does the same if the segment has entries that may
// not be uploaded yet.
func (c *Core) replaceCleaned(member NodeID, index, keep uint64) {
	s, sealed := c.log.SealedFrom(index)
	after, err := c.log.PositionAfter(keep - 1)
	if sealed && s.Last.Index < keep {
		after, err = s.Last, nil
	}
	if err == nil && c.catalog.Next() <= after.Index && after.Index <= c.committed() {
		// The catalog cannot read the damaged entries. It continues after them, and is complete again at the checkpoint.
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

// heldForUpload reports whether the continuous backup may still need entries up to an index. The replacement of a segment is a cleaned
// segment, from which no entries can be uploaded, so a repair obeys the same limit as the cleaner. That includes followers, because
// each of them may be the next leader.
func (c *Core) heldForUpload(index uint64) bool {
	return c.cfg.Hold != nil && index > c.view().Clean
}

// damageBlocksUpload reports whether the damaged range that is being repaired keeps a static leader from uploading. No other node
// can take over, so waiting would stop the backup for hours, and still end with a gap and a new base backup.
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

// awaitUpload makes the node repeat the current repair after the upload. member has cleaned the damaged entry.
func (c *Core) awaitUpload(member NodeID) {
	r := &c.repairs
	damage := r.current.damage
	if !slices.ContainsFunc(r.held, func(d *storage.CorruptionError) bool { return d.Path == damage.Path }) {
		r.held = append(r.held, damage)
	}
	// The damage may block a leader's own upload, so the member takes over. It has cleaned more than this node, so it will not hand
	// the leadership back for the same reason.
	if c.rn == nil || !c.leads() || c.static() || c.rn.BasicStatus().LeadTransferee != 0 {
		return
	}
	for _, p := range c.inSync() {
		if p.Node() == member {
			c.startTransfer(p)
		}
	}
}

// resumeHeldRepairs repeats the repairs that have waited for the upload, as soon as their segments may be replaced.
func (c *Core) resumeHeldRepairs() {
	r := &c.repairs
	if len(r.held) == 0 || c.closing || c.heldForUpload(r.checkpoint) {
		return
	}
	r.waiting = append(r.waiting, r.held...)
	r.held = nil
	c.startRepair()
}

// awaitedByRepairs returns the highest index at which a damaged segment ends that a member could not replace at once, or 0.
func (c *Core) awaitedByRepairs() uint64 {
	last := c.repairs.checkpoint
	for _, p := range c.membership.peers {
		last = max(last, p.report.Checkpoint)
	}
	return last
}

// errMerged says that the segment to replace has become part of a larger one. A replacement with only the planned entries would
// look like a cleaned segment, and silently drop the others.
var errMerged = errors.New("the cleaner has merged the segment with another one")

// replaceSegment replaces the segment with an entry, and then the following ones up to the damaged one.
func (c *Core) replaceSegment(index uint64) {
	job, members := c.repairs.current, c.repairSources()
	if job.damagedIndex <= c.log.Origin().Index { // retention has removed the damage, and SealedFrom would find a healthy segment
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

// saveBeforeCopy saves the state, and lets the copier wait for that.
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

// admit reports whether the entries of an answer may be written into the new segment now. If not, it prepares that.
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

// keep writes the entries after an index that the node's own log has, up to the next damaged one. It returns them, or nil
// if it can read none.
func (p *copier) keep(log *storage.Log, after uint64) (*storage.Stored, error) {
	// Open the writer before reading. If the cleaner then rewrites the segment, the writer fails instead of restoring removed records.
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
