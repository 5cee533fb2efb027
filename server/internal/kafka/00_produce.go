package kafka

import (
	"cmp"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/storage/batch"
)

// Produce appends one batch to each of several partitions. Right: write on each topic.
//
//   - The answer follows when the batches are durable on a quorum, whatever acks the client has asked for.
//   - A client that wants no answer learns of a refusal when the connection ends, as with Kafka.
//   - Versions 0 to 2 are refused. But if the server did not offer them, librdkafka before 2.11.1 would not compress.
func init() {
	register(api{
		key: kmsg.Produce, min: 0, max: 9, answer: produce, pipelined: true, streaming: true,
		layout: []field{text.since(3), fixed(6), structs(text, structs(fixed(4), records))},
	})
}

// produceRequest is a request whose batches are being appended.
type produceRequest struct {
	slot        conn.Slot
	append      broker.Append
	conn        *conn.Conn
	correlation int32
	silent      bool // the client wants no answer
	answer      *kmsg.ProduceResponse
}

func produce(s *session, request kmsg.Request) error {
	r := request.(*kmsg.ProduceRequest)
	p := &produceRequest{conn: s.Conn, correlation: s.correlation, silent: r.Acks == 0, answer: r.ResponseKind().(*kmsg.ProduceResponse)}
	a := &p.append
	a.Independent, a.CorrectTime, a.Done = true, true, p.slot.Complete
	p.answer.Topics = make([]kmsg.ProduceResponseTopic, len(r.Topics))
	count := 0
	for i := range r.Topics {
		t := &r.Topics[i]
		p.answer.Topics[i] = kmsg.ProduceResponseTopic{Topic: t.Topic, Partitions: make([]kmsg.ProduceResponseTopicPartition, len(t.Partitions))}
		a.AnswerBytes += broker.AppendOverhead + len(t.Topic)
		count += len(t.Partitions)
	}
	a.Batches = make([]broker.Batch, 0, count)
	refused := checkProduce(r)
	for i := range r.Topics {
		for _, in := range r.Topics[i].Partitions {
			f, rest, err := batch.ParseFrame(in.Records)
			if err == nil && len(rest) > 0 {
				err = fmt.Errorf("%d bytes after the first batch", len(rest))
			}
			if err != nil {
				err = fault.New(fault.InvalidRecord, "%w", err)
			}
			a.Batches = append(a.Batches, broker.Batch{
				To: broker.Named(r.Topics[i].Topic, in.Partition), Body: f.Body, Checksum: f.Checksum, Err: cmp.Or(refused, err),
			})
		}
	}
	s.Defer(&p.slot, p, len(s.frame)+count*broker.AppendOverhead+a.AnswerBytes)
	s.caller.Append(a)
	return s.WriteError()
}

// checkProduce returns the error for all partitions of a request, or nil.
func checkProduce(r *kmsg.ProduceRequest) error {
	switch {
	case r.Version < 3:
		return fmt.Errorf("%w: this version has no record batches", kerr.UnsupportedForMessageFormat)
	case r.TransactionID != nil:
		return errTransactions
	case r.Acks < -1 || r.Acks > 1:
		return kerr.InvalidRequiredAcks
	}
	return nil
}

// AppendTo implements conn.Answer.
func (p *produceRequest) AppendTo(out []byte) []byte {
	batches := p.append.Batches
	for i := range p.answer.Topics {
		partitions := p.answer.Topics[i].Partitions
		for j := range partitions {
			b, to := &batches[j], &partitions[j]
			if b.Err != nil && p.silent {
				p.conn.Warn("closed the connection of a Kafka client", "err", fmt.Errorf("produce request without an answer: %w", b.Err))
				p.conn.HangUp()
				return out
			}
			to.Default() // with a leader of -1, which is not encoded
			to.Partition, to.BaseOffset = b.To.Index(), -1
			to.ErrorCode, to.ErrorMessage = codeAndText(b.Err)
			if b.Err == nil {
				to.BaseOffset, to.LogStartOffset = int64(b.First), int64(b.Start)
			}
		}
		batches = batches[len(partitions):]
	}
	if p.silent {
		return out
	}
	return appendResponse(out, p.correlation, p.answer)
}
