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

	topics           map[uint32]*topicWork
	processed        processedKeys // if the keys do not all fit into memory, the log is read repeatedly; these are done
	firstFailedIndex uint64        // the first entry of the oldest segment that could not be cleaned, or none

	// A long compaction pauses for other cleaning, and leaves very slow topics to a separate run. These fields decide.
	bytesSincePause int64 // bytes read since the last pause, after decompression
	excessBytes     int64 // decompressed bytes beyond a normal compression ratio
	fullRounds      int   // how often the key table has been full
	repaired        bool  // a repair has replaced entries since the compaction began
}

// topicWork holds the state of one topic during one compaction.
type topicWork struct {
	initial       catalog.Compactable // the topic's state when the compaction first saw it
	compactedUpTo uint64              // entry index up to which the topic was already compacted
	allowedMillis int64               // milliseconds allowed for compacting the topic
	skipReason    Reason              // why the topic takes no part, or 0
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
// obstacle.
func (t *topicWork) noteObstacle(o obstacle) {
	old := t.obstacle
	if old.reason == 0 || o.index < old.index {
		t.obstacle = o
	}
	// One reason wins even if it is not the earliest: that the whole topic was skipped as too expensive (t.skipReason).
	// A separate background compaction takes over the topics with that reason.
	if o.reason.expensive() || old.reason.expensive() {
		t.obstacle.reason = t.skipReason
	}
}

// hasRemovableTombstones reports whether a segment may contain tombstones of the topic that can be removed now.
func (t *topicWork) hasRemovableTombstones(s *storage.Segment) bool {
	// Three ranges of entries must overlap: those with tombstones, those whose tombstones may go, and the segment.
	return max(t.knownTombstones.firstIndex, s.StartLogPos.Index+1) <= min(t.knownTombstones.lastIndex, t.tombstoneLimit, s.EndLogPos.Index)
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
		topics:           map[uint32]*topicWork{},
		processed:        processedKeys{segmentPrevIndex: none, doneUpTo: none, segmentLastIndex: none},
		firstFailedIndex: none,
	}
}

// run compacts the log. segments must list all segments up to c.maxIndex, oldest first. If the keys do not fit into
// memory, run makes several passes, called rounds.
//
// Topics that are slow to compact ("expensive") have a separate background compaction, which pauses to let ordinary
// ones run. It handles only the given topics. An ordinary compaction also handles other compacted topics that it finds.
func (c *compaction) run(segments []segment, topics []uint32) error {
	for _, id := range topics {
		p, err := c.compactor.catalog.Compaction().Partition(id)
		if err != nil {
			return err
		}
		c.addTopic(&p)
	}
	memory := c.compactor.o.CompactionMemory
	if c.compactor.background != nil && !c.inBackground() {
		// The paused background compaction still holds its own key table.
		memory /= pauseMemoryDivisor
	}
	for {
		r := round{compaction: c, table: newKeyTable(memory), partitionsInTable: map[uint32]bool{}, topicKeys: map[uint32]int{}}
		if err := r.run(segments); err != nil || !r.tableFull {
			return err
		}
		c.processed = r.nextProcessed               // the key table was full; the next round skips the keys that are done
		c.noteFullTable(r.topicKeys, r.table.count) // may mark the topics with the most keys as expensive
	}
}

// addTopic creates the state that this compaction keeps for the topic of partition p, and decides whether to skip the
// topic.
func (c *compaction) addTopic(p *catalog.Compactable) {
	w := c.compactor.workspace
	t := &topicWork{
		initial:         *p,
		compactedUpTo:   w.ledger.compactedUpTo(p.ID),
		allowedMillis:   w.compactionBound(&p.Policy),
		knownTombstones: w.ledger.tombstones[p.ID],
	}
	// A tombstone may go only if it is old enough, and an earlier compaction has removed the older values of its key.
	t.tombstoneLimit = min(w.tombstonesRemovableUpTo(p), t.compactedUpTo, c.maxIndex)
	switch {
	case deadlineClass(t.allowedMillis) > c.maxDeadlineClass:
		// This compaction is for more urgent topics. t.allowedMillis is the time within which this one must be
		// compacted.
		t.skipReason = notDue
	case !c.inBackground():
		// A topic that is known to take very long is left to the background compaction. For others, the reason is 0.
		t.skipReason = c.compactor.expensive[p.ID]
	}
	c.topics[p.ID] = t
}

// mayCompactEntry reports whether a partition's uncompacted records in the entry with this index may be compacted now.
// If they must wait, for example for an open transaction or for min.compaction.lag.ms, it records the reason for their
// topic.
func (c *compaction) mayCompactEntry(p *catalog.Compactable, partition uint32, index uint64) bool {
	// Refuse if this run only removes tombstones, or if the topic's compaction was turned off and must stop at
	// MayCompactUpTo.
	if c.onlyTombstones || index > p.MayCompactUpTo() {
		return false
	}
	t := c.topics[p.ID]
	reason := t.skipReason                    // 0 unless the whole topic is left out of this compaction
	undecided := index >= p.FirstOpenTxnIndex // at or after the start of the partition's oldest open transaction
	if planted.Bug("open record kills") {     // true only in tests that inject this bug
		undecided = false
	}
	switch {
	case undecided:
		reason = openTransaction
	case index > c.compactor.pastMinLagUpTo(p):
		reason = minLag
	}
	if reason != 0 {
		t.noteObstacle(obstacle{reason, index, partition})
	}
	return reason == 0
}

// reachedIndex returns the entry index up to which a finished compaction has succeeded: its limit, or the entry before
// the first segment that it could not clean. Topics with skipped records may be further behind. The result is 0 if the
// compaction only removed tombstones.
func (c *compaction) reachedIndex() uint64 {
	if c.onlyTombstones {
		return 0
	}
	// If no segment has failed, failedAt is higher than any index.
	return min(c.maxIndex, c.firstFailedIndex-1)
}

// tombstonesSeenUpTo returns the entry index up to which a finished compaction has seen all of a topic's tombstones. It
// returns 0 if the compaction did not look for them, because it skipped the topic, or because none could be removed
// yet.
func (c *compaction) tombstonesSeenUpTo(t *topicWork, segments []segment) uint64 {
	if t.skipReason != 0 || t.tombstoneLimit < t.knownTombstones.firstIndex {
		return 0
	}
	// Tombstones may be removed up to entry t.tombstoneLimit. Segments are read whole, so the search went on to the end
	// of the segment with that entry. It counts only up to c.firstFailedIndex, where the first segment that failed
	// begins.
	i := sort.Search(len(segments), func(i int) bool { return segments[i].EndLogPos.Index >= t.tombstoneLimit })
	if i == len(segments) || segments[i].StartLogPos.Index >= t.tombstoneLimit { // the log begins later
		return t.tombstoneLimit
	}
	return min(segments[i].EndLogPos.Index, c.firstFailedIndex-1)
}
