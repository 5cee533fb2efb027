package cleaner

import (
	"cmp"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
)

// compactor decides when to compact the log, runs each compaction, and records how far each topic is compacted.
type compactor struct {
	*workspace
	deadlines *deadlines // says by when records must be compacted
	inventory *inventory // counts the removable bytes of each segment
	rewriter  *rewriter  // writes segments again without those bytes
	// A long compaction pauses now and then, and calls one of these functions so that other cleaning can go on.
	reclaimSpace func() error // all cleaning except compaction; for the pauses of an ordinary compaction
	runAgain     func() error // all cleaning; for the pauses of the background compaction

	ledgerIsValid       bool   // false if each topic's progress must be worked out again, after a restart or a repair
	attemptedUpTo       uint64 // the entry index that the last compaction tried to reach, even if it failed
	runsSinceCompaction int    // calls of Run since the last compaction began
	tombstones          tombstoneStatus

	expensive  map[uint32]Reason // the topics that take so long that they are compacted separately
	background *compaction       // the unfinished compaction of expensive topics, or nil
}

// updateLedger corrects the ledger, which records how far each topic is compacted. A topic's progress falls back when a
// repair copies old records from another node, or when its compaction is turned on.
//
// The caller must choose the last entry of the next compaction before this call. Otherwise that compaction could
// include a change of cleanup.policy that the ledger has missed.
func (c *compactor) updateLedger() error {
	if repaired := c.progress.beginCompaction(); repaired {
		c.invalidateAfterRepair()
	}
	if c.watermarks.AppliedIndex < c.progress.compacted().Highest() {
		// The catalog is still replaying the log, and may not know the topics that lag behind the others yet.
		return catalog.ErrStillLoading
	}
	lastTurnedOn, err := c.catalog.Compaction().LastTurnedOnIndex()
	if err != nil {
		return err
	}
	hasNewlyCompactedTopics := lastTurnedOn > c.ledger.lastTurnedOnIndex
	if !c.ledgerIsValid || hasNewlyCompactedTopics {
		topics, err := c.catalog.Compaction().Topics()
		if err != nil {
			return err
		}
		if c.ledgerIsValid {
			c.ledger.addNewlyCompacted(topics)
		} else {
			c.rebuildLedger(topics)
		}
		// More segments may need compaction now, so examine them all again.
		clear(c.deadlines.lastCompactions[:])
		clear(c.inventory.sealedStats)
	}
	c.ledger.lastTurnedOnIndex = lastTurnedOn
	return nil
}

// invalidateAfterRepair discards what the cleaner remembers of its earlier work. A repair has replaced entries with
// another node's copies, which may contain records that this node had already removed.
func (c *compactor) invalidateAfterRepair() {
	c.ledgerIsValid = false
	clear(c.inventory.stripped)
	if c.background != nil {
		c.background.repaired = true // makes the paused compaction start over
	}
}

