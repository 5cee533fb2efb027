package kafka

import (
	"cmp"
	"encoding/binary"
	"errors"
	"os"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Fetch returns batches of several partitions, waiting for them if necessary. Required permission: read on each topic.
//
//   - Any node serves it, with committed records only. Every client is treated as a consumer, whatever its replica id.
//   - The leader redirects a consumer to an in-sync follower in the consumer's rack, unless the leader is in that rack
//     itself (KIP-392).
//   - Incremental fetch sessions are implemented in fetchsession.go.
//   - With read_committed, the response has no aborted batches, and so lists no aborted transactions.
//   - If a partition's last records are aborted or removed, the response has a made-up transaction marker in their
//     place, so that the client's position still reaches the end. See gap.go.
func init() {
	topic, topicID := text.until(12), fixed(16).since(13)
	register(requestType{
		key: kmsg.Fetch, min: 4, max: 18, handle: fetch, streaming: true,
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{
			fixed(4).until(14), fixed(13), fixed(8).since(7),
			structs(topic, topicID, structs(fixed(16), fixed(8).since(5), fixed(4).since(9), fixed(4).since(12))),
			structs(topic, topicID, values(fixed(4))).since(7), text.since(11),
		},
	})
}

const (
	// maxFetchBytes limits the bytes of records in one response. It equals the default of Kafka's fetch.max.bytes.
	maxFetchBytes = 55 << 20
	// prefetchLifetime is how long a connection keeps batches that it has read ahead for the client's next Fetch. A
	// client that takes longer gains little from prefetching.
	prefetchLifetime = 500 * time.Millisecond
)

// longPoll is a Fetch request that is waiting for records. It keeps only the parts of the request that are needed to
// build the response.
type longPoll struct {
	*broker.Fetch
	version       int16
	readCommitted bool
	inSession     bool  // it fetches the partitions of the connection's session
	hidesMarkers  bool  // the client keeps transaction markers from its application
	replica       int32 // the preferred read replica (KIP-392), or -1
}

// fetch handles a Fetch request. If it has to wait for records, it leaves the request in s.longPoll for [session.run]
// to finish.
func fetch(s *session, request kmsg.Request) error {
	r := request.(*kmsg.FetchRequest)
	partitions, inSession, err := s.updateSession(r)
	if err != nil {
		s.dropPrefetched()
		s.respond(&kmsg.FetchResponse{Version: r.Version, ErrorCode: code(err)})
		return nil
	}
	replica := s.readReplica(r.Rack)
	s.inRack = r.Rack != ""
	// The client will be redirected, so the response needs only errors and offsets, not records.
	if replica >= 0 {
		r.MaxBytes, r.MaxWaitMillis = 1, 0
	}
	f := s.caller.NewFetch(len(partitions), broker.FetchOptions{
		MaxBytes:      int(min(r.MaxBytes, maxFetchBytes)),
		MinBytes:      int(r.MinBytes),
		Wait:          time.Duration(r.MaxWaitMillis) * time.Millisecond,
		AllPartitions: true, CheckEpochs: true, Uncommitted: r.IsolationLevel == 0, TrimTail: true,
		// A fetch that finds only removed or aborted records gets a transaction marker, which moves the client past
		// them. Some older clients advance by only one offset per marker, so delay the response, or they would spin.
		WaitAtGap: !hidesMarkers(r),
	})
	for i := range partitions {
		f.Partitions = append(f.Partitions, partitions[i].FetchPartition)
	}
	// Hand over any batches that were read ahead after the previous Fetch.
	f.Use(s.prefetched)
	s.prefetched = nil
	s.longPoll = longPoll{f, r.Version, r.IsolationLevel != 0, inSession, hidesMarkers(r), replica}
	if err := f.Read(); err != nil {
		return err
	}
	if f.Waits() {
		// A long wait follows, so let run move to a new goroutine with a small stack.
		s.streaming = false
		return nil
	}
	return s.finishLongPoll()
}

// readReplica returns the id of the preferred read replica (KIP-392) for a consumer in the given rack, or -1 if the
// consumer should keep reading from this node.
func (s *session) readReplica(rack string) int32 {
	id := int32(s.caller.ReadReplica(rack))
	if id == 0 {
		return -1
	}
	if b := s.brokers(); b.find(id) == nil {
		return -1 // the client could not reach it
	}
	return id
}

// fetchPartition converts a partition of a Fetch request to the form that package broker uses.
func fetchPartition(
	version int16, t *kmsg.FetchRequestTopic, p *kmsg.FetchRequestTopicPartition,
) broker.FetchPartition {
	return broker.FetchPartition{
		Ref:    partitionRef(version >= fetchByID, t.Topic, t.TopicID, p.Partition),
		Offset: uint64(p.FetchOffset), MaxBytes: int(max(p.PartitionMaxBytes, 1)),
		Epoch: max(p.CurrentLeaderEpoch, broker.NoEpoch), LastEpoch: max(p.LastFetchedEpoch, broker.NoEpoch),
	}
}

// fetchByID is the first version of Fetch that identifies topics by id instead of by name.
const fetchByID = 13

// finishLongPoll blocks until the pending Fetch has enough records or its maximum wait has passed, and then sends the
// response.
func (s *session) finishLongPoll() error {
	e := fetchEncoder{longPoll: s.longPoll, caller: &s.caller}
	// Clear the pending Fetch. streaming notes that the client's next request will probably follow at once.
	s.longPoll, s.streaming = longPoll{}, true
	defer e.Release()
	// A "not leader" error is reported for each partition. Any other error closes the connection.
	noLeader := e.Finish()
	if noLeader != nil && !errors.Is(noLeader, errcode.NotLeader) {
		return noLeader
	}
	fetched := e.Response
	e.epoch = s.caller.Epoch()
	for i := range fetched {
		p := &fetched[i]
		p.Err = cmp.Or(noLeader, p.Err)
		// A client that is redirected to another replica gets no records.
		if e.replica >= 0 {
			p.Batches, p.Bytes, p.Next = nil, 0, p.Offset
		}
	}
	if e.version >= 16 && slices.ContainsFunc(fetched, wrongLeader) {
		e.cluster = new(s.brokers())
	}
	if e.inSession {
		if e.replica < 0 {
			// Predict the client's next Fetch, so that its batches can be read ahead.
			s.prefetched = e.Following()
		}
		fetched = s.fetchSession.incrementalResponse(&s.caller, fetched, e.replica >= 0)
		e.session = s.fetchSession.id
	}
	// Send the encoded fields, and insert each partition's batches at its position in ends.
	ends := e.encode(s.correlation, fetched)
	s.TakeBuffer()
	from := 0
	for i, end := range ends {
		s.Out, from = append(s.Out, e.b[from:end]...), end
		for _, b := range fetched[i].Batches {
			if err := s.SendBatch(b.Offset, broker.BatchEpoch(&b), b.Checksum, b.Body); err != nil {
				return err
			}
		}
	}
	s.Out = append(s.Out, e.b[from:]...)
	return s.Flush()
}

// prefetch reads the batches that the client's next Fetch is expected to ask for, and then waits for the next request.
// It releases the batches if no request arrives within prefetchLifetime. If the client was that slow last time,
// prefetch reads nothing, so that a slow client's batches are not read twice.
func (s *session) prefetch() error {
	if s.slowFetcher {
		s.dropPrefetched()
	} else {
		s.prefetched.Read()
	}
	if err := s.SetReadDeadline(time.Now().Add(prefetchLifetime)); err != nil {
		return err
	}
	err := s.awaitRequest()
	s.slowFetcher = errors.Is(err, os.ErrDeadlineExceeded)
	if s.slowFetcher {
		s.dropPrefetched() // if the server stops, the next read fails, too
	} else if err != nil {
		return err
	}
	return s.SetReadDeadline(time.Time{})
}

// dropPrefetched releases any batches that were read ahead for the next Fetch.
func (s *session) dropPrefetched() {
	s.prefetched.Release()
	s.prefetched = nil
}

// wrongLeader reports whether the partition failed because the client's idea of the leader is outdated. The response
// then names the current leader (KIP-951).
func wrongLeader(p broker.Fetched) bool {
	return p.Err != nil && (errors.Is(p.Err, errcode.NotLeader) || errors.Is(p.Err, errcode.FencedEpoch))
}

// fetchEncoder encodes a Fetch response except for its record batches. The batches are sent straight from the
// memory-mapped segments, between the encoded parts.
type fetchEncoder struct {
	longPoll
	caller  *broker.Caller
	session int32    // the id of the fetch session, or 0
	epoch   int32    // the current leader epoch
	cluster *brokers // nil: the response does not name the leader
	b       []byte   // the encoded response, without batches
}

// encode encodes the response into e.b. For each partition, it returns the position in e.b at which the caller must
// insert the partition's batches.
func (e *fetchEncoder) encode(correlation int32, fetched []broker.Fetched) (ends []int) {
	ends = make([]int, 0, len(fetched))
	topics, length := 0, 0
	for rest := fetched; len(rest) > 0; rest = rest[sameTopic(rest):] {
		topics++
	}
	e.b = kbin.AppendInt32(make([]byte, 4, 256), correlation) // the first 4 bytes are for the length
	e.tags()
	e.b = kbin.AppendInt32(e.b, 0) // throttle time
	if e.version >= 7 {
		e.b = kbin.AppendInt32(kbin.AppendInt16(e.b, 0), e.session)
	}
	e.count(topics)
	for len(fetched) > 0 {
		n := sameTopic(fetched)
		e.topic(&fetched[0].Ref)
		e.count(n)
		for i := range fetched[:n] {
			e.partition(&fetched[i])
			ends, length = append(ends, len(e.b)), length+fetched[i].Bytes
			e.tags(e.divergingEpoch(&fetched[i]), e.currentLeader(&fetched[i]))
		}
		e.tags()
		fetched = fetched[n:]
	}
	e.tags(e.leaderEndpoint())
	binary.BigEndian.PutUint32(e.b, uint32(len(e.b)-4+length))
	return ends
}

// sameTopic returns how many leading elements of fetched belong to the same topic as the first one.
func sameTopic(fetched []broker.Fetched) (n int) {
	first := &fetched[0].Ref
	for n < len(fetched) && fetched[n].Ref.Topic() == first.Topic() && fetched[n].Ref.ID() == first.ID() {
		n++
	}
	return n
}

// flexible reports whether the response uses compact lengths and tagged fields (KIP-482).
func (e *fetchEncoder) flexible() bool { return e.version >= 12 }

// tags appends a tagged-fields section in which values[i] is the value of tag i. Nil values are omitted.
func (e *fetchEncoder) tags(values ...[]byte) {
	if !e.flexible() {
		return
	}
	count := len(e.b)
	e.b = append(e.b, 0)
	for tag, value := range values {
		if value != nil {
			e.b[count]++
			e.b = append(kbin.AppendUvarint(append(e.b, byte(tag)), uint32(len(value))), value...)
		}
	}
}

// count appends the length of an array, or -1 for null.
func (e *fetchEncoder) count(n int) {
	if e.flexible() {
		e.b = kbin.AppendCompactArrayLen(e.b, n)
	} else {
		e.b = kbin.AppendArrayLen(e.b, n)
	}
}

// topic appends the topic's id or name, depending on the version.
func (e *fetchEncoder) topic(ref *broker.PartitionRef) {
	switch {
	case e.version >= fetchByID:
		e.b = kbin.AppendUuid(e.b, ref.ID())
	case e.flexible():
		e.b = kbin.AppendCompactString(e.b, ref.Topic())
	default:
		e.b = kbin.AppendString(e.b, ref.Topic())
	}
}

// partition appends the fields of a partition's response that precede its stored batches.
func (e *fetchEncoder) partition(p *broker.Fetched) {
	// aborted is the length of the list of aborted transactions: -1 for null, or 0. The list never has elements,
	// because the server filters out aborted batches itself.
	errorCode, start, end, aborted := code(p.Err), int64(p.Start), int64(p.End), -1
	if errorCode == kerr.RequestTimedOut.Code {
		errorCode = kerr.KafkaStorageError.Code // Java's consumer would throw an exception
	}
	if errorCode == kerr.KafkaStorageError.Code && e.version <= 5 {
		errorCode = kerr.NotLeaderForPartition.Code // old clients do not retry KAFKA_STORAGE_ERROR
	}
	var gap []byte
	replica := e.replica
	if p.Err != nil || p.Diverged {
		replica = -1
	}
	switch {
	case errors.Is(p.Err, errcode.UnknownTopic), errors.Is(p.Err, errcode.UnknownTopicID),
		errors.Is(p.Err, errcode.TopicForbidden):
		start, end, aborted = -1, -1, 0
	case p.Err != nil:
		start, end = -1, -1
	case p.OnlyGap():
		// All records in the fetched range were removed or aborted. A synthetic batch moves the consumer past them.
		gap = e.gapBatches(p)
	}
	if e.readCommitted && p.Err == nil {
		aborted = 0
	}
	e.b = kbin.AppendInt16(kbin.AppendInt32(e.b, p.Ref.Index()), errorCode)
	e.b = kbin.AppendInt64(e.b, end)                       // high watermark
	e.b = kbin.AppendInt64(e.b, min(end, int64(p.Stable))) // last stable offset
	if e.version >= 5 {
		e.b = kbin.AppendInt64(e.b, start)
	}
	e.count(aborted) // transactions
	if e.version >= 11 {
		e.b = kbin.AppendInt32(e.b, replica)
	}
	e.count(p.Bytes + len(gap))
	e.b = append(e.b, gap...)
}

// divergingEpoch encodes a partition's tagged field DivergingEpoch, or returns nil if the field should be omitted.
// The final 0, here and in the other tagged fields, is an empty list of nested tags.
func (e *fetchEncoder) divergingEpoch(p *broker.Fetched) []byte {
	if !p.Diverged || p.Err != nil {
		return nil
	}
	return append(kbin.AppendInt64(kbin.AppendInt32(nil, p.LastEpoch), int64(p.EpochEnd)), 0)
}

// currentLeader encodes a partition's tagged field CurrentLeader (KIP-951), or returns nil if it should be omitted.
func (e *fetchEncoder) currentLeader(p *broker.Fetched) []byte {
	if e.cluster == nil || !wrongLeader(*p) {
		return nil
	}
	return append(kbin.AppendInt32(kbin.AppendInt32(nil, e.cluster.leader), e.epoch), 0)
}

// leaderEndpoint encodes the tagged field NodeEndpoints with the leader's address (KIP-951), or returns nil if it
// should be omitted.
func (e *fetchEncoder) leaderEndpoint() []byte {
	if e.cluster == nil || e.cluster.leader < 0 {
		return nil
	}
	n := e.cluster.find(e.cluster.leader)
	// An array with one element: node id, host, port, rack, and 0 tagged fields.
	b := kbin.AppendCompactString(kbin.AppendInt32(kbin.AppendCompactArrayLen(nil, 1), n.NodeID), n.Host)
	return append(kbin.AppendCompactNullableString(kbin.AppendInt32(b, n.Port), n.Rack), 0)
}
