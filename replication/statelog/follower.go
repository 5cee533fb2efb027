package statelog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Follower keeps in-memory state up to date with the committed records of a compacted topic, on any node. It reads only
// on demand, so compaction may remove overwritten records and tombstones before it sees them. A state that deletes keys
// must therefore detect a missed tombstone, and call [Follower.Rewind]. Its methods may be called concurrently.
type Follower struct {
	node  Replica
	topic string
	apply func(*storage.Record) error

	partition  atomic.Uint32 // 0 until the topic is known
	reading    sync.Mutex
	nextOffset uint64     // offset of the next record to apply; reading guards it
	writing    sync.Mutex // held by Write
}

// NewFollower returns a follower of a topic, which need not exist, and must never be deleted. apply gets the records in
// order, one at a time. A record is valid only during the call.
func NewFollower(node Replica, topic string, apply func(*storage.Record) error) *Follower {
	return &Follower{node: node, topic: topic, apply: apply}
}

// Version returns a number that grows with each committed change to the topic, so that callers can tell whether their
// state is stale. It is 0 if the topic does not exist, and otherwise the topic's end offset plus 1. Once the topic
// exists, Version does not allocate. The error wraps [catalog.ErrStillLoading] or [catalog.ErrUnknown] while the node
// is copying the log from other nodes.
func (f *Follower) Version() (uint64, error) {
	topics := f.node.Catalog()
	number := f.partition.Load()
	if number == 0 {
		t, exists := topics.Lookup(f.topic)
		if !exists {
			return 0, nil
		}
		number = t.Partitions[0]
		f.partition.Store(number)
	}
	u, err := topics.Usage(number)
	return u.End + 1, err
}

// endOffsetAt returns a topic's end offset at a [Follower.Version]. A version is the end offset plus 1, or 0 if the
// topic does not exist, which counts as empty.
func endOffsetAt(version uint64) uint64 { return max(version, 1) - 1 }

// CatchUp applies the topic's new committed records from the local log, and returns the resulting [Follower.Version].
// It reports damaged entries to the node for repair.
func (f *Follower) CatchUp(ctx context.Context) (version uint64, err error) {
	f.reading.Lock()
	defer f.reading.Unlock()
	version, err = f.Version()
	if err != nil || version == 0 { // 0: the topic does not exist
		return 0, err
	}
	end := endOffsetAt(version)
	// Unreserved means that the read has no memory limit.
	for r, err := range f.node.Partitions().Records(ctx, f.partition.Load(), f.nextOffset, end, partition.Unreserved) {
		if damage := storage.DamageIn(err); damage != nil {
			f.node.Damaged(damage)
		}
		if err == nil {
			err = f.apply(r)
		}
		if err != nil {
			return 0, fmt.Errorf("read %s from offset %d: %w", f.topic, f.nextOffset, err)
		}
		f.nextOffset = r.Offset + 1
	}
	f.nextOffset = max(f.nextOffset, end)
	return version, nil
}

// Rewind makes the next CatchUp apply all records of the topic again.
func (f *Follower) Rewind() {
	f.reading.Lock()
	defer f.reading.Unlock()
	f.nextOffset = 0
}

// Write changes the state that is stored in f's topic, with a compare-and-swap. Every node follows that topic, but
// Write succeeds only on the leader. It waits until the node has all committed records, and then calls decide. decide
// must call CatchUp to apply them, and return the state's version and the records to append. Write appends these
// atomically, if there are any, and creates the topic if necessary.
//
// It fails with [storage.ErrNotAtEnd] if another leader has changed the state since that version. Other errors come
// from decide or from the node.
func (f *Follower) Write(
	ctx context.Context, decide func() (version uint64, records []storage.Record, err error),
) error {
	f.writing.Lock()
	defer f.writing.Unlock()
	if _, err := f.node.ReadIndex(ctx); err != nil {
		return err
	}
	version, records, err := decide()
	if err != nil || len(records) == 0 {
		return err
	}
	number, err := createTopic(ctx, f.node, f.topic)
	if err != nil {
		return err
	}
	body := batch.Append(nil, records, time.Now().UnixMilli())
	end := endOffsetAt(version)
	to := core.Batch{Partition: number, Checksum: batch.Checksum(body), Conditional: true, ExpectedEnd: end}
	a := core.NewAppend([]core.Batch{to}, body)
	return f.node.Append(ctx, &a)
}

// Creation returns the request to create a topic that stores a state machine. The topic is compacted, and has one
// partition.
func Creation(topic string) catalog.Change {
	compact := []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: "compact"}}
	return catalog.Change{Op: catalog.Create, Name: topic, Partitions: 1, Settings: compact}
}

// createTopic creates a compacted topic unless it exists, and returns the number of its only partition.
func createTopic(ctx context.Context, node Replica, name string) (uint32, error) {
	if t, exists := node.Catalog().Lookup(name); exists {
		return t.Partitions[0], nil
	}
	refused, err := node.ChangeTopics(ctx, []catalog.Change{Creation(name)})
	if err == nil && !errors.Is(refused[0], catalog.ErrExists) {
		err = refused[0]
	}
	t, exists := node.Catalog().Lookup(name)
	if !exists {
		return 0, fmt.Errorf("create the topic %s: %w", name, cmp.Or(err, catalog.ErrStillLoading))
	}
	return t.Partitions[0], nil
}
