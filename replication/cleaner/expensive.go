package cleaner

import (
	"cmp"
	"errors"
	"maps"
	"slices"
)

// One writer can make a compaction take days, with very many keys, or with batches that expand a thousandfold. So an
// ordinary compaction skips such an expensive topic. A background compaction handles it, and pauses often for the
// cleaner's other work. docs/internals/compaction.md says why that is safe.

// These limits keep one topic from monopolizing the cleaner. A topic that exceeds them is called expensive, and is left
// to a separate background compaction.
const (
	// ordinaryExpansion is the compression ratio that counts as normal. If 1 MiB decompresses to 40 MiB, 8 MiB are
	// excess. A topic is expensive when its excess in one compaction reaches Options.SegmentBytes.
	ordinaryExpansion = 32
	// Once the excess of all topics together is above excessTopics * SegmentBytes, any excess makes a topic expensive.
	excessTopics = 4
	// ordinaryRounds is how often the key table may fill up before the topics with the most keys count as expensive.
	ordinaryRounds = 4
	// An ordinary compaction pauses each time it has read pauseSegments * SegmentBytes of decompressed data.
	pauseSegments = 16
	// A paused background compaction keeps its memory. So a compaction that runs during the pause gets only
	// Options.CompactionMemory / pauseMemoryDivisor.
	pauseMemoryDivisor = 3
)

// errCompactionStale aborts a background compaction that a repair or a change of topic settings has invalidated.
var errCompactionStale = errors.New("the compaction must begin again")

// noteExpansion accounts for the stored and the decompressed size of a batch of topic id. If the topic's batches expand
// too much, it marks the topic as expensive, so that it is compacted separately.
func (c *compaction) noteExpansion(id uint32, stored, decompressed int) {
	t := c.topics[id]
	t.examined = true
	c.bytesSincePause += int64(max(decompressed-stored, 0))
	// The excess is the decompressed bytes beyond a normal compression ratio. Each topic is allowed one segment's worth
	// of it, and all topics together excessTopics times as much. A topic is charged at most its own allowance, so that
	// one huge batch cannot use up the shared one.
	allowance := c.compactor.opts.SegmentBytes
	excess := min(int64(decompressed-ordinaryExpansion*stored), allowance-t.excessBytes)
	if excess <= 0 {
		return
	}
	t.excessBytes += excess
	c.excessBytes += excess
	// The topic has used up its own allowance, or all topics together have used up the shared one.
	if t.excessBytes == allowance || c.excessBytes > excessTopics*allowance {
		c.markExpensive(id, Expands)
	}
}

// noteFullTable is called each time compaction's table of keys has filled up, which forces another pass through the
// log. After ordinaryRounds passes, the topics with at least the average number of keys are left to a separate
// compaction, so that they do not delay the others.
func (c *compaction) noteFullTable(keysByTopic map[uint32]int, totalKeys int) {
	c.fullRounds++
	if c.fullRounds < ordinaryRounds {
		return
	}
	for id, n := range keysByTopic {
		if n*len(keysByTopic) >= totalKeys {
			c.markExpensive(id, ManyKeys)
		}
	}
}

// markExpensive moves a topic from ordinary compactions to the background compaction, so that it cannot delay other
// topics. The server's internal topics are exempt.
func (c *compaction) markExpensive(id uint32, reason Reason) {
	t := c.topics[id]
	topic, _ := c.compactor.catalog.TopicOf(id)
	if t.expensive || slices.Contains(c.compactor.opts.ReservedTopics, topic.Name) {
		return
	}
	t.expensive = true
	c.compactor.expensive[id] = reason
	if !c.inBackground() {
		t.skipReason = reason // for the rest of this compaction
		t.leaveToBackground(id)
	}
}

// inBackground reports whether c is the separate, low-priority compaction of the topics that are expensive to compact.
func (c *compaction) inBackground() bool { return c == c.compactor.background }

// mustPause reports whether the compaction has read so many bytes that it must let the cleaner do its other work. The
// low-priority background compaction pauses more often than an ordinary one.
func (c *compaction) mustPause() bool {
	if c.inBackground() {
		return c.bytesSincePause >= c.compactor.opts.SegmentBytes
	}
	return c.bytesSincePause >= pauseSegments*c.compactor.opts.SegmentBytes
}

