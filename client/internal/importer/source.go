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

// source is a client of the Kafka cluster that is being imported. It sends raw fetch requests, because a consumer would
// decompress the batches.
type source struct {
	*kgo.Client
	timeout time.Duration
	pace    pacer
}

// Kafka's isolation levels.
const (
	readUncommitted = 0
	readCommitted   = 1 // ends at the first open transaction
)

// sourceTopic is a topic in the Kafka cluster that is being imported.
type sourceTopic struct {
	name string
	id   [16]byte // zero before Kafka 2.8
	// identity is "<cluster id>/<topic id>". It differs after the topic was created again.
	identity   string
	partitions []*sourcePartition
}

// sourcePartition holds the leader and the offsets of a Kafka partition at the time when they were last requested.
type sourcePartition struct {
	topic                               *sourceTopic
	index, leader, leaderEpoch          int32
	logStart, lastStable, highWatermark int64 // log start offset, last stable offset and high watermark
	err                                 error // set if the offsets could not be listed
}

func (p *sourcePartition) String() string { return fmt.Sprintf("%s/%d", p.topic.name, p.index) }

// maxClusterID is the length to which a Kafka cluster id is truncated, so that "<cluster id>/<topic id>" fits into the
// field in which Zue stores the source of an imported topic.
const maxClusterID = 60

// topics returns the source's non-internal topics, sorted by name and without offsets. cluster is "<cluster id>/", the
// prefix of every topic's identity.
func (s *source) topics(ctx context.Context) (cluster string, topics []*sourceTopic, err error) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	response, err := kmsg.NewPtrMetadataRequest().RequestWith(ctx, s)
	if err != nil {
		return "", nil, fmt.Errorf("list the source's topics: %w", err)
	}
	if response.ClusterID != nil {
		cluster = url.QueryEscape(*response.ClusterID)
	}
	cluster = cluster[:min(len(cluster), maxClusterID)] + "/"
	for _, in := range response.Topics {
		if in.Topic == nil || in.IsInternal || wire.ReservedTopic(*in.Topic) {
			continue
		}
		if err := kerr.ErrorForCode(in.ErrorCode); err != nil {
			return "", nil, fmt.Errorf("describe the source's topic %s: %w", *in.Topic, err)
		}
		t := &sourceTopic{
			name:     *in.Topic,
			id:       in.TopicID,
			identity: cluster + base64.RawURLEncoding.EncodeToString(in.TopicID[:]),
		}
		for _, p := range in.Partitions {
			t.partitions = append(t.partitions, &sourcePartition{
				topic:       t,
				index:       p.Partition,
				leader:      p.Leader,
				leaderEpoch: p.LeaderEpoch,
			})
		}
		slices.SortFunc(t.partitions, func(a, b *sourcePartition) int { return cmp.Compare(a.index, b.index) })
		topics = append(topics, t)
	}
	slices.SortFunc(topics, func(a, b *sourceTopic) int { return cmp.Compare(a.name, b.name) })
	return cluster, topics, nil
}

// listOffsets fills in the log start offset, last stable offset and end offset of each partition, or its error. It
// requests them in that order, so that none exceeds the next even while they grow.
func (s *source) listOffsets(ctx context.Context, partitions []*sourcePartition) {
	const earliest, latest = -2, -1
	byLeader := map[int32][]*sourcePartition{}
	for _, p := range partitions {
		byLeader[p.leader] = append(byLeader[p.leader], p)
	}
	var requests sync.WaitGroup
	for _, led := range byLeader {
		requests.Go(func() {
			s.listOffset(ctx, led, earliest, readUncommitted, func(p *sourcePartition) *int64 { return &p.logStart })
			s.listOffset(ctx, led, latest, readCommitted, func(p *sourcePartition) *int64 { return &p.lastStable })
			s.listOffset(ctx, led, latest, readUncommitted, func(p *sourcePartition) *int64 { return &p.highWatermark })
		})
	}
	requests.Wait()
}

// refresh updates the leader and the log start offset of p. It leaves p unchanged if the requests fail.
func (s *source) refresh(ctx context.Context, p *sourcePartition) {
	_, topics, _ := s.topics(ctx)
	for _, t := range topics {
		if t.name != p.topic.name || t.identity != p.topic.identity || int(p.index) >= len(t.partitions) {
			continue
		}
		now := t.partitions[p.index]
		s.listOffsets(ctx, []*sourcePartition{now})
		if now.err == nil {
			p.leader, p.leaderEpoch, p.logStart = now.leader, now.leaderEpoch, now.logStart
		}
	}
}

// checkCoordinators returns an error if a group coordinator is down, because ListGroups would silently omit its groups.
func checkCoordinators(ctx context.Context, cluster *kgo.Client) error {
	r := kmsg.NewPtrMetadataRequest()
	r.Topics = []kmsg.MetadataRequestTopic{{Topic: new(wire.OffsetsTopic)}}
	response, err := r.RequestWith(ctx, cluster)
	if err != nil {
		return err
	}
	for _, t := range response.Topics { // it has no partitions if it does not exist, or the user may not describe it
		for _, p := range t.Partitions {
			if p.Leader < 0 {
				return fmt.Errorf("%s/%d has no leader: start its brokers", wire.OffsetsTopic, p.Partition)
			}
		}
	}
	return nil
}

var errPartitionMissing = errors.New("the partition is missing from the response")

type partitionKey struct {
	topic string
	index int32
}

