package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// Most rules of docs/internals/watermarks.md matter only after a long chain of events: a node compacts less than the
// others, is away while they remove tombstones, comes back, and finds damage before it has caught up. Independent
// random faults almost never form that chain. The faults in this file therefore wait for each link, and leave the
// details to the seed.

const (
	// shortAwayTicks is how long the cluster waits for a disconnected follower before it cleans the log without it
	// (core.Config.AwayTicks), in runs that test long absences. It is short because these runs mostly wait.
	shortAwayTicks = 30
	// scenarioTimeout is how long a scripted fault waits for the state that it needs before it continues anyway.
	scenarioTimeout = 2 * minCleaningDelay
)

// drawAbsences returns how many times a follower is disconnected for a long time at the end of the run. Only one run in
// four has such absences, because they make a run about a third slower.
func (w *world) drawAbsences() int {
	return pick(w.random("plan of the absences"), 0, 0, 0, 3)
}

// runUntilTrue runs events until a condition holds, or the time is up. It reports whether the condition holds.
func (w *world) runUntilTrue(limit time.Duration, condition func() bool) bool {
	deadline := w.now + limit
	for !condition() {
		if w.now >= deadline {
			return false
		}
		w.runUntil(w.now + tick)
	}
	return true
}

// spareFollower returns a random follower without which the cluster can still append and repair, or nil.
func (w *world) spareFollower(rng *stream) *node {
	leader, status, ok := w.leader()
	if !ok || len(status.Voters) < max(3, w.plan.quorum+1) {
		return nil
	}
	// Node 1 is excluded because it is the preferred leader, to which leadership returns.
	candidates := slices.DeleteFunc(w.running(), func(n *node) bool { return n == leader || n.id == 1 })
	if len(candidates) == 0 {
		return nil
	}
	return pick(rng, candidates...)
}

// droppedByLag reports whether m is dropped because its sender or recipient is being made to lag. A lagging node gets
// no Raft traffic, but still takes part in repairs and state transfers. It therefore exchanges segments without knowing
// what the other nodes have cleaned in the meantime.
func (w *world) droppedByLag(m *core.Message) bool {
	switch m.Kind {
	case core.KindFetch, core.KindEntries, core.KindStateTransfer, core.KindStored:
		// These kinds carry repairs and state transfers.
		return false
	}
	return w.nodes[m.From-1].lagging || w.nodes[m.To-1].lagging
}

// scheduleLongLag cuts a follower off from Raft traffic for a quarter to half of the fault phase. The workloads are
// still running then, so the follower also misses the removal of aborted batches. Its log may get a bit flip when it
// returns.
func (w *world) scheduleLongLag() {
	if w.plan.absences == 0 {
		return
	}
	rng := w.random("long lag")
	w.after(rng.between(w.opts.Duration/4, w.opts.Duration/2), func() {
		n := w.spareFollower(rng)
		if n == nil {
			return
		}
		w.tracef("%d: lags", n.id)
		n.lagging = true
		w.after(rng.between(w.opts.Duration/4, w.opts.Duration/2), func() {
			w.tracef("%d: no longer lags", n.id)
			n.lagging = false
			if w.plan.bitFlips > 0 {
				n.flipIfSpare()
			}
		})
	})
}

// absences is the state of a scripted scenario in which one follower, the absentee, is repeatedly disconnected while
// the other nodes compact a topic and remove its tombstones. No deleted key may reappear when the absentee returns.
type absences struct {
	*world
	rng      *stream
	absentee *node
	others   []*node
	writer   *client
	// topic is new for each absence, so that later records cannot hide a deleted key that has reappeared.
	topic string
	// damaged lists the entries that have been corrupted on any node.
	damaged []storage.IndexRange
}

