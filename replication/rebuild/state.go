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

// State is the last record of a topic that has one partition, is never deleted, and in which each record replaces all earlier ones.
// The server keeps its users in such a topic, and a restore to an earlier point must not bring revoked credentials back.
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

func (l *lastBatch) visit(e *storage.Entry) {
	for row, body := range e.Batches() {
		if row.Partition == l.partition && e.Index >= l.index {
			l.index, l.body = e.Index, append(l.body[:0], body...)
		}
	}
}

// applyTo returns a state with the last record of the batch, if there is one.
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

// State returns the state of a topic at the point at which the new log ends.
func (s *Source) State(ctx context.Context, topic string) (State, error) {
	states, err := s.States(ctx, topic)
	if err != nil {
		return State{}, err
	}
	return states[0], nil
}

// States is like [Source.State] for several topics. It reads the log at most once.
func (s *Source) States(ctx context.Context, topics ...string) ([]State, error) {
	states, partitions := make([]State, len(topics)), make([]uint32, len(topics))
	endingIn := map[uint64][]int{} // positions in topics, by the index of the entry with their last record
	for i, name := range topics {
		if t, exists := s.catalog.Reader().Lookup(name); exists {
			partitions[i] = t.Partitions[0]
			states[i] = State{Exists: true, MayBeOutdated: s.mayHaveLostEnd(partitions[i])}
			index := s.lastEntries[partitions[i]]
			endingIn[index] = append(endingIn[index], i)
		}
	}
	return states, s.walkEntries(ctx, slices.Collect(maps.Keys(endingIn)), func(item inspect.Item) (err error) {
		e, ok := item.(*inspect.EntryItem)
		if !ok {
			return ctx.Err()
		}
		for _, i := range endingIn[e.Entry.Index] {
			last := lastBatch{partition: partitions[i]}
			last.visit(&e.Entry)
			if states[i], err = last.applyTo(states[i]); err != nil {
				return fmt.Errorf("read the last record of %s: %w", topics[i], err)
			}
		}
		return nil
	})
}

// walkEntries walks through at least those segments that have the entries with these indexes.
func (s *Source) walkEntries(ctx context.Context, indexes []uint64, visit func(inspect.Item) error) error {
	if len(s.Damage) > 0 && len(indexes) > 0 { // a walk through a single segment would find fewer entries after damage
		return s.walk(ctx, visit)
	}
	var before uint64
	for _, seg := range s.segments {
		if slices.ContainsFunc(indexes, func(index uint64) bool { return before < index && index <= seg.last.Index }) {
			if err := inspect.WalkSegment(s.o.FS, seg.path, inspect.Options{}, visit); err != nil {
				return err
			}
		}
		before = seg.last.Index
	}
	return nil
}

// NewestState is like [Source.State], but also considers the entries after the point at which the new log ends. If the source is
// from a repository, it looks for them in contents, which is nil otherwise.
func (s *Source) NewestState(ctx context.Context, topic string, contents *repository.Contents) (State, error) {
	state, err := s.State(ctx, topic)
	if err != nil {
		return state, err
	}
	var last lastBatch
	var complete bool
	if t, exists := s.catalog.Reader().Lookup(topic); exists {
		last.partition = t.Partitions[0]
	} else { // this needs a pass of its own, because a cleaned log has the topic's records before the checkpoint with its name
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

// visitLater visits the entries after s.End, and reports whether none is missing.
func (s *Source) visitLater(ctx context.Context, contents *repository.Contents, visit func(*storage.Entry)) (complete bool, err error) {
	if contents != nil {
		return contents.VisitLater(ctx, s.End.Index, visit)
	}
	if s.o.Until == (Point{}) {
		return true, nil
	}
	return true, s.walk(ctx, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Index > s.End.Index {
			visit(&e.Entry)
		}
		return nil
	})
}

// Carry is state that a new log gets in addition to the entries of the old one. It is written before the new log is put in place, so
// no server can start without it, even after a crash.
type Carry struct {
	// Topic creates the topic, unless the log has it.
	Topic catalog.Change
	// Records are appended to the topic. There may be none.
	Records []batch.Record
	// Marker is the name of an empty file for the new directory.
	Marker string
}

// appendCarry appends s.Carry to the log of the new cluster. Its only member commits these entries when it starts.
func (s *Source) appendCarry(log *storage.Log) error {
	name := s.Carry.Topic.Name
	if _, exists := s.catalog.Reader().Lookup(name); !exists {
		body, refused := s.catalog.Change([]catalog.Change{s.Carry.Topic})
		if refused[0] != nil {
			return refused[0]
		}
		if err := s.appendEntry(log, storage.KindControl, body); err != nil {
			return err
		}
	}
	if len(s.Carry.Records) == 0 {
		return nil
	}
	t, _ := s.catalog.Reader().Lookup(name)
	usage, err := s.catalog.Reader().Usage(t.Partitions[0])
	if err != nil {
		return err
	}
	body := batch.Append(nil, s.Carry.Records, s.o.Now().UnixMilli())
	row := batch.Row{Partition: t.Partitions[0], Count: uint32(len(s.Carry.Records)), Offset: usage.End, Length: uint32(len(body)), Checksum: batch.Checksum(body)}
	return s.appendEntry(log, storage.KindBatches, append(batch.AppendTable(nil, []batch.Row{row}), body...))
}

func (s *Source) appendEntry(log *storage.Log, kind storage.Kind, body []byte) error {
	last := log.LastPosition()
	e := storage.NewEntry(last.Index+1, last.Term, kind, body)
	if err := s.catalog.Add(&e, last.Offset); err != nil {
		return err
	}
	s.catalog.Commit(e.Index)
	return log.WriteEntries(e)
}
