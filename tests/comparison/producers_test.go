package comparison

import (
	"fmt"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// issueProducerID returns a new producer id.
func (s *script) issueProducerID() (id int64) {
	s.until("a producer id", func() int16 {
		a := s.send(kmsg.NewPtrInitProducerIDRequest()).(*kmsg.InitProducerIDResponse)
		id = a.ProducerID
		return a.ErrorCode
	})
	return id
}

// inSequence returns a batch of an idempotent producer.
func inSequence(id int64, epoch int16, sequence int32, values ...string) kmsg.RecordBatch {
	b := newBatch(values...)
	b.ProducerID, b.ProducerEpoch, b.FirstSequence = id, epoch, sequence
	return b
}

func TestInitProducerID(t *testing.T) {
	compare(t, plain, kmsg.InitProducerID, func(s *script) {
		type request = kmsg.InitProducerIDRequest
		id := s.issueProducerID()
		s.ask("new", &request{ProducerID: -1, ProducerEpoch: -1})
		s.ask("negative timeout", &request{ProducerID: -1, ProducerEpoch: -1, TransactionTimeoutMillis: -1})
		s.ask("again", &request{ProducerID: id})
		s.ask("another epoch", &request{ProducerID: id, ProducerEpoch: 7})
		s.ask("negative id and epoch", &request{ProducerID: -2, ProducerEpoch: -2})
		s.ask("id without epoch", &request{ProducerID: id, ProducerEpoch: -1})
		s.ask("epoch without id", &request{ProducerID: -1})
		s.ask("empty transactional id",
			&request{TransactionalID: new(""), ProducerID: -1, ProducerEpoch: -1, TransactionTimeoutMillis: 1000})
		s.ask("transactional", &request{
			TransactionalID: new(s.name("t")), ProducerID: -1, ProducerEpoch: -1, TransactionTimeoutMillis: -1,
		})
	})
}

func TestDescribeProducers(t *testing.T) {
	compare(t, plain, kmsg.DescribeProducers, func(s *script) {
		type in = kmsg.DescribeProducersRequestTopic
		ask := func(name string, topics ...in) { s.ask(name, &kmsg.DescribeProducersRequest{Topics: topics}) }
		orders, first, second := s.topic("orders", 3), s.issueProducerID(), s.issueProducerID()
		all := in{Topic: orders.name, Partitions: []int32{0, 1, 2}}
		s.produce(orders, 2, "a")
		ask("none", all)
		s.produceBatch(orders, 0, inSequence(first, 0, 0, "a"))
		s.produceBatch(orders, 0, inSequence(first, 0, 1, "b", "c", "d"))
		s.produceBatch(orders, 1, inSequence(second, 0, 0, "a"))
		ask("some", all)
		s.produceBatch(orders, 0, inSequence(first, 3, 0, "e", "f"))
		ask("a new epoch", all)
		s.send(recordsBefore(orders.name, -1, 0))
		ask("records deleted", all)
		ask("twice", in{Topic: orders.name, Partitions: []int32{1, 1}}, in{Topic: orders.name, Partitions: []int32{2}})
		ask("unknown partitions", in{Topic: orders.name, Partitions: []int32{-1, 3}})
		ask("unknown topic", in{Topic: s.missing().name, Partitions: []int32{0}})
		ask("no topics")
		ask("no partitions", in{Topic: orders.name})
		for i, name := range append(s.badTopicNames(), "") {
			ask(fmt.Sprint("illegal name ", i), in{Topic: name, Partitions: []int32{0}})
		}
		s.deleteTopic(orders)
		s.topic("orders", 3)
		ask("created again", all)
	})
}

func TestProducerInRecreatedTopic(t *testing.T) {
	compare(t, plain, kmsg.Produce, func(s *script) {
		orders, id := s.topic("orders", 2), s.issueProducerID()
		ask := func(name string, partition, sequence int32) {
			s.ask(name, produceRequest(orders, partition, encodeBatch(inSequence(id, 0, sequence, "a"))))
		}
		s.produceBatch(orders, 0, inSequence(id, 0, 0, "a", "b"))
		s.deleteTopic(orders)
		orders = s.topic("orders", 2)
		ask("continues", 0, 2)
		ask("repeats", 0, 2)
		ask("begins with a gap", 1, 2)
	})
}