// checkAbsences tests that deleted keys do not reappear when a follower returns from a long disconnection. It
// disconnects the follower several times, and also corrupts logs, changes cleanup.policy and interrupts repairs. In the
// end, all corruption must be repaired. The test runs after the random faults have ended, because only then can it
// ensure that each entry keeps an intact copy.
func (w *world) checkAbsences() {
	if w.plan.absences == 0 {
		return
	}
	a := &absences{world: w, rng: w.random("absences")}
	a.absentee = w.spareFollower(a.rng)
	if a.absentee == nil || !w.clocksAreRight() {
		return
	}
	a.others = slices.DeleteFunc(slices.Clone(w.nodes), func(n *node) bool { return n == a.absentee })
	a.writer = w.newWriter(a.rng, 1)
	for range w.plan.absences {
		a.fallBehind()
		a.stayAway()
		a.comeBack()
		w.stats.Absences++
	}
	w.tracef("the absences are over")
	a.absentee.resumeRepairs()
	for _, n := range w.nodes {
		n.stalled.cleaner = false
		n.lagging = false
	}
	w.awaitRepairs(func() {})
	for _, n := range w.nodes {
		n.checkTopics()
	}
	// Let the follower's compaction catch up, so that the next check begins with a healthy cluster.
	w.runUntilTrue(repairTimeout, func() bool { return w.converged() && !a.absentee.core.CompactionLags() })
}

// newWriter returns a client that sends only the requests of a scripted scenario. Each scenario has its own number,
// from 1. Number 0 belongs to the client that tests whether the cluster has recovered.
func (w *world) newWriter(rng *stream, number int) *client {
	c := &client{world: w, rng: rng, id: len(w.clients) + number, producerID: noProducerID}
	c.afterRequest = func() { c.waiting = false }
	return c
}

// fallBehind stalls the log cleaner of the follower that will be disconnected, fills a new compacted topic, and waits
// until the other nodes have compacted it.
func (a *absences) fallBehind() {
	a.absentee.stalled.cleaner = true
	a.topicsCreated++
	a.topic = fmt.Sprintf("topic-%d", a.topicsCreated)
	a.change(catalog.Change{Op: catalog.Create, Name: a.topic, Partitions: 1, Settings: []catalog.SettingValue{
		{Setting: catalog.CleanupPolicy, Value: "compact"},
		{Setting: catalog.DeleteRetentionMillis, Value: "0"},
		{Setting: catalog.MaxCompactionLagMillis, Value: "3000"},
	}})
	created := a.lastCommitted
	a.write(8 + a.rng.IntN(8))
	// Wait until every other node that is running and connected has compacted beyond the topic's creation.
	a.runUntilTrue(scenarioTimeout, func() bool {
		return !slices.ContainsFunc(a.others, func(n *node) bool {
			return n.core != nil && !n.lagging && n.core.Watermarks().Report().CompactedUpTo.Highest() <= created
		})
	})
	if !a.repairsWhileBehind() && a.rng.IntN(4) == 0 {
		// Sometimes also corrupt the follower's copy of the new entries, unless it is already stuck in a repair. This
		// is hard to repair: the other nodes now have only compacted copies, and the damaged segment also holds a
		// snapshot of the follower's metadata.
		a.damageAndRestart(created)
		a.runUntil(a.now + time.Second)
	}
}

// stayAway disconnects the follower a.absentee, and appends records without it. It waits until the leader allows the
// other nodes to remove tombstones although that follower is still away.
func (a *absences) stayAway() {
	a.tracef("%d: is away", a.absentee.id)
	for _, n := range a.others {
		a.blocked[link{from: n.id, to: a.absentee.id}] = true
		a.blocked[link{from: a.absentee.id, to: n.id}] = true
	}
	// Sometimes stall the leader's cleaner. Raft can then still send the missed entries, so the follower keeps its
	// uncompacted records. Otherwise the follower will need a fresh copy of the log (a state transfer).
	leader, status, ok := a.leader()
	if !ok {
		return
	}
	leader.stalled.cleaner = a.rng.IntN(2) == 0
	// If the follower is in the middle of repairing a corrupt segment, and its compaction is behind, stall more often.
	if a.repairsWhileBehind() {
		leader.stalled.cleaner = a.rng.IntN(5) > 0 // a state transfer would end that repair
	}
	// If the cluster can spare a second node, cut that one off from Raft traffic, so that its log is out of date too.
	// Choose others[1], because the absent follower asks it for repairs right after it has asked the preferred leader.
	if second := a.others[1]; second != leader && len(status.Voters) >= max(5, a.plan.quorum+2) {
		second.lagging = true
	}
	indexAtDeparture := a.lastCommitted
	a.write(3)
	a.runUntilTrue(scenarioTimeout, func() bool {
		limits := a.catalog.Reader().Watermarks()
		// Since the follower left, the leader must have allowed both more cleaning and more tombstone removal.
		return limits.CleanableUpTo > indexAtDeparture && limits.TombstoneLimitVersion > indexAtDeparture
	})
	if !leader.stalled.cleaner {
		a.runUntilTrue(scenarioTimeout, func() bool { return leader.cleanedEnd > indexAtDeparture })
	}
	// In half of the cases, turn compaction off, and perhaps on again.
	for _, policy := range pick(a.rng, nil, nil, []string{"delete"}, []string{"delete", "compact"}) {
		setting := catalog.SettingValue{Setting: catalog.CleanupPolicy, Value: policy}
		a.change(catalog.Change{Op: catalog.Alter, Name: a.topic, Settings: []catalog.SettingValue{setting}})
	}
}

