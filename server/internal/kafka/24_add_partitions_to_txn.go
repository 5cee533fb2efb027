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
		key: kmsg.AddPartitionsToTxn, minVersion: 0, maxVersion: 3,
		handle: reply(addPartitionsToTxn), nextRequestSoon: true,
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: transactional id, producer id and epoch, topics with their partitions.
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
	partitionErrs, err := s.options.Coordinator.AddPartitions(&s.caller,
		txnRequest(r.TransactionalID, r.ProducerID, r.ProducerEpoch), partitions)
	knowsProducerFenced := r.Version >= 2
	for _, t := range r.Topics {
		topic := kmsg.AddPartitionsToTxnResponseTopic{Topic: t.Topic}
		for _, index := range t.Partitions {
			// If any partition has failed, partitionErrs has an element for each, which is nil for the valid ones.
			if len(partitionErrs) > 0 {
				err = cmp.Or(partitionErrs[0], error(kerr.OperationNotAttempted))
				partitionErrs = partitionErrs[1:]
			}
			topic.Partitions = append(topic.Partitions,
				kmsg.AddPartitionsToTxnResponseTopicPartition{
					Partition: index,
					ErrorCode: fencedCode(err, knowsProducerFenced),
				})
		}
		resp.Topics = append(resp.Topics, topic)
	}
	return nil
}