// rebuildLedger recreates the record of how far each topic is compacted, after a restart or a repair. It starts from
// the progress that the cleaner last reported, and forgets earlier attempts and failures.
func (c *compactor) rebuildLedger(topics []watermark.Topic) {
	reported := c.progress.compacted()
	c.ledger = newLedger(reported.Highest())
	c.ledgerIsValid = true
	c.attemptedUpTo = reported.Highest()
	c.deadlines.failedSince = 0
	c.deadlines.tombstonesFailed = false
	for _, t := range topics {
		c.ledger.resume(t, reported.Of(t.ID))
	}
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
		c.runsSinceCompaction = 0
		// A compaction discovers its topics in the segments, so it would miss a topic that has lost all its records.
		// Name the topics with unfinished work, or such a topic would count as unfinished forever.
		if err := next.run(segments, c.ledger.unfinishedTopics()); err != nil {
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
	for id, lagging := range c.ledger.lagging {
		// Look up the partition that caused the wait, or else the first one, whose number is the topic's id.
		p, err := c.catalog.Compaction().Partition(cmp.Or(lagging.partition, id))
		if err != nil {
			return r, err
		}
		if p.MayCompactUpTo() <= lagging.compactedUpTo { // the topic was deleted, or its compaction was turned off
			delete(c.ledger.lagging, id)
			continue
		}
		if c.deadlines.lastCompactionFailed() { // the retry has its own timer
			continue
		}
		ready := c.canResume(lagging, &p)
		if ready {
			r.topics = append(r.topics, id)
		}
		// If the topic's deadline is near, request a compaction of all topics that are at least as urgent.
		if (ready || lagging.reason.needsRetry()) && lagging.timer.isDue(c.deadlines.clockMillis) {
			r.dueClass = max(r.dueClass, deadlineClass(c.compactionTimeLimit(&p.Policy)))
		}
	}
	return r, nil
}

// canResume reports whether the reason for which a compaction skipped a topic's records is gone. p is the partition
// that caused the wait.
func (c *compactor) canResume(topic *laggingTopic, p *catalog.Compactable) bool {
	switch topic.reason {
	case notDue: // it was just not urgent
		return true
	case openTransaction: // have all transactions ended that were open where the compaction stopped?
		return p.FirstOpenTxnIndex > topic.obstacle.index
	case minLag:
		oldEnough := c.pastMinLagUpTo(p) >= topic.attemptedUpTo
		behindOtherNodes := p.MustCompactUpTo(c.watermarks.Limits) > topic.compactedUpTo
		return oldEnough || behindOtherNodes
	}
	return false
}

// retryRuns is how many runs of the cleaner pass before it retries a compaction that has partly failed. This applies
// when the node has compacted less than the cluster requires, which keeps all nodes from removing more tombstones.
const retryRuns = 30

// dueCompaction returns a new compaction if it is time for one, and otherwise nil. ready lists the topics that earlier
// compactions had to skip, and that can continue now.
func (c *compactor) dueCompaction(segments []segment, ready readiness) *compaction {
	lastIndex := c.lastIndexOf(segments)
	// As in Kafka, the dirty part of the log is the one that has yet to be compacted.
	dirtyAfter := c.attemptedUpTo
	for _, id := range ready.topics {
		dirtyAfter = min(dirtyAfter, c.ledger.compactedUpTo(id))
	}
	cleanBytes, dirtyBytes := compactableBytes(segments, dirtyAfter)
	lastAttemptSucceeded := c.attemptedUpTo == c.ledger.sharedIndex
	if dirtyBytes == 0 && lastAttemptSucceeded {
		c.advanceWithoutCompacting(lastIndex, ready.topics)
	}
	c.runsSinceCompaction++
	if c.worthCompacting(cleanBytes, dirtyBytes) || c.wouldUnblockTombstones(lastIndex) {
		return c.newCompaction(lastIndex, allClasses)
	}
	// Compact the topics whose max.compaction.lag.ms is running out. A class groups topics by that setting.
	if class := c.deadlines.dueClass(segments, ready.dueClass); class > 0 {
		return c.newCompaction(lastIndex, class)
	}
	if c.tombstoneRemovalIsDue() {
		next := c.newCompaction(lastIndex, allClasses)
		next.onlyTombstones = true
		return next
	}
	return nil
}

// advanceWithoutCompacting records the log as compacted up to index, when it has nothing to compact up to there. Of the
// topics that earlier compactions had to skip, only readyTopics advance.
func (c *compactor) advanceWithoutCompacting(index uint64, readyTopics []uint32) {
	c.attemptedUpTo = max(c.attemptedUpTo, index)
	c.ledger.sharedIndex = c.attemptedUpTo
	for _, id := range readyTopics {
		c.ledger.advance(id, index)
	}
}

// worthCompacting reports whether to compact the log regardless of deadlines. Like Kafka's min.cleanable.dirty.ratio,
// it normally waits until the dirty segments are half as large as the clean ones, so that at most two bytes are
// rewritten for each new one.
func (c *compactor) worthCompacting(cleanBytes, dirtyBytes int64) bool {
	// A node that has compacted less than the others keeps the whole cluster from removing more tombstones. So it
	// compacts whatever it has, and retries from time to time even without new records.
	if c.compactionIsBehindCluster() {
		return dirtyBytes > 0 || c.runsSinceCompaction >= retryRuns
	}
	return dirtyBytes > 0 && (dirtyBytes >= cleanBytes/2 || c.lowOnSpace)
}

// wouldUnblockTombstones reports whether a compaction up to lastIndex would be the first to reach the log entry that
// turned a topic's compaction on. Until one has, the topic's tombstones must stay.
func (c *compactor) wouldUnblockTombstones(lastIndex uint64) bool {
	turnedOn := c.tombstones.lastTurnedOnIndex
	return c.attemptedUpTo < turnedOn && turnedOn <= lastIndex
}

// tombstoneRemovalIsDue reports whether to run a compaction just to remove expired tombstones. Unless their deadline is
// near, that waits until half of the topics with tombstones can lose most of them.
func (c *compactor) tombstoneRemovalIsDue() bool {
	if c.tombstones.removableTopics == 0 {
		return false
	}
	topicsWithTombstones := len(c.ledger.tombstones)
	worthwhile := 2*c.tombstones.mostlyRemovableTopics >= topicsWithTombstones && !c.deadlines.tombstonesFailed
	return worthwhile || c.deadlines.tombstoneTimer.isDue(c.deadlines.clockMillis)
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

// finish records how far a finished compaction has compacted each topic, and stops the timers that were waiting for it.
func (c *compactor) finish(done *compaction, segments []segment) {
	stoppedTimers := c.deadlines.noteFinished(done, segments) // one for each class of topics with similar deadlines
	if !done.onlyTombstones {
		c.attemptedUpTo = max(c.attemptedUpTo, done.maxIndex)
		c.ledger.sharedIndex = max(c.ledger.sharedIndex, done.reachedIndex()) // for topics without skipped records
	}
	for id, t := range done.topics {
		// If records of the topic were skipped, their deadline still applies, so hand their timer on.
		c.finishTopic(done, id, segments, stoppedTimers[deadlineClass(t.allowedMillis)])
	}
}

// finishTopic records how far a finished compaction has compacted topic id, and where its tombstones remain. If it had
// to skip records, as for an open transaction, these keep the deadline that they had in oldTimer.
func (c *compactor) finishTopic(done *compaction, id uint32, segments []segment, oldTimer timer) {
	topic := done.topics[id]
	c.ledger.noteTombstones(id, topic.keptTombstones, done.tombstonesSeenUpTo(topic, segments))
	if topic.obstacle.reason != notSkipped {
		lagging := c.ledger.markLagging(id, done)
		c.deadlines.scheduleSkippedRecords(lagging, oldTimer, topic.allowedMillis)
		return
	}
	if !done.onlyTombstones {
		c.ledger.advance(id, done.reachedIndex())
	}
	// A slow topic can still lag, because new records have arrived during its compaction. They get a new deadline.
	if lagging := c.ledger.lagging[id]; lagging != nil && lagging.reason.expensive() && lagging.timedWorkIsDone() {
		lagging.timer = c.deadlines.updateTimer(timer{}, c.deadlines.clockMillis, topic.allowedMillis)
		lagging.timerCoversUpTo = lagging.attemptedUpTo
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