// repairsWhileBehind reports whether the absent follower is stalled in a repair while its compaction is behind, so that
// it may still have records whose tombstones the other nodes have removed.
func (a *absences) repairsWhileBehind() bool {
	return a.absentee.core != nil && a.absentee.core.CompactionLags() && a.absentee.hasStalledRepair()
}

// comeBack reconnects the absent follower, and makes its recovery hard: it delays the follower's catching up, corrupts
// some logs, and then interrupts the repair of the follower's log.
func (a *absences) comeBack() {
	a.tracef("%d: is back", a.absentee.id)
	clear(a.blocked)
	if !a.absentee.hasStalledRepair() && a.rng.IntN(2) == 0 {
		a.repairWhileLagging()
	}
	a.cleanDuringStalledRepair()
	a.damageLogs()
	a.interrupt()
	a.absentee.stalled.cleaner = a.rng.IntN(2) == 0
	a.runUntil(a.now + a.rng.between(0, 2*time.Second))
}

// cleanDuringStalledRepair makes compaction race with the returning follower's log repair or state transfer. It stalls
// that work for a few seconds, during which the log cleaners change the segments that it is copying.
func (a *absences) cleanDuringStalledRepair() {
	follower := a.absentee
	if !follower.stalled.repairs {
		follower.stallRepairsAfter(a.rng.IntN(4))
	}
	a.runUntil(a.now + a.rng.between(0, 2*time.Second))
	for _, n := range a.others {
		n.stalled.cleaner = false
	}
	if a.rng.IntN(2) == 0 {
		a.runUntil(a.now + 3*time.Second) // the leader removes its tombstones too
	}
	if follower.hasStalledRepair() && a.rng.IntN(2) == 0 {
		follower.stalled.cleaner = false // it may merge the segment that the repair is about to replace
		a.runUntil(a.now + time.Second)
	}
	follower.resumeRepairs()
}

// damageLogs corrupts the log of the follower that has just reconnected (the absentee), to test that repairing it from
// other nodes brings no deleted key back. It also corrupts the logs of about half of those nodes.
func (a *absences) damageLogs() {
	if a.rng.IntN(4) == 0 {
		// Corrupt only recent entries: those after the index up to which the leader allows tombstones to be removed.
		a.damageAndRestart(a.catalog.Reader().Watermarks().TombstoneLimit.Highest())
	} else {
		a.damage(a.absentee)
	}
	for _, n := range a.others {
		if a.rng.IntN(2) == 0 {
			a.damage(n)
		}
	}
}

// repairWhileLagging tests a repair by a follower that has been away. The other nodes may have removed tombstones in
// the meantime. The follower gets a damaged log, and is cut off from Raft traffic (lagging) for up to a second. So it
// finds the damage before it learns of that removal.
func (a *absences) repairWhileLagging() {
	follower := a.absentee
	follower.resumeRepairs()
	follower.lagging = true
	if follower.core != nil && a.rng.IntN(3) > 0 {
		// Corrupt entries that, as far as the follower knows, no node has been allowed to compact yet.
		a.damageAndRestart(follower.core.Catalog().Watermarks().CleanableUpTo)
	} else {
		a.damage(follower)
	}
	a.runUntil(a.now + a.rng.between(0, time.Second))
	follower.lagging = false
}

