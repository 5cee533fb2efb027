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

// Fetch returns batches of several partitions, and waits for them. Right: read on each topic.
//
//   - Any node answers, with committed records. Each client counts as a consumer, whatever its replica id.
//   - The leader sends a consumer to a follower in sync in the consumer's rack, unless it is in that rack itself (KIP-392).
//   - fetchsession.go has the sessions.
//   - With read_committed, the answer has no aborted batches, and so lists no aborted transactions.
//   - If a partition's last records are aborted or removed, a transaction marker moves the client past them: see gap.go.
func init() {
	topic, topicID := text.until(12), fixed(16).since(13)
	register(requestType{
		key: kmsg.Fetch, min: 4, max: 18, answer: fetch, streaming: true,
		layout: []field{
			fixed(4).until(14), fixed(13), fixed(8).since(7),
			structs(topic, topicID, structs(fixed(16), fixed(8).since(5), fixed(4).since(9), fixed(4).since(12))),
			structs(topic, topicID, values(fixed(4))).since(7), text.since(11),
		},
	})
}

const (
	// maxFetchBytes bounds the records of an answer, as the default of Kafka's fetch.max.bytes does.
	maxFetchBytes = 55 << 20
	// holdPrepared is how long a connection keeps the batches for its next fetch. A slower client gains little from them.
	holdPrepared = 500 * time.Millisecond
)

// longPoll is a fetch request that waits for records. It has only what the answer needs.
type longPoll struct {
	*broker.Fetch
	version       int16
	readCommitted bool
	inSession     bool  // it fetches the partitions of the connection's session
	hidesMarkers  bool  // the client keeps transaction markers from its application
	replica       int32 // the node from which the client should read instead; -1: none
}

func fetch(s *session, request kmsg.Request) error {
	r := request.(*kmsg.FetchRequest)
	partitions, inSession, err := s.updateSession(r)
	if err != nil {
		s.dropPrepared()
		s.respond(&kmsg.FetchResponse{Version: r.Version, ErrorCode: code(err)})
		return nil
	}
	replica := s.readReplica(r.Rack)
	s.inRack = r.Rack != ""
	if replica >= 0 { // the answer needs only the errors and the bounds
		r.MaxBytes, r.MaxWaitMillis = 1, 0
	}
	f := s.caller.NewFetch(len(partitions), broker.FetchOptions{
		MaxBytes: int(min(r.MaxBytes, maxFetchBytes)), MinBytes: int(r.MinBytes), Wait: time.Duration(r.MaxWaitMillis) * time.Millisecond,
		AllPartitions: true, CheckEpochs: true, Uncommitted: r.IsolationLevel == 0, TrimTail: true,
		// A client that ignores where a batch ends advances by one offset for each marker before its position, and must not spin.
		WaitAtGap: !hidesMarkers(r),
	})
	for i := range partitions {
		f.Partitions = append(f.Partitions, partitions[i].FetchPartition)
	}
	f.Use(s.prepared)
	s.prepared, s.longPoll = nil, longPoll{f, r.Version, r.IsolationLevel != 0, inSession, hidesMarkers(r), replica}
	if err := f.Read(); err != nil {
		return err
	}
	if f.Waits() {
		s.streaming = false
		return nil
	}
	return s.finishLongPoll()
}

// readReplica returns the node to which the leader sends a consumer in a rack, or -1.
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

func fetchPartition(version int16, t *kmsg.FetchRequestTopic, p *kmsg.FetchRequestTopicPartition) broker.FetchPartition {
	return broker.FetchPartition{
		Ref:    partitionRef(version >= fetchByID, t.Topic, t.TopicID, p.Partition),
		Offset: uint64(p.FetchOffset), MaxBytes: int(max(p.PartitionMaxBytes, 1)),
		Epoch: max(p.CurrentLeaderEpoch, broker.NoEpoch), LastEpoch: max(p.LastFetchedEpoch, broker.NoEpoch),
	}
}

// fetchByID is the first version that has the ids of topics instead of their names.
const fetchByID = 13

// finishLongPoll answers s.longPoll when there are enough records, or its time is up.
func (s *session) finishLongPoll() error {
	e := fetchEncoder{longPoll: s.longPoll, caller: &s.caller}
	s.longPoll, s.streaming = longPoll{}, true
	defer e.Release()
	noLeader := e.Finish()
	if noLeader != nil && !errors.Is(noLeader, errcode.NotLeader) {
		return noLeader
	}
	answer := e.Answer
	e.epoch = s.caller.Epoch()
	for i := range answer {
		p := &answer[i]
		p.Err = cmp.Or(noLeader, p.Err)
		if e.replica >= 0 {
			p.Batches, p.Bytes, p.Next = nil, 0, p.Offset
		}
	}
	if e.version >= 16 && slices.ContainsFunc(answer, wrongLeader) {
		e.cluster = new(s.brokers())
	}
	if e.inSession {
		if e.replica < 0 {
			s.prepared = e.Following()
		}
		answer, e.session = s.fetchSession.news(&s.caller, answer, e.replica >= 0), s.fetchSession.id
	}
	ends := e.encode(s.correlation, answer)
	s.TakeBuffer()
	from := 0
	for i, end := range ends {
		s.Out, from = append(s.Out, e.b[from:end]...), end
		for _, b := range answer[i].Batches {
			if err := s.SendBatch(b.Offset, broker.BatchEpoch(&b), b.Checksum, b.Body); err != nil {
				return err
			}
		}
	}
	s.Out = append(s.Out, e.b[from:]...)
	return s.Flush()
}

