package server

import (
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// maxProduced is the length of the batches, in bytes, from which on a produce request becomes several entries.
const maxProduced = 4 << 20

// producing is a part of a produce request that is being appended as one entry.
type producing struct {
	correlation int32
	answer      *kmsg.ProduceResponse
	batches     []*kmsg.ProduceResponseTopicPartition // in the order of the append
	last        bool                                  // the answer follows after this part
	silent      bool                                  // the client wants no answer
}

// producer collects the valid batches of a request.
type producer struct {
	*kafkaSession
	request *kmsg.ProduceRequest
	answer  *kmsg.ProduceResponse
	seen    map[uint32]bool
	parts   []*part
	refused error // the reason for the last refusal
	// answerBytes is the memory for the topics in the answer, and for its refusals.
	answerBytes int
}

// part is an append of several batches.
type part struct {
	size    int
	batches []core.Batch
	bodies  [][]byte
	answers []*kmsg.ProduceResponseTopicPartition
}

// produce appends the batches of a request. It refuses invalid ones. The answer to the others follows when they are durable
// on a quorum, whatever the client has asked for. A client that wants no answer learns of a refusal when the connection
// ends, as with Kafka.
func (k *kafkaSession) produce(correlation int32, r *kmsg.ProduceRequest) error {
	p := &producer{kafkaSession: k, request: r, answer: r.ResponseKind().(*kmsg.ProduceResponse), seen: map[uint32]bool{}}
	p.answer.Topics = make([]kmsg.ProduceResponseTopic, len(r.Topics))
	for i := range r.Topics {
		answers := make([]kmsg.ProduceResponseTopicPartition, len(r.Topics[i].Partitions))
		p.answer.Topics[i] = kmsg.ProduceResponseTopic{Topic: r.Topics[i].Topic, Partitions: answers}
		p.answerBytes += topicMemory + len(r.Topics[i].Topic)
		for j := range answers {
			p.add(r.Topics[i].Topic, &r.Topics[i].Partitions[j], &answers[j])
		}
	}
	k.freeBatch()
	silent := r.Acks == 0
	if n := len(p.parts); n > 0 {
		p.parts[n-1].size += p.answerBytes // the answer stays until the last part is complete
	}
	if len(p.parts) == 0 && !silent {
		k.awaitAnswers()
		k.respond(correlation, p.answer)
	}
	for i, a := range p.parts {
		pending, _ := k.addAppend(a.size)
		pending.produced = &producing{correlation: correlation, answer: p.answer, batches: a.answers, last: i == len(p.parts)-1, silent: silent}
		pending.append = core.NewAppend(a.batches, a.bodies...)
		pending.append.Independent, pending.append.Sender = true, k.sender()
		k.server.node.AppendAsync(&pending.append, pending.onBatch)
	}
	if silent && p.refused != nil {
		return &kafkaFault{fmt.Errorf("produce request without an answer: %w", p.refused)}
	}
	return k.writeError()
}

// add adds the batch for a partition, or refuses it.
func (p *producer) add(topic string, in *kmsg.ProduceRequestTopicPartition, out *kmsg.ProduceResponseTopicPartition) {
	*out = kmsg.NewProduceResponseTopicPartition() // with a leader of -1, which is not encoded
	out.Partition, out.BaseOffset = in.Partition, -1
	number, f, err := p.checkProduced(p.request, topic, in)
	if err == nil && p.seen[number] {
		err = fmt.Errorf("%w: the request has two batches for this partition", kerr.InvalidRequest)
	}
	if err != nil {
		p.refused, p.answerBytes = err, p.answerBytes+elementMemory
		out.ErrorCode, out.ErrorMessage = p.server.kafkaError(err)
		return
	}
	p.seen[number] = true
	if e, err := p.server.extent(number); err == nil {
		out.LogStartOffset = int64(e.Start)
	}
	if n := len(p.parts); n == 0 || p.parts[n-1].size+len(f.Body) > maxProduced {
		p.parts = append(p.parts, &part{})
	}
	a := p.parts[len(p.parts)-1]
	a.size += len(f.Body) + appendOverhead
	a.batches = append(a.batches, core.Batch{Partition: number, Checksum: f.Checksum})
	a.bodies, a.answers = append(a.bodies, f.Body), append(a.answers, out)
}

// checkProduced checks the batch for a partition, and returns the partition's number in the log.
func (k *kafkaSession) checkProduced(r *kmsg.ProduceRequest, topic string, in *kmsg.ProduceRequestTopicPartition) (number uint32, f batch.Framed, err error) {
	switch {
	case topic == offsetsTopic:
		return 0, f, errInternal
	case r.Version < 3:
		return 0, f, fmt.Errorf("%w: this version has no record batches", kerr.UnsupportedForMessageFormat)
	case r.TransactionID != nil:
		return 0, f, errTransactions
	case r.Acks < -1 || r.Acks > 1:
		return 0, f, kerr.InvalidRequiredAcks
	}
	if number, err = k.partition(wire.RightWrite, topic, in.Partition); err != nil {
		return 0, f, err
	}
	f, rest, err := batch.ParseFrame(in.Records)
	if err == nil && len(rest) > 0 {
		err = fmt.Errorf("%w: %d bytes after the first batch", batch.ErrMalformed, len(rest))
	}
	if err == nil && len(f.Body) > wire.MaxBatchBody {
		err = fmt.Errorf("%w: the batch has %d bytes: must have at most %d", kerr.MessageTooLarge, len(f.Body), wire.MaxBatchBody)
	}
	if err == nil {
		err = checkMessage(len(f.Body), k.server.maxMessage(number))
	}
	if err == nil && batch.Checksum(f.Body) != f.Checksum {
		err = kerr.CorruptMessage
	}
	if err == nil {
		err = k.reserveBatch(decompressed(f.Body))
	}
	if err == nil {
		if err = f.Correct(storage.MaxDecompressedBytes); err != nil {
			err = fmt.Errorf("append batch: %w", err)
		}
	}
	return number, f, err
}

// errTransactions refuses transactions.
var errTransactions = fmt.Errorf("%w: Zue has no transactions", kerr.TransactionalIDAuthorizationFailed)

// partition returns the number in the log of a topic's partition.
func (s *service) partition(topic string, partition int32) (uint32, error) {
	t, _ := s.node.Catalog().Lookup(topic)
	if partition < 0 || int(partition) >= len(t.Partitions) {
		if !s.node.Catalog().Complete() {
			return 0, catalog.ErrIncomplete
		}
		return 0, fmt.Errorf("%w: partition %d of %q", catalog.ErrUnknown, partition, topic)
	}
	return t.Partitions[partition], nil
}

// appendTo is called when the append is complete. After the last part of a request, it appends the answer. The caller holds
// the session's mutex.
func (p *producing) appendTo(out []byte, c *session, a *core.Append) []byte {
	for i, to := range p.batches {
		b := &a.Batches[i]
		err := a.Err
		if err == nil {
			err = b.Err
		}
		if err == nil {
			to.BaseOffset = int64(b.First)
			continue
		}
		if p.silent {
			_ = c.conn.Close() // so that the client notices
			return out
		}
		to.ErrorCode, to.ErrorMessage = c.server.kafkaError(err)
	}
	if !p.last || p.silent {
		return out
	}
	return appendKafka(out, p.correlation, p.answer)
}

// initProducerID answers idempotent producers. Each request gets a new id, as with Kafka.
func (k *kafkaSession) initProducerID(r *kmsg.InitProducerIDRequest, a *kmsg.InitProducerIDResponse) {
	a.ProducerID, a.ProducerEpoch = -1, -1
	if !k.caller.Writer() {
		a.ErrorCode = kerr.ClusterAuthorizationFailed.Code
		return
	}
	err := errTransactions
	if r.TransactionalID == nil {
		var id int64
		if id, err = k.server.producerID(k.owner()); err == nil {
			a.ProducerID, a.ProducerEpoch = k.sender().Claim(id), 0
			return
		}
	}
	if a.ErrorCode, _ = k.server.kafkaError(err); !errors.Is(err, errTransactions) {
		a.ErrorCode = kerr.CoordinatorLoadInProgress.Code // clients try again, perhaps with another node
	}
}
