package watermark

import "math"

// This file has a model of three nodes that use the package as core and the cleaner do. explore_test.go visits all its
// states.

// The log of the model begins with three entries, each in a segment of its own. Control entries follow.
const (
	unrelated = 1 + iota // a record that is never removed
	old                  // a value, an aborted batch or a tiered batch: see subject
	deletion             // the tombstone of the value, or the marker of the abort

	maxControls = 4
	topicID     = 7 // of the value
)

// subject says why the record at index old may be removed.
type subject int

const (
	deletedValue subject = iota
	abortedBatch
	tieredBatch
)

// faults counts what may still happen in a run.
type faults struct {
	crashes, repairs, lostDisks int
	// absences is the number of grants that ignore other members, because they are away or their reports are out of
	// date.
	absences int
	// policyChanges is how often the topic's compaction may be turned on or off.
	policyChanges int
	// partialCompactions lets compactions hold the topic before its tombstone while the other topics go on.
	partialCompactions bool
}

// cluster is a state of the model.
type cluster struct {
	shared
	nodes [3]replica
}

type shared struct {
	subject  subject
	left     faults
	views    [1 + maxControls]View // after the entry at index deletion, and after each control entry
	controls uint64
	topics   [1 + maxControls]Topic // like views
}

// disk is the part of a replica that survives a crash, besides Node.Durable.
type disk struct {
	last     uint64 // the last of the first three entries that the log has reached
	has      [1 + deletion]bool
	snapshot uint64 // the index at which the running state transfer ends, or 0
	transfer Transfer
}

type replica struct {
	disk
	down    bool // it takes no part in the run
	applied uint64
	node    Node
	tracker Tracker

	// replacing is the segment that a repair is replacing, or 0, and damaged is the last one that it must replace.
	replacing, damaged uint64
	repair             Repair
	response           response
}

// response has one segment of another node.
type response struct {
	source                       Source
	arrived, hasRecord, admitted bool
}

// newCluster returns a cluster in which the third node has only the entries up to an index.
func newCluster(s subject, f faults, last uint64) cluster {
	c := cluster{shared: shared{subject: s, left: f}}
	c.topics[0] = Topic{ID: topicID, Compact: true}
	for i, last := range []uint64{deletion, deletion, last} {
		r := &c.nodes[i]
		for r.last < last {
			r.last++
			r.has[r.last] = true
		}
		r.applied = last
	}
	return c
}

func (c *cluster) end() uint64 { return deletion + c.controls }

func (c *cluster) view(r *replica) View {
	if r.snapshot > 0 {
		return View{AppliedIndex: r.snapshot}
	}
	v := c.views[max(r.applied, deletion)-deletion]
	v.AppliedIndex, v.FullyLoaded = r.applied, true
	return v
}

func (c *cluster) topic(r *replica) Topic { return c.topics[max(r.applied, deletion)-deletion] }

func (c *cluster) mayLead(r *replica) bool {
	return r.applied == c.end() && r.snapshot == 0 && !r.node.HasForgottenAborts(c.view(r))
}

// appendControl appends an entry with an effect on the view, unless the log is full.
func (c *cluster) appendControl(effect func(index uint64, v *View)) bool {
	if c.controls == maxControls {
		return false
	}
	c.controls++
	c.views[c.controls], c.topics[c.controls] = c.views[c.controls-1], c.topics[c.controls-1]
	effect(c.end(), &c.views[c.controls])
	return true
}

// spend uses up one fault, unless none is left.
func spend(left *int) bool {
	if *left == 0 {
		return false
	}
	*left--
	return true
}

// step is something that the replica r does, perhaps with a peer. If that is impossible, it changes nothing, and
// returns false.
type step struct {
	name string
	do   func(c *cluster, r, peer *replica) bool
}