// listOffset sends one ListOffsets request, and stores each partition's result in *field(p), or its error in p.err. The
// partitions must have the same leader, and be sorted by topic.
func (s *source) listOffset(
	ctx context.Context, partitions []*sourcePartition, timestamp int64, isolation int8,
	field func(*sourcePartition) *int64,
) {
	r := kmsg.NewPtrListOffsetsRequest()
	r.IsolationLevel = isolation
	for i, p := range partitions {
		if i == 0 || p.topic != partitions[i-1].topic {
			r.Topics = append(r.Topics, kmsg.ListOffsetsRequestTopic{Topic: p.topic.name})
		}
		wanted := kmsg.NewListOffsetsRequestTopicPartition()
		wanted.Partition = p.index
		wanted.CurrentLeaderEpoch = p.leaderEpoch
		wanted.Timestamp = timestamp
		t := &r.Topics[len(r.Topics)-1]
		t.Partitions = append(t.Partitions, wanted)
	}
	listed := map[partitionKey]kmsg.ListOffsetsResponseTopicPartition{}
	response, err := s.ask(ctx, partitions[0].leader, r)
	if err == nil {
		for _, t := range response.(*kmsg.ListOffsetsResponse).Topics {
			for _, p := range t.Partitions {
				listed[partitionKey{t.Topic, p.Partition}] = p
			}
		}
	}
	for _, p := range partitions {
		got, found := listed[partitionKey{p.topic.name, p.index}]
		*field(p) = got.Offset
		p.err = cmp.Or(p.err, err, kerr.ErrorForCode(got.ErrorCode))
		if p.err == nil && (!found || got.Offset < 0) {
			p.err = errPartitionMissing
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

// fetched is one partition's part of a fetch response.
type fetched = kmsg.FetchResponseTopicPartition

// fetch reads about maxBytes of batches with read_committed isolation, and returns a response for each position. The
// partitions must have the same leader, and be sorted by topic. On success, at least one response has records.
func (s *source) fetch(ctx context.Context, from []position, maxBytes int) ([]fetched, error) {
	if rate := s.pace.bytesPerSecond; rate > 0 {
		maxBytes = min(maxBytes, max(rate/10, 1))
	}
	r := fetchRequest(from, int32(maxBytes))
	for {
		if err := s.pace.wait(ctx); err != nil {
			return nil, err
		}
		untyped, err := s.ask(ctx, from[0].leader, r)
		if err != nil {
			return nil, fmt.Errorf("read from the source's broker %d: %w", from[0].leader, err)
		}
		response := untyped.(*kmsg.FetchResponse)
		if response.ThrottleMillis > 0 && len(response.Topics) == 0 {
			continue // the source's quota is exceeded, and the client delays its next request
		}
		responses, bytes, err := splitResponse(from, response)
		s.pace.add(bytes)
		return responses, err
	}
}

func fetchRequest(from []position, maxBytes int32) *kmsg.FetchRequest {
	r := kmsg.NewPtrFetchRequest()
	r.MinBytes, r.MaxBytes = 1, maxBytes
	r.MaxWaitMillis = 500
	r.IsolationLevel = readCommitted
	for i, p := range from {
		if i == 0 || p.topic != from[i-1].topic {
			r.Topics = append(r.Topics, kmsg.FetchRequestTopic{Topic: p.topic.name, TopicID: p.topic.id})
		}
		wanted := kmsg.NewFetchRequestTopicPartition()
		wanted.Partition = p.index
		wanted.CurrentLeaderEpoch = p.leaderEpoch
		wanted.FetchOffset = p.offset
		wanted.PartitionMaxBytes = maxBytes
		t := &r.Topics[len(r.Topics)-1]
		t.Partitions = append(t.Partitions, wanted)
	}
	return r
}

// splitResponse returns the part of a fetch response for each requested position, and the total size of the batches.
// It fails if any partition has an error, or if none has records.
func splitResponse(from []position, response *kmsg.FetchResponse) (responses []fetched, bytes int, err error) {
	names := map[[16]byte]string{} // newer versions have only the ids of topics
	for _, p := range from {
		names[p.topic.id] = p.topic.name
	}
	byKey := map[partitionKey]fetched{}
	for _, t := range response.Topics {
		for _, p := range t.Partitions {
			byKey[partitionKey{cmp.Or(t.Topic, names[t.TopicID]), p.Partition}] = p
			bytes += len(p.RecordBatches)
		}
	}
	for _, p := range from {
		a := byKey[partitionKey{p.topic.name, p.index}]
		if err := cmp.Or(kerr.ErrorForCode(response.ErrorCode), kerr.ErrorForCode(a.ErrorCode)); err != nil {
			return nil, bytes, fmt.Errorf("read the source's %s at offset %d: %w", p, p.offset, err)
		}
		responses = append(responses, a)
	}
	if bytes == 0 { // this does not prove a gap: Kafka also returns nothing when its remote storage is slow
		return nil, 0, fmt.Errorf("read the source's %s at offset %d: the response has no records",
			from[0], from[0].offset)
	}
	return responses, bytes, nil
}

// pacer limits the rate at which bytes are read from the source. Its methods may be called concurrently.
type pacer struct {
	bytesPerSecond int // 0: no limit

	mu   sync.Mutex
	next time.Time // the earliest time for the next read
}

// wait blocks until the rate limit allows another read, or ctx is done.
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

// add charges bytes against the rate limit. Idle time earns credit for at most a tenth of a second.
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

// pause sleeps for d. If ctx is done first, it returns the context's error.
func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
