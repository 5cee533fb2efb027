package core

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// This file repairs damage. A reader, the scrub or raft finds an entry that fails its checksum, and reports it. A first
// Repair finds out which entries of the segment are damaged. The node asks another member for copies of these entries.
// A second Repair writes the copies into the segment, if the hash chain before and after them proves that they are the
// original entries. No entry is lost in this way, so the node keeps its incarnation and continues to work.
//
// Only committed entries are repaired: other members may not have the rest, and raft may still replace it.
//
// A cleaned segment has gaps, so the hash chain cannot prove that the copy of a single entry is correct. In that case,
// and if the other members have cleaned the damaged entries, the node replaces the whole segment: see replace.go.

const (
	// maxDamage limits the number of corruptions that wait for a repair. Further ones are dropped, and found again
	// later.
	maxDamage = 64
	// maxRepairBytes bounds the entries that are kept in memory until a damaged range is complete.
	maxRepairBytes = 256 << 20
	// maxFetchBytes bounds the entries of one message. A single entry may exceed it.
	maxFetchBytes = 1 << 20
)

// Repair is one step of the disk work for repairing a damaged segment, or for copying the log to catch up. The core
// leaves it to its caller, because it may read and write a lot. Call [Repair.Do] and then [Core.Repaired]. Steps must
// run one at a time, but ordinary writes can continue meanwhile.
type Repair struct {
	damage *storage.CorruptionError
	err    error

	// The result of a step that scans a segment for damage.
	damagedRanges []storage.IndexRange

	// For a step that overwrites damaged entries within their segment.
	firstIndex uint64
	entries    []storage.Entry

	// For a step that writes entries to a new segment.
	copier     *copier
	stored     *storage.Stored // the entries to write
	fromOwnLog bool            // the entries must first be read from this node's own log
	afterIndex uint64          // if fromOwnLog is set: the index after which to read
}

// isScan reports whether the step only looks for a segment's damaged entries, and has no copies to write.
func (r *Repair) isScan() bool { return !r.WritesSegment() && r.firstIndex == 0 }

// Do executes the disk I/O of one step of a repair. [Repair.Err] returns the result.
func (r *Repair) Do(log *storage.Log) {
	switch {
	case r.isScan():
		r.damagedRanges, r.err = log.Damaged(r.damage)
		if r.err == nil && len(r.damagedRanges) == 0 {
			r.err = log.RepairIndex(r.damage.Path) // no entry is damaged, but the index may be
		}
	case r.fromOwnLog: // copy this node's intact entries to a new segment
		r.stored, r.err = r.copier.copyOwn(log, r.afterIndex)
	case r.WritesSegment(): // write another node's entries to a new segment
		r.err = r.copier.write(log, r.stored)
	default: // overwrite the damaged entries within their segment
		r.err = log.Repair(r.firstIndex, r.entries)
	}
}

// Err returns the error of Do. After an error, the log is unchanged, unless it has failed.
func (r *Repair) Err() error { return r.err }

// Damage returns the damage that is being repaired.
func (r *Repair) Damage() *storage.CorruptionError { return r.damage }

// Replaced returns the number of entries that the step replaces; 0 if it only looks for damage.
func (r *Repair) Replaced() int { return len(r.entries) }

// RepairOutcome is the result of an attempt to repair damaged log entries with copies from another node.
type RepairOutcome struct {
	Damage *storage.CorruptionError
	Err    error // nil: the entries were replaced with copies
}

// errNoCopy reports that a repair was given up because no other node supplied the damaged entries.
var errNoCopy = errors.New("no other node has sent a copy")

// repairJob tracks the repair of one reported corruption, which may turn out to affect several ranges of a segment's
// entries.
type repairJob struct {
	damage *storage.CorruptionError
	ranges []storage.IndexRange // the first one is being repaired
	// entries are the copies received for the first range, and bytes is the total length of their bodies.
	entries        []storage.Entry
	bytes          int
	sourceRotation         // chooses the member to ask for the first range
	requestTick    uint64  // tick of the last request
	diskStep       *Repair // the disk work in progress, or nil
	skipped        bool    // a range could not be repaired
	err            error   // of the last step that has failed

	// These fields are used only if whole segments must be replaced.
	damagedIndex uint64           // of an entry in the damaged segment
	watermarks   watermark.Repair // how far the copied entries were compacted
}

// nextIndex returns the index of the first damaged entry of which the repair has no copy yet.
func (j *repairJob) nextIndex() uint64 { return j.ranges[0].First + uint64(len(j.entries)) }

// dropCopies forgets the entries that the repair has received from other members.
func (j *repairJob) dropCopies() { j.entries, j.bytes = nil, 0 }

