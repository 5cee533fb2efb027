package rebuild

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
)

// State is the contents of a compacted topic that has one partition, and is never deleted. The server keeps its users
// in such a topic, and reads it during a restore so that revoked credentials do not come back.
type State struct {
	// Exists says that the log has the topic.
	Exists bool
	// Values has the last value of each key that is not deleted.
	Values map[string][]byte
	// MayBeOutdated says that the last records may be lost, because entries are damaged or missing.
	MayBeOutdated bool
	// Damaged says that records are known to be lost. Only [Source.State] sets it.
	Damaged bool
	// Level is the highest format level that the entries after the restore point declare, or 0. The values may need that
	// level, which this program may not know. Only [Source.NewestState] sets it.
	Level catalog.Level
}

// stateBuilder applies a partition's records to a state. The entries may come in any order, and more than once.
type stateBuilder struct {
	partition uint32
	values    map[string][]byte
	offsets   map[string]uint64 // of the last record of each key
	level     catalog.Level     // the highest that an entry has declared
	err       error
}

func newStateBuilder(partition uint32) *stateBuilder {
	return &stateBuilder{partition: partition, values: map[string][]byte{}, offsets: map[string]uint64{}}
}

// levelOf returns the format level that an entry declares, or 0.
func levelOf(e *storage.Entry) catalog.Level {
	if e.Kind != storage.KindControl {
		return 0
	}
	return catalog.LevelIn(e.Body)
}

func (b *stateBuilder) visit(e *storage.Entry) {
	b.level = max(b.level, levelOf(e))
	err := visitRecords(e, b.partition, func(r *batch.Record) {
		key := string(r.Key)
		if r.Offset < b.offsets[key] {
			return
		}
		b.offsets[key] = r.Offset
		if r.Value == nil {
			delete(b.values, key)
		} else {
			b.values[key] = bytes.Clone(r.Value)
		}
	})
	b.err = cmp.Or(b.err, err)
}

// visitRecords calls visit for each record of a partition in an entry. A record is valid only during the call.
func visitRecords(e *storage.Entry, partition uint32, visit func(*batch.Record)) error {
	for row, body := range e.Batches() {
		if row.Partition != partition {
			continue
		}
		records, err := batch.Open(body, row.Offset, storage.MaxDecompressedBytes)
		for more := err == nil; more; {
			var r batch.Record
			if more, err = records.Next(&r); more {
				visit(&r)
			}
		}
		if err != nil {
			return fmt.Errorf("read the records of entry %d: %w", e.Index, err)
		}
	}
	return nil
}

// walkUpTo calls visit for each intact entry of the old log up to an index.
func (s *Source) walkUpTo(ctx context.Context, lastIndex uint64, visit func(*storage.Entry)) error {
	return s.walk(ctx, func(item inspect.Item) error {
		e, ok := item.(*inspect.EntryItem)
		if !ok {
			return nil
		}
		if e.Entry.Index > lastIndex {
			return errStopWalk
		}
		visit(&e.Entry)
		return nil
	})
}

// State returns the contents of a topic as of the point at which the new log ends. It reads the log up to the topic's
// last record.
func (s *Source) State(ctx context.Context, topic string) (State, error) {
	t, exists := s.catalog.Reader().Lookup(topic)
	if !exists {
		return State{}, nil
	}
	b := newStateBuilder(t.Partitions[0])
	err := s.walkUpTo(ctx, s.lastEntryIndexes[b.partition], b.visit)
	state := State{Exists: true, Values: b.values, MayBeOutdated: s.mayHaveLostEnd(b.partition)}
	state.Damaged = s.salvage.lastLostIndex[b.partition] > 0 ||
		slices.ContainsFunc(s.Holes, func(h catalog.Hole) bool { return h.Partition == b.partition })
	return state, cmp.Or(err, b.err)
}

// TopicsEndingWith returns those of the topics in whose first partition the last entry has a record that matches.
func (s *Source) TopicsEndingWith(
	ctx context.Context, topics []string, matches func(batch.Record) bool,
) (found []string, err error) {
	endingIn := map[uint64][]catalog.Topic{} // by entry index
	var lastIndex uint64
	for _, name := range topics {
		if t, exists := s.catalog.Reader().Lookup(name); exists {
			index := s.lastEntryIndexes[t.Partitions[0]]
			endingIn[index] = append(endingIn[index], t)
			lastIndex = max(lastIndex, index)
		}
	}
	err = s.walkUpTo(ctx, lastIndex, func(e *storage.Entry) {
		for _, t := range endingIn[e.Index] {
			// A batch that cannot be read does not match.
			_ = visitRecords(e, t.Partitions[0], func(r *batch.Record) {
				if matches(*r) && !slices.Contains(found, t.Name) {
					found = append(found, t.Name)
				}
			})
		}
	})
	return found, err
}

