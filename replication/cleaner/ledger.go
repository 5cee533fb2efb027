package cleaner

import (
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
)

// Reason says why a topic is compacted less far than the others. docs/internals/compaction.md explains each one.
type Reason uint8

// The reasons. Only the exported ones appear in a [Delay].
const (
	notDue          Reason = 1 + iota // no compaction has included the topic yet
	openTransaction                   // see obstacle.partition
	minLag                            // min.compaction.lag.ms
	failed                            // a segment could not be cleaned

	Stuck    // one of its batches cannot be rewritten
	Expands  // its batches expand too much when they are decompressed
	ManyKeys // it has several times as many new keys as fit into memory
)

// String returns a word for the reason.
func (r Reason) String() string {
	return [...]string{"", "not_due", "open_transaction", "min_lag", "failed", "stuck", "expands", "many_keys"}[r]
}

// expensive reports whether a topic with this reason gets a compaction of its own.
func (r Reason) expensive() bool { return r == Expands || r == ManyKeys }

// retried reports whether only another attempt can tell if the reason still applies.
func (r Reason) retried() bool { return r == Stuck || r == failed }

// ledger knows how far each topic is compacted. Unlike watermark.Progress, it can have any number of exceptions. Its maps have
// watermark.Topic.ID as their key.
type ledger struct {
	shared      uint64 // the index up to which the topics without a hold are compacted
	holds       map[uint32]*hold
	tombstones  map[uint32]tombstoneRange
	newestSince uint64 // the ledger allows for the topics that became compacted up to this entry
}

// obstacle is the first place at which a compaction has left out records of a topic. It is zero if there was none.
type obstacle struct {
	reason    Reason
	index     uint64
	partition uint32
}

// hold describes a topic that compaction has left behind.
type hold struct {
	obstacle
	compacted uint64 // at most ledger.shared
	attempted uint64 // the limit of the last compaction that met the obstacle
	// timer has the deadline for the records up to index timedUpTo, whose segments no longer have a timer for them.
	timer     timer
	timedUpTo uint64
}

func newLedger(shared uint64) ledger {
	return ledger{shared: shared, holds: map[uint32]*hold{}, tombstones: map[uint32]tombstoneRange{}}
}

// compacted returns the index up to which a topic is compacted.
func (l *ledger) compacted(topic uint32) uint64 {
	if h := l.holds[topic]; h != nil {
		return h.compacted
	}
	return l.shared
}

// resume enters a topic of which only its value in watermark.Progress is known.
func (l *ledger) resume(t watermark.Topic, reported uint64) {
	compacted := t.Resume(reported)
	if compacted < l.shared {
		l.holds[t.ID] = &hold{obstacle: obstacle{reason: notDue}, compacted: compacted}
	}
	if t.Compact && compacted > 0 {
		l.tombstones[t.ID] = tombstoneRange{oldest: 1, newest: compacted}
	}
}

// advance records that a topic is compacted up to an index, and that nothing was in the way.
func (l *ledger) advance(topic uint32, index uint64) {
	h := l.holds[topic]
	if h == nil {
		return
	}
	h.compacted = max(h.compacted, index)
	if h.compacted >= l.shared {
		delete(l.holds, topic)
	}
}

// progress returns the ledger as a value of watermark.Progress.
func (l *ledger) progress(topics catalog.CompactionReader) (watermark.PerTopic, error) {
	exceptions := make([]watermark.Exception, 0, len(l.holds))
	for id, h := range l.holds {
		t, err := topics.Partition(id)
		if err != nil {
			return watermark.PerTopic{}, err
		}
		exceptions = append(exceptions, watermark.Exception{Topic: id, Index: t.Reportable(h.compacted)})
	}
	return watermark.NewPerTopic(l.shared, exceptions...), nil
}