// addCopies verifies and collects the copies of damaged entries that another member has sent. They must continue the
// copies received so far, and stay within the requested range.
func (j *repairJob) addCopies(response *Message) error {
	for _, e := range response.Entries {
		stored, err := toStored(e)
		if err != nil {
			return err
		}
		if err := verify(e); err != nil {
			return err
		}
		if next := j.nextIndex(); stored.Index != next || next > response.LastIndex {
			return fmt.Errorf("entry %d instead of %d for a repair", stored.Index, next)
		}
		j.entries = append(j.entries, stored)
		j.bytes += len(stored.Body)
		j.noteProgress(stored.Index)
	}
	return nil
}

// postponed is damage that could not be repaired, and that the node ignores for a while. Otherwise two nodes with the
// same damage would ask each other forever, because reading an entry for the other node finds the damage again.
type postponed struct {
	damage    *storage.CorruptionError
	untilTick uint64 // the tick from which the repair may be tried again
}

// repairs holds the known damage in the node's log.
type repairs struct {
	waiting   []*storage.CorruptionError
	current   *repairJob  // nil: nothing is being repaired
	repaired  uint64      // number of entries repaired so far
	failed    uint64      // number of repairs that were postponed so far
	postponed []postponed // oldest first; each stays until it is tried again or its segment is repaired
	// blockedSegmentEnd is the last entry index of a damaged segment that cannot be replaced yet, or 0. Another node's
	// copy may lack entries. So the log first needs a newer metadata snapshot, and the backup, if any, needs the
	// entries.
	blockedSegmentEnd uint64
	// awaitingUpload has one corruption of each segment that cannot be replaced until the backup has its entries.
	awaitingUpload []*storage.CorruptionError
	// writeWatermarks is set while a segment from another node is being written, and says how far that node had
	// compacted it. It is not part of current, because the write continues even if that repair is abandoned.
	writeWatermarks *watermark.Repair
}

// copyWatermarks returns how far the entries that the running repair copies from other nodes are compacted, or nil if
// no repair is running. The copies may bring back records that this node has already compacted away.
func (r *repairs) copyWatermarks() *watermark.Repair {
	switch {
	case r.writeWatermarks != nil: // a disk write is in progress, even if its repair was abandoned
		return r.writeWatermarks
	case r.current != nil:
		return &r.current.watermarks
	}
	return nil
}

// add queues a corruption that was found at this tick for repair, unless it is already known or the queue is full.
func (r *repairs) add(e *storage.CorruptionError, tick uint64) {
	same := func(d *storage.CorruptionError) bool { return d.Path == e.Path && d.Index == e.Index }
	r.postponed = slices.DeleteFunc(r.postponed, func(p postponed) bool { return same(p.damage) && tick >= p.untilTick })
	known := r.current != nil && same(r.current.damage) || slices.ContainsFunc(r.waiting, same) ||
		slices.ContainsFunc(r.postponed, func(p postponed) bool { return same(p.damage) })
	if !known && len(r.waiting) < maxDamage {
		r.waiting = append(r.waiting, e)
	}
}

// prefer moves a waiting corruption to the front of the queue. That is for damage at which the replay of the catalog is
// stuck, because other repairs may need the limits for cleaning from later entries, and would each wait for a timeout.
func (r *repairs) prefer(e *storage.CorruptionError) {
	same := func(d *storage.CorruptionError) bool { return d.Path == e.Path && d.Index == e.Index }
	if at := slices.IndexFunc(r.waiting, same); at > 0 {
		r.waiting = slices.Insert(slices.Delete(r.waiting, at, at+1), 0, e)
	}
}

// Damaged reports damage in the node's log. The core repairs it with copies from another member. If that fails, it
// ignores this damage for ten election timeouts, and tries again when it is reported after that.
func (c *Core) Damaged(e *storage.CorruptionError) {
	if c.err == nil && !c.closing {
		c.repairs.add(e, c.ticks)
		c.startRepair()
	}
}

// hasUnrepairedDamage reports whether a repair is pending, or has been given up in a part of the log that still exists.
func (c *Core) hasUnrepairedDamage() bool {
	origin := c.log.Origin()
	stillInLog := func(p postponed) bool { return p.damage.Index > origin.Index || p.damage.Offset >= origin.Offset }
	return c.Damage() > 0 || slices.ContainsFunc(c.repairs.postponed, stillInLog)
}

// committedIndex returns the index of the last entry that is known to be committed. That is normally the last entry
// that readers see (c.visibleIndex), but damage in the log can keep that index behind the one that raft has applied.
func (c *Core) committedIndex() uint64 { return max(c.visibleIndex, c.appliedIndex) }

