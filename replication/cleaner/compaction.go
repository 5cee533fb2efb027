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

// compaction is one compaction of the log.
type compaction struct {
	compactor      *compactor
	limit          uint64 // entries up to this index take part
	class          int    // the highest class of the topics that take part
	onlyTombstones bool   // it leaves the new records alone
	// now and settings are view.now and deadlines.settings when it began.
	now      int64
	settings uint64

	topics   map[uint32]*topicWork
	added    added
	failedAt uint64 // the first entry of the oldest segment that could not be cleaned, or none

	// See expensive.go.
	sincePause int64 // bytes that it has read, after decompression
	excess     int64
	fullRounds int
	repaired   bool // a pause has found a repair
}

// topicWork is what one compaction does for one topic.
type topicWork struct {
	began     catalog.Compactable // when the compaction first met the topic
	compacted uint64              // from the ledger; later records are new
	bound     int64               // see compactionBound
	skipped   Reason              // why the topic takes no part, or 0
	obstacle  obstacle

	// The compaction looks for the known tombstones in the segments that have one up to index removable. left has those that stay.
	known, left tombstoneRange
	removable   uint64

	// See expensive.go.
	excess              int64
	examined, expensive bool
}

// obstruct records that the compaction has left out records of the topic.
func (t *topicWork) obstruct(o obstacle) {
	old := t.obstacle
	if old.reason == 0 || o.index < old.index {
		t.obstacle = o
	}
	if o.reason.expensive() || old.reason.expensive() { // only the compaction in the background can tell what else is in the way
		t.obstacle.reason = t.skipped
	}
}

// losesTombstonesIn reports whether a segment may have tombstones of the topic that can go.
func (t *topicWork) losesTombstonesIn(s *storage.Segment) bool {
	return max(t.known.oldest, s.Before.Index+1) <= min(t.known.newest, t.removable, s.Last.Index)
}

func (c *compactor) newCompaction(limit uint64, class int) *compaction {
	return &compaction{
		compactor: c, limit: limit, class: class, now: c.now, settings: c.deadlines.settings,
		topics: map[uint32]*topicWork{}, added: added{low: none, middle: none, high: none}, failedAt: none,
	}
}

// run goes through the segments, which must be all up to the limit, oldest first. In the background, only the given topics take part.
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
		memory /= pauseMemory
	}
	for {
		r := round{compaction: c, table: newKeyTable(memory), withKeys: map[uint32]bool{}, topicKeys: map[uint32]int{}}
		if err := r.run(segments); err != nil || !r.full {
			return err
		}
		c.added = r.then
		c.noteFullTable(r.topicKeys, r.table.count)
	}
}

func (c *compaction) addTopic(p *catalog.Compactable) {
	w := c.compactor.workspace
	t := &topicWork{began: *p, compacted: w.ledger.compacted(p.ID), bound: w.compactionBound(&p.Policy), known: w.ledger.tombstones[p.ID]}
	t.removable = min(w.removable(p), t.compacted, c.limit)
	switch {
	case classOf(t.bound) > c.class:
		t.skipped = notDue
	case !c.inBackground():
		t.skipped = c.compactor.expensive[p.ID]
	}
	c.topics[p.ID] = t
}

// admits reports whether the new records of a partition in an entry may take part. If not, it records the obstacle.
func (c *compaction) admits(p *catalog.Compactable, partition uint32, index uint64) bool {
	if c.onlyTombstones || index > p.Horizon() {
		return false
	}
	t := c.topics[p.ID]
	reason := t.skipped
	undecided := index >= p.FirstOpen
	if planted.Bug("open record kills") {
		undecided = false
	}
	switch {
	case undecided:
		reason = openTransaction
	case index > c.compactor.oldEnough(p):
		reason = minLag
	}
	if reason != 0 {
		t.obstruct(obstacle{reason, index, partition})
	}
	return reason == 0
}

// reached returns the index up to which the finished compaction has compacted the topics without an obstacle.
func (c *compaction) reached() uint64 {
	if c.onlyTombstones {
		return 0
	}
	return min(c.limit, c.failedAt-1)
}

// searched returns the index up to which the finished compaction has seen all known tombstones of a topic.
func (c *compaction) searched(t *topicWork, segments []segment) uint64 {
	if t.skipped != 0 || t.removable < t.known.oldest {
		return 0
	}
	i := sort.Search(len(segments), func(i int) bool { return segments[i].Last.Index >= t.removable })
	if i == len(segments) || segments[i].Before.Index >= t.removable { // the log begins later
		return t.removable
	}
	return min(segments[i].Last.Index, c.failedAt-1)
}
