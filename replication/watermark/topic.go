package watermark

import (
	"math"

	"github.com/zue-log/zue/replication/planted"
)

// History records where in the log a topic's compaction was turned on and off. It is zero if that never happened.
type History struct {
	// Since is the index of the last entry that turned compaction on. Compactions up to a lower index may have skipped
	// the topic.
	Since uint64
	// Frozen is the topic's limit for tombstones when compaction was last turned off. Tombstones up to there may be
	// gone on some nodes, so the other nodes must still compact the topic that far.
	Frozen uint64
}

// Topic holds a topic's current and past cleanup.policy, which determine how far it must be compacted and which of its
// tombstones may be removed.
type Topic struct {
	ID      uint32 // the number of the topic's first partition
	Compact bool   // its cleanup.policy has "compact" at present
	History
}

// TurnOn records that the log entry with this index turns the topic's compaction on.
func (t *Topic) TurnOn(index uint64) {
	t.Compact = true
	t.Since = index
}

// TurnOff records that the topic's compaction is turned off. It freezes the tombstone limit in l, because every node
// must still compact the topic as far as others may have removed tombstones.
func (t *Topic) TurnOff(l Limits) {
	t.Frozen = t.Required(l)
	t.Compact = false
}

// Required returns the index up to which other nodes may have removed the topic's tombstones. A node must compact the
// topic that far, whatever its present settings are.
func (t Topic) Required(l Limits) uint64 { return max(t.Frozen, t.effectiveIndex(l.Tombstones)) }

// Horizon returns the entry index up to which the topic may be compacted: unlimited while compaction is on, t.Frozen
// after it was turned off, and 0 if it was never on.
func (t Topic) Horizon() uint64 {
	if t.Compact {
		return math.MaxUint64
	}
	return t.Frozen
}

// Removable returns the entry index up to which this node may remove the topic's tombstones. compacted is its cleaner's
// progress. permitted comes from [View.PermittedTombstones], and must not reflect later log entries than t does.
func (t Topic) Removable(permitted, compacted PerTopic) uint64 {
	return min(t.effectiveIndex(permitted), t.effectiveIndex(compacted))
}

// effectiveIndex returns the topic's entry index in p, or 0 if compaction is off, or was turned on only after that
// index.
func (t Topic) effectiveIndex(p PerTopic) uint64 {
	if index := p.Of(t.ID); t.Compact && index >= t.Since {
		return index
	}
	return 0
}

// Resume returns the index after which a cleaner must continue to compact the topic, given its value in
// [Progress.Compacted].
func (t Topic) Resume(compacted uint64) uint64 {
	switch {
	case compacted >= t.Since:
		return compacted
	case compacted >= t.Frozen:
		return t.Frozen
	}
	planted.Rare("cleaner: is below Frozen after compaction was turned on again")
	return 0
}

// Reportable returns the highest compaction progress that a node may report for the topic after compacting it up to
// index done. It can skip the entries between Frozen and Since, when compaction was off, because a limit in that range
// removes no tombstone.
func (t Topic) Reportable(done uint64) uint64 {
	if t.Frozen <= done && done < t.Since {
		return t.Since - 1
	}
	return done
}

// MayTier reports whether a leader with this progress may move the topic's records to the bucket. All nodes read them
// from there, so they must not include a record whose tombstone is gone elsewhere.
func (t Topic) MayTier(compacted PerTopic) bool { return compacted.Of(t.ID) >= t.Frozen }