// ownSteps ignore the peer.
var ownSteps = []step{
	{"applies an entry", func(c *cluster, r, _ *replica) bool {
		if r.snapshot > 0 || r.last < deletion || r.applied == c.end() {
			return false
		}
		r.applied++
		return true
	}},
	{"saves its state", func(c *cluster, r, _ *replica) bool {
		if !r.node.NeedsSave(c.view(r), c.end()) {
			return false
		}
		c.save(r)
		return true
	}},
	{"crashes", func(c *cluster, r, _ *replica) bool {
		if !spend(&c.left.crashes) {
			return false
		}
		saved := r.node.Durable()
		*r = replica{disk: r.disk, applied: r.last, node: NewNode(saved), tracker: NewTracker(saved.CompactedUpTo)}
		return true
	}},
	{"loses its disk", func(c *cluster, r, _ *replica) bool {
		if !spend(&c.left.lostDisks) {
			return false
		}
		*r = replica{}
		return true
	}},

	{"compacts, but holds the topic", func(c *cluster, r, _ *replica) bool {
		return c.left.partialCompactions && c.compact(r, deletion, old)
	}},
	{"compacts up to the tombstone", func(c *cluster, r, _ *replica) bool { return c.compact(r, deletion, deletion) }},
	{"compacts up to the change of policy", func(c *cluster, r, _ *replica) bool {
		since := c.topic(r).TurnedOnIndex
		return since > 0 && c.compact(r, since, since)
	}},
	{"removes the tombstone", (*cluster).removeTombstone},
	{"purges the aborted batch", (*cluster).purge},
	{"drops the tiered batch", func(c *cluster, r, _ *replica) bool {
		recorded := c.view(r).LastUploadIndex
		if recorded == 0 || !r.node.Durable().MayDropTiered(recorded) {
			return false
		}
		r.has[old] = false
		return true
	}},

	{"raises the limit", func(c *cluster, r, _ *replica) bool { return c.grant(r, false) }},
	{"raises the limit without the others", func(c *cluster, r, _ *replica) bool {
		return c.left.absences > 0 && c.grant(r, true)
	}},
	{"forgets the aborted range", (*cluster).forget},
	{"records the object", func(c *cluster, r, _ *replica) bool {
		return c.subject == tieredBatch && c.controls == 0 && c.appendControl(func(index uint64, v *View) { v.LastUploadIndex = index })
	}},
	{"changes the policy", func(c *cluster, r, _ *replica) bool {
		return c.left.policyChanges > 0 && c.mayLead(r) && c.appendControl(func(index uint64, v *View) {
			c.left.policyChanges--
			if t := &c.topics[c.controls]; t.Compact {
				t.TurnOff(v.Limits)
			} else {
				t.TurnOn(index)
			}
		})
	}},

	{"finds damage in the old segment", func(c *cluster, r, _ *replica) bool { return c.beginRepair(r, old) }},
	{"finds damage in the new segment", func(c *cluster, r, _ *replica) bool { return c.beginRepair(r, deletion) }},
	{"checks the response", (*cluster).checkResponse},
	{"replaces the segment", (*cluster).replaceSegment},
}

var peerSteps = []step{
	{"replicates an entry of", func(c *cluster, r, leader *replica) bool {
		if r.snapshot > 0 || r.last == deletion || !c.mayLead(leader) || leader.lastCleaned() > r.last {
			return false
		}
		r.last++
		r.has[r.last], r.applied = true, r.last
		return true
	}},
	{"gets an early snapshot of", func(c *cluster, r, leader *replica) bool {
		return c.beginTransfer(r, leader, max(leader.lastCleaned(), unrelated))
	}},
	{"gets a late snapshot of", func(c *cluster, r, leader *replica) bool {
		return c.beginTransfer(r, leader, deletion)
	}},
	{"reads a segment of", (*cluster).readSegment},
}

// lastCleaned returns the last entry that raft cannot send, because its record is gone.
func (r *replica) lastCleaned() uint64 {
	index := r.last
	for index > 0 && r.has[index] {
		index--
	}
	return index
}

func (c *cluster) save(r *replica) {
	r.node.FinishSave(r.node.BeginSave(c.view(r), c.end()))
	r.tellCleaner()
}

func (r *replica) tellCleaner() { r.tracker.NoteEntriesReplaced(r.node.TakeCompactionCeiling()) }

// forgetCounters clears the counters that detect a repair during a purge or a read. Each of these is a single step of
// the model, so the counters would only multiply its states.
func (r *replica) forgetCounters() {
	r.tracker.replacements = 0
	r.node.current.progressSetbacks, r.node.saving.progressSetbacks, r.node.durable.progressSetbacks = 0, 0, 0
}

