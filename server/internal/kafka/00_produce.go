package kafka

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

// Produce appends one batch to each of several partitions. Required permission: write on each topic, and on the
// transactional id.
//
//   - The response is sent once the batches are durable on a quorum, whatever acks the client asked for.
//   - With acks=0 there is no response, so an error closes the connection, as in Kafka.
//   - From version 12 on, a transactional batch needs no AddPartitionsToTxn.
//   - Versions 0 to 2 are advertised but refused: librdkafka before 2.11.1 compresses only if they are advertised.
func init() {
	register(requestType{
		key: kmsg.Produce, min: 0, max: 13, handle: produce, pipelined: true, streaming: true,
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{
			text.since(3),
			fixed(6),
			structs(text.until(12), fixed(16).since(13), structs(fixed(4), records)),
		},
	})
}

// produceRequest is a Produce request in flight. It holds what is needed to encode the response once the append has
// completed, while the connection continues to read further requests.
type produceRequest struct {
	// slot holds the response's position in the connection's queue, so that responses are sent in request order.
	slot        conn.Slot
	append      broker.Append
	conn        *conn.Conn
	correlation int32
	version     int16
	noResponse  bool // acks=0: the client expects no response
	// brokers is set if this node was not the leader when the request arrived, and the response version can redirect
	// the client to the leader (KIP-951).
	brokers *brokers
}

// produce starts the append for a Produce request and returns without waiting for it. The response is written later, in
// request order, by [produceRequest.AppendTo].
func produce(s *session, request kmsg.Request) error {
	r := request.(*kmsg.ProduceRequest)
	p := &produceRequest{conn: s.Conn, correlation: s.correlation, version: r.Version, noResponse: r.Acks == 0}
	// On a follower, remember who the leader is, so that the response can redirect the client (KIP-951).
	if r.Version >= 10 && !s.caller.Leads() {
		p.brokers = new(s.brokers())
	}
	a := &p.append
	// Behave like Kafka: each partition succeeds or fails on its own, and sloppy batch headers are corrected.
	a.Independent, a.Lenient = true, true
	a.Done = p.slot.Complete
	count := 0
	for i := range r.Topics {
		a.ResponseBytes += broker.AppendOverhead + len(r.Topics[i].Topic)
		count += len(r.Topics[i].Partitions)
	}
	a.Batches = make([]broker.Batch, 0, count)
	transactional := false
	var refused error // for all partitions
	if r.Version < 3 {
		refused = fmt.Errorf("%w: this version has no record batches", kerr.UnsupportedForMessageFormat)
	}
	for i := range r.Topics {
		t := &r.Topics[i]
		for _, in := range t.Partitions {
			b := broker.Batch{To: partitionRef(r.Version >= 13, t.Topic, t.TopicID, in.Partition)}
			b.Body, b.Checksum, b.Malformed = producedBatch(r, in.Records)
			transactional = transactional || batch.Transactional(b.Body)
			a.Batches = append(a.Batches, b)
		}
	}
	if transactional && r.TransactionID == nil {
		refused = errcode.New(errcode.TransactionalIDForbidden,
			"a batch is transactional, but the request has no transactional id")
	}
	for i := range a.Batches {
		a.Batches[i].Err = refused
	}
	// Queue the response, with the memory that the request holds until then. Last (no further request has arrived) and
	// Alone (no other append is in flight) tell the broker whether to wait for more batches to write together.
	a.Last = len(s.unread) == 0
	a.Alone = s.Defer(&p.slot, p, len(s.frame)+count*broker.AppendOverhead+a.ResponseBytes)
	// Enlarge the read buffer, because more Produce requests are likely to follow.
	s.expectProduce()
	if transactional {
		s.options.Coordinator.Append(&s.caller, txn.Request{ID: orEmpty(r.TransactionID), V2: r.Version >= 12}, a)
	} else {
		s.caller.Append(a)
	}
	return s.WriteError()
}

// producedBatch parses one partition's records field of a Produce request, which must hold exactly one batch. The
// checks run in the same order as Kafka's, so that a batch with several defects gets the same error code.
func producedBatch(r *kmsg.ProduceRequest, records []byte) (body []byte, checksum uint32, err error) {
	f, rest, err := batch.ParseFrame(records)
	switch {
	case err != nil && corruptFrame(records):
		err = errcode.New(errcode.Checksum, "%w", err)
	// The batch begins with its base offset, whose sign bit is set.
	case err != nil && len(records) > batch.FrameSize && int8(records[0]) < 0:
		err = errFirstOffset
	case err != nil:
		err = errcode.New(errcode.InvalidRecord, "%w", err)
	case r.Version < 7 && batch.CodecOf(f.Body) == batch.CodecZstd:
		err = errcode.New(errcode.InvalidRecord, "%w: zstd needs version 7 of this request",
			kerr.UnsupportedCompressionType)
	case len(rest) > 0:
		err = errcode.New(errcode.InvalidRecord,
			"%d bytes after the first batch: a request can have one for each partition", len(rest))
	case r.Acks < -1 || r.Acks > 1:
		err = errcode.New(errcode.InvalidRequest, "%w: acks is %d", kerr.InvalidRequiredAcks, r.Acks)
	case f.Offset != 0:
		err = errFirstOffset
	}
	return f.Body, f.Checksum, err
}