// startRepair starts to repair the next damage, unless a repair is in progress.
func (c *Core) startRepair() {
	if c.repairs.current != nil || len(c.repairs.waiting) == 0 {
		return
	}
	c.repairs.current = &repairJob{damage: c.repairs.waiting[0]}
	c.repairs.waiting = slices.Delete(c.repairs.waiting, 0, 1)
	// The first step scans the segment to find out which entries are damaged.
	c.issueRepair(&Repair{damage: c.repairs.current.damage})
}

// issueRepair asks the core's caller to do the next piece of disk work for the repair of a damaged segment.
func (c *Core) issueRepair(r *Repair) {
	c.repairs.current.diskStep = r
	c.out.Repairs = append(c.out.Repairs, r)
}

// Repaired tells the core that one step of disk work in the repair of a segment has finished. The core then starts
// the next step. The first step scans the segment for damaged ranges of entries. Each later step overwrites one range
// with copies from another node.
func (c *Core) Repaired(step *Repair) {
	defer c.recoverPanic()
	if step.WritesSegment() && c.err == nil {
		c.copyWritten(step)
		return
	}
	job := c.repairs.current
	if c.err != nil || job == nil || job.diskStep != step {
		return
	}
	job.diskStep = nil
	var cleaned *storage.IndexError
	switch {
	case errors.As(step.err, &cleaned):
		c.replaceDamaged(cleaned.Index) // a segment that the cleaner has rewritten can only be replaced as a whole
	case step.isScan():
		c.scanFinished(step)
	case step.err != nil: // the copies could not be written, perhaps because they are wrong
		job.err = step.err
		job.dropCopies()
		c.retryRepair()
	default: // one range is repaired
		c.repairs.repaired += uint64(len(step.entries))
		c.nextRange()
	}
}

// scanFinished asks another member for copies of the damaged entries that the scan of a segment has found.
func (c *Core) scanFinished(scan *Repair) {
	job := c.repairs.current
	if scan.err != nil {
		job.err = scan.err
		c.postponeRepair()
		return
	}
	if len(scan.damagedRanges) == 0 {
		c.endRepair()
		return
	}
	// Only committed entries can be repaired, because other nodes may not have the rest.
	uncommitted := func(r storage.IndexRange) bool { return r.Last > c.committedIndex() }
	job.ranges = slices.DeleteFunc(scan.damagedRanges, uncommitted)
	if len(job.ranges) == 0 {
		c.postponeRepair()
		return
	}
	c.requestEntries()
}

// nextRange moves the current repair on to the next range of damaged entries, or ends the repair if there is none.
func (c *Core) nextRange() {
	job := c.repairs.current
	job.ranges = job.ranges[1:]
	job.dropCopies()
	job.sourceRotation = sourceRotation{}
	switch {
	case len(job.ranges) > 0:
		c.requestEntries()
	case job.skipped: // some range could not be repaired
		c.postponeRepair()
	default:
		c.finishRepair()
	}
}

// finishRepair ends the current repair, which has replaced all damaged entries.
func (c *Core) finishRepair() {
	c.out.RepairOutcomes = append(c.out.RepairOutcomes, RepairOutcome{Damage: c.repairs.current.damage})
	c.endRepair()
}

// endRepair ends the current repair, whose segment is now intact or gone, and starts the next one that is waiting.
func (c *Core) endRepair() {
	inSegment := func(p postponed) bool { return p.damage.Path == c.repairs.current.damage.Path }
	c.repairs.postponed = slices.DeleteFunc(c.repairs.postponed, inSegment)
	c.repairs.current = nil
	c.startRepair()
}

// postponeRepair gives up the current repair, and reports the failure. The same damage is then ignored for ten election
// timeouts, and is repaired only if it is found again after that.
func (c *Core) postponeRepair() {
	job := c.repairs.current
	c.repairs.failed++
	c.out.RepairOutcomes = append(c.out.RepairOutcomes, RepairOutcome{job.damage, cmp.Or(job.err, errNoCopy)})
	if len(c.repairs.postponed) == maxDamage {
		c.repairs.postponed = slices.Delete(c.repairs.postponed, 0, 1)
	}
	until := c.ticks + uint64(10*c.cfg.ElectionTicks)
	c.repairs.postponed = append(c.repairs.postponed, postponed{job.damage, until})
	c.repairs.current = nil
	c.startRepair()
}

// retryRepair asks another member for copies of the damaged entries that are still needed. After too many attempts, it
// skips to the next range of damaged entries.
func (c *Core) retryRepair() {
	job := c.repairs.current
	if exhausted := job.failOver(c.repairSources()); !exhausted {
		c.requestEntries()
		return
	}
	planted.Rare("repair: no member sends the damaged entries")
	job.skipped = true
	c.nextRange()
}

