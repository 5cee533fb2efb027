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

// Topic is a named set of partitions. It is safe for concurrent use, and need not be closed. Within some minutes, it
// learns of partitions that were added. If the topic was deleted, the methods return errors with [ErrUnknownTopic],
// also if there is a new topic of this name.
type Topic struct {
	client     *Client
	name       string
	partitions atomic.Pointer[[]*Partition] // never empty
	learning   sync.Mutex                   // held while partitions changes

	looked     atomic.Int64 // time of the last look-up, in ms since the Unix epoch
	refreshing atomic.Bool
	turn       atomic.Uint32 // chooses the next partition for a null key
}

const (
	// topicRefresh is the age at which a topic looks for new partitions, if it is used.
	topicRefresh = 5 * time.Minute
	// tailRefresh is the same for the topic of a [Tail].
	tailRefresh = 10 * time.Second
)

// Topic returns the topic with this name. All errors are [*OpError]s; if there is no such topic, they have
// [ErrUnknownTopic], and [Client.CreateTopics] creates it.
func (c *Client) Topic(ctx context.Context, name string) (*Topic, error) {
	found, err := c.findTopic(ctx, name, false)
	if err != nil {
		return nil, err
	}
	return c.newTopic(found), nil
}

func (c *Client) newTopic(found api.Topic) *Topic {
	t := &Topic{client: c, name: found.Name}
	t.turn.Store(rand.Uint32())
	t.learn(found)
	return t
}

// learn sets the partitions. It keeps the known ones.
func (t *Topic) learn(found api.Topic) {
	t.learning.Lock()
	defer t.learning.Unlock()
	var partitions []*Partition
	if known := t.partitions.Load(); known != nil {
		partitions = slices.Clone(*known)
	}
	for i := len(partitions); i < len(found.Partitions); i++ {
		p := &Partition{client: t.client, topic: t.name, index: i, number: found.Partitions[i].Number}
		if p.number == 0 {
			p = &t.client.Partition
		}
		partitions = append(partitions, p)
	}
	t.partitions.Store(&partitions)
	t.looked.Store(time.Now().UnixMilli())
}

// current returns the partitions. If the last look-up is older than age, it starts another one in the background.
func (t *Topic) current(age time.Duration) []*Partition {
	if time.Now().UnixMilli()-t.looked.Load() > age.Milliseconds() && t.refreshing.CompareAndSwap(false, true) {
		t.client.spawn(t.refresh)
	}
	return *t.partitions.Load()
}

func (t *Topic) refresh() {
	defer t.refreshing.Store(false)
	if found, err := t.find(t.client.closed, false); err == nil { // otherwise the next request that uses the topic fails, too
		t.learn(found)
	} else {
		t.looked.Store(time.Now().UnixMilli())
	}
}

// find looks the topic up again. A different topic of the same name does not count.
func (t *Topic) find(ctx context.Context, usage bool) (api.Topic, error) {
	found, err := t.client.findTopic(ctx, t.name, usage)
	if err == nil && found.Partitions[0].Number != (*t.partitions.Load())[0].number {
		err = newOpError(subject{op: OpTopics}, t.client.Address(), nil, &UnknownTopicError{Topic: t.name})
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
	return nil, newOpError(subject{op: OpTopics}, t.client.Address(), nil, &wire.Error{
		Code: wire.CodeUnknownTopic, Message: fmt.Sprintf("topic %q has no partition %d: it %s", t.name, index, which),
	})
}

// PartitionFor returns the partition for the records with a key. It is the same one that Kafka's clients choose: the
// murmur2 hash of the key, modulo the number of partitions. So it changes when partitions are added. For a nil key,
// which is null, PartitionFor returns the partitions in turn.
func (t *Topic) PartitionFor(key []byte) *Partition {
	partitions := t.Partitions()
	if key == nil {
		return partitions[t.turn.Add(1)%uint32(len(partitions))]
	}
	return partitions[partitioner.Of(key, len(partitions))]
}

// Append appends a record to [Topic.PartitionFor] its key, like [Partition.Append]. It returns the partition, and the
// offset of the record in it.
func (t *Topic) Append(ctx context.Context, key, value []byte) (*Partition, uint64, error) {
	p := t.PartitionFor(key)
	offset, err := p.Append(ctx, key, value)
	return p, offset, err
}

// Usage describes the records of a partition that the log has.
type Usage struct {
	First    uint64 // the first offset
	End      uint64 // the offset of the next record, or of the first record of the oldest open transaction
	Withheld uint64 // the number of offsets from End on, which an open transaction holds back
	Bytes    uint64 // size of the records that readers see; an estimate if the partition has lost records
	// TieredBytes is the part of Bytes that is only in the bucket.
	TieredBytes uint64
}

// Usage returns the usage of all partitions, in the order of their indexes. If the client's server is a lagging
// follower, it may lack the last records. All errors are [*OpError]s.
func (t *Topic) Usage(ctx context.Context) ([]Usage, error) {
	found, err := t.find(ctx, true)
	if err != nil {
		return nil, err
	}
	usage := make([]Usage, len(found.Partitions))
	for i, p := range found.Partitions {
		usage[i] = Usage{First: p.First, End: p.End, Withheld: p.Withheld, Bytes: p.Bytes, TieredBytes: p.TieredBytes}
	}
	t.learn(found)
	return usage, nil
}

// Settings returns the topic's own settings, and the defaults for the other ones that have an effect. All errors are
// [*OpError]s.
func (t *Topic) Settings(ctx context.Context) ([]api.Setting, error) {
	found, err := t.find(ctx, true)
	return found.Settings, err
}

// ReadIndex returns the current end offset of each partition, like [Partition.ReadIndex]. To read only new records, pass it
// to [Topic.Tail].
func (t *Topic) ReadIndex(ctx context.Context) ([]uint64, error) {
	if err := t.client.main.catchUp(ctx); err != nil {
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
		positions[i] = position{partition: p, atStart: i >= len(offsets)}
		if i < len(offsets) {
			positions[i].from = offsets[i]
		}
	}
	tail := t.client.tail(o, positions...)
	tail.topics = []*Topic{t}
	return tail
}
