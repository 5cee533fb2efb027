package watermark

import (
	"math"

	"github.com/zue-log/zue/replication/planted"
)

// PolicyChanges records where in the log a topic's compaction was turned on and off, or is zero if it never was.
type PolicyChanges struct {
	// TurnedOnIndex is the index of the last entry that turned compaction on. Compactions up to a lower index may have
	// skipped the topic.
	TurnedOnIndex uint64
	// FrozenTombstoneLimit is how far the topic's tombstones could be removed when compaction was last turned off.
	// They may be gone on some nodes, so the other nodes must still compact the topic that far.
	FrozenTombstoneLimit uint64
}

// Topic holds a topic's current and past cleanup.policy, which determine how far it must be compacted and which of its
// tombstones may be removed.
type Topic struct {
	ID      uint32 // the number of the topic's first partition
	Compact bool   // its cleanup.policy has "compact" at present
	PolicyChanges
}

// TurnOn records that the log entry with this index turns the topic's compaction on.
func (t *Topic) TurnOn(index uint64) {
	t.Compact = true
	t.TurnedOnIndex = index
}

// TurnOff records that the topic's compaction is turned off, and up to which entry some nodes may already have removed
// its tombstones. All nodes must still compact that far, or deleted keys could reappear.
func (t *Topic) TurnOff(l Limits) {
	t.FrozenTombstoneLimit = t.MustCompactUpTo(l)
	t.Compact = false
}

// MustCompactUpTo returns the entry index up to which a node must compact the topic. Other nodes may have removed
// tombstones up to there, so this node must not keep the values that they deleted. That includes tombstones that were
// removed before the topic's compaction was last turned off.
func (t Topic) MustCompactUpTo(l Limits) uint64 {
	currentLimit := t.effectiveIndex(l.TombstoneLimit) // 0 while compaction is off
	return max(t.FrozenTombstoneLimit, currentLimit)
}

// MayCompactUpTo returns the entry index up to which the topic may be compacted: unlimited while compaction is on, and
// 0 if it was never on. After it was turned off, the result is how far some nodes may have removed tombstones by then,
// because the others must still remove the values that those tombstones deleted.
func (t Topic) MayCompactUpTo() uint64 {
	if t.Compact {
		return math.MaxUint64
	}
	return t.FrozenTombstoneLimit
}

// TombstonesRemovableUpTo returns the entry index up to which this node may remove the topic's tombstones: the lower of
// what the cluster permits, and how far the node has compacted. The caller must read permitted
// ([View.PermittedTombstones]) no later than t. Otherwise t could miss a change of cleanup.policy that came before the
// permission.
func (t Topic) TombstonesRemovableUpTo(permitted, compacted PerTopic) uint64 {
	return min(t.effectiveIndex(permitted), t.effectiveIndex(compacted))
}

// effectiveIndex looks up the topic in p, which has an entry index for each topic, such as how far it is compacted. It
// returns 0 if compaction is off, or was turned on only after that index. For example, "compacted up to entry 100"
// means nothing if compaction was turned on at entry 150 (t.TurnedOnIndex), because the cleaner may have skipped the
// topic.
func (t Topic) effectiveIndex(p PerTopic) uint64 {
	if index := p.Of(t.ID); t.Compact && index >= t.TurnedOnIndex {
		return index
	}
	return 0
}

// ResumeIndex returns the entry index after which the cleaner must continue to compact the topic. The progress that it
// has reported can be too high, because it also advances while the topic's compaction is off.
//
// Suppose that the topic was compacted up to entry 100 when compaction was turned off, and that entry 500 turned it on
// again. A reported 600 is real, but a reported 300 means only 100. Below 100, the cleaner starts over.
func (t Topic) ResumeIndex(reported uint64) uint64 {
	switch {
	case reported >= t.TurnedOnIndex:
		return reported
	case reported >= t.FrozenTombstoneLimit:
		return t.FrozenTombstoneLimit
	}
	planted.Rare("cleaner: is below Frozen after compaction was turned on again")
	return 0
}

// IndexToReport returns the compaction progress to report to the leader for a topic that is compacted up to doneIndex.
//
// The leader uses the reports to decide which tombstones may be removed. Suppose that compaction was turned off when it
// had reached entry 100, and entry 500 turned it on again. No further tombstone is removed until the reports reach 500.
// So all values from 100 to 499 mean the same for this topic, and are reported as 499.
func (t Topic) IndexToReport(doneIndex uint64) uint64 {
	if t.FrozenTombstoneLimit <= doneIndex && doneIndex < t.TurnedOnIndex {
		return t.TurnedOnIndex - 1
	}
	return doneIndex
}

// MayTier reports whether the leader has compacted a formerly compacted topic far enough to upload it to tiered
// storage. Other nodes may have removed tombstones before compaction was turned off. If the leader uploaded older
// values of these keys, the keys would reappear on those nodes.
func (t Topic) MayTier(compacted PerTopic) bool {
	return compacted.Of(t.ID) >= t.FrozenTombstoneLimit
}
