package kafka

import (
	"cmp"
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// DescribeProducers lists the idempotent producers that partitions remember. Required permission: read on each topic.
//
//   - Any node serves it, after catching up with the leader.
//   - The last timestamp of a producer is -1 if its last batch was removed.
func init() {
	register(requestType{
		key:    kmsg.DescribeProducers,
		handle: reply(describeProducers),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(text, values(fixed(4)))},
	})
}

// describeProducers handles DescribeProducers, which lists the idempotent producers of each partition.
func describeProducers(s *session, r *kmsg.DescribeProducersRequest, resp *kmsg.DescribeProducersResponse) error {
	// Wait until this node has caught up with the leader. If that fails, every partition gets the error.
	_, catchUpErr := s.caller.ReadIndex(noTimeout)
	var asked []broker.PartitionRef
	for _, t := range r.Topics {
		for _, index := range t.Partitions {
			asked = append(asked, broker.Named(t.Topic, index))
		}
	}
	found, err := s.options.Topics.Producers(&s.caller, asked)
	if err != nil {
		return err
	}
	for _, t := range r.Topics {
		topic := kmsg.DescribeProducersResponseTopic{Topic: t.Topic}
		_, topicErr := s.caller.Topic(t.Topic)
		for i, index := range t.Partitions {
			out := kmsg.DescribeProducersResponseTopicPartition{Partition: index}
			err := cmp.Or(catchUpErr, broker.CheckName(t.Topic), found[i].Err)
			out.ErrorCode, out.ErrorMessage = codeAndMessage(err)
			onlyPartitionUnknown := topicErr == nil && errors.Is(err, errcode.UnknownTopic)
			if onlyPartitionUnknown {
				out.ErrorMessage = nil // as in Kafka
			}
			if err == nil {
				out.ActiveProducers = activeProducers(found[i].Producers)
			}
			topic.Partitions = append(topic.Partitions, out)
		}
		resp.Topics = append(resp.Topics, topic)
		found = found[len(t.Partitions):]
	}
	return nil
}

func activeProducers(producers []admin.Producer) []kmsg.DescribeProducersResponseTopicPartitionActiveProducer {
	active := make([]kmsg.DescribeProducersResponseTopicPartitionActiveProducer, len(producers))
	for i, p := range producers {
		active[i] = kmsg.DescribeProducersResponseTopicPartitionActiveProducer{
			ProducerID:       p.ID,
			ProducerEpoch:    int32(p.Epoch),
			LastSequence:     p.LastSequence,
			LastTimestamp:    p.LastTimestamp,
			CoordinatorEpoch: -1, CurrentTxnStartOffset: p.TransactionStart,
		}
	}
	return active
}
