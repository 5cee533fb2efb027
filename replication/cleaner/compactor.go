package cleaner

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
)

// compactor decides when to compact the log, runs each compaction, and records how far each topic is compacted.
type compactor struct {
	*workspace
	deadlines *deadlines
	inventory *inventory
	rewriter  *rewriter
	// reclaimSpace is called in the pauses of an ordinary compaction, and runAgain in those of a background compaction.
	reclaimSpace, runAgain func() error

	ledgerIsValid bool
	attempted     uint64 // the limit of the last compaction; it is above ledger.shared after a failure
	runs          int    // calls of Run since the last compaction began
	tombstones    tombstoneSummary

	expensive  map[uint32]Reason // by topic
	background *compaction       // the unfinished compaction of expensive topics, or nil
}

// updateLedger sets back the record of how far each topic is compacted, if a repair has brought back old records or a
// topic has had compaction turned on. The caller must determine the next compaction's limit before this call, so that
// the compaction cannot pass a change of settings that the ledger has missed.
func (c *compactor) updateLedger() error {
	if c.progress.beginCompaction() {
		c.ledgerIsValid = false
		clear(c.inventory.stripped)
		if c.background != nil {
			c.background.repaired = true
		}
	}
	if c.watermarks.Applied < c.progress.compacted().Highest() {
		// The catalog is still replaying the log, and may not know the topics that lag behind the others yet.
		return catalog.ErrIncomplete
	}
	newestSince, err := c.catalog.Compaction().NewestSince()
	if err != nil {
		return err
	}
	if !c.ledgerIsValid || newestSince > c.ledger.newestSince {
		topics, err := c.catalog.Compaction().Topics()
		if err != nil {
			return err
		}
		c.resumeTopics(topics)
	}
	c.ledger.newestSince = newestSince
	return nil
}

// resumeTopics records in the ledger where compaction must continue for each topic that has newly become compacted. If
// the ledger is invalid, as after a restart or a repair, it rebuilds the ledger for all topics from the reported
// progress.
func (c *compactor) resumeTopics(topics []watermark.Topic) {
	progressOf := c.ledger.compacted
	if c.ledgerIsValid {
		topics = slices.DeleteFunc(topics, func(t watermark.Topic) bool { return t.Since <= c.ledger.newestSince })
	} else {
		reported := c.progress.compacted()
		progressOf = reported.Of
		c.ledger, c.ledgerIsValid = newLedger(reported.Highest()), true
		c.attempted = c.ledger.shared
		c.deadlines.failedSince, c.deadlines.tombstonesFailed = 0, false
	}
	for _, t := range topics {
		c.ledger.resume(t, progressOf(t.ID))
	}
	c.deadlines.covered = [allClasses + 1]coverage{}
	clear(c.inventory.known) // other segments may have records of compacted topics now
}

// compact compacts the log up to index limit if it is time to.
func (c *compactor) compact(limit uint64) error {
	segments, err := c.inventory.segments(limit)
	if err != nil {
		return err
	}
	ready, err := c.readyHolds()
	if err != nil {
		return err
	}
	if next := c.due(segments, ready); next != nil {
		c.runs = 0
		// Topics that have lost all their records appear in no segment, but must leave the ledger.
		known := slices.AppendSeq(slices.Collect(maps.Keys(c.ledger.holds)), maps.Keys(c.ledger.tombstones))
		if err := next.run(segments, known); err != nil {
			return err
		}
		c.finish(next, segments)
	}
	if err := c.publish(); err != nil {
		return err
	}
	return c.compactExpensive(segments)
}

// endOf returns the index of the last entry in segments. If there are none, it returns the index after which the log
// begins, so that the entries of deleted segments count as compacted.
func (c *compactor) endOf(segments []segment) uint64 {
	if len(segments) == 0 {
		return c.log.Origin().Index
	}
	return segments[len(segments)-1].Last.Index
}

// readiness lists the topics that an earlier compaction had to skip, and that can be compacted now.
type readiness struct {
	topics   []uint32
	dueClass int // the highest deadlineClass of a skipped topic whose timer is due, or 0
}

// readyHolds finds the topics whose compaction was held back and can continue now, for example because a transaction
// has ended. It drops the holds of topics that no longer need compaction.
func (c *compactor) readyHolds() (r readiness, err error) {
	for id, h := range c.ledger.holds {
		t, err := c.catalog.Compaction().Partition(cmp.Or(h.partition, id))
		if err != nil {
			return r, err
		}
		if t.Horizon() <= h.compacted {
			delete(c.ledger.holds, id)
			continue
		}
		if c.deadlines.failedSince != 0 { // the next attempt has its own timer
			continue
		}
		ready := h.reason == notDue
		switch h.reason {
		case openTransaction:
			ready = t.FirstOpen > h.index
		case minLag:
			ready = c.oldEnough(&t) >= h.attempted || t.Required(c.watermarks.Limits) > h.compacted
		}
		if ready {
			r.topics = append(r.topics, id)
		}
		if (ready || h.reason.needsRetry()) && h.timer.isDue(c.deadlines.clock) {
			r.dueClass = max(r.dueClass, deadlineClass(c.compactionBound(&t.Policy)))
		}
	}
	return r, nil
}

// retryRuns is the number of calls of Run after which a partly failed compaction is retried, if this node lags behind
// the index up to which the cluster removes tombstones.
const retryRuns = 30