// prepareFetch reads s.prepared, and keeps it until the next request begins, or for holdPrepared. It reads nothing if the client
// has missed that time before, so that the batches of a slow client are not read twice.
func (s *session) prepareFetch() error {
	if s.slowFetcher {
		s.dropPrepared()
	} else {
		s.prepared.Read()
	}
	if err := s.SetReadDeadline(time.Now().Add(holdPrepared)); err != nil {
		return err
	}
	err := s.awaitRequest()
	s.slowFetcher = errors.Is(err, os.ErrDeadlineExceeded)
	if s.slowFetcher {
		s.dropPrepared() // if the server stops, the next read fails, too
	} else if err != nil {
		return err
	}
	return s.SetReadDeadline(time.Time{})
}

func (s *session) dropPrepared() {
	s.prepared.Release()
	s.prepared = nil
}

// wrongLeader reports whether the answer for a partition should name the leader (KIP-951).
func wrongLeader(p broker.Fetched) bool {
	return p.Err != nil && (errors.Is(p.Err, errcode.NotLeader) || errors.Is(p.Err, errcode.FencedEpoch))
}

// fetchEncoder encodes a fetch response around its batches, which go from the mapped files to the connection.
type fetchEncoder struct {
	longPoll
	caller  *broker.Caller
	session int32
	epoch   int32    // the current leader epoch
	cluster *brokers // nil: the response does not name the leader
	b       []byte
}

// encode encodes the response, and returns the position of the batches of each partition.
func (e *fetchEncoder) encode(correlation int32, answer []broker.Fetched) (ends []int) {
	ends = make([]int, 0, len(answer))
	topics, length := 0, 0
	for rest := answer; len(rest) > 0; rest = rest[sameTopic(rest):] {
		topics++
	}
	e.b = kbin.AppendInt32(make([]byte, 4, 256), correlation) // after room for the length
	e.tags()
	e.b = kbin.AppendInt32(e.b, 0) // throttle time
	if e.version >= 7 {
		e.b = kbin.AppendInt32(kbin.AppendInt16(e.b, 0), e.session)
	}
	e.count(topics)
	for len(answer) > 0 {
		n := sameTopic(answer)
		e.topic(&answer[0].Ref)
		e.count(n)
		for i := range answer[:n] {
			e.partition(&answer[i])
			ends, length = append(ends, len(e.b)), length+answer[i].Bytes
			e.tags(e.divergingEpoch(&answer[i]), e.currentLeader(&answer[i]))
		}
		e.tags()
		answer = answer[n:]
	}
	e.tags(e.leaderEndpoint())
	binary.BigEndian.PutUint32(e.b, uint32(len(e.b)-4+length))
	return ends
}

// sameTopic returns the number of partitions at the beginning of answer that belong to one topic.
func sameTopic(answer []broker.Fetched) (n int) {
	for first := &answer[0].Ref; n < len(answer) && answer[n].Ref.Topic() == first.Topic() && answer[n].Ref.ID() == first.ID(); {
		n++
	}
	return n
}

func (e *fetchEncoder) flexible() bool { return e.version >= 12 }

// tags appends the tags 0, 1, ... with these values. It leaves out a tag whose value is nil.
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

// partition appends a partition up to its batches.
func (e *fetchEncoder) partition(p *broker.Fetched) {
	errorCode, start, end, aborted := code(p.Err), int64(p.Start), int64(p.End), -1
	if errorCode == kerr.RequestTimedOut.Code {
		errorCode = kerr.KafkaStorageError.Code // Java's consumer would throw an exception
	}
	if errorCode == kerr.KafkaStorageError.Code && e.version <= 5 {
		errorCode = kerr.NotLeaderForPartition.Code // these clients would not retry the other one
	}
	var gap []byte
	replica := e.replica
	if p.Err != nil || p.Diverged {
		replica = -1
	}
	switch {
	case errors.Is(p.Err, errcode.UnknownTopic), errors.Is(p.Err, errcode.UnknownTopicID), errors.Is(p.Err, errcode.TopicForbidden):
		start, end, aborted = -1, -1, 0
	case p.Err != nil:
		start, end = -1, -1
	case p.OnlyGap():
		gap = e.gapBatches(p)
	}
	if e.readCommitted && p.Err == nil {
		aborted = 0
	}
	e.b = kbin.AppendInt16(kbin.AppendInt32(e.b, p.Ref.Index()), errorCode)
	e.b = kbin.AppendInt64(kbin.AppendInt64(e.b, end), min(end, int64(p.Stable))) // high watermark and last stable offset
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

// The next three methods return the value of a tag, or nil to leave it out. The final 0 is the empty list of nested tags.

func (e *fetchEncoder) divergingEpoch(p *broker.Fetched) []byte {
	if !p.Diverged || p.Err != nil {
		return nil
	}
	return append(kbin.AppendInt64(kbin.AppendInt32(nil, p.LastEpoch), int64(p.EpochEnd)), 0)
}

func (e *fetchEncoder) currentLeader(p *broker.Fetched) []byte {
	if e.cluster == nil || !wrongLeader(*p) {
		return nil
	}
	return append(kbin.AppendInt32(kbin.AppendInt32(nil, e.cluster.leader), e.epoch), 0)
}

func (e *fetchEncoder) leaderEndpoint() []byte {
	if e.cluster == nil || e.cluster.leader < 0 {
		return nil
	}
	n := e.cluster.find(e.cluster.leader)
	b := kbin.AppendCompactString(kbin.AppendInt32(kbin.AppendCompactArrayLen(nil, 1), n.NodeID), n.Host)
	return append(kbin.AppendCompactNullableString(kbin.AppendInt32(b, n.Port), n.Rack), 0)
}
