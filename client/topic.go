package client

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/internal/partitioner"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// Topic is a handle for a named set of partitions. It is safe for concurrent use, and need not be closed. It discovers
// added partitions within a few minutes. Once the topic has been deleted, the methods fail with [ErrUnknownTopic], even
// if a new topic has the same name.
type Topic struct {
	client     *Client
	name       string
	partitions atomic.Pointer[[]*Partition] // never empty
	updateMu   sync.Mutex                   // held while partitions changes

	refreshedAt atomic.Int64 // time of the last look-up, in ms since the Unix epoch
	refreshing  atomic.Bool
	roundRobin  atomic.Uint32 // chooses the next partition for a null key

	schedule atomic.Pointer[Partition] // of the schedule topic; nil until [Topic.Schedule] needs it
}

const (
	// topicRefresh is the age after which using a Topic refreshes its cached list of partitions.
	topicRefresh = 5 * time.Minute
	// tailRefresh is the age after which a [Tail] refreshes the cached lists of partitions of its topics.
	tailRefresh = 10 * time.Second
)

// These constants say whether the lookup of a topic also returns its offsets, sizes and settings.
const (
	withUsage    = true
	withoutUsage = false
)

// Topic returns the topic with this name. All errors are [*OpError]s; if there is no such topic, they have
// [ErrUnknownTopic], and [Client.CreateTopics] creates it.
func (c *Client) Topic(ctx context.Context, name string) (*Topic, error) {
	found, err := c.findTopic(ctx, name, withoutUsage)
	if err != nil {
		return nil, err
	}
	return c.newTopic(found), nil
}

func (c *Client) newTopic(found api.Topic) *Topic {
	t := &Topic{client: c, name: found.Name}
	t.roundRobin.Store(rand.Uint32())
	t.update(found)
	return t
}

// update adds the new partitions from a lookup of the topic. Existing Partition values stay the same.
func (t *Topic) update(found api.Topic) {
	t.updateMu.Lock()
	defer t.updateMu.Unlock()
	var partitions []*Partition
	if known := t.partitions.Load(); known != nil {
		partitions = slices.Clone(*known)
	}
	for i := len(partitions); i < len(found.Partitions); i++ {
		p := &Partition{client: t.client, topic: t.name, index: i, number: found.Partitions[i].Number}
		if p.number == defaultPartitionNumber { // the client already has a handle for it
			p = &t.client.Partition
		}
		partitions = append(partitions, p)
	}
	t.partitions.Store(&partitions)
	t.refreshedAt.Store(time.Now().UnixMilli())
}

// current returns the cached list of partitions. If it is older than maxAge, current also starts a refresh in the
// background.
func (t *Topic) current(maxAge time.Duration) []*Partition {
	stale := time.Now().UnixMilli()-t.refreshedAt.Load() > maxAge.Milliseconds()
	if stale && t.refreshing.CompareAndSwap(false, true) {
		t.client.spawn(t.refresh)
	}
	return *t.partitions.Load()
}

// refresh looks the topic up again to discover new partitions. It ignores errors, because the next request that uses
// the topic will fail too, and report them.
func (t *Topic) refresh() {
	defer t.refreshing.Store(false)
	if found, err := t.find(t.client.lifetime, withoutUsage); err == nil {
		t.update(found)
	} else {
		t.refreshedAt.Store(time.Now().UnixMilli())
	}
}

// find fetches the topic's current description, including offsets, sizes and settings if usage is true. A topic that
// has been deleted and re-created under the same name is reported as unknown.
func (t *Topic) find(ctx context.Context, usage bool) (api.Topic, error) {
	found, err := t.client.findTopic(ctx, t.name, usage)
	// Partition numbers are unique in the cluster and never reused, so a re-created topic has different ones.
	if err == nil && found.Partitions[0].Number != (*t.partitions.Load())[0].number {
		err = newOpError(errorContext{op: opTopics}, t.client.Address(), nil, &UnknownTopicError{Topic: t.name})
	}
	return found, err
}

// Name returns the name of the topic.
func (t *Topic) Name() string { return t.name }

// Partitions returns all partitions, in the order of their indexes. The caller must not change the slice.
func (t *Topic) Partitions() []*Partition { return t.current(topicRefresh) }