func (c *cluster) noteProgress(r *replica) {
	var repair *Repair
	if r.replacing > 0 {
		repair = &r.repair
	}
	r.node.NoteProgress(c.view(r), r.tracker.Progress(), repair, r.snapshot > 0)
}

// compact compacts the other topics up to index limit, and the topic of the value up to index reached.
func (c *cluster) compact(r *replica, limit, reached uint64) bool {
	if c.subject != deletedValue || !c.view(r).FullyLoaded || limit > r.applied {
		return false
	}
	r.tracker.BeginCompaction()
	t := c.topic(r)
	isNew := t.ResumeIndex(r.tracker.Progress().CompactedUpTo.Of(topicID)) < deletion // a compaction looks only at keys that are new to it
	if isNew && min(reached, t.MayCompactUpTo()) >= deletion {
		r.has[old] = false
	}
	r.tracker.FinishCompaction(NewPerTopic(limit, Exception{topicID, t.IndexToReport(reached)}))
	c.noteProgress(r)
	return true
}

func (c *cluster) removeTombstone(r, _ *replica) bool {
	v, done := c.view(r), r.tracker.Progress().CompactedUpTo
	permitted := v.PermittedTombstones(r.node.Durable(), v.TombstoneLimit) // delete.retention.ms is 0
	if !r.has[deletion] || c.topic(r).TombstonesRemovableUpTo(permitted, done) < deletion {
		return false
	}
	r.has[deletion] = false
	return true
}

// seesAbort reports whether a catalog recognizes the batch at index old as aborted.
func (c *cluster) seesAbort(v View) bool {
	return c.subject == abortedBatch && v.FullyLoaded && v.AppliedIndex >= deletion && v.AbortsForgottenUpTo < old
}

func (c *cluster) purge(r, _ *replica) bool {
	if !c.seesAbort(c.view(r)) {
		return false
	}
	p := r.tracker.BeginPurge()
	if p.Index < old {
		r.has[old] = false
	}
	p.Index = old
	r.tracker.AdvancePurge(p)
	c.noteProgress(r)
	return true
}

func (c *cluster) grant(leader *replica, othersAway bool) bool {
	if !c.mayLead(leader) {
		return false
	}
	limits := c.view(leader).Limits
	plan := NewPlan(limits, 0, leader.node.Report().CompactedUpTo)
	for i := range c.nodes {
		if r := &c.nodes[i]; r != leader {
			plan.Include(Member{
				MatchIndex: r.last, CompactedUpTo: r.node.Report().CompactedUpTo, LeftBehind: othersAway || r.down,
			})
		}
	}
	g := plan.Grant(Constraints{BackedUpIndex: math.MaxUint64, HasCompactedTopics: true})
	return limits.ExtendedBy(g) && c.appendControl(func(index uint64, v *View) {
		v.Apply(index, g)
		if othersAway {
			c.left.absences--
		}
	})
}

// forget treats the leader as the only member if an absence is left: the other nodes have files from before their
// membership.
func (c *cluster) forget(leader, _ *replica) bool {
	if c.subject != abortedBatch || c.controls > 0 || !c.mayLead(leader) {
		return false
	}
	var others []Progress
	for i := 0; i < len(c.nodes) && c.left.absences == 0; i++ {
		others = append(others, c.nodes[i].node.Report())
	}
	return AbortsPurgedByAll(leader.node.Report(), others) >= old && c.appendControl(func(_ uint64, v *View) { v.AbortsForgottenUpTo = old })
}

func (c *cluster) beginRepair(r *replica, segment uint64) bool {
	if r.last < deletion || r.snapshot > 0 || r.replacing > 0 || !spend(&c.left.repairs) {
		return false
	}
	r.replacing, r.damaged = segment, segment
	c.save(r)
	return true
}

func (r *replica) endRepair() { r.replacing, r.damaged, r.repair = 0, 0, Repair{} }

func (c *cluster) beginTransfer(r, leader *replica, snapshot uint64) bool {
	if r.snapshot > 0 || snapshot <= r.last || !c.mayLead(leader) {
		return false
	}
	r.snapshot, r.transfer = snapshot, Transfer{LeaderMetLimitVersion: leader.node.Current().MetLimitVersion}
	r.node.InheritTiered(leader.node.Current().TieredUpTo)
	c.save(r)
	return true
}

