package importer

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
)

// source is the Kafka cluster. The importer sends its own fetch requests, because a consumer would decompress the batches.
type source struct {
	*kgo.Client
	timeout time.Duration
	pace    pacer
}

// readCommitted is the isolation level that ends at the first open transaction.
const readCommitted = 1

// sourceTopic is a topic of the source.
type sourceTopic struct {
	name string
	id   [16]byte // zero before Kafka 2.8
	// identity is "<cluster id>/<topic id>". It differs after the topic was created again.
	identity   string
	partitions []*sourcePartition
}

// sourcePartition is a partition of the source, as a survey has found it.
type sourcePartition struct {
	topic                *sourceTopic
	index, leader, epoch int32
	start, stable, end   int64 // stable is the first offset of an open transaction, or end
	err                  error // why it has no offsets
}

func (p *sourcePartition) String() string { return fmt.Sprintf("%s/%d", p.topic.name, p.index) }

// maxClusterID is the number of bytes of a cluster's id that fit into the source of an import.
const maxClusterID = 60

// topics returns the start of the topics' identities, and the topics that Kafka does not use itself, by name. They have no offsets yet.
func (s *source) topics(ctx context.Context) (cluster string, topics []*sourceTopic, err error) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	answer, err := kmsg.NewPtrMetadataRequest().RequestWith(ctx, s)
	if err != nil {
		return "", nil, fmt.Errorf("list the source's topics: %w", err)
	}
	if answer.ClusterID != nil {
		cluster = url.QueryEscape(*answer.ClusterID)
	}
	cluster = cluster[:min(len(cluster), maxClusterID)] + "/"
	for _, in := range answer.Topics {
		if in.Topic == nil || in.IsInternal || wire.ReservedTopic(*in.Topic) {
			continue
		}
		if err := kerr.ErrorForCode(in.ErrorCode); err != nil {
			return "", nil, fmt.Errorf("describe the source's topic %s: %w", *in.Topic, err)
		}
		t := &sourceTopic{name: *in.Topic, id: in.TopicID, identity: cluster + base64.RawURLEncoding.EncodeToString(in.TopicID[:])}
		for _, p := range in.Partitions {
			t.partitions = append(t.partitions, &sourcePartition{topic: t, index: p.Partition, leader: p.Leader, epoch: p.LeaderEpoch})
		}
		slices.SortFunc(t.partitions, func(a, b *sourcePartition) int { return cmp.Compare(a.index, b.index) })
		topics = append(topics, t)
	}
	slices.SortFunc(topics, func(a, b *sourceTopic) int { return cmp.Compare(a.name, b.name) })
	return cluster, topics, nil
}

// listOffsets sets the offsets of partitions, or their errors. It asks for the lowest offset first, because all of them can grow.
func (s *source) listOffsets(ctx context.Context, partitions []*sourcePartition) {
	const earliest, latest = -2, -1
	byLeader := map[int32][]*sourcePartition{}
	for _, p := range partitions {
		byLeader[p.leader] = append(byLeader[p.leader], p)
	}
	var requests sync.WaitGroup
	for _, led := range byLeader {
		requests.Go(func() {
			s.listOffset(ctx, led, earliest, 0, func(p *sourcePartition) *int64 { return &p.start })
			s.listOffset(ctx, led, latest, readCommitted, func(p *sourcePartition) *int64 { return &p.stable })
			s.listOffset(ctx, led, latest, 0, func(p *sourcePartition) *int64 { return &p.end })
		})
	}
	requests.Wait()
}

// refresh updates the leader and the start of a partition, unless the source cannot tell them.
func (s *source) refresh(ctx context.Context, p *sourcePartition) {
	_, topics, _ := s.topics(ctx)
	for _, t := range topics {
		if t.name != p.topic.name || t.identity != p.topic.identity || int(p.index) >= len(t.partitions) {
			continue
		}
		now := t.partitions[p.index]
		s.listOffsets(ctx, []*sourcePartition{now})
		if now.err == nil {
			p.leader, p.epoch, p.start = now.leader, now.epoch, now.start
		}
	}
}

// checkCoordinators returns an error if a coordinator of groups is down, because the list of groups would silently lack its groups.
func (s *source) checkCoordinators(ctx context.Context) error {
	r := kmsg.NewPtrMetadataRequest()
	r.Topics = []kmsg.MetadataRequestTopic{{Topic: new(wire.OffsetsTopic)}}
	answer, err := r.RequestWith(ctx, s)
	if err != nil {
		return err
	}
	for _, t := range answer.Topics { // it has no partitions if it does not exist, or the user may not describe it
		for _, p := range t.Partitions {
			if p.Leader < 0 {
				return fmt.Errorf("%s/%d has no leader: start its brokers", wire.OffsetsTopic, p.Partition)
			}
		}
	}
	return nil
}

var errNotAnswered = errors.New("the answer lacks the partition")

type partitionKey struct {
	topic string
	index int32
}