// Partition returns the partition with this index, which is from 0 to the number of partitions - 1. For other indexes,
// the error is an [*OpError] with [ErrUnknownTopic].
func (t *Topic) Partition(index int) (*Partition, error) {
	partitions := t.Partitions()
	if index >= 0 && index < len(partitions) {
		return partitions[index], nil
	}
	which := fmt.Sprintf("has partitions 0 to %d", len(partitions)-1)
	if len(partitions) == 1 {
		which = "has only partition 0"
	}
	return nil, newOpError(errorContext{op: opTopics}, t.client.Address(), nil, &wire.Error{
		Code: wire.CodeUnknownTopic, Message: fmt.Sprintf("topic %q has no partition %d: it %s", t.name, index, which),
	})
}

// PartitionFor returns the partition for records with the given key. Like Kafka's clients, it takes the murmur2 hash of
// the key modulo the number of partitions, so the result changes when partitions are added. For a nil key, it chooses
// the partitions round-robin.
func (t *Topic) PartitionFor(key []byte) *Partition {
	partitions := t.Partitions()
	if key == nil {
		return partitions[t.roundRobin.Add(1)%uint32(len(partitions))]
	}
	return partitions[partitioner.Of(key, len(partitions))]
}

// Append appends a record to the partition that [Topic.PartitionFor] chooses for its key, and returns that partition
// and the record's offset. Retries and errors are as for [Partition.Append].
func (t *Topic) Append(ctx context.Context, key, value []byte) (*Partition, uint64, error) {
	p := t.PartitionFor(key)
	offset, err := p.Append(ctx, key, value)
	return p, offset, err
}

// Usage describes the offset range and size of a partition.
type Usage struct {
	First    uint64 // the log start offset
	End      uint64 // the last stable offset, which is the end offset unless a transaction is open
	Withheld uint64 // the number of offsets from End on, which an open transaction holds back
	Bytes    uint64 // size of the readable records; an estimate if records have been removed
	// TieredBytes is the part of Bytes that is only in tiered storage.
	TieredBytes uint64
}

// Usage returns the offset range and size of each partition, in index order. If the client reads from a lagging
// follower, the newest records may not be counted. All errors are [*OpError]s.
func (t *Topic) Usage(ctx context.Context) ([]Usage, error) {
	found, err := t.find(ctx, withUsage)
	if err != nil {
		return nil, err
	}
	usage := make([]Usage, len(found.Partitions))
	for i, p := range found.Partitions {
		usage[i] = Usage{
			First: p.LogStartOffset, End: p.LastStableOffset, Withheld: p.Withheld,
			Bytes: p.Bytes, TieredBytes: p.TieredBytes,
		}
	}
	t.update(found)
	return usage, nil
}

// Settings returns the topic's configuration: the settings that it overrides, and the defaults that have an effect on
// it. All errors are [*OpError]s.
//
// Without the describe-configs permission, the result is empty, except for the size limits if the user may write.
func (t *Topic) Settings(ctx context.Context) ([]api.Setting, error) {
	found, err := t.find(ctx, withUsage)
	return found.Settings, err
}

// EndOffsets returns the up-to-date end offset of each partition, like [Partition.EndOffset]. To read only new records,
// pass the result to [Topic.Tail].
func (t *Topic) EndOffsets(ctx context.Context) ([]uint64, error) {
	if err := t.client.readLink.catchUp(ctx); err != nil {
		return nil, err
	}
	usage, err := t.Usage(ctx)
	ends := make([]uint64, len(usage))
	for i, u := range usage {
		ends[i] = u.End
	}
	return ends, err
}

// Tail returns an iterator over the records of all partitions. offsets has the offset at which to start in each
// partition; partitions without an offset start with their first record. [Tail.Partition] returns the partition of each
// record. Tail also reads partitions that are added later, unless [TailOptions.To] is set. The rest is as described for
// [Partition.Tail].
func (t *Topic) Tail(offsets []uint64, o TailOptions) *Tail {
	partitions := t.Partitions()
	positions := make([]position, len(partitions))
	for i, p := range partitions {
		positions[i] = position{partition: p, fromEarliest: i >= len(offsets)}
		if i < len(offsets) {
			positions[i].fetchOffset = offsets[i]
		}
	}
	tail := t.client.tail(o, positions...)
	tail.topics = []*Topic{t}
	return tail
}
