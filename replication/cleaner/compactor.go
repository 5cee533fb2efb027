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
	deadlines *deadlines // says by when records must be compacted
	inventory *inventory // counts the removable bytes of each segment
	rewriter  *rewriter  // writes segments again without those bytes
	// A long compaction pauses now and then, and calls one of these functions so that other cleaning can go on. An
	// ordinary compaction calls reclaimSpace, which does all cleaning except compaction. The compaction of the slow
	// topics (background, below) calls runAgain, which does all cleaning, and so also compacts the other topics.
	reclaimSpace, runAgain func() error

	ledgerIsValid       bool   // false if the record of each topic's progress must be rebuilt, as after a restart or a repair
	attemptedUpTo       uint64 // the entry index that the last compaction tried to reach, even if it failed
	runsSinceCompaction int    // calls of Run since the last compaction began
	tombstones          tombstoneSummary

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
		// A repair has replaced entries with another node's copies, which may be less cleaned. Distrust the ledger,
		// forget which batches were already cut at the log start offset, and tell any background compaction.
		c.ledgerIsValid = false
		clear(c.inventory.stripped)
		if c.background != nil {
			c.background.repaired = true
		}
	}
	if c.watermarks.AppliedIndex < c.progress.compacted().Highest() {
		// The catalog is still replaying the log, and may not know the topics that lag behind the others yet.
		return catalog.ErrStillLoading
	}
	newestSince, err := c.catalog.Compaction().LastTurnedOnIndex() // the last entry that turned compaction on for any topic
	if err != nil {
		return err
	}
	if !c.ledgerIsValid || newestSince > c.ledger.lastTurnedOnIndex {
		// Work out where each affected topic's compaction must continue, and store that in the ledger.
		topics, err := c.catalog.Compaction().Topics()
		if err != nil {
			return err
		}
		c.resumeTopics(topics)
	}
	c.ledger.lastTurnedOnIndex = newestSince
	return nil
}

// resumeTopics adds topics to c.ledger, which records the entry index up to which each topic is compacted. Normally it
// adds only the topics whose compaction was just turned on. After a restart or a repair, the ledger is invalid, so
// resumeTopics rebuilds it for all topics from the progress that the cleaner last reported.
func (c *compactor) resumeTopics(topics []watermark.Topic) {
	progressOf := c.ledger.compactedUpTo
	if c.ledgerIsValid {
		// TurnedOnIndex is the entry that turned compaction on. Skip the topics that the ledger already knows.
		topics = slices.DeleteFunc(topics, func(t watermark.Topic) bool { return t.TurnedOnIndex <= c.ledger.lastTurnedOnIndex })
	} else {
		reported := c.progress.compacted()
		progressOf = reported.Of
		c.ledger, c.ledgerIsValid = newLedger(reported.Highest()), true
		// Forget earlier attempts and failures. ledger.sharedIndex is the progress of all topics that have not fallen
		// behind.
		c.attemptedUpTo = c.ledger.sharedIndex
		c.deadlines.failedSince, c.deadlines.tombstonesFailed = 0, false
	}
	for _, t := range topics {
		c.ledger.resume(t, progressOf(t.ID))
	}
	// More segments may need compaction now, so forget what earlier compactions have covered, and scan all segments
	// again.
	c.deadlines.lastCompactions = [allClasses + 1]coverage{}
	clear(c.inventory.sealedStats)
}

