package cleaner

import (
	"math"
	"sort"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// Compaction goes through the segments from the newest to the oldest, and keeps a table of the keys that it has seen. A
// record is obsolete if the table has its key from a newer segment. Within a segment, records come in the order of the
// log, so there the table also knows which record was the last one with a key. Then the segment is rewritten without
// its obsolete records.
//
// If the keys do not fit into memory, compaction makes several rounds. A round adds keys to the table until that is
// full. From there on it only looks up keys, in the rest of the segment and in all older ones. The next round adds the
// keys that are still missing.
//
// Compaction removes a record only if a later one with the same key remains. So the log has the last record of each key
// at any time, wherever a compaction was interrupted.

// none stands for no index or offset.
const none = math.MaxUint64

// compaction holds the state of one run of log compaction, which handles many topics at once because they share
// segments.
type compaction struct {
	compactor        *compactor
	maxIndex         uint64 // entries up to this index take part
	maxDeadlineClass int    // topics are ranked by urgency, lowest number first; those up to this rank take part
	onlyTombstones   bool   // it removes expired tombstones, and ignores records that are not compacted yet
	now              int64  // the cluster's time when it began, in milliseconds since 1970
	settingsIndex    uint64 // index of the last change of topic settings before it began

	topics           map[uint32]*topicCompaction
	processed        processedKeys // if the keys do not all fit into memory, the log is read repeatedly; these are done
	firstFailedIndex uint64        // the first entry of the oldest segment that could not be cleaned, or none
	repaired         bool          // a repair has replaced entries since the compaction began

	// The effort so far decides when to pause for other cleaning, and when to leave slow topics to a separate run.
	bytesSincePause int64 // bytes read since the last pause, after decompression
	excessBytes     int64 // decompressed bytes beyond a normal compression ratio
	fullRounds      int   // how often the key table has been full
}

// hasFailedSegment reports whether the compaction has skipped a segment that it could not clean.
func (c *compaction) hasFailedSegment() bool { return c.firstFailedIndex != none }

// capBeforeFailure lowers an entry index to just before the oldest segment that the compaction could not clean. If no
// segment has failed, it returns index.
func (c *compaction) capBeforeFailure(index uint64) uint64 { return min(index, c.firstFailedIndex-1) }

// topicCompaction holds the state of one topic during one compaction.
type topicCompaction struct {
	initial       catalog.Compactable // the topic's state when the compaction first saw it
	compactedUpTo uint64              // entry index up to which the topic was already compacted
	allowedMillis int64               // milliseconds allowed for compacting the topic
	skipReason    Reason              // why the topic takes no part, or notSkipped
	obstacle      obstacle            // where and why records of the topic first had to be skipped

	// knownTombstones spans the entries that may have tombstones, according to earlier compactions. keptTombstones
	// spans the tombstones that this compaction has seen and kept.
	knownTombstones, keptTombstones tombstoneRange
	tombstoneLimit                  uint64 // entry index up to which tombstones may be removed

	excessBytes int64 // decompressed bytes beyond a normal compression ratio
	examined    bool  // the compaction has read one of the topic's batches
	expensive   bool  // it has so many keys or decompressed bytes that it must be compacted separately
}

// noteObstacle records where and why the compaction had to skip records of the topic. It keeps the earliest such
// obstacle, because the topic is compacted only up to there.
func (t *topicCompaction) noteObstacle(o obstacle) {
	skippedAsExpensive := o.reason.expensive() || t.obstacle.reason.expensive()
	if t.obstacle.reason == notSkipped || o.index < t.obstacle.index {
		t.obstacle = o
	}
	// "Too expensive" overrides any other reason, because it tells the background compaction to take the topic over.
	if skippedAsExpensive {
		t.obstacle.reason = t.skipReason
	}
}

// leaveToBackground records that the topic was skipped as too expensive, from its first uncompacted entry on. A
// separate background compaction takes over such topics.
func (t *topicCompaction) leaveToBackground(partition uint32) {
	t.noteObstacle(obstacle{reason: t.skipReason, index: t.compactedUpTo + 1, partition: partition})
}

// hasRemovableTombstones reports whether a segment may contain tombstones of the topic that can be removed now.
func (t *topicCompaction) hasRemovableTombstones(s *storage.Segment) bool {
	// Three ranges of entries must overlap: those with tombstones, those whose tombstones may go, and the segment.
	first := max(t.knownTombstones.firstIndex, s.StartLogPos.Index+1)
	last := min(t.knownTombstones.lastIndex, t.tombstoneLimit, s.EndLogPos.Index)
	return first <= last
}

// newCompaction prepares a compaction of the entries up to maxIndex. Topics are grouped into classes by the time
// allowed for compacting them, with the most urgent in the lowest class. Only the classes up to maxClass take part.
func (c *compactor) newCompaction(maxIndex uint64, maxClass int) *compaction {
	return &compaction{
		compactor:        c,
		maxIndex:         maxIndex,
		maxDeadlineClass: maxClass,
		now:              c.now,
		settingsIndex:    c.deadlines.settingsIndex,
		topics:           map[uint32]*topicCompaction{},
		processed:        processedKeys{segmentPrevIndex: none, doneUpTo: none, segmentLastIndex: none},
		firstFailedIndex: none,
	}
}

// run compacts the given topics and, unless c is the background compaction of slow topics, all other compacted topics
// that it finds. segments must list all segments up to c.maxIndex, oldest first. If the keys do not fit into memory,
// run reads the segments in several rounds.
func (c *compaction) run(segments []segment, topics []uint32) error {
	for _, id := range topics {
		p, err := c.compactor.catalog.Compaction().Partition(id)
		if err != nil {
			return err
		}
		c.addTopic(&p)
	}
	memory := c.compactor.opts.CompactionMemory
	if c.compactor.background != nil && !c.inBackground() {
		// The paused background compaction still holds its own key table.
		memory /= pauseMemoryDivisor
	}
	for {
		r := round{
			compaction:        c,
			table:             newKeyTable(memory),
			partitionsInTable: map[uint32]bool{},
			topicKeys:         map[uint32]int{},
		}
		if err := r.run(segments); err != nil || !r.tableFull {
			return err
		}
		c.processed = r.nextProcessed // the next round skips the keys that are done
		c.noteFullTable(r.topicKeys, r.table.count)
	}
}

// addTopic creates the state that this compaction keeps for the topic of partition p, and decides whether to skip the
// topic.
func (c *compaction) addTopic(p *catalog.Compactable) {
	w := c.compactor.workspace
	t := &topicCompaction{
		initial:         *p,
		compactedUpTo:   w.ledger.compactedUpTo(p.ID),
		allowedMillis:   w.compactionTimeLimit(&p.Policy),
		knownTombstones: w.ledger.tombstones[p.ID],
	}
	// A tombstone may go only if it is old enough, and an earlier compaction has removed the older values of its key.
	t.tombstoneLimit = min(w.tombstonesRemovableUpTo(p), t.compactedUpTo, c.maxIndex)
	switch {
	case deadlineClass(t.allowedMillis) > c.maxDeadlineClass:
		t.skipReason = notDue // this compaction is only for topics with shorter deadlines
	case !c.inBackground():
		// Skip the topic if it is known to take very long. A separate background compaction handles those.
		t.skipReason = c.compactor.expensive[p.ID]
	}
	c.topics[p.ID] = t
}

// mayCompactEntry reports whether a partition's uncompacted records in the entry with this index may be compacted now.
// If they must wait, for example for an open transaction or for min.compaction.lag.ms, it records the reason for their
// topic.
func (c *compaction) mayCompactEntry(p *catalog.Compactable, partition uint32, index uint64) bool {
	if c.onlyTombstones || index > p.MayCompactUpTo() { // the latter only if the topic's compaction was turned off
		return false
	}
	topic := c.topics[p.ID]
	afterOpenTxn := index >= p.FirstOpenTxnIndex
	if planted.Bug("open record kills") { // true only in tests that inject this bug
		afterOpenTxn = false
	}
	reason := topic.skipReason
	switch {
	case afterOpenTxn:
		reason = openTransaction
	case index > c.compactor.pastMinLagUpTo(p):
		reason = minLag
	case reason == notSkipped:
		return true
	}
	topic.noteObstacle(obstacle{reason, index, partition})
	return false
}

// reachedIndex returns the entry index up to which a finished compaction has succeeded: its limit, or the entry before
// the first segment that it could not clean. Topics with skipped records may be further behind. The result is 0 if the
// compaction only removed tombstones.
func (c *compaction) reachedIndex() uint64 {
	if c.onlyTombstones {
		return 0
	}
	return c.capBeforeFailure(c.maxIndex)
}

// tombstonesSeenUpTo returns the entry index up to which a finished compaction has seen all of a topic's tombstones. It
// returns 0 if the compaction did not look for them, because it skipped the topic, or because none could be removed
// yet.
func (c *compaction) tombstonesSeenUpTo(t *topicCompaction, segments []segment) uint64 {
	removableUpTo := t.tombstoneLimit
	if t.skipReason != notSkipped || removableUpTo < t.knownTombstones.firstIndex {
		return 0
	}
	// The compaction has looked for the removable tombstones. It reads whole segments, so it has also seen the rest of
	// the segment with entry removableUpTo.
	i := sort.Search(len(segments), func(i int) bool { return segments[i].EndLogPos.Index >= removableUpTo })
	found := i < len(segments) && segments[i].StartLogPos.Index < removableUpTo
	if !found { // the segment was deleted
		return removableUpTo
	}
	return c.capBeforeFailure(segments[i].EndLogPos.Index)
}