// interrupt randomly disturbs the returning follower's repair or state transfer: it stalls the follower, stalls the
// nodes that send it entries, or cuts its power.
func (a *absences) interrupt() {
	follower := a.absentee
	if a.others[1].lagging {
		a.others[0].stallReads(follower, 2*time.Second) // so that the absentee asks the lagging node
	}
	switch a.rng.IntN(7) {
	// Stall the repair after a few steps. It resumes after the follower's next disconnection.
	case 0, 1, 2:
		follower.stallRepairsAfter(2 + a.rng.IntN(3))
	case 3, 4:
		for _, n := range a.others {
			n.stallReads(follower, a.rng.between(0, scenarioTimeout))
		}
	case 5:
		a.runUntil(a.now + a.rng.between(0, 3*tick))
		if follower.core != nil {
			follower.crash()
		}
	}
}

// damage corrupts entries of n that are intact on all other nodes, and runs an integrity scan so that n notices.
func (a *absences) damage(n *node) {
	if n.core == nil {
		return
	}
	// Add no corruption while an earlier one is still unrepaired.
	if !n.corrupted || n.logIsIntact() {
		a.damaged = n.damageEntries(a.damaged)
	}
	n.scrubOnce()
}

// damageAndRestart corrupts the absent follower's log after the given entry index, and restarts the follower. If the
// damaged entries hold topic metadata, the follower's catalog is older than its files until the damage is repaired.
func (a *absences) damageAndRestart(afterIndex uint64) {
	follower := a.absentee
	if follower.core == nil || follower.core.Status().CommitIndex <= afterIndex {
		return
	}
	if _, err := follower.log.Roll(); err != nil { // only damage in a sealed segment can be told from a torn write
		return
	}
	a.damaged = follower.damageEntriesAfter(afterIndex, a.damaged)
	follower.kill()
	follower.boot()
	a.damage(follower)
}

// write appends the given number of batches to the scenario's current topic, one request at a time.
func (a *absences) write(batches int) {
	topic, exists := a.catalog.Reader().Lookup(a.topic)
	if !exists {
		return
	}
	for range batches {
		r := &request{}
		a.writer.addRandomBatch(r, a.modelOf(topic.Partitions[0]))
		a.askLeader(func() { a.writer.tryAppend(r, r.recordFailure, a.writer.done) })
	}
}

// change tries to create or alter a topic.
func (a *absences) change(change catalog.Change) {
	request := core.NewChanges(change)
	a.askLeader(func() {
		a.writer.submit(request, func() { a.writer.checkTopicChange(change, request.ChangeErrors[0]) })
	})
}

// askLeader lets the writer send a request to the leader, and waits for the response or the timeout.
func (a *absences) askLeader(send func()) {
	if leader, _, ok := a.leader(); ok {
		a.writer.target = int(leader.id) - 1
	}
	a.writer.waiting = true
	send()
	a.runUntilTrue(clientTimeout, func() bool { return !a.writer.waiting })
}

// checkOldImage tests that a follower does not serve aborted batches after its disk is rolled back. It takes an image
// of the disk while the batches are still there, waits until the cluster has dropped its list of aborted transactions,
// and then restarts the follower from the image. The leader must be stable, because a rollback could make the node vote
// twice in an election.
func (w *world) checkOldImage() {
	forgotten := func() bool { return w.catalog.Reader().Transactions().AbortedRanges() == 0 }
	if forgotten() || !w.plan.cleansWhenIdle() {
		return
	}
	follower := w.spareFollower(w.random("old images"))
	if follower == nil || follower.corrupted {
		return
	}
	// Stop the follower's cleaner, so that it keeps the aborted batches, and let it receive all entries that the leader
	// will clean. If the image missed some, the follower would get a copy of the cleaned log, without those batches.
	follower.stalled.cleaner = true
	w.runUntil(w.now + scenarioTimeout)
	image := follower.copySyncedData()
	follower.stalled.cleaner = false
	if w.runUntilTrue(scenarioTimeout, func() bool { return forgotten() && w.converged() }) {
		w.tracef("%d: gets an old image of its disk", follower.id)
		follower.kill()
		follower.diskLost()
		follower.disk = image
		follower.completeUpTo = 0
		follower.allowAnyEntriesAtBoot()
	}
	w.awaitRepairs(func() {})
	follower.checkTopics()
}