// listOffset sets one offset of partitions that have the same leader, and are sorted by topic.
func (s *source) listOffset(ctx context.Context, partitions []*sourcePartition, timestamp int64, isolation int8, field func(*sourcePartition) *int64) {
	r := kmsg.NewPtrListOffsetsRequest()
	r.IsolationLevel = isolation
	for i, p := range partitions {
		if i == 0 || p.topic != partitions[i-1].topic {
			r.Topics = append(r.Topics, kmsg.ListOffsetsRequestTopic{Topic: p.topic.name})
		}
		wanted := kmsg.NewListOffsetsRequestTopicPartition()
		wanted.Partition, wanted.CurrentLeaderEpoch, wanted.Timestamp = p.index, p.epoch, timestamp
		t := &r.Topics[len(r.Topics)-1]
		t.Partitions = append(t.Partitions, wanted)
	}
	listed := map[partitionKey]kmsg.ListOffsetsResponseTopicPartition{}
	answer, err := s.ask(ctx, partitions[0].leader, r)
	if err == nil {
		for _, t := range answer.(*kmsg.ListOffsetsResponse).Topics {
			for _, p := range t.Partitions {
				listed[partitionKey{t.Topic, p.Partition}] = p
			}
		}
	}
	for _, p := range partitions {
		got, found := listed[partitionKey{p.topic.name, p.index}]
		*field(p), p.err = got.Offset, cmp.Or(p.err, err, kerr.ErrorForCode(got.ErrorCode))
		if p.err == nil && (!found || got.Offset < 0) {
			p.err = errNotAnswered
		}
	}
}

// ask sends a request to one broker.
func (s *source) ask(ctx context.Context, broker int32, r kmsg.Request) (kmsg.Response, error) {
	if broker < 0 {
		return nil, kerr.LeaderNotAvailable
	}
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	return s.Broker(int(broker)).RetriableRequest(ctx, r)
}

// position is an offset in a partition of the source.
type position struct {
	*sourcePartition
	offset int64
}

// fetched is the answer for a partition.
type fetched = kmsg.FetchResponseTopicPartition

// fetch reads about maxBytes of committed batches, from partitions that have the same leader, and are sorted by topic. It returns an answer
// for each position. If it has no error, a partition has records.
func (s *source) fetch(ctx context.Context, from []position, maxBytes int) ([]fetched, error) {
	if rate := s.pace.bytesPerSecond; rate > 0 {
		maxBytes = min(maxBytes, max(rate/10, 1))
	}
	r := fetchRequest(from, int32(maxBytes))
	for {
		if err := s.pace.wait(ctx); err != nil {
			return nil, err
		}
		response, err := s.ask(ctx, from[0].leader, r)
		if err != nil {
			return nil, fmt.Errorf("read from the source's broker %d: %w", from[0].leader, err)
		}
		answer := response.(*kmsg.FetchResponse)
		if answer.ThrottleMillis > 0 && len(answer.Topics) == 0 {
			continue // the source's quota is exceeded, and the client delays its next request
		}
		responses, bytes, err := match(from, answer)
		s.pace.add(bytes)
		return responses, err
	}
}

func fetchRequest(from []position, maxBytes int32) *kmsg.FetchRequest {
	r := kmsg.NewPtrFetchRequest()
	r.MinBytes, r.MaxBytes, r.MaxWaitMillis, r.IsolationLevel = 1, maxBytes, 500, readCommitted
	for i, p := range from {
		if i == 0 || p.topic != from[i-1].topic {
			r.Topics = append(r.Topics, kmsg.FetchRequestTopic{Topic: p.topic.name, TopicID: p.topic.id})
		}
		wanted := kmsg.NewFetchRequestTopicPartition()
		wanted.Partition, wanted.CurrentLeaderEpoch, wanted.FetchOffset, wanted.PartitionMaxBytes = p.index, p.epoch, p.offset, maxBytes
		t := &r.Topics[len(r.Topics)-1]
		t.Partitions = append(t.Partitions, wanted)
	}
	return r
}

// match returns the answer for each position, and the length of all batches.
func match(from []position, answer *kmsg.FetchResponse) (responses []fetched, bytes int, err error) {
	names := map[[16]byte]string{} // newer versions have only the ids of topics
	for _, p := range from {
		names[p.topic.id] = p.topic.name
	}
	byKey := map[partitionKey]fetched{}
	for _, t := range answer.Topics {
		for _, p := range t.Partitions {
			byKey[partitionKey{cmp.Or(t.Topic, names[t.TopicID]), p.Partition}] = p
			bytes += len(p.RecordBatches)
		}
	}
	for _, p := range from {
		a := byKey[partitionKey{p.topic.name, p.index}]
		if err := cmp.Or(kerr.ErrorForCode(answer.ErrorCode), kerr.ErrorForCode(a.ErrorCode)); err != nil {
			return nil, bytes, fmt.Errorf("read the source's %s at offset %d: %w", p, p.offset, err)
		}
		responses = append(responses, a)
	}
	if bytes == 0 { // this does not prove a gap: Kafka also answers so when its remote storage is slow
		return nil, 0, fmt.Errorf("read the source's %s at offset %d: the answer has no records", from[0], from[0].offset)
	}
	return responses, bytes, nil
}

// pacer limits a rate. Its methods may be called concurrently.
type pacer struct {
	bytesPerSecond int // 0: no limit

	mu   sync.Mutex
	next time.Time // from when on the bytes so far are within the rate
}

// wait returns when the bytes so far are within the rate.
func (p *pacer) wait(ctx context.Context) error {
	for {
		p.mu.Lock()
		rest := time.Until(p.next)
		p.mu.Unlock()
		if rest <= 0 {
			return nil
		}
		if err := pause(ctx, rest); err != nil {
			return err
		}
	}
}

// add counts bytes. A pause earns credit for at most a tenth of a second.
func (p *pacer) add(bytes int) {
	if p.bytesPerSecond == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if earliest := time.Now().Add(-time.Second / 10); p.next.Before(earliest) {
		p.next = earliest
	}
	p.next = p.next.Add(time.Duration(bytes) * time.Second / time.Duration(p.bytesPerSecond))
}

// pause waits for some time. It fails if ctx ends before.
func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