var errFirstOffset = errcode.New(errcode.InvalidRecord, "the first offset of a produced batch must be 0")

// corruptFrame reports whether the header of the record batch in b has an impossible length or magic byte. For such a
// batch, Kafka returns CORRUPT_MESSAGE instead of INVALID_RECORD.
func corruptFrame(b []byte) bool {
	// The byte positions of the header's length and magic fields, and the smallest length that Kafka accepts.
	const lengthAt, lengthEnd, magicAt, shortest = 8, 12, 16, 14
	if len(b) < lengthEnd {
		return false
	}
	return int32(binary.BigEndian.Uint32(b[lengthAt:])) < shortest || len(b) > magicAt && b[magicAt] > 2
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
	resp, positions := &kmsg.ProduceResponse{Version: p.version}, map[topicKey]int{}
	for i := range p.append.Batches {
		b := &p.append.Batches[i]
		key := topicKey{b.To.Topic(), b.To.ID()}
		at, seen := positions[key]
		if !seen {
			at, positions[key] = len(resp.Topics), len(resp.Topics)
			resp.Topics = append(resp.Topics, kmsg.ProduceResponseTopic{Topic: key.name, TopicID: key.id})
		}
		to := producedPartition(b, p.version)
		// Tell the client where the leader is (KIP-951).
		if to.ErrorCode == kerr.NotLeaderForPartition.Code && p.brokers != nil && p.brokers.leader >= 0 {
			to.CurrentLeader.LeaderID, to.CurrentLeader.LeaderEpoch = p.brokers.leader, p.brokers.epoch
			n := p.brokers.find(p.brokers.leader)
			resp.Brokers = []kmsg.ProduceResponseBroker{{NodeID: n.NodeID, Host: n.Host, Port: n.Port, Rack: n.Rack}}
		}
		resp.Topics[at].Partitions = append(resp.Topics[at].Partitions, to)
	}
	return appendResponse(out, p.correlation, resp)
}

// hangUpIfRefused closes the connection if any batch failed, which is how a producer with acks=0 learns of an error.
func (p *produceRequest) hangUpIfRefused() {
	for i := range p.append.Batches {
		if err := p.append.Batches[i].Err; err != nil {
			p.conn.Warn("closed the connection of a Kafka client", "err",
				fmt.Errorf("produce request with acks=0: %w", err))
			p.conn.HangUp()
			return
		}
	}
}

// producedPartition converts the result of appending b to a partition of a Produce response.
func producedPartition(b *broker.Batch, version int16) kmsg.ProduceResponseTopicPartition {
	to := kmsg.NewProduceResponseTopicPartition()
	to.Partition, to.BaseOffset = b.To.Index(), -1
	if b.Err == nil {
		to.BaseOffset, to.LogStartOffset = int64(b.First), int64(b.Start)
		// The response has a timestamp only if the broker assigned it, or if the batch is a retry of a stored one.
		if b.LogAppendTime || b.Duplicate {
			to.LogAppendTime = b.MaxTimestamp
		}
		return to
	}
	_, to.ErrorMessage = codeAndReason(b.Err)
	to.ErrorCode = abortableCode(b.Err, version >= 11)
	switch errcode.Of(b.Err).Kind {
	case errcode.InvalidRecord, errcode.NoKey, errcode.InvalidTimestamp, errcode.UnknownProducer,
		errcode.ProducerFenced, errcode.SequenceGap:
		// Kafka detects these errors in the partition's log, and so reports the log start offset with them.
		if b.Malformed == nil || b.Malformed == error(errFirstOffset) {
			to.LogStartOffset = int64(b.Start)
		}
	}
	if refused, ok := errors.AsType[*batch.RecordsError](b.Err); ok {
		for _, r := range refused.Records {
			to.ErrorRecords = append(to.ErrorRecords, kmsg.ProduceResponseTopicPartitionErrorRecord{
				RelativeOffset: r.Index, ErrorMessage: new(refused.Reason(r).Error()),
			})
		}
	}
	return to
}
