package kafka

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/direct"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/storage/batch"
)

// Produce appends one batch to each of several partitions. Required permission: write on each topic, and on the
// transactional id.
//
//   - The response is sent once the batches are durable on a quorum, whatever acks the client asked for.
//   - With acks=0 there is no response, so an error closes the connection, as in Kafka.
//   - Any node accepts the batches of direct topics, and closes the connection after a failure that the client retries.
//   - From version 12 on, a transactional batch needs no AddPartitionsToTxn.
//   - Versions 0 to 2 are advertised but refused: librdkafka before 2.11.1 compresses only if they are advertised.
func init() {
	register(requestType{
		key: kmsg.Produce, minVersion: 0, maxVersion: 13,
		handle: produce, pipelined: true, nextRequestSoon: true,
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{
			text.since(3), // transactional id
			fixed(6),      // acks, timeout
			structs(text.until(12), fixed(16).since(13), structs(fixed(4), records)), // topics: name or id, partitions
		},
	})
}

// produceRequest is a Produce request in flight. It holds what is needed to encode the response once the append has
// completed, while the connection continues to read further requests.
type produceRequest struct {
	// slot holds the response's position in the connection's queue, so that responses are sent in request order.
	slot   conn.Slot
	append broker.Append
	// batches has all batches of the request. batches[:ordinary] belong to append, and the rest to direct topics.
	batches       []broker.Batch
	ordinary      int
	conn          *conn.Conn
	hasRefused    *atomic.Bool // the session's
	correlationID int32
	version       int16
	noResponse    bool          // acks=0: the client expects no response
	throttle      time.Duration // how long the client should pause, because of its byte rate
	// cluster is set if this node was not the leader when the request arrived, and the response version can redirect
	// the client to the leader (KIP-951).
	cluster *clusterView
}

// produce starts the append for a Produce request and returns without waiting for it. The response is written later, in
// request order, by [produceRequest.AppendTo].
func produce(s *session, request kmsg.Request) error {
	r := request.(*kmsg.ProduceRequest)
	inFlight := &produceRequest{
		conn: s.Conn, correlationID: s.correlationID, version: r.Version, noResponse: r.Acks == 0,
		hasRefused: &s.hasRefused,
	}
	// Wait for the byte rate now, because the response may be written before Append returns.
	if s.Identity.IsUser() {
		s.Meter.NoResponse = inFlight.noResponse
		if err := s.caller.PrepayAppend(len(s.frame)); err != nil {
			return err
		}
		inFlight.throttle = s.caller.Rates().Throttle(api.ProducerByteRate)
	}
	// On a follower, remember who the leader is, so that the response can redirect the client (KIP-951).
	if r.Version >= 10 && !s.caller.Leads() {
		inFlight.cluster = new(s.clusterView())
	}
	batches, transactional := parseBatches(r)
	if s.caller.MaySkip(batches) {
		if err := s.checkNothingRefused(); err != nil {
			return err
		}
	}
	var transaction *broker.Transaction
	if transactional {
		transaction = &broker.Transaction{ID: orEmpty(r.TransactionID), V2: r.Version >= 12} // V2 is KIP-890
	}
	inFlight.batches = batches
	inFlight.ordinary = len(batches) - s.options.Direct.MoveLast(&s.caller, batches)
	ordinary, toBucket := batches[:inFlight.ordinary], batches[inFlight.ordinary:]

	appendReq := &inFlight.append
	appendReq.Kind = broker.Produce
	appendReq.Batches = ordinary
	appendReq.Done = inFlight.slot.Complete
	for i := range r.Topics {
		appendReq.ResponseBytes += broker.AppendOverhead + len(r.Topics[i].Topic)
	}

	// Reserve the response's position in the connection's queue. Direct topics have their own budget.
	heldBytes := len(s.frame)
	if len(ordinary) > 0 || len(toBucket) == 0 {
		heldBytes += len(ordinary)*broker.AppendOverhead + appendReq.ResponseBytes
	}
	for i := range toBucket {
		heldBytes -= len(toBucket[i].Body)
	}
	onlyAppendInFlight := s.Defer(&inFlight.slot, inFlight, heldBytes)
	// These two hints tell the broker whether to wait for more batches to write together.
	appendReq.Alone = onlyAppendInFlight
	appendReq.Last = len(s.unread) == 0 // no further request has arrived

	s.growReadBuffer()
	var directErr error
	waitsForBucket := len(toBucket) > 0 || s.direct.IsWaiting()
	if waitsForBucket {
		appendReq.Done = afterSecondCall(inFlight.slot.Complete)
		directErr = s.appendDirect(transaction, &broker.Append{
			Kind: broker.Produce, Batches: toBucket, Done: appendReq.Done,
			ResponseBytes: len(ordinary)*direct.BatchMemory + appendReq.ResponseBytes,
		}, inFlight.slot.BeginPhase)
	}
	switch {
	case len(toBucket) > 0 && len(ordinary) == 0:
		appendReq.Done()
	case transactional:
		s.options.Coordinator.Append(&s.caller, *transaction, appendReq)
	default:
		s.caller.Append(appendReq)
	}
	if waitsForBucket {
		s.Meter.Timer.Allow(direct.BundlingTime)
		s.Meter.Timer.Begin(slow.Bucket)
	}
	conn.TimeDeferred(s.Conn)
	return cmp.Or(directErr, s.WriteError())
}