// pause lets the cleaner do its other work if the compaction has run for long enough. During the pause, the
// compaction's segments are not merged, but they may be rewritten, and the oldest ones may be deleted.
func (c *compaction) pause() error {
	if !c.mustPause() {
		return nil
	}
	c.bytesSincePause = 0
	// Forbid merging until pause returns, because the compaction relies on where its segments begin and end.
	unpin := c.compactor.rewriter.pin(c.maxIndex)
	defer unpin()
	if !c.inBackground() {
		// An ordinary compaction pauses only to free disk space.
		return c.compactor.reclaimSpace()
	}
	// The slow background compaction of expensive topics lets a whole cleaning cycle run. It must then start over if a
	// topic's settings have changed meanwhile, or a repair has set its progress back.
	if err := c.compactor.runAgain(); err != nil {
		return err
	}
	return c.checkStale()
}

// checkStale returns errCompactionStale if the background compaction must start over, because the settings of one of
// its topics have changed, or because a topic's progress was set back, for example by a repair.
func (c *compaction) checkStale() error {
	for id, t := range c.topics {
		now, err := c.compactor.catalog.Compaction().Partition(id)
		// New settings may require keeping records that the compaction has already marked as obsolete.
		altered := err != nil || now.Topic != t.initial.Topic || now.Policy != t.initial.Policy
		setBack := c.repaired || c.compactor.ledger.compactedUpTo(id) < t.compactedUpTo
		if altered || setBack {
			return errCompactionStale
		}
	}
	return nil
}

// compactExpensive compacts the topics that ordinary compactions have skipped as too expensive. This "background"
// compaction pauses regularly to run a whole cleaning cycle. That cycle calls compactExpensive again, and the nested
// call does nothing.
func (c *compactor) compactExpensive(segments []segment) error {
	var topics []uint32
	for id, lagging := range c.ledger.lagging {
		if lagging.reason.expensive() {
			topics = append(topics, id)
		}
	}
	if len(topics) == 0 || c.background != nil {
		return nil
	}
	// allClasses: include the topics whatever their deadlines are.
	work := c.newCompaction(c.lastIndexOf(segments), allClasses)
	c.background = work
	defer func() { c.background = nil }()
	if err := work.run(segments, topics); err != nil {
		return err
	}
	// The result is void if a topic's settings have changed meanwhile, or a repair has set its progress back.
	if err := work.checkStale(); err != nil {
		return err
	}
	for id, t := range work.topics {
		if work.hasFailedSegment() {
			// The topic counts as compacted only up to that segment.
			t.noteObstacle(obstacle{segmentFailed, work.firstFailedIndex, id})
		} else if t.examined && !t.expensive {
			delete(c.expensive, id) // it was cheap this time, so ordinary compactions include it again
		}
		// Record the topic's progress. The zero timer adds no deadline for records that were skipped.
		c.finishTopic(work, id, segments, timer{})
	}
	return c.publish()
}

// maxSlowTopics is the maximum number of hard-to-compact topics that [Delay.Topics] lists.
const maxSlowTopics = 10

// SlowTopic is a topic whose records make compaction expensive or impossible.
type SlowTopic struct {
	Name string
	// Reason is Stuck (a batch cannot be rewritten), Expands (the batches are too large when decompressed) or ManyKeys
	// (far more keys than fit into memory).
	Reason Reason
}

// slowTopics lists the topics that are expensive or impossible to compact, for [Delay.Topics]. It also forgets
// expensive topics that no longer need compaction.
func (c *compactor) slowTopics() (found []SlowTopic) {
	maps.DeleteFunc(c.expensive, func(id uint32, _ Reason) bool {
		policy, _, _ := c.catalog.Policy(id)
		beingCompacted := c.background != nil && c.background.topics[id] != nil
		needsCompaction := policy.Compact || c.ledger.lagging[id] != nil || beingCompacted
		return !needsCompaction
	})
	reasons := maps.Clone(c.expensive)
	for id, lagging := range c.ledger.lagging {
		if lagging.reason == Stuck { // one of its batches cannot be rewritten
			reasons[id] = Stuck
		}
	}
	for id, reason := range reasons {
		if topic, exists := c.catalog.Visible().TopicOf(id); exists {
			found = append(found, SlowTopic{topic.Name, reason})
		}
	}
	slices.SortFunc(found, func(a, b SlowTopic) int {
		return cmp.Or(cmp.Compare(a.Reason, b.Reason), cmp.Compare(a.Name, b.Name))
	})
	return found[:min(len(found), maxSlowTopics)]
}
