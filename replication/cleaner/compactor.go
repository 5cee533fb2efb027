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
	// A long compaction pauses for other work. An ordinary one then calls reclaimSpace, which does all cleaning except
	// compaction. The background compaction calls runAgain, which does a whole cleaning cycle.
	reclaimSpace, runAgain func() error

	ledgerIsValid bool   // false if the record of each topic's progress must be rebuilt, as after a restart or a repair
	attempted     uint64 // the entry index that the last compaction tried to reach, even if it failed
	runs          int    // calls of Run since the last compaction began
	tombstones    tombstoneSummary

	expensive  map[uint32]Reason // the topics that take so long that they are compacted separately
	background *compaction       // the unfinished compaction of expensive topics, or nil
}

// updateLedger corrects the ledger, which records how far each topic is compacted. A topic's progress falls back when a
// repair copies old records from another node, or when its compaction is turned on.
//
// The caller must choose the last entry of the next compaction before this call. Otherwise that compaction could
// include a change of cleanup.policy that the ledger has missed.
func (c *compactor) updateLedger() error {
	if c.progress.beginCompaction() {
		// Entries were replaced with another node's copies, so forget what is known about them.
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
	newestSince, err := c.catalog.Compaction().NewestSince() // the last entry that turned compaction on for any topic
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

// resumeTopics determines where compaction must continue for each topic whose compaction was just turned on. It stores
// the result in the ledger, which records each topic's progress. After a restart or a repair, the ledger is invalid,
// and is rebuilt for all topics from the progress that the cleaner last reported.
func (c *compactor) resumeTopics(topics []watermark.Topic) {
	progressOf := c.ledger.compacted
	if c.ledgerIsValid {
		// Since is the entry that turned compaction on. Skip the topics that the ledger already knows.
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
	// More segments may need compaction now, so forget what earlier compactions have covered, and scan all segments
	// again.
	c.deadlines.covered = [allClasses + 1]coverage{}
	clear(c.inventory.known)
}

// compact compacts the log up to maxIndex if that is worthwhile or a deadline is near, and publishes the progress. Then
// it compacts the topics that were left out because they take too long.
func (c *compactor) compact(maxIndex uint64) error {
	segments, err := c.inventory.segments(maxIndex)
	if err != nil {
		return err
	}
	ready, err := c.resumableTopics()
	if err != nil {
		return err
	}
	if next := c.due(segments, ready); next != nil {
		c.runs = 0
		// Include all topics that lag behind or have tombstones. If one has lost all its records, the compaction would
		// not find it in any segment, and would never clear its state.
		known := slices.AppendSeq(slices.Collect(maps.Keys(c.ledger.lagging)), maps.Keys(c.ledger.tombstones))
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
	dueClass int // the highest deadlineClass (least urgent group) with a skipped topic that can wait no longer, or 0
}

// resumableTopics finds the topics whose compaction had to wait and can continue now, for example because a transaction
// has ended. It also forgets the waiting topics that no longer need compaction.
func (c *compactor) resumableTopics() (r readiness, err error) {
	for id, h := range c.ledger.lagging {
		// Look up the partition that caused the wait, or else the topic's first one.
		t, err := c.catalog.Compaction().Partition(cmp.Or(h.partition, id))
		if err != nil {
			return r, err
		}
		if t.Horizon() <= h.compacted { // the topic was deleted, or its compaction was turned off
			delete(c.ledger.lagging, id)
			continue
		}
		if c.deadlines.failedSince != 0 { // the last compaction has failed, and its retry has its own timer
			continue
		}
		ready := h.reason == notDue
		switch h.reason {
		case openTransaction:
			ready = t.FirstOpen > h.index
		case minLag:
			// The records have reached min.compaction.lag.ms, or other nodes have already compacted them.
			ready = c.oldEnough(&t) >= h.attempted || t.Required(c.watermarks.Limits) > h.compacted
		}
		if ready {
			r.topics = append(r.topics, id)
		}
		// If the topic's deadline is near, request a compaction of all topics that are at least as urgent.
		if (ready || h.reason.needsRetry()) && h.timer.isDue(c.deadlines.clock) {
			r.dueClass = max(r.dueClass, deadlineClass(c.compactionBound(&t.Policy)))
		}
	}
	return r, nil
}

// retryRuns is the number of calls of Run after which a partly failed compaction is retried, if this node lags behind
// the index up to which the cluster removes tombstones.
const retryRuns = 30

// due returns a new compaction if it is time for one, and otherwise nil. ready lists the topics that earlier
// compactions had to skip, and that can continue now.
//
// Like Kafka's min.cleanable.dirty.ratio, it normally waits until the uncompacted segments are half as large as the
// compacted ones, so that at most two bytes are rewritten for each new one. It does not wait if disk space is short, if
// this node lags behind the cluster, or if a deadline is near.
func (c *compactor) due(segments []segment, ready readiness) *compaction {
	from, newest := c.attempted, c.endOf(segments)
	for _, id := range ready.topics {
		from = min(from, c.ledger.compacted(id))
	}
	compacted, fresh := compactableBytes(segments, from)
	// If the compacted topics have no new records, and nothing has failed, the progress advances without any work.
	if fresh == 0 && c.attempted == c.ledger.shared {
		c.attempted = max(c.attempted, newest)
		c.ledger.shared = c.attempted
		for _, id := range ready.topics {
			c.ledger.advance(id, newest)
		}
	}
	// A node that has compacted less than the others keeps the whole cluster from removing more tombstones.
	behind := c.watermarks.RequiredCompaction(c.progress.compacted()) > 0
	c.runs++
	if fresh > 0 && (fresh >= compacted/2 || c.lowOnSpace || behind) || behind && c.runs >= retryRuns {
		return c.newCompaction(newest, allClasses)
	}
	// Some tombstones must stay until compaction has passed the entry that turned it on for their topic.
	if awaited := c.tombstones.awaited; c.attempted < awaited && awaited <= newest {
		return c.newCompaction(newest, allClasses)
	}
	// Compact the topics whose max.compaction.lag.ms is running out.
	if class := c.deadlines.dueClass(segments, ready.dueClass); class > 0 {
		return c.newCompaction(newest, class)
	}
	// A compaction that only removes tombstones waits until half of the topics with tombstones can lose most of them.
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
		case !s.hasCompactedTopics:
		case s.Last.Index > index:
			after += s.Bytes
		default:
			upTo += s.Bytes
		}
	}
	return upTo, after
}

// finish records how far a finished compaction has compacted each topic, and stops the deadline timers for that work. A
// topic with skipped records inherits the earliest stopped timer among the topics with a similar deadline.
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

// finishTopic records how far a compaction has compacted one topic, and where its tombstones remain. If records had to
// be skipped, the topic gets a hold: a note of why it lags, with a deadline for catching up. That deadline comes from
// stoppedTimer, which was running for the compacted segments.
func (c *compactor) finishTopic(done *compaction, id uint32, segments []segment, stoppedTimer timer) {
	t := done.topics[id]
	c.ledger.noteTombstones(id, t.keptTombstones, done.searched(t, segments))
	if t.obstacle.reason == 0 { // no records were skipped
		if !done.onlyTombstones {
			c.ledger.advance(id, done.reached())
		}
		if h := c.ledger.lagging[id]; h != nil && h.reason.expensive() && h.compacted >= h.timedUpTo {
			// The topic still lags, but only by records that arrived during this slow compaction. They get a new
			// deadline.
			h.timer = c.deadlines.updateTimer(timer{}, c.deadlines.clock, t.bound)
			h.timedUpTo = h.attempted
		}
		return
	}
	h := cmp.Or(c.ledger.lagging[id], &hold{})
	c.ledger.lagging[id] = h
	h.obstacle, h.attempted = t.obstacle, done.limit
	h.compacted = max(t.compacted, min(t.obstacle.index-1, done.reached(), c.ledger.shared))
	// Stop the timer if its records are compacted now, or if the remaining ones are too young to be compacted.
	if h.compacted >= h.timedUpTo || h.reason == minLag {
		h.timer = timer{}
	}
	// Records that were not yet due, or too young, are still covered by the timers of their segments.
	segmentsHaveTimers := h.reason == notDue || h.reason == minLag
	if !h.timer.running && !segmentsHaveTimers {
		h.timer = c.deadlines.updateTimer(stoppedTimer, c.deadlines.clock, t.bound)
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
		return err // nil if no topic has advanced
	}
	// Compaction ignores records below the log start offset. If a power failure lost the entry that advanced that
	// offset, these records would come back uncompacted. So sync the log before publishing the progress.
	if c.catalog.Applied() > c.log.DurableIndex() {
		if err := c.log.Sync(); err != nil {
			return err
		}
	}
	c.progress.finishCompaction(compacted)
	return nil
}
