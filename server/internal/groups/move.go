package groups

import (
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage/batch"
)

// A group has one offset for each topic name and index, but a name can pass from one topic to another and back, because
// a deletion can be undone. This file keeps each offset with its partition: see docs/internals/undelete.md.

// mover builds the records that move a group's offsets to other topic names.
type mover struct {
	machine *Machine
	group   string
	now     time.Time
}

// topicOf returns the name that the topic of a partition has now, which is a hidden one if it can be undeleted. It
// returns "" after a purge.
func (v mover) topicOf(p Partition) string {
	if v.machine.config.TopicOf == nil {
		return p.Topic
	}
	return v.machine.config.TopicOf(p.Number)
}

// isHidden reports whether a partition belongs to a deleted topic that can still be undeleted.
func (v mover) isHidden(p Partition) bool {
	name := v.topicOf(p)
	return catalog.FormerName(name) != name
}

// copyOf returns the record that stores an offset again, for p, and keeps its age and its order among the commits.
func (v mover) copyOf(o storedOffset, p Partition) batch.Record {
	r := CommitRequest{Owner: o.quotaOwner.Value(), Offsets: map[Partition]Offset{p: o.Offset}}
	if o.retentionMillis != defaultRetention {
		r.Retention = &o.retentionMillis
	}
	record := r.record(v.group, p, v.now, o.committedAt)
	record.Headers[0].Value = kbin.AppendInt64(record.Headers[0].Value, int64(o.commitOrder))
	return record
}

// vacate prepares for storing an offset for p. If the group has one for another partition under the same name, vacate
// appends a record that keeps that offset under its topic's present name. ok is false if the name belongs to the other
// partition, so that p must not replace it.
func (v mover) vacate(records []batch.Record, p Partition) (_ []batch.Record, ok bool) {
	o, exists := v.machine.stored(v.group)[p.name()]
	if !exists || o.partitionNumber == p.Number {
		return records, true
	}
	other := Partition{p.Topic, p.Index, o.partitionNumber}
	other.Topic = v.topicOf(other)
	switch other.Topic {
	case "":
		return records, true
	case p.Topic:
		// Without a catalog, the topic with the higher numbers is the newer one.
		return records, v.machine.config.TopicOf == nil && o.partitionNumber < p.Number
	}
	if kept, exists := v.machine.stored(v.group)[other.name()]; exists && kept.commitOrder >= o.commitOrder {
		return records, true
	}
	return append(records, v.copyOf(o, other)), true
}

// MoveOffsets returns a change that moves all groups' offsets in the partitions of t to its name, which it is about to
// get. Call it again until the change is empty.
func MoveOffsets(m *Machine, now time.Time, t catalog.Topic) (c statelog.Change) {
	size := 0
	for _, group := range slices.Sorted(maps.Keys(m.offsets)) {
		v := mover{m, group, now}
		moved := map[uint32]bool{} // a partition can have offsets under several names; the next call sees the others
		for name, o := range m.stored(group) {
			_, inTopic := slices.BinarySearch(t.Partitions, o.partitionNumber)
			if !inTopic || name.topic.Value() == t.Name || moved[o.partitionNumber] {
				continue
			}
			target := Partition{t.Name, name.index, o.partitionNumber}
			var ok bool
			if c.Records, ok = v.vacate(c.Records, target); !ok {
				continue
			}
			if there := m.stored(group)[target.name()]; there.partitionNumber != target.Number ||
				there.commitOrder < o.commitOrder {
				c.Records = append(c.Records, v.copyOf(o, target))
			}
			c.Put(OffsetKey(group, name.partition(o.partitionNumber)), nil)
			moved[o.partitionNumber] = true
			if size += 3 * (recordOverhead + len(group) + catalog.MaxName + len(o.Metadata)); size > maxChangeBytes {
				return c
			}
		}
	}
	return c
}