// checkNothingRefused waits for the connection's earlier batches, and returns an error if one of them must be retried.
// If a later batch were accepted, librdkafka would report both as delivered. After the error has closed the connection,
// the client begins again with its oldest batch.
func (s *session) checkNothingRefused() error {
	if err := s.AwaitResponses(); err != nil || !s.hasRefused.Load() {
		return err
	}
	return errors.New("a producer from before the promotion must send its refused batch again before later ones")
}

// appendDirect starts the append of a request's batches for direct topics.
func (s *session) appendDirect(t *broker.Transaction, a *broker.Append, uploaded direct.Uploaded) error {
	if s.direct == nil {
		s.direct = s.options.Direct.NewWriter(s.HangUp)
	}
	return s.direct.Append(&s.caller, s.clientID, t, a, uploaded)
}

// afterSecondCall returns a function that calls done when it is called for the second time, from any goroutine.
func afterSecondCall(done func()) func() {
	var calls atomic.Int32
	return func() {
		if calls.Add(1) == 2 {
			done()
		}
	}
}

// parseBatches returns the batch of each partition in a Produce request, and whether any of them is transactional. If
// the request as a whole is invalid, it sets Err in every batch.
func parseBatches(r *kmsg.ProduceRequest) (batches []broker.Batch, transactional bool) {
	count := 0
	for i := range r.Topics {
		count += len(r.Topics[i].Partitions)
	}
	batches = make([]broker.Batch, 0, count)
	byID := r.Version >= 13
	for i := range r.Topics {
		t := &r.Topics[i]
		for _, in := range t.Partitions {
			b := broker.Batch{To: partitionRef(byID, t.Topic, t.TopicID, in.Partition)}
			b.Body, b.Checksum, b.Malformed = parseProducedBatch(r, in.Records)
			transactional = transactional || batch.Transactional(b.Body)
			batches = append(batches, b)
		}
	}
	var requestErr error
	switch {
	case transactional && r.TransactionID == nil:
		requestErr = errcode.New(errcode.TransactionalIDForbidden,
			"a batch is transactional, but the request has no transactional id")
	case r.Version < 3:
		requestErr = fmt.Errorf("%w: this version has no record batches", kerr.UnsupportedForMessageFormat)
	}
	for i := range batches {
		batches[i].Err = requestErr
	}
	return batches, transactional
}

// parseProducedBatch parses one partition's records field of a Produce request, which must hold exactly one batch. The
// checks run in the same order as Kafka's, so that a batch with several defects gets the same error code.
func parseProducedBatch(r *kmsg.ProduceRequest, records []byte) (body []byte, checksum uint32, err error) {
	frame, rest, err := batch.ParseFrame(records)
	switch {
	case err != nil && corruptFrame(records):
		err = errcode.New(errcode.Checksum, "%w", err)
	// The batch begins with its base offset, whose sign bit is set.
	case err != nil && len(records) > batch.FrameSize && int8(records[0]) < 0:
		err = errFirstOffset
	case err != nil:
		err = errcode.New(errcode.InvalidRecord, "%w", err)
	case r.Version < 7 && batch.CodecOf(frame.Body) == batch.CodecZstd:
		err = errcode.New(errcode.InvalidRecord, "%w: zstd needs version 7 of this request",
			kerr.UnsupportedCompressionType)
	case len(rest) > 0:
		err = errcode.New(errcode.InvalidRecord,
			"%d bytes after the first batch: a request can have one for each partition", len(rest))
	case r.Acks < -1 || r.Acks > 1:
		err = errcode.New(errcode.InvalidRequest, "%w: acks is %d", kerr.InvalidRequiredAcks, r.Acks)
	case frame.Offset != 0:
		err = errFirstOffset
	}
	return frame.Body, frame.Checksum, err
}

var errFirstOffset = errcode.New(errcode.InvalidRecord, "the first offset of a produced batch must be 0")

