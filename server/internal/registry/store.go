package registry

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage"
)

// Store keeps a [State] up to date with the topic [wire.SchemasTopic]. Its methods may be called concurrently.
type Store struct {
	node  statelog.Replica
	topic *statelog.Follower

	changing sync.Mutex // held from deciding a change until it is committed

	loading sync.Mutex // held while the log is read
	unseen  backlog    // read, but not applied yet; loading guards it

	mu      sync.RWMutex // guards state, and is never held while waiting for the disk
	state   *State
	version atomic.Uint64 // the statelog.Follower.Version of state; it changes only while mu is held
}

// backlog holds items in the order of the log. Like compaction, it drops those that a later one has replaced, so that
// the schemas that were registered and erased while a node was down need not all fit into its memory.
type backlog struct {
	items     []item
	positions map[string]int // by key
}

func (b *backlog) add(it item) {
	if b.positions == nil {
		b.positions = map[string]int{}
	}
	key := it.key()
	if replaced, found := b.positions[key]; found {
		b.items[replaced] = nil
	}
	b.positions[key] = len(b.items)
	b.items = append(b.items, it)
}

// applyTo empties the backlog into a state.
func (b *backlog) applyTo(s *State) {
	for _, it := range b.items {
		if it != nil {
			it.applyTo(s)
		}
	}
	*b = backlog{}
}

// NewStore returns a store that reads from the log of a node.
func NewStore(node statelog.Replica) *Store {
	s := &Store{node: node, state: newState()}
	s.topic = statelog.NewFollower(node, wire.SchemasTopic, func(r *storage.Record) error {
		it, err := decode(string(r.Key), r.Value)
		if err == nil {
			s.unseen.add(it)
		}
		return err
	})
	return s
}

// Used reports whether the registry has ever been changed, as far as this node knows.
func (s *Store) Used() bool {
	version, err := s.topic.Version()
	return version > 0 || err != nil
}

// Refresh applies the changes that this node's log has committed since the last call.
func (s *Store) Refresh(ctx context.Context) error {
	if !s.node.Catalog().FullyLoaded() {
		return catalog.ErrStillLoading
	}
	if newest, err := s.topic.Version(); err != nil || newest == s.version.Load() {
		return err
	}
	s.loading.Lock()
	defer s.loading.Unlock()
	for {
		version, err := s.topic.CatchUp(ctx)
		if err != nil {
			return err
		}
		// If the topic has grown during the read, compaction may have removed a record in favour of a newer one.
		if newest, _ := s.topic.Version(); newest == version {
			s.publish(version)
			return nil
		}
	}
}

// publish applies the unseen items in one step. The caller holds s.loading.
func (s *Store) publish(version uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unseen.applyTo(s.state)
	s.version.Store(version)
}

// View calls read with the newest state in this node's log. read must not wait for anything.
func (s *Store) View(ctx context.Context, read func(*State) error) error {
	if err := s.Refresh(ctx); err != nil {
		return err
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	return read(s.state)
}

// Update changes the registry, on a leader that has caught up. decide runs as in [Store.View]. Unless its change is
// empty, Update passes it to audited, which must call commit or fail. The change is appended on condition that the
// topic has not grown since, so a decision on an outdated state has no effect.
func (s *Store) Update(
	ctx context.Context, decide func(*State) (Change, error), audited func(c Change, commit func() error) error,
) (change Change, err error) {
	s.changing.Lock()
	defer s.changing.Unlock()
	var version uint64
	err = s.View(ctx, func(state *State) (err error) {
		version = s.version.Load()
		change, err = decide(state)
		return err
	})
	if err != nil || change.Empty() {
		return change, err
	}
	var records []storage.Record
	for _, it := range change.items {
		records = append(records, encode(it))
	}
	return change, audited(change, func() error {
		err := s.topic.Write(ctx, func() (uint64, []storage.Record, error) { return version, records, nil })
		if errors.Is(err, storage.ErrNotAtEnd) {
			return errChanged
		}
		return err
	})
}

// Usage is the size of the registry, including what is soft-deleted.
type Usage struct {
	Subjects, Schemas int
	Memory            int64 // in bytes
}

// Usage returns the size as of the last refresh.
func (s *Store) Usage() Usage {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return Usage{Subjects: len(s.state.subjects), Schemas: len(s.state.uses), Memory: s.state.memory}
}

// CheckID implements [broker.Schemas].
func (s *Store) CheckID(ctx context.Context, id int32, subject string) error {
	return s.View(ctx, func(state *State) error {
		_, err := state.Uses(id, subject)
		return err
	})
}