// compact compacts the log up to entry maxIndex if that is worthwhile or a deadline is near, and reports how far it has
// got. Topics that take very long are left out at first, and are compacted separately at the end.
func (c *compactor) compact(maxIndex uint64) error {
	segments, err := c.inventory.segments(maxIndex)
	if err != nil {
		return err
	}
	// Find the topics that an earlier compaction had to skip, say for an open transaction, and that can continue now.
	ready, err := c.resumableTopics()
	if err != nil {
		return err
	}
	if next := c.dueCompaction(segments, ready); next != nil {
		c.runsSinceCompaction = 0 // counts the cleaner's runs since the last compaction
		// A compaction discovers its topics in the segments, so it would miss a topic that has lost all its records.
		// c.ledger would then list that topic as lagging, or as having tombstones, forever. So pass in all it lists.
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

// lastIndexOf returns the index of the last entry in segments. If there are none, it returns the index after which the
// log begins, so that the entries of deleted segments count as compacted.
func (c *compactor) lastIndexOf(segments []segment) uint64 {
	if len(segments) == 0 {
		return c.log.Origin().Index
	}
	return segments[len(segments)-1].EndLogPos.Index
}

// readiness lists the topics that an earlier compaction had to skip, and that can be compacted now.
type readiness struct {
	topics []uint32
	// Topics are grouped into classes by how soon they must be compacted; a higher class has more time. dueClass is the
	// highest class in which a skipped topic can wait no longer, or 0.
	dueClass int
}

// resumableTopics finds the topics whose compaction had to wait and can continue now, for example because a transaction
// has ended. It also forgets the waiting topics that no longer need compaction.
func (c *compactor) resumableTopics() (r readiness, err error) {
	// h says why the topic waits, and up to which entry index it is compacted. A topic's id is its first partition.
	for id, h := range c.ledger.lagging {
		// Look up the partition that caused the wait, or else the topic's first one.
		t, err := c.catalog.Compaction().Partition(cmp.Or(h.partition, id))
		if err != nil {
			return r, err
		}
		if t.MayCompactUpTo() <= h.compactedUpTo { // the topic was deleted, or its compaction was turned off
			delete(c.ledger.lagging, id)
			continue
		}
		if c.deadlines.failedSince != 0 { // the last compaction has failed, and its retry has its own timer
			continue
		}
		// A topic that was skipped only because it was not urgent can continue at any time.
		ready := h.reason == notDue
		switch h.reason {
		case openTransaction:
			// Compaction stopped at entry h.index. Have all transactions that were open there ended?
			ready = t.FirstOpenTxnIndex > h.index
		case minLag:
			// The records have reached min.compaction.lag.ms, or other nodes have already compacted them.
			ready = c.pastMinLagUpTo(&t) >= h.attemptedUpTo || t.MustCompactUpTo(c.watermarks.Limits) > h.compactedUpTo
		}
		if ready {
			r.topics = append(r.topics, id)
		}
		// If the topic's deadline is near, request a compaction of all topics that are at least as urgent.
		if (ready || h.reason.needsRetry()) && h.timer.isDue(c.deadlines.clockMillis) {
			r.dueClass = max(r.dueClass, deadlineClass(c.compactionBound(&t.Policy)))
		}
	}
	return r, nil
}

// retryRuns is how many runs of the cleaner pass before it retries a compaction that has partly failed. This applies
// when the node has compacted less than the cluster requires, which keeps all nodes from removing more tombstones.
const retryRuns = 30

// dueCompaction returns a new compaction if it is time for one, and otherwise nil. ready lists the topics that earlier
// compactions had to skip, and that can continue now.
//
// Like Kafka's min.cleanable.dirty.ratio, it normally waits until the uncompacted segments are half as large as the
// compacted ones, so that at most two bytes are rewritten for each new one. It does not wait if disk space is short, if
// this node lags behind the cluster, or if a deadline is near.
func (c *compactor) dueCompaction(segments []segment, ready readiness) *compaction {
	// Count the bytes before and after entry from, where the last compaction ended, or where a ready topic was left.
	from, newest := c.attemptedUpTo, c.lastIndexOf(segments)
	for _, id := range ready.topics {
		from = min(from, c.ledger.compactedUpTo(id))
	}
	compacted, fresh := compactableBytes(segments, from)
	// If there are no new bytes, and the last compaction reached its goal (c.attemptedUpTo), there is nothing to
	// compact. Just record that the topics are compacted up to the newest entry.
	if fresh == 0 && c.attemptedUpTo == c.ledger.sharedIndex {
		c.attemptedUpTo = max(c.attemptedUpTo, newest)
		c.ledger.sharedIndex = c.attemptedUpTo
		for _, id := range ready.topics {
			c.ledger.advance(id, newest)
		}
	}
	// A node that has compacted less than the others keeps the whole cluster from removing more tombstones.
	behind := c.watermarks.MustCompactUpTo(c.progress.compacted()) > 0
	c.runsSinceCompaction++ // even without new bytes, a node that is behind tries again every retryRuns calls
	if fresh > 0 && (fresh >= compacted/2 || c.lowOnSpace || behind) || behind && c.runsSinceCompaction >= retryRuns {
		return c.newCompaction(newest, allClasses)
	}
	// If a topic's compaction was turned on at entry awaited, some of its tombstones must stay until a compaction has
	// passed that entry. So run one as soon as it can get that far.
	if awaited := c.tombstones.lastTurnedOnIndex; c.attemptedUpTo < awaited && awaited <= newest {
		return c.newCompaction(newest, allClasses)
	}
	// Compact the topics whose max.compaction.lag.ms is running out. A class groups topics by that setting.
	if class := c.deadlines.dueClass(segments, ready.dueClass); class > 0 {
		return c.newCompaction(newest, class)
	}
	// A compaction that only removes tombstones waits until half of the topics with tombstones can lose most of them.
	worthwhile := 2*c.tombstones.mostlyRemovableTopics >= len(c.ledger.tombstones) && !c.deadlines.tombstonesFailed
	if c.tombstones.removableTopics > 0 && (worthwhile || c.deadlines.tombstoneTimer.isDue(c.deadlines.clockMillis)) {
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
		case s.EndLogPos.Index > index:
			after += s.Bytes
		default:
			upTo += s.Bytes
		}
	}
	return upTo, after
}

// finish records how far the compaction done has compacted each topic, and stops the timers that held its deadlines.
// Topics with similar deadlines (a deadlineClass) share timers. If the compaction had to skip records of a topic, their
// deadline still applies, so the topic takes over the earliest stopped timer of its class.
func (c *compactor) finish(done *compaction, segments []segment) {
	stopped := c.deadlines.noteFinished(done, segments)
	if !done.onlyTombstones {
		// Record the entry index that the compaction aimed for, and the one that topics without skipped records
		// reached.
		c.attemptedUpTo = max(c.attemptedUpTo, done.maxIndex)
		c.ledger.sharedIndex = max(c.ledger.sharedIndex, done.reachedIndex())
	}
	for id, t := range done.topics {
		c.finishTopic(done, id, segments, stopped[deadlineClass(t.allowedMillis)])
	}
}

// finishTopic records how far the finished compaction has compacted topic id, and where its tombstones remain.
//
// An obstacle, such as an open transaction, may have forced the compaction to skip records. The topic then lags behind
// the others, and is listed in c.ledger.lagging. Its timer there has the deadline for compacting the skipped
// records, which end at entry timerCoversUpTo. It inherits that deadline from stoppedTimer, the timer of their
// segments.
func (c *compactor) finishTopic(done *compaction, id uint32, segments []segment, stoppedTimer timer) {
	t := done.topics[id]
	c.ledger.noteTombstones(id, t.keptTombstones, done.tombstonesSeenUpTo(t, segments))
	if t.obstacle.reason == 0 { // no records were skipped
		if !done.onlyTombstones {
			c.ledger.advance(id, done.reachedIndex())
		}
		if h := c.ledger.lagging[id]; h != nil && h.reason.expensive() && h.compactedUpTo >= h.timerCoversUpTo {
			// This topic is so slow to compact that new records have arrived in the meantime. The old deadline is met,
			// so start a new one for them, t.allowedMillis milliseconds from now.
			h.timer = c.deadlines.updateTimer(timer{}, c.deadlines.clockMillis, t.allowedMillis)
			h.timerCoversUpTo = h.attemptedUpTo
		}
		return
	}
	h := cmp.Or(c.ledger.lagging[id], &laggingTopic{})
	c.ledger.lagging[id] = h
	h.obstacle, h.attemptedUpTo = t.obstacle, done.maxIndex
	// The topic is compacted up to the obstacle, but no further than the compaction came, or than the other topics.
	h.compactedUpTo = max(t.compactedUpTo, min(t.obstacle.index-1, done.reachedIndex(), c.ledger.sharedIndex))
	// Stop the timer if its records are compacted now, or if the remaining ones are too young to be compacted.
	if h.compactedUpTo >= h.timerCoversUpTo || h.reason == minLag {
		h.timer = timer{}
	}
	// If the records were skipped only because it is too early for them, their segments still keep the deadline.
	segmentsHaveTimers := h.reason == notDue || h.reason == minLag
	if !h.timer.running && !segmentsHaveTimers {
		h.timer = c.deadlines.updateTimer(stoppedTimer, c.deadlines.clockMillis, t.allowedMillis)
		h.timerCoversUpTo = done.maxIndex
	}
	if h.reason.needsRetry() { // schedule the next attempt, but keep the deadline
		h.timer.beginAt = c.deadlines.clockMillis + t.allowedMillis/2
	}
}

// publish makes the index up to which each topic is compacted available through [Cleaner.Progress].
func (c *compactor) publish() error {
	compacted, err := c.ledger.progress(c.catalog.Compaction())
	if err != nil || c.progress.compacted().AllAtLeast(compacted) {
		return err // nil if no topic has advanced
	}
	// Compaction ignores records below the log start offset. If a power failure lost the entry that advanced that
	// offset, these records would come back uncompacted. So sync the log before publishing the progress.
	if c.catalog.AppliedIndex() > c.log.DurableIndex() {
		if err := c.log.Sync(); err != nil {
			return err
		}
	}
	c.progress.finishCompaction(compacted)
	return nil
}