// NewestState returns the contents of a topic including the records after the restore point. restored is the result of
// [Source.State]. contents is the listing of the backup repository from which the source comes, or nil for other
// sources.
//
// NewestState applies the later records to restored. But a later base backup may no longer have the tombstone of a key
// that restored has. So if intact rejects the result, NewestState reads the whole newest base backup instead.
func (s *Source) NewestState(
	ctx context.Context, topic string, restored State, contents *repository.Contents, intact func(State) bool,
) (State, error) {
	var partition uint32
	t, exists := s.catalog.Reader().Lookup(topic)
	if exists {
		partition = t.Partitions[0]
	} else {
		// The topic may have been created after the restore point. Finding its partition needs a pass of its own: once
		// the cleaner has removed the entry that created the topic, its records can come before any entry with its
		// name.
		var level catalog.Level
		complete, err := s.visitLater(ctx, contents, func(e *storage.Entry) {
			level = max(level, levelOf(e))
			if e.Kind == storage.KindControl && !exists {
				partition, exists = catalog.FirstPartitionIn(e.Body, topic)
			}
		})
		if err != nil || !exists {
			return State{MayBeOutdated: !complete, Level: level}, err
		}
	}
	b := newStateBuilder(partition)
	maps.Copy(b.values, restored.Values)
	complete, err := s.visitLater(ctx, contents, b.visit)
	if err == nil && contents != nil && !intact(State{Values: b.values}) {
		whole := newStateBuilder(partition)
		_, err = contents.VisitLater(ctx, 0, whole.visit)
		if len(whole.values) > 0 && intact(State{Values: whole.values}) {
			b = whole
		}
	}
	if b.level <= catalog.MaxLevel { // the batches of a later level need not be readable
		err = cmp.Or(err, b.err)
	}
	if err != nil {
		return State{}, fmt.Errorf("find the newest records of %s: %w", topic, err)
	}
	return State{Exists: true, Values: b.values, MayBeOutdated: restored.MayBeOutdated || !complete, Level: b.level}, nil
}

// visitLater visits the entries after the restore point s.End, from the backup repository if contents is not nil, and
// reports whether it found all of them.
func (s *Source) visitLater(
	ctx context.Context, contents *repository.Contents, visit func(*storage.Entry),
) (complete bool, err error) {
	if contents != nil {
		return contents.VisitLater(ctx, s.End.Index, visit)
	}
	if s.opts.Until.isEndOfLog() {
		// The log was not cut, so there are no later entries.
		return true, nil
	}
	return true, s.walk(ctx, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Index > s.End.Index {
			visit(&e.Entry)
		}
		return nil
	})
}

// ExtraRecords holds records to append to a rebuilt log, such as the newest list of users after a restore to an earlier
// time. They are written before the new log is put in place, so no server can start without them, even after a crash.
type ExtraRecords struct {
	// Topic describes the topic for the records. It is created unless the log already has it.
	Topic catalog.Change
	// Records are appended to the topic. There may be none.
	Records []batch.Record
	// FlagFile is the name of an empty flag file to create in the new data directory.
	FlagFile string
}

// TopicRecords holds records for a topic of a rebuilt log. The topic is created unless the log already has it.
type TopicRecords struct {
	Topic   catalog.Change
	Records []batch.Record
}

// appendExtraRecords appends the caller's extra records, such as the newest list of users, to the rebuilt log. It
// creates their topic if necessary. The new cluster's only node commits these entries when it starts.
func (s *Source) appendExtraRecords(log *storage.Log) error {
	all := s.OtherRecords
	if extra := s.ExtraRecords; extra != nil {
		all = append([]TopicRecords{{extra.Topic, extra.Records}}, all...)
	}
	for _, t := range all {
		if err := s.appendToTopic(log, t.Topic, t.Records); err != nil {
			return err
		}
	}
	return nil
}

// appendToTopic appends records to the first partition of a topic, which it creates unless the new log has it.
func (s *Source) appendToTopic(log *storage.Log, creation catalog.Change, records []batch.Record) error {
	name := creation.Name
	if _, exists := s.catalog.Reader().Lookup(name); !exists {
		body, refused := s.catalog.Change([]catalog.Change{creation})
		if refused[0] != nil {
			return refused[0]
		}
		if err := s.appendEntry(log, storage.KindControl, body); err != nil {
			return err
		}
	}
	t, _ := s.catalog.Reader().Lookup(name)
	for rest := records; len(rest) > 0; {
		count := 0
		for size := 0; count < len(rest) && size < extraBatchBytes; count++ {
			size += len(rest[count].Key) + len(rest[count].Value)
		}
		if err := s.appendBatch(log, t.Partitions[0], rest[:count]); err != nil {
			return err
		}
		rest = rest[count:]
	}
	return nil
}

// extraBatchBytes is the size of keys and values at which [ExtraRecords] continue in another batch.
const extraBatchBytes = 256 << 10

// appendBatch appends an entry with one batch of records to the new log.
func (s *Source) appendBatch(log *storage.Log, partition uint32, records []batch.Record) error {
	usage, err := s.catalog.Reader().Usage(partition)
	if err != nil {
		return err
	}
	body := batch.Append(nil, records, s.opts.Now().UnixMilli())
	// An entry begins with a table of contents, which has one row for each batch.
	row := batch.Row{
		Partition: partition,
		Count:     uint32(len(records)),
		Offset:    usage.End,
		Length:    uint32(len(body)),
		Checksum:  batch.Checksum(body),
	}
	return s.appendEntry(log, storage.KindBatches, append(batch.AppendTable(nil, []batch.Row{row}), body...))
}

// appendEntry appends an entry to the new log, and applies it to the catalog.
func (s *Source) appendEntry(log *storage.Log, kind storage.Kind, body []byte) error {
	last := log.LastPosition()
	e := storage.NewEntry(last.Index+1, last.Term, kind, body)
	if err := s.catalog.Add(&e, last.Offset); err != nil {
		return err
	}
	s.catalog.Commit(e.Index)
	return log.WriteEntries(e)
}