// requestEntries asks a member for copies of the damaged entries that the current repair needs next.
func (c *Core) requestEntries() {
	job := c.repairs.current
	from := c.repairSources()
	if len(from) == 0 {
		c.postponeRepair()
		return
	}
	job.requestTick = c.ticks
	c.post(&Message{
		Kind: KindFetch, To: job.nextSource(from),
		FirstIndex: job.nextIndex(), LastIndex: job.ranges[0].Last,
	})
}

// repairSources returns the members to ask for copies of damaged entries. The leader comes first, because it is most
// likely to have all entries.
func (c *Core) repairSources() (nodes []NodeID) {
	if c.rawNode == nil {
		return nil
	}
	if c.leader != 0 && c.leader.Node() != c.cfg.Self {
		nodes = append(nodes, c.leader.Node())
	}
	for _, p := range members(c.conf()) {
		if n := p.Node(); n != c.cfg.Self && !slices.Contains(nodes, n) {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// tickRepair asks another member if a request for copies of damaged entries has timed out. It also resumes the repairs
// that were waiting for the continuous backup.
func (c *Core) tickRepair() {
	c.resumeHeldRepairs()
	job := c.repairs.current
	awaitsResponse := job != nil && job.diskStep == nil && c.copier == nil
	if awaitsResponse && c.ticks-job.requestTick >= uint64(c.cfg.ElectionTicks) {
		c.retryRepair()
	}
}

// serveFetch answers a node that asks for entries because its own copies are damaged. The response has as many of them
// as are committed here and fit into a message, perhaps none.
func (c *Core) serveFetch(m *Message) {
	response := &Message{Kind: KindEntries, To: m.From, FirstIndex: m.FirstIndex, LastIndex: m.LastIndex}
	last := min(m.LastIndex, c.committedIndex())
	if c.raftLog != nil && m.FirstIndex > 0 && m.FirstIndex <= last {
		// After an error, the response has no entries, and the other node asks another member. This node repairs its
		// own damage.
		response.Entries, _ = c.raftLog.Entries(m.FirstIndex, last+1, maxFetchBytes)
		c.reportDamage()
	}
	firstUncleaned := c.log.CleanedEnd().Index + 1
	if len(response.Entries) == 0 && c.raftLog != nil && m.FirstIndex < firstUncleaned {
		// This node has cleaned the entries, so the originals are gone. Point the other node to the newest checkpoint
		// (metadata snapshot) instead. It can load its catalog from there, without the damaged entries.
		response.FirstIndex = max(firstUncleaned, c.catalog.KeepFromIndex())
	}
	// If the entries must still be read from the disk, mark the response as catch-up traffic, which may be throttled.
	response.catchUp = response.NeedsLoad()
	c.post(response)
}

// receiveRepairEntries verifies and collects the copies of damaged entries that another member has sent. When a damaged
// range is complete, it issues the step that writes the copies.
func (c *Core) receiveRepairEntries(msg *Message) error {
	job := c.repairs.current
	if job == nil || job.diskStep != nil || len(job.ranges) == 0 || c.copier != nil {
		return nil // no repair is waiting for entries any more
	}
	next := job.nextIndex()
	// A sender whose cleaner has already rewritten the entries sends none, and names a later index.
	cleaned := len(msg.Entries) == 0 && msg.FirstIndex > next
	if msg.FirstIndex != next && !cleaned || msg.LastIndex != job.ranges[0].Last {
		return nil // a response to an earlier request
	}
	if cleaned {
		planted.Rare("repair: the sender has cleaned the damaged entries")
		// Single entries cannot be copied from there, so the whole segment must be replaced with a cleaned one.
		c.replaceCleaned(msg.From, next, msg.FirstIndex)
		return nil
	}
	if len(msg.Entries) == 0 {
		c.retryRepair()
		return nil
	}
	if err := job.addCopies(msg); err != nil {
		job.dropCopies()
		c.retryRepair()
		return fmt.Errorf("%w: %w", ErrMessage, err)
	}
	switch {
	case job.nextIndex() > msg.LastIndex:
		c.issueRepair(&Repair{damage: job.damage, firstIndex: job.ranges[0].First, entries: job.entries})
	case job.bytes > maxRepairBytes:
		c.fail(fmt.Errorf("entries %d to %d are damaged, which is too much to repair: %w",
			job.ranges[0].First, job.ranges[0].Last, job.damage))
	default:
		c.requestEntries()
	}
	return nil
}

// reportDamage starts the repair of damage that raft has found.
func (c *Core) reportDamage() {
	if c.raftLog != nil && c.raftLog.damaged != nil {
		e := c.raftLog.damaged
		c.raftLog.damaged = nil
		c.Damaged(e)
	}
}

// WritesSegment reports whether the step writes copied entries to a new segment, for a state transfer or to replace a
// damaged segment. Such a step may first remove uncommitted entries.
func (r *Repair) WritesSegment() bool { return r.copier != nil }
