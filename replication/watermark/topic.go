package watermark

import (
	"math"

	"github.com/zue-log/zue/replication/planted"
)

// History has the watermarks that follow from the changes of a topic's cleanup.policy. It is zero if there were none.
type History struct {
	// Since is the index of the last entry that turned compaction on. Compactions up to a lower index may have skipped the topic.
	Since uint64
	// Frozen is the topic's limit for tombstones when compaction was last turned off. Tombstones up to there may be gone on
	// some nodes, so the other nodes must still compact the topic that far.
	Frozen uint64
}

// Topic says what [Limits.Tombstones] and [Progress.Compacted] mean for one topic.
type Topic struct {
	ID      uint32 // see PerTopic
	Compact bool   // its cleanup.policy has "compact" at present
	History
}

// TurnOn updates the topic with the entry at this index, which turns compaction on.
func (t *Topic) TurnOn(index uint64) {
	t.Compact = true
	t.Since = index
}

// TurnOff updates the topic with an entry that turns compaction off while the cluster has these limits.
func (t *Topic) TurnOff(l Limits) {
	t.Frozen = t.Required(l)
	t.Compact = false
}

// Required returns the index up to which other nodes may have removed the topic's tombstones. A node must compact the topic that far,
// whatever its present settings are.
func (t Topic) Required(l Limits) uint64 { return max(t.Frozen, t.counted(l.Tombstones)) }

// Horizon returns the last entry whose records of this topic may take part in a compaction.
func (t Topic) Horizon() uint64 {
	if t.Compact {
		return math.MaxUint64
	}
	return t.Frozen
}

// Removable returns the index up to which a log may lose the topic's tombstones. permitted is from [View.PermittedTombstones], and
// must not be newer than t. compacted is the cleaner's progress.
func (t Topic) Removable(permitted, compacted PerTopic) uint64 {
	return min(t.counted(permitted), t.counted(compacted))
}

// counted returns the topic's index in p if that belongs to the time since compaction was turned on, and otherwise 0.
func (t Topic) counted(p PerTopic) uint64 {
	if index := p.Of(t.ID); t.Compact && index >= t.Since {
		return index
	}
	return 0
}

// Resume returns the index after which a cleaner must continue to compact the topic, given its value in [Progress.Compacted].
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

// Reportable returns the highest value for [Progress.Compacted] if a cleaner has compacted the topic up to index done. No tombstone
// goes because of a limit between Frozen and Since, so a node can meet such a limit without any work.
func (t Topic) Reportable(done uint64) uint64 {
	if t.Frozen <= done && done < t.Since {
		return t.Since - 1
	}
	return done
}

// MayTier reports whether a leader with this progress may move the topic's records to the bucket. All nodes read them from there,
// so they must not include a record whose tombstone is gone elsewhere.
func (t Topic) MayTier(compacted PerTopic) bool { return compacted.Of(t.ID) >= t.Frozen }
