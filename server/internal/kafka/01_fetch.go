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

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// Fetch returns batches of several partitions, waiting for them if necessary. Required permission: read on each topic.
//
//   - Any node serves it, with committed records only. Every client is treated as a consumer, whatever its replica id.
//   - The leader redirects a consumer to an in-sync follower in the consumer's rack, unless the leader is in that rack
//     itself (KIP-392). It also spreads a consumer that is replaying history over the followers, which send it back
//     when it has caught up. See redirect.go.
//   - Incremental fetch sessions are implemented in fetchsession.go.
//   - With read_committed, the response has no aborted batches, and so lists no aborted transactions.
//   - If a partition's last records are aborted or removed, the response has a made-up transaction marker in their
//     place, so that the client's position still reaches the end. See gap.go.
func init() {
	topic := text.until(12)
	topicID := fixed(16).since(13)
	partitions := structs(fixed(16), fixed(8).since(5), fixed(4).since(9), fixed(4).since(12))
	register(requestType{
		key: kmsg.Fetch, minVersion: 4, maxVersion: 18,
		handle: fetch, nextRequestSoon: true,
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{
			fixed(4).until(14), // replica id
			fixed(13),          // max wait, min bytes, max bytes, isolation level
			fixed(8).since(7),  // session id and epoch
			structs(topic, topicID, partitions),
			structs(topic, topicID, values(fixed(4))).since(7), // forgotten topics
			text.since(11), // rack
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
	inSession     bool // it fetches the partitions of the connection's session
	hidesMarkers  bool // the client keeps transaction markers from its application
}

// pending reports whether a Fetch request is waiting for records.
func (p *longPoll) pending() bool { return p.Fetch != nil }

// fetch handles a Fetch request. If it has to wait for records, it leaves the request in s.longPoll for [session.run]
// to finish.
func fetch(s *session, request kmsg.Request) error {
	r := request.(*kmsg.FetchRequest)
	partitions, inSession, err := s.updateFetchSession(r)
	if err != nil {
		s.dropPrefetched()
		s.respond(&kmsg.FetchResponse{Version: r.Version, ErrorCode: errorCode(err)})
		return nil
	}
	f := s.caller.NewFetch(len(partitions), broker.FetchOptions{
		MaxBytes:      int(min(r.MaxBytes, maxFetchBytes)),
		MinBytes:      int(r.MinBytes),
		Wait:          time.Duration(r.MaxWaitMillis) * time.Millisecond,
		AllPartitions: true,
		CheckEpochs:   true,
		Uncommitted:   r.IsolationLevel == 0,
		TrimTail:      true,
		VerifyLater:   true,
		// A fetch that finds only removed or aborted records gets a transaction marker, which moves the client past
		// them. Some older clients advance by only one offset per marker, so delay the response, or they would spin.
		WaitAtGap:  !hidesMarkers(r),
		Redirector: s.redirectorFor(r),
	})
	for i := range partitions {
		f.Partitions = append(f.Partitions, partitions[i].FetchPartition)
	}
	// Hand over any batches that were read ahead after the previous Fetch.
	f.Use(s.prefetched)
	s.prefetched = nil
	s.longPoll = longPoll{
		Fetch:         f,
		version:       r.Version,
		readCommitted: r.IsolationLevel != 0,
		inSession:     inSession,
		hidesMarkers:  hidesMarkers(r),
	}
	if err := f.Read(); err != nil {
		return err
	}
	if f.Waits() {
		// A long wait follows, so let run move to a new goroutine with a small stack.
		s.nextRequestSoon = false
		return nil
	}
	return s.finishLongPoll()
}

// fetchPartition converts a partition of a Fetch request to the form that package broker uses.
func fetchPartition(
	version int16, t *kmsg.FetchRequestTopic, p *kmsg.FetchRequestTopicPartition,
) broker.FetchPartition {
	return broker.FetchPartition{
		Ref:    partitionRef(version >= fetchByIDVersion, t.Topic, t.TopicID, p.Partition),
		Offset: uint64(p.FetchOffset), MaxBytes: int(max(p.PartitionMaxBytes, 1)),
		Epoch: max(p.CurrentLeaderEpoch, broker.NoEpoch), LastEpoch: max(p.LastFetchedEpoch, broker.NoEpoch),
	}
}

// fetchByIDVersion is the first version of Fetch that identifies topics by id instead of by name.
const fetchByIDVersion = 13

// finishLongPoll blocks until the pending Fetch has enough records or its maximum wait has passed, and then sends the
// response.
func (s *session) finishLongPoll() error {
	encoder := fetchEncoder{longPoll: s.longPoll, caller: &s.caller}
	s.longPoll = longPoll{}
	s.nextRequestSoon = true
	defer encoder.Release()
	// A "not leader" error is reported for each partition. Any other error closes the connection.
	fetchErr := encoder.Finish()
	if fetchErr != nil && !errors.Is(fetchErr, errcode.NotLeader) {
		return fetchErr
	}
	fetched := encoder.Response
	encoder.epoch = s.caller.Epoch()
	encoder.throttle = s.caller.Rates().Throttle(api.ConsumerByteRate)
	for i := range fetched {
		fetched[i].Err = cmp.Or(fetchErr, fetched[i].Err)
	}
	s.closing = encoder.IsStranded()
	// From version 16 on, the response can name the current leader (KIP-951).
	if encoder.version >= 16 && slices.ContainsFunc(fetched, wrongLeader) {
		encoder.cluster = new(s.clusterView())
	}
	if encoder.inSession {
		// Predict the client's next Fetch, so that its batches can be read ahead.
		s.prefetched = encoder.PredictNext()
		fetched = s.fetchSession.incrementalResponse(&s.caller, fetched)
		encoder.sessionID = s.fetchSession.id
	}
	return encoder.send(s, fetched)
}

// send writes the Fetch response to the connection. The record batches are not copied into the encoded response, but
// are sent between its parts.
func (e *fetchEncoder) send(s *session, fetched []broker.Fetched) error {
	batchPositions := e.encode(s.correlationID, fetched)
	s.TakeBuffer()
	from := 0
	for i, position := range batchPositions {
		s.Out = append(s.Out, e.buf[from:position]...)
		from = position
		if err := sendBatches(s, &fetched[i]); err != nil {
			return err
		}
	}
	s.Out = append(s.Out, e.buf[from:]...)
	return s.Flush()
}

// sendBatches sends a partition's batches, up to the first damaged one. The client's next Fetch then begins with that
// batch, and gets either its repaired bytes or an error.
func sendBatches(s *session, p *broker.Fetched) error {
	unsent := p.Bytes
	for i := range p.Batches {
		b := &p.Batches[i]
		// Verifying the batch now brings it into the processor's cache, from which it is then copied.
		if !broker.VerifyBatch(&s.caller, p, b) {
			return sendPartialBatch(s, b, unsent)
		}
		if err := s.SendBatch(b.Offset, broker.BatchEpoch(b), b.Checksum, b.Body); err != nil {
			return err
		}
		unsent -= batch.FrameSize + len(b.Body)
	}
	return nil
}

// sendPartialBatch fills the n bytes that a response has announced for the damaged batch b and those after it. It sends
// the beginning of a longer batch, which clients discard, because Kafka also cuts batches off at its size limits. Some
// clients do decode the records of such a batch, so its first record is cut off too.
func sendPartialBatch(s *session, b *batch.Framed, n int) error {
	record := kbin.AppendVarint(nil, int32(2*n)) // the length of the record
	record = append(record, 0, 0, 0, 0)          // its attributes, two deltas, and an empty key
	record = kbin.AppendVarint(record, int32(n)) // the length of its value
	partial := kmsg.RecordBatch{
		FirstOffset: int64(b.Offset), Length: int32(batch.HeaderSize + 3*n), PartitionLeaderEpoch: broker.BatchEpoch(b),
		Magic: 2, ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1, NumRecords: 1, Records: record,
	}
	head := partial.AppendTo(nil)
	head = head[:min(len(head), n)]
	s.Out = append(s.Out, head...)
	return conn.SendZeros(s.Conn, int64(n-len(head)))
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
		s.dropPrefetched() // a shutdown also ends the wait like this, and makes the next read fail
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
	caller    *broker.Caller
	sessionID int32         // the id of the fetch session, or 0
	epoch     int32         // the current leader epoch
	throttle  time.Duration // how long the client should pause, because of its byte rate
	cluster   *clusterView  // nil: the response does not name the leader
	buf       []byte        // the encoded response, without batches
}

// encode encodes a Fetch response without its record batches. For each partition, it returns the position in e.buf at
// which the caller must insert the partition's batches.
func (e *fetchEncoder) encode(correlation int32, fetched []broker.Fetched) (batchPositions []int) {
	batchPositions = make([]int, 0, len(fetched))
	topicCount, batchBytes := 0, 0
	for rest := fetched; len(rest) > 0; rest = rest[sameTopicCount(rest):] {
		topicCount++
	}
	e.buf = kbin.AppendInt32(make([]byte, 4, 256), correlation) // the first 4 bytes are for the length
	e.appendTaggedFields()
	e.buf = kbin.AppendInt32(e.buf, int32(e.throttle.Milliseconds()))
	if e.version >= 7 {
		e.buf = kbin.AppendInt16(e.buf, 0) // error code
		e.buf = kbin.AppendInt32(e.buf, e.sessionID)
	}
	e.appendLength(topicCount)
	for len(fetched) > 0 {
		n := sameTopicCount(fetched)
		e.appendTopic(&fetched[0].Ref)
		e.appendLength(n)
		for i := range fetched[:n] {
			e.appendPartition(&fetched[i])
			batchPositions = append(batchPositions, len(e.buf))
			batchBytes += fetched[i].Bytes
			e.appendTaggedFields(e.divergingEpoch(&fetched[i]), e.currentLeader(&fetched[i]))
		}
		e.appendTaggedFields()
		fetched = fetched[n:]
	}
	e.appendTaggedFields(e.leaderEndpoint())
	binary.BigEndian.PutUint32(e.buf, uint32(len(e.buf)-4+batchBytes))
	return batchPositions
}

// sameTopicCount returns how many leading elements of fetched belong to the same topic as the first one.
func sameTopicCount(fetched []broker.Fetched) (n int) {
	first := &fetched[0].Ref
	for n < len(fetched) && fetched[n].Ref.Topic() == first.Topic() && fetched[n].Ref.ID() == first.ID() {
		n++
	}
	return n
}

// flexible reports whether the response uses compact lengths and tagged fields (KIP-482).
func (e *fetchEncoder) flexible() bool { return e.version >= 12 }

// appendTaggedFields appends a tagged-fields section in which values[i] is the value of tag i. Nil values are omitted.
func (e *fetchEncoder) appendTaggedFields(values ...[]byte) {
	if !e.flexible() {
		return
	}
	countAt := len(e.buf)
	e.buf = append(e.buf, 0) // the number of fields
	for tag, value := range values {
		if value != nil {
			e.buf[countAt]++
			e.buf = append(e.buf, byte(tag))
			e.buf = kbin.AppendUvarint(e.buf, uint32(len(value)))
			e.buf = append(e.buf, value...)
		}
	}
}

// appendLength appends the length of an array, or -1 for null.
func (e *fetchEncoder) appendLength(n int) {
	if e.flexible() {
		e.buf = kbin.AppendCompactArrayLen(e.buf, n)
	} else {
		e.buf = kbin.AppendArrayLen(e.buf, n)
	}
}

// appendTopic appends the topic's id or name, depending on the version.
func (e *fetchEncoder) appendTopic(ref *broker.PartitionRef) {
	switch {
	case e.version >= fetchByIDVersion:
		e.buf = kbin.AppendUuid(e.buf, ref.ID())
	case e.flexible():
		e.buf = kbin.AppendCompactString(e.buf, ref.Topic())
	default:
		e.buf = kbin.AppendString(e.buf, ref.Topic())
	}
}

// appendPartition appends the fields of a partition's response that precede its stored batches.
func (e *fetchEncoder) appendPartition(p *broker.Fetched) {
	logStart, highWatermark := int64(p.Start), int64(p.End)
	var gap []byte
	if p.Err != nil {
		logStart, highWatermark = -1, -1
	} else if p.OnlyGap() {
		// All records in the fetched range were removed or aborted. A synthetic batch moves the consumer past them.
		gap = e.gapBatches(p)
	}
	code, replica := e.partitionErrorCode(p.Err), int32(-1)
	if p.Replica != 0 {
		code, replica = 0, int32(p.Replica) // Java ignores the replica if there is an error
	}
	e.buf = kbin.AppendInt32(e.buf, p.Ref.Index())
	e.buf = kbin.AppendInt16(e.buf, code)
	e.buf = kbin.AppendInt64(e.buf, highWatermark)
	e.buf = kbin.AppendInt64(e.buf, min(highWatermark, int64(p.Stable))) // last stable offset
	if e.version >= 5 {
		e.buf = kbin.AppendInt64(e.buf, logStart)
	}
	e.appendAbortedTransactions(p.Err)
	if e.version >= 11 {
		e.buf = kbin.AppendInt32(e.buf, replica)
	}
	e.appendLength(p.Bytes + len(gap))
	e.buf = append(e.buf, gap...)
}

// partitionErrorCode returns the error code for a partition in a Fetch response. It replaces the codes after which
// consumers would not retry.
func (e *fetchEncoder) partitionErrorCode(err error) int16 {
	result := errorCode(err)
	if result == kerr.RequestTimedOut.Code {
		result = kerr.KafkaStorageError.Code // Java's consumer would throw an exception
	}
	if result == kerr.KafkaStorageError.Code && e.version <= 5 {
		result = kerr.NotLeaderForPartition.Code // old clients do not retry KAFKA_STORAGE_ERROR
	}
	return result
}

// appendAbortedTransactions appends a partition's list of aborted transactions. The server filters out aborted batches
// itself, so the list is always empty or null. The choice between the two follows Kafka.
func (e *fetchEncoder) appendAbortedTransactions(partitionErr error) {
	const empty, null = 0, -1
	topicInaccessible := errors.Is(partitionErr, errcode.UnknownTopic) ||
		errors.Is(partitionErr, errcode.UnknownTopicID) || errors.Is(partitionErr, errcode.TopicForbidden)
	if topicInaccessible || (e.readCommitted && partitionErr == nil) {
		e.appendLength(empty)
	} else {
		e.appendLength(null)
	}
}

// noTaggedFields is the byte that ends a struct without tagged fields in Kafka's flexible encoding (KIP-482).
const noTaggedFields = 0

// divergingEpoch encodes a partition's tagged field DivergingEpoch, or returns nil if the field should be omitted.
func (e *fetchEncoder) divergingEpoch(p *broker.Fetched) []byte {
	if !p.Diverged || p.Err != nil {
		return nil
	}
	b := kbin.AppendInt32(nil, p.LastEpoch)
	b = kbin.AppendInt64(b, int64(p.EpochEnd))
	return append(b, noTaggedFields)
}

// currentLeader encodes a partition's tagged field CurrentLeader (KIP-951), or returns nil if it should be omitted.
func (e *fetchEncoder) currentLeader(p *broker.Fetched) []byte {
	// A client would stay with the cluster's leader, instead of asking for the home of a direct partition.
	if e.cluster == nil || !wrongLeader(*p) || e.caller.IsDirect(p.Ref.Number()) {
		return nil
	}
	b := kbin.AppendInt32(nil, e.cluster.leader)
	b = kbin.AppendInt32(b, e.epoch)
	return append(b, noTaggedFields)
}

// leaderEndpoint encodes the tagged field NodeEndpoints with the leader's address (KIP-951), or returns nil if it
// should be omitted.
func (e *fetchEncoder) leaderEndpoint() []byte {
	if e.cluster == nil || e.cluster.leader < 0 {
		return nil
	}
	leader := e.cluster.find(e.cluster.leader)
	b := kbin.AppendCompactArrayLen(nil, 1)
	b = kbin.AppendInt32(b, leader.NodeID)
	b = kbin.AppendCompactString(b, leader.Host)
	b = kbin.AppendInt32(b, leader.Port)
	b = kbin.AppendCompactNullableString(b, leader.Rack)
	return append(b, noTaggedFields)
}
