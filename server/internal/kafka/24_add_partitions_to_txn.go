package kafka

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
)

// AddPartitionsToTxn adds all its partitions to a transaction, or none. Required permission: write on the transactional
// id, and on each topic.
//
//   - Versions 4 and later are not supported, because only Kafka's brokers send them.
func init() {
	register(requestType{
		key: kmsg.AddPartitionsToTxn, min: 0, max: 3, handle: reply(addPartitionsToTxn), streaming: true,
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{text, fixed(10), structs(text, values(fixed(4)))},
	})
}

// addPartitionsToTxn handles AddPartitionsToTxn, which adds either all of its partitions or none.
func addPartitionsToTxn(s *session, r *kmsg.AddPartitionsToTxnRequest, resp *kmsg.AddPartitionsToTxnResponse) error {
	var partitions []broker.PartitionRef
	for _, t := range r.Topics {
		for _, index := range t.Partitions {
			partitions = append(partitions, broker.Named(t.Topic, index))
		}
	}
	refused, err := s.options.Coordinator.AddPartitions(&s.caller,
		transaction(r.TransactionalID, r.ProducerID, r.ProducerEpoch), partitions)
	for _, t := range r.Topics {
		topic := kmsg.AddPartitionsToTxnResponseTopic{Topic: t.Topic}
		for _, index := range t.Partitions {
			// If any partition was refused, refused has an element for each. The valid ones get
			// OPERATION_NOT_ATTEMPTED.
			if len(refused) > 0 {
				err, refused = cmp.Or(refused[0], error(kerr.OperationNotAttempted)), refused[1:]
			}
			topic.Partitions = append(topic.Partitions,
				kmsg.AddPartitionsToTxnResponseTopicPartition{
					Partition: index,
					ErrorCode: fencedCode(err, r.Version >= 2),
				})
		}
		resp.Topics = append(resp.Topics, topic)
	}
	return nil
}
