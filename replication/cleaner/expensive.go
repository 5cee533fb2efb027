package cleaner

import (
	"cmp"
	"errors"
	"maps"
	"slices"
)

// One writer can make a compaction take days, with very many keys, or with batches that expand a thousandfold. So an ordinary compaction
// drops such an expensive topic. A compaction in the background takes it up, and pauses often to let the cleaner do all its other work.
// docs/internals/compaction.md says why that is safe.

const (
	// ordinaryExpansion is the factor by which decompression may expand a batch. More is excess, of which a topic may have
	// Options.SegmentBytes in one compaction. When excessTopics times as much is used up, the other topics may have none.
	ordinaryExpansion = 32
	excessTopics      = 4
	// ordinaryRounds is the number of rounds after which the topics that fill the table are expensive.
	ordinaryRounds = 4
	// pauseSegments is how much an ordinary compaction reads between two pauses, after decompression, in segments of full size.
	pauseSegments = 16
	// pauseMemory is the divisor of Options.CompactionMemory for a compaction within the pause of another one.
	pauseMemory = 3
)

// errOvertaken ends the compaction in the background after a repair, or a change of its topics' settings.
var errOvertaken = errors.New("the compaction must begin again")

// noteExpansion counts a batch that the compaction has read.
func (c *compaction) noteExpansion(id uint32, stored, decompressed int) {
	t, allowance := c.topics[id], c.compactor.o.SegmentBytes
	t.examined = true
	c.sincePause += int64(max(decompressed-stored, 0))
	excess := min(int64(decompressed-ordinaryExpansion*stored), allowance-t.excess) // one batch cannot use up the share of other topics
	if excess <= 0 {
		return
	}
	t.excess += excess
	c.excess += excess
	if t.excess == allowance || c.excess > excessTopics*allowance {
		c.markExpensive(id, Expands)
	}
}

// noteFullTable is called after a round has filled its table. keys has the number of keys of each topic in it.
func (c *compaction) noteFullTable(keys map[uint32]int, all int) {
	c.fullRounds++
	if c.fullRounds < ordinaryRounds {
		return
	}
	for id, n := range keys {
		if n*len(keys) >= all {
			c.markExpensive(id, ManyKeys)
		}
	}
}

func (c *compaction) markExpensive(id uint32, reason Reason) {
	t := c.topics[id]
	if topic, _ := c.compactor.catalog.TopicOf(id); t.expensive || slices.Contains(c.compactor.o.ReservedTopics, topic.Name) {
		return
	}
	t.expensive = true
	c.compactor.expensive[id] = reason
	if !c.inBackground() {
		t.skipped = reason
		t.obstruct(obstacle{reason, t.compacted + 1, id})
	}
}

func (c *compaction) inBackground() bool { return c == c.compactor.background }

// mustPause reports whether the compaction has kept the cleaner from its other work for long enough.
func (c *compaction) mustPause() bool {
	if c.inBackground() {
		return c.sincePause >= c.compactor.o.SegmentBytes
	}
	return c.sincePause >= pauseSegments*c.compactor.o.SegmentBytes
}

// pause does the work that must not wait for the end of a long compaction, if it is time for that. The compaction's segments keep their
// bounds, but may be rewritten, and the oldest ones may go.
func (c *compaction) pause() error {
	if !c.mustPause() {
		return nil
	}
	c.sincePause = 0
	defer c.compactor.rewriter.pin(c.limit)()
	if !c.inBackground() {
		return c.compactor.freeSpace()
	}
	if err := c.compactor.runAgain(); err != nil {
		return err
	}
	return c.checkOvertaken()
}

// checkOvertaken returns errOvertaken unless all that the compaction in the background has assumed about its topics is still true.
func (c *compaction) checkOvertaken() error {
	for id, t := range c.topics {
		now, err := c.compactor.catalog.Compaction().Partition(id)
		altered := err != nil || now.Topic != t.began.Topic || now.Policy != t.began.Policy // the new settings may keep marked records
		setBack := c.repaired || c.compactor.ledger.compacted(id) < t.compacted
		if altered || setBack {
			return errOvertaken
		}
	}
	return nil
}

// compactExpensive compacts the topics that ordinary compactions have dropped, unless this is a pause of such a compaction.
func (c *compactor) compactExpensive(segments []segment) error {
	var topics []uint32
	for id, h := range c.ledger.holds {
		if h.reason.expensive() {
			topics = append(topics, id)
		}
	}
	if len(topics) == 0 || c.background != nil {
		return nil
	}
	done := c.newCompaction(c.endOf(segments), allClasses)
	c.background = done
	defer func() { c.background = nil }()
	if err := done.run(segments, topics); err != nil {
		return err
	}
	if err := done.checkOvertaken(); err != nil {
		return err
	}
	for id, t := range done.topics {
		if done.failedAt != none {
			t.obstruct(obstacle{failed, done.failedAt, id})
		} else if t.examined && !t.expensive {
			delete(c.expensive, id)
		}
		c.finishTopic(done, id, segments, timer{})
	}
	return c.publish()
}

// maxSlowTopics bounds [Delay.Topics].
const maxSlowTopics = 10

// SlowTopic is a topic whose records make compaction expensive or impossible.
type SlowTopic struct {
	Name   string
	Reason Reason // Stuck, Expands or ManyKeys
}

// slowTopics returns [Delay.Topics]. It forgets the expensive topics that are no longer compacted.
func (c *compactor) slowTopics() (found []SlowTopic) {
	maps.DeleteFunc(c.expensive, func(id uint32, _ Reason) bool {
		p, _, _ := c.catalog.Policy(id)
		return !p.Compact && c.ledger.holds[id] == nil && (c.background == nil || c.background.topics[id] == nil)
	})
	reasons := maps.Clone(c.expensive)
	for id, h := range c.ledger.holds {
		if h.reason == Stuck {
			reasons[id] = Stuck
		}
	}
	for id, reason := range reasons {
		if topic, exists := c.catalog.TopicOf(id); exists {
			found = append(found, SlowTopic{topic.Name, reason})
		}
	}
	slices.SortFunc(found, func(a, b SlowTopic) int { return cmp.Or(cmp.Compare(a.Reason, b.Reason), cmp.Compare(a.Name, b.Name)) })
	return found[:min(len(found), maxSlowTopics)]
}