// wanted returns the segment that the replica needs from another node, or 0.
func (r *replica) wanted() uint64 {
	if r.snapshot > 0 {
		return r.last + 1
	}
	return r.replacing
}

func (c *cluster) readSegment(r, sender *replica) bool {
	segment := r.wanted()
	if segment == 0 || r.response.arrived || sender.last < segment {
		return false
	}
	v := c.view(sender)
	source, ok := sender.node.PrepareToSend(v)
	decided := v.AppliedIndex
	if c.subject == abortedBatch && v.AppliedIndex < deletion {
		decided = old - 1 // the transaction is still open
	}
	if !ok || !source.ConfirmAfterRead(v, sender.node.Durable(), min(decided, deletion)) {
		return false
	}
	leftOut := segment == old && c.seesAbort(v)
	r.response = response{source: source, arrived: true, hasRecord: sender.has[segment] && !leftOut}
	return true
}

// checkResponse follows Core.writeReceived.
func (c *cluster) checkResponse(r, _ *replica) bool {
	if !r.response.arrived || r.response.admitted {
		return false
	}
	v, from, segment := c.view(r), r.response.source, r.wanted()
	switch {
	case !r.node.StaysFreeOfAborts(from, segment), r.snapshot == 0 && !r.node.MayRepairFrom(v, from):
		r.response = response{}
	case !r.node.Durable().MayDropTiered(from.TieredUpTo):
		r.node.InheritTiered(from.TieredUpTo)
		c.save(r)
	case r.snapshot > 0:
		c.continueTransfer(r)
	default:
		switch r.node.Admit(v, &r.repair, from, segment-1) {
		case Write:
			r.response = response{arrived: true, admitted: true, hasRecord: r.response.hasRecord}
		case SaveFirst:
			c.save(r)
		case ReplaceFromStart:
			r.replacing, r.response = max(old, r.node.FirstToReplace(&r.repair, r.damaged)), response{}
		case GiveUp:
			r.response = response{}
			r.endRepair()
		}
	}
	return true
}

func (c *cluster) continueTransfer(r *replica) {
	got := r.response
	r.response = response{}
	if !r.node.MayContinueTransfer(r.transfer, got.source) {
		r.node.RestartTransfer(&r.transfer, got.source)
		r.node.FinishSave(r.node.BeginReset(c.view(r), c.end(), 0))
		r.tellCleaner()
		r.disk, r.applied = disk{snapshot: r.snapshot, transfer: r.transfer}, 0
		return
	}
	r.last++
	r.has[r.last], r.applied = got.hasRecord, r.last
	if r.last == r.snapshot {
		r.node.FinishTransfer(r.transfer)
		c.save(r)
		r.snapshot, r.transfer = 0, Transfer{}
	}
}

func (c *cluster) replaceSegment(r, _ *replica) bool {
	if !r.response.admitted {
		return false
	}
	r.has[r.replacing] = r.response.hasRecord
	r.response = response{}
	r.node.NoteRepairWritten(c.view(r), &r.repair)
	r.node.NoteSegmentReplaced(&r.repair, r.replacing)
	r.tellCleaner()
	r.replacing++
	if r.replacing > r.damaged {
		r.endRepair()
	}
	return true
}

// violation returns what is wrong with a replica, or "".
func (c *cluster) violation(r *replica) string {
	v, durable := c.view(r), r.node.Durable()
	switch {
	case c.subject == deletedValue && r.last == deletion && r.has[old] && !r.has[deletion]:
		return "the deleted key is back"
	case c.subject == deletedValue && r.has[old] && c.topics[c.controls].effectiveIndex(durable.CompactedUpTo) >= deletion:
		return "the saved Compacted is too high"
	case c.subject == abortedBatch && r.has[old] && v.AbortsForgottenUpTo >= old && v.KnowsAllAborts(durable):
		return "the aborted batch is visible"
	case c.subject == abortedBatch && r.has[old] && durable.AbortsPurgedUpTo >= old:
		return "the saved Purged is too high"
	case c.subject == tieredBatch && r.last >= old && !r.has[old] && v.LastUploadIndex == 0 && v.KnowsTieredObjects(durable):
		return "a reader skips the tiered batch"
	}
	return ""
}
