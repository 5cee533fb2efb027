package catalog

import (
	"strconv"

	"github.com/zue-log/zue/replication/watermark"
)

// compactionToggles returns where in the log a topic's compaction was last turned on, and how far tombstones could be
// removed when it was last turned off. Both entry indexes are stored as hidden settings, so that metadata snapshots and
// new partitions inherit them like any other setting.
func (s settings) compactionToggles() (h watermark.PolicyChanges) {
	for v := range s.all() {
		switch v.Setting {
		case compactedSince:
			h.TurnedOnIndex, _ = strconv.ParseUint(v.Value, 10, 64) // stored values are always valid
		case frozenTombstones:
			h.FrozenTombstoneLimit, _ = strconv.ParseUint(v.Value, 10, 64)
		}
	}
	return h
}

// withCompactionToggles extends a change of a topic's settings if it turns compaction on or off. It adds two hidden
// settings that tell the cleaner at which entry compaction was turned on, and up to which entry tombstones may already
// be gone. index is the log entry with the change.
func (t *clockTable) withCompactionToggles(index uint64, firstPartition uint32, old, change settings) settings {
	before, after := old.policy(Policy{}), old.with(change).policy(Policy{})
	// The end of an import from Kafka counts as turning compaction off and on again. That restarts delete.retention.ms
	// at the moment when consumers can first read the tombstones.
	endsImport := before.Compact && before.Importing && !after.Importing
	if before.Compact == after.Compact && !endsImport {
		return change
	}
	topic := watermark.Topic{ID: firstPartition, Compact: before.Compact, PolicyChanges: old.compactionToggles()}
	topic.TurnOff(t.state.latest().limits) // sets FrozenTombstoneLimit, if compaction was on
	if after.Compact {
		topic.TurnOn(index)
	}
	values := change.table()
	values[compactedSince] = compactedSince.withNumber(topic.TurnedOnIndex)
	values[frozenTombstones] = frozenTombstones.withNumber(topic.FrozenTombstoneLimit)
	return values.settings()
}

// forgetCompactionToggles clears the hidden settings that say when each topic's compaction was turned on and off. It is
// called when a new cluster is formed from the log. These settings matter only for exchanging segments with the former
// members, and they may be wrong if the log was rebuilt after damage.
func (t *topicTable) forgetCompactionToggles() {
	forget := settingTable{
		compactedSince:   {Setting: compactedSince, Op: Unset},
		frozenTombstones: {Setting: frozenTombstones, Op: Unset},
	}
	for _, topic := range t.sorted {
		first := topic.firstPartition
		if t.policies.settings(first).compactionToggles() != (watermark.PolicyChanges{}) {
			t.policies.alter(&alteration{first, t.partitionsOf(first, inCommitted), forget.settings()})
		}
	}
}

// Compactable is a snapshot of what log compaction needs to know about a partition.
type Compactable struct {
	watermark.Topic
	Policy Policy
	// FirstOpenTxnIndex is the index of the partition's first entry with a batch of an open transaction, or
	// math.MaxUint64.
	FirstOpenTxnIndex uint64
}

// CompactionReader is the part of a [Reader] that knows which topics are or were compacted. Its methods return
// [ErrStillLoading] unless the catalog is fully loaded.
type CompactionReader struct{ *tables }

// Partition returns what compaction needs to know about a partition. A deleted partition has the default policy, and
// looks as if it had never been compacted.
func (r CompactionReader) Partition(number uint32) (Compactable, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	c := Compactable{Policy: *r.topics.policies.policy(number)}
	if !r.log.fullyLoaded() {
		return c, ErrStillLoading
	}
	c.ID = number // a deleted partition has no topic, so its own number serves as the topic's id
	if r.topics.get(number, inCommitted) != nil {
		c.Topic = r.topicOf(number)
	}
	c.FirstOpenTxnIndex = r.transactions.open.firstOpen(number).firstIndex
	return c, nil
}

// topicOf returns whether the topic of an existing partition is compacted, and at which log entries that was turned on
// and off. The caller holds the lock.
func (r CompactionReader) topicOf(partition uint32) watermark.Topic {
	t := watermark.Topic{ID: *r.topics.firstOfTopic(partition)}
	if p := r.topics.policies.byPartition[partition]; p != nil {
		t.Compact, t.PolicyChanges = p.Compact, p.toggles
	}
	return t
}

// Topics returns the topics that are or were compacted. It visits all topics.
func (r CompactionReader) Topics() (found []watermark.Topic, err error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if !r.log.fullyLoaded() {
		return nil, ErrStillLoading
	}
	for _, listed := range r.topics.sorted {
		if r.topics.get(listed.firstPartition, inCommitted) == nil {
			continue
		}
		topic := r.topicOf(listed.firstPartition)
		if mayCompactAnything := topic.MayCompactUpTo() > 0; mayCompactAnything {
			found = append(found, topic)
		}
	}
	return found, nil
}

// LastTurnedOnIndex returns the index of the last log entry that turned compaction on for an existing topic, or 0.
func (r CompactionReader) LastTurnedOnIndex() (index uint64, err error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if !r.log.fullyLoaded() {
		return 0, ErrStillLoading
	}
	for _, p := range r.topics.policies.distinct {
		index = max(index, p.toggles.TurnedOnIndex)
	}
	return index, nil
}
