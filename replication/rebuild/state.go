package rebuild

import (
	"bytes"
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

// State is the current value of a topic that acts as a single variable: the topic has one partition, is never deleted,
// and each record replaces all earlier ones. The server keeps its users in such a topic, and reads it during a restore
// so that revoked credentials do not come back.
type State struct {
	// Exists says that the log has the topic.
	Exists bool
	// Key and Value are nil if the topic has no record.
	Key, Value []byte
	// MayBeOutdated says that a later record may be lost, because entries are damaged or missing.
	MayBeOutdated bool
}

// lastBatch finds the last batch of a partition among entries that come in any order.
type lastBatch struct {
	partition uint32
	index     uint64 // of its entry
	body      []byte
}

// visit copies the partition's last batch in e, unless a batch of a later entry has been seen already.
func (l *lastBatch) visit(e *storage.Entry) {
	for row, body := range e.Batches() {
		if row.Partition == l.partition && e.Index >= l.index {
			l.index, l.body = e.Index, append(l.body[:0], body...)
		}
	}
}

// applyTo copies the key and value of a partition's last record into state, and returns the result. l.body is the
// partition's last batch. If it is nil, because no batch was found, state is returned unchanged.
func (l *lastBatch) applyTo(state State) (State, error) {
	if l.body == nil {
		return state, nil
	}
	records, err := batch.NewReader(l.body, 0)
	if err != nil {
		return state, err
	}
	for {
		var r batch.Record
		if more, err := records.Next(&r); !more || err != nil {
			return state, err
		}
		state.Key, state.Value = bytes.Clone(r.Key), bytes.Clone(r.Value)
	}
}

// State returns the last record of a single-partition topic, as of the point at which the new log ends.
func (s *Source) State(ctx context.Context, topic string) (State, error) {
	states, err := s.States(ctx, topic)
	if err != nil {
		return State{}, err
	}
	return states[0], nil
}

// States returns the last record of each of several single-partition topics, as of the point at which the new log ends.
// It reads the log at most once.
func (s *Source) States(ctx context.Context, topics ...string) ([]State, error) {
	states := make([]State, len(topics))
	partitions := make([]uint32, len(topics))
	topicsEndingIn := map[uint64][]int{} // entry index -> each i for which the entry has the last record of topics[i]
	for i, name := range topics {
		if t, exists := s.catalog.Reader().Lookup(name); exists {
			partitions[i] = t.Partitions[0]
			states[i] = State{Exists: true, MayBeOutdated: s.mayHaveLostEnd(partitions[i])}
			index := s.lastEntryIndexes[partitions[i]]
			topicsEndingIn[index] = append(topicsEndingIn[index], i)
		}
	}
	entryIndexes := slices.Collect(maps.Keys(topicsEndingIn))
	return states, s.walkEntries(ctx, entryIndexes, func(item inspect.Item) (err error) {
		e, ok := item.(*inspect.EntryItem)
		if !ok {
			return ctx.Err()
		}
		for _, i := range topicsEndingIn[e.Entry.Index] {
			last := lastBatch{partition: partitions[i]}
			last.visit(&e.Entry)
			if states[i], err = last.applyTo(states[i]); err != nil {
				return fmt.Errorf("read the last record of %s: %w", topics[i], err)
			}
		}
		return nil
	})
}

// walkEntries calls visit for the log entries with the given indexes. It reads whole segments, so visit also gets other
// items, and must ignore them.
func (s *Source) walkEntries(ctx context.Context, indexes []uint64, visit func(inspect.Item) error) error {
	if len(s.Damage) > 0 && len(indexes) > 0 {
		// Walk the whole log, because a walk through a single segment recovers fewer of the entries after damage.
		return s.walk(ctx, visit)
	}
	var previousEnd uint64
	for _, seg := range s.segments {
		inSegment := func(index uint64) bool { return previousEnd < index && index <= seg.last.Index }
		if slices.ContainsFunc(indexes, inSegment) {
			if err := inspect.WalkSegment(s.opts.FS, seg.path, inspect.Options{}, visit); err != nil {
				return err
			}
		}
		previousEnd = seg.last.Index
	}
	return nil
}

// NewestState returns the last record of a single-partition topic, even if it was written after the restore point.
// contents is the listing of the backup repository from which the source comes, or nil for other sources.
func (s *Source) NewestState(ctx context.Context, topic string, contents *repository.Contents) (State, error) {
	state, err := s.State(ctx, topic)
	if err != nil {
		return state, err
	}
	var last lastBatch
	var complete bool
	if t, exists := s.catalog.Reader().Lookup(topic); exists {
		last.partition = t.Partitions[0]
	} else {
		// The topic may have been created after the restore point. Finding its partition needs a pass of its own: once
		// the cleaner has removed the entry that created the topic, its records can come before any entry with its
		// name.
		complete, err = s.visitLater(ctx, contents, func(e *storage.Entry) {
			if e.Kind == storage.KindControl && !state.Exists {
				last.partition, state.Exists = catalog.FirstPartitionIn(e.Body, topic)
			}
		})
	}
	if state.Exists {
		complete, err = s.visitLater(ctx, contents, last.visit)
	}
	if err != nil {
		return state, fmt.Errorf("find the newest record of %s: %w", topic, err)
	}
	state.MayBeOutdated = state.MayBeOutdated || !complete
	return last.applyTo(state)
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

// appendExtraRecords appends the caller's extra records, such as the newest list of users, to the rebuilt log. It
// creates their topic if necessary. The new cluster's only node commits these entries when it starts.
func (s *Source) appendExtraRecords(log *storage.Log) error {
	name := s.ExtraRecords.Topic.Name
	if _, exists := s.catalog.Reader().Lookup(name); !exists {
		body, refused := s.catalog.Change([]catalog.Change{s.ExtraRecords.Topic})
		if refused[0] != nil {
			return refused[0]
		}
		if err := s.appendEntry(log, storage.KindControl, body); err != nil {
			return err
		}
	}
	if len(s.ExtraRecords.Records) == 0 {
		return nil
	}
	t, _ := s.catalog.Reader().Lookup(name)
	usage, err := s.catalog.Reader().Usage(t.Partitions[0])
	if err != nil {
		return err
	}
	body := batch.Append(nil, s.ExtraRecords.Records, s.opts.Now().UnixMilli())
	// An entry begins with a table of contents, which has one row for each batch.
	row := batch.Row{
		Partition: t.Partitions[0],
		Count:     uint32(len(s.ExtraRecords.Records)),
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