// due returns a new compaction if it is time for one, and otherwise nil.
//
// Like Kafka (min.cleanable.dirty.ratio), it waits until the segments that were not compacted yet are at least half as
// large as the others. So at most two bytes are rewritten for each new one. It does not wait if disk space is short, or
// if this node has not compacted up to the cluster's limit for tombstones, because it is new or was away: until it has
// done so, that limit cannot rise. A compaction that removes only tombstones leaves the new records alone. It waits
// until half of the topics with tombstones can lose most of them. No compaction waits if its timer is due.
func (c *compactor) due(segments []segment, ready readiness) *compaction {
	from, newest := c.attempted, c.endOf(segments)
	for _, id := range ready.topics {
		from = min(from, c.ledger.compacted(id))
	}
	compacted, fresh := compactableBytes(segments, from)
	if fresh == 0 && c.attempted == c.ledger.shared { // there are no records in compacted topics after index from
		c.attempted = max(c.attempted, newest)
		c.ledger.shared = c.attempted
		for _, id := range ready.topics {
			c.ledger.advance(id, newest)
		}
	}
	behind := c.watermarks.RequiredCompaction(c.progress.compacted()) > 0
	c.runs++
	if fresh > 0 && (fresh >= compacted/2 || c.lowOnSpace || behind) || behind && c.runs >= retryRuns {
		return c.newCompaction(newest, allClasses)
	}
	// Some tombstones must stay until compaction has passed the entry that turned it on for their topic.
	if awaited := c.tombstones.awaited; c.attempted < awaited && awaited <= newest {
		return c.newCompaction(newest, allClasses)
	}
	if class := c.deadlines.dueClass(segments, ready.dueClass); class > 0 {
		return c.newCompaction(newest, class)
	}
	worthwhile := 2*c.tombstones.mostlyRemovable >= len(c.ledger.tombstones) && !c.deadlines.tombstonesFailed
	if c.tombstones.removable > 0 && (worthwhile || c.deadlines.tombstones.isDue(c.deadlines.clock)) {
		next := c.newCompaction(newest, allClasses)
		next.onlyTombstones = true
		return next
	}
	return nil
}

// compactableBytes returns the total size of the segments that contain compacted topics, split into those that end at
// or before index, and those that end after it.
func compactableBytes(segments []segment, index uint64) (upTo, after int64) {
	for i := range segments {
		switch s := &segments[i]; {
		case !s.compact:
		case s.Last.Index > index:
			after += s.Bytes
		default:
			upTo += s.Bytes
		}
	}
	return upTo, after
}

// finish records how far an ordinary compaction has compacted each topic, and stops the timers that it has satisfied.
func (c *compactor) finish(done *compaction, segments []segment) {
	stopped := c.deadlines.noteFinished(done, segments)
	if !done.onlyTombstones {
		c.attempted = max(c.attempted, done.limit)
		c.ledger.shared = max(c.ledger.shared, done.reached())
	}
	for id, t := range done.topics {
		c.finishTopic(done, id, segments, stopped[deadlineClass(t.bound)])
	}
}

// finishTopic records how far a compaction has compacted one topic. If it had to skip records, the topic gets a hold in
// the ledger. The hold inherits the deadline of stopped, the earliest timer that the compaction has stopped.
func (c *compactor) finishTopic(done *compaction, id uint32, segments []segment, stopped timer) {
	t := done.topics[id]
	c.ledger.noteTombstones(id, t.keptTombstones, done.searched(t, segments))
	if t.obstacle.reason == 0 {
		if !done.onlyTombstones {
			c.ledger.advance(id, done.reached())
		}
		if h := c.ledger.holds[id]; h != nil && h.reason.expensive() && h.compacted >= h.timedUpTo {
			// Only records that arrived during a pause are left, so they get a new deadline.
			h.timer = c.deadlines.keepRunning(timer{}, c.deadlines.clock, t.bound)
			h.timedUpTo = h.attempted
		}
		return
	}
	h := cmp.Or(c.ledger.holds[id], &hold{})
	c.ledger.holds[id] = h
	h.obstacle, h.attempted = t.obstacle, done.limit
	h.compacted = max(t.compacted, min(t.obstacle.index-1, done.reached(), c.ledger.shared))
	// Stop the timer if its records are compacted now, or if the remaining ones are too young to be compacted.
	if h.compacted >= h.timedUpTo || h.reason == minLag {
		h.timer = timer{}
	}
	segmentsHaveTimers := h.reason == notDue || h.reason == minLag
	if !h.timer.running && !segmentsHaveTimers {
		h.timer = c.deadlines.keepRunning(stopped, c.deadlines.clock, t.bound)
		h.timedUpTo = done.limit
	}
	if h.reason.needsRetry() { // schedule the next attempt, but keep the deadline
		h.timer.due = c.deadlines.clock + t.bound/2
	}
}

// publish makes the index up to which each topic is compacted available through [Cleaner.Progress].
func (c *compactor) publish() error {
	compacted, err := c.ledger.progress(c.catalog.Compaction())
	if err != nil || c.progress.compacted().Covers(compacted) {
		return err
	}
	// Compaction may have skipped records because of an entry such as a trim. If a single server lost that entry in a
	// power failure, the published progress would be wrong, so sync first.
	if c.catalog.Applied() > c.log.DurableIndex() {
		if err := c.log.Sync(); err != nil {
			return err
		}
	}
	c.progress.finishCompaction(compacted)
	return nil
}