// corruptFrame reports whether the header of the record batch in b has an impossible length or magic byte. For such a
// batch, Kafka returns CORRUPT_MESSAGE instead of INVALID_RECORD.
func corruptFrame(b []byte) bool {
	const (
		lengthAt, lengthEnd, magicAt = 8, 12, 16 // byte positions in the header
		minLength, maxMagic          = 14, 2     // what Kafka accepts
	)
	if len(b) < lengthEnd {
		return false
	}
	tooShort := int32(binary.BigEndian.Uint32(b[lengthAt:])) < minLength
	unknownMagic := len(b) > magicAt && b[magicAt] > maxMagic
	return tooShort || unknownMagic
}

// AppendTo appends the encoded Produce response to out. The connection calls it after the append has completed. As in
// Kafka, the response lists each topic once, even if the request repeated it.
func (p *produceRequest) AppendTo(out []byte) []byte {
	if p.noResponse {
		p.hangUpIfRefused()
		return out
	}
	type topicKey struct {
		name string
		id   broker.TopicID
	}
	resp := &kmsg.ProduceResponse{Version: p.version, ThrottleMillis: int32(p.throttle.Milliseconds())}
	positions := map[topicKey]int{}
	for i := range p.batches {
		b := &p.batches[i]
		key := topicKey{b.To.Topic(), b.To.ID()}
		at, seen := positions[key]
		if !seen {
			at = len(resp.Topics)
			positions[key] = at
			resp.Topics = append(resp.Topics, kmsg.ProduceResponseTopic{Topic: key.name, TopicID: key.id})
		}
		if b.IsRetried() {
			p.hasRefused.Store(true)
		}
		to := producedPartition(b, p.version)
		// Tell the client where the leader is (KIP-951), unless it must ask for the home of a direct partition.
		wrongNode := to.ErrorCode == kerr.NotLeaderForPartition.Code && i < p.ordinary
		if wrongNode && p.cluster != nil && p.cluster.leader >= 0 {
			to.CurrentLeader.LeaderID, to.CurrentLeader.LeaderEpoch = p.cluster.leader, p.cluster.epoch
			n := p.cluster.find(p.cluster.leader)
			resp.Brokers = []kmsg.ProduceResponseBroker{{NodeID: n.NodeID, Host: n.Host, Port: n.Port, Rack: n.Rack}}
		}
		resp.Topics[at].Partitions = append(resp.Topics[at].Partitions, to)
	}
	return appendResponse(out, p.correlationID, resp)
}

// hangUpIfRefused closes the connection if any batch failed, which is how a producer with acks=0 learns of an error.
func (p *produceRequest) hangUpIfRefused() {
	for i := range p.batches {
		if err := p.batches[i].Err; err != nil {
			p.conn.Warn("closed the connection of a Kafka client", "err",
				fmt.Errorf("produce request with acks=0: %w", err))
			p.conn.HangUp()
			return
		}
	}
}

// producedPartition converts the result of appending b to a partition of a Produce response.
func producedPartition(b *broker.Batch, version int16) kmsg.ProduceResponseTopicPartition {
	out := kmsg.NewProduceResponseTopicPartition()
	out.Partition = b.To.Index()
	out.BaseOffset = -1
	if b.Err == nil {
		out.BaseOffset, out.LogStartOffset = int64(b.First), int64(b.Start)
		// The response has a timestamp only if the broker assigned it, or if the batch is a retry of a stored one.
		if b.LogAppendTime || b.Duplicate {
			out.LogAppendTime = b.MaxTimestamp
		}
		return out
	}
	_, out.ErrorMessage = codeAndOptionalMessage(b.Err)
	knowsAbortable := version >= 11 // TRANSACTION_ABORTABLE (KIP-890)
	out.ErrorCode = abortableCode(b.Err, knowsAbortable)
	switch errcode.Of(b.Err).Kind {
	case errcode.InvalidRecord, errcode.NoKey, errcode.NoSchema, errcode.InvalidTimestamp, errcode.UnknownProducer,
		errcode.ProducerFenced, errcode.SequenceGap:
		// Kafka reports the log start offset with these errors, unless it rejects the batch while parsing the request.
		passesKafkaParser := b.Malformed == nil || b.Malformed == error(errFirstOffset)
		if passesKafkaParser {
			out.LogStartOffset = int64(b.Start)
		}
	case errcode.BucketUnavailable:
		// All producers retry this error. After KAFKA_STORAGE_ERROR, librdkafka 1.4 would drop the batch.
		out.ErrorCode = kerr.NotEnoughReplicas.Code
	}
	if refused, ok := errors.AsType[*batch.RecordsError](b.Err); ok {
		for _, r := range refused.Records {
			out.ErrorRecords = append(out.ErrorRecords, kmsg.ProduceResponseTopicPartitionErrorRecord{
				RelativeOffset: r.Index, ErrorMessage: new(refused.Reason(r).Error()),
			})
		}
	}
	return out
}
