package cleaner

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
)

// Reason says why the compaction of a topic lags behind that of the others. docs/internals/compaction.md has the
// details.
type Reason uint8

// The reasons why a topic's compaction can lag. Only the exported ones are reported in a [Delay].
const (
	notSkipped      Reason = iota // the topic does not lag
	notDue                        // no compaction has included the topic yet
	openTransaction               // one of its partitions has an open transaction
	minLag                        // its records are younger than min.compaction.lag.ms
	segmentFailed                 // a segment could not be cleaned

	Stuck    // one of its batches cannot be rewritten
	Expands  // its batches expand too much when they are decompressed
	ManyKeys // it has several times as many new keys as fit into memory
)

// String returns a word for the reason.
func (r Reason) String() string {
	return [...]string{"", "not_due", "open_transaction", "min_lag", "failed", "stuck", "expands", "many_keys"}[r]
}

// expensive reports whether the topic takes so long to compact that it is left to a separate background compaction.
func (r Reason) expensive() bool { return r == Expands || r == ManyKeys }

// needsRetry reports whether a topic lags because a batch or a segment could not be rewritten. Only
// another attempt to compact it can tell whether the problem is gone.
func (r Reason) needsRetry() bool { return r == Stuck || r == segmentFailed }

// ledger records the entry index up to which each topic is compacted. Most topics share one index, and only those that
// lag behind are listed. There may be any number of them, unlike in the report to the leader (watermark.Progress). The
// maps are keyed by topic (watermark.Topic.ID).
type ledger struct {
	sharedIndex uint64                    // the index of all topics that do not lag
	lagging     map[uint32]*laggingTopic  // the index of each lagging topic, and why it lags
	tombstones  map[uint32]tombstoneRange // the entries in which each topic may still have tombstones
	// The ledger knows all topics whose compaction was turned on up to this entry.
	lastTurnedOnIndex uint64
}

// obstacle says at which log entry, and why, a compaction first had to skip records of a topic. It is zero if none were
// skipped.
type obstacle struct {
	reason    Reason
	index     uint64
	partition uint32
}

// laggingTopic describes a topic whose compaction lags behind the others, for example because of an open transaction.
type laggingTopic struct {
	obstacle             // the entry at which compaction first had to skip the topic's records, and why
	compactedUpTo uint64 // entry index up to which the topic is compacted; at most that of the topics that do not lag
	attemptedUpTo uint64 // the entry index that the last compaction tried to reach
	// timer holds the deadline for compacting the skipped records, which end at entry timerCoversUpTo.
	timer           timer
	timerCoversUpTo uint64
}

// timedWorkIsDone reports whether the records for which the topic's timer was started have been compacted.
func (t *laggingTopic) timedWorkIsDone() bool { return t.compactedUpTo >= t.timerCoversUpTo }

// newLedger returns a record of compaction progress in which all topics are compacted up to the same entry index.
func newLedger(shared uint64) ledger {
	return ledger{sharedIndex: shared, lagging: map[uint32]*laggingTopic{}, tombstones: map[uint32]tombstoneRange{}}
}

// compactedUpTo returns the entry index up to which a topic is compacted. Only topics that lag behind have their own
// index.
func (l *ledger) compactedUpTo(topic uint32) uint64 {
	if lagging := l.lagging[topic]; lagging != nil {
		return lagging.compactedUpTo
	}
	return l.sharedIndex
}

// unfinishedTopics returns the topics whose compaction lags, or that may have tombstones. A topic can occur twice.
func (l *ledger) unfinishedTopics() []uint32 {
	return slices.AppendSeq(slices.Collect(maps.Keys(l.lagging)), maps.Keys(l.tombstones))
}

// addNewlyCompacted begins to track the progress of those topics whose compaction was turned on since the ledger's last
// update.
func (l *ledger) addNewlyCompacted(topics []watermark.Topic) {
	for _, t := range topics {
		if t.TurnedOnIndex > l.lastTurnedOnIndex {
			l.resume(t, l.compactedUpTo(t.ID))
		}
	}
}

// markLagging records that a finished compaction has left topic id behind the other topics, because it met an obstacle
// such as an open transaction. It returns the topic's record.
func (l *ledger) markLagging(id uint32, done *compaction) *laggingTopic {
	topic := done.topics[id]
	lagging := cmp.Or(l.lagging[id], &laggingTopic{})
	l.lagging[id] = lagging
	lagging.obstacle = topic.obstacle
	lagging.attemptedUpTo = done.maxIndex
	// The topic is compacted up to the obstacle, but no further than the compaction came, or than the other topics.
	reached := min(topic.obstacle.index-1, done.reachedIndex(), l.sharedIndex)
	lagging.compactedUpTo = max(topic.compactedUpTo, reached)
	return lagging
}

// resume begins to track a topic's compaction progress, as after a restart. All that is known is reportedIndex, up to
// which the topic was last reported as compacted. So its tombstones are assumed to be anywhere in the compacted
// entries.
func (l *ledger) resume(t watermark.Topic, reportedIndex uint64) {
	compacted := t.ResumeIndex(reportedIndex) // lower than reported if the topic's compaction was off at the time
	if compacted < l.sharedIndex {            // the topic is behind the others
		l.lagging[t.ID] = &laggingTopic{obstacle: obstacle{reason: notDue}, compactedUpTo: compacted}
	}
	if t.Compact && compacted > 0 {
		l.tombstones[t.ID] = tombstoneRange{firstIndex: 1, lastIndex: compacted}
	}
}

// advance records that a lagging topic is now compacted up to index. Once the topic has caught up with the others, it
// is no longer tracked separately.
func (l *ledger) advance(topic uint32, index uint64) {
	lagging := l.lagging[topic]
	if lagging == nil {
		return
	}
	lagging.compactedUpTo = max(lagging.compactedUpTo, index)
	if lagging.compactedUpTo >= l.sharedIndex {
		delete(l.lagging, topic)
	}
}

// progress returns how far each topic is compacted, in the form that the node saves and reports to the leader: one
// entry index for most topics, and a limited number of exceptions for those that lag behind.
func (l *ledger) progress(topics catalog.CompactionReader) (watermark.PerTopic, error) {
	exceptions := make([]watermark.Exception, 0, len(l.lagging))
	for id, lagging := range l.lagging {
		t, err := topics.Partition(id)
		if err != nil {
			return watermark.PerTopic{}, err
		}
		exceptions = append(exceptions, watermark.Exception{Topic: id, Index: t.IndexToReport(lagging.compactedUpTo)})
	}
	return watermark.NewPerTopic(l.sharedIndex, exceptions...), nil
}
