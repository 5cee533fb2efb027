package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/txn"
)

// DescribeTransactions describes transactional ids. Right: describe on each. The answer has only topics that the client may describe.
func init() {
	register(requestType{key: kmsg.DescribeTransactions, answer: reply(describeTransactions), layout: []field{values(text)}})
}

func describeTransactions(s *session, r *kmsg.DescribeTransactionsRequest, a *kmsg.DescribeTransactionsResponse) error {
	for _, d := range s.options.Coordinator.DescribeTransactions(&s.caller, r.TransactionalIDs) {
		if err := s.Meter.Take(len(d.Partitions) * elementMemory); err != nil {
			return err
		}
		out := kmsg.DescribeTransactionsResponseTransactionState{TransactionalID: d.ID, ErrorCode: code(d.Err)}
		if d.Err == nil {
			out.State, out.TimeoutMillis, out.StartTimestamp = d.State.String(), int32(d.Timeout.Milliseconds()), d.Started
			out.ProducerID, out.ProducerEpoch, out.Topics = d.Producer.ID, d.Producer.Epoch, s.transactionTopics(&d.Description)
		}
		a.TransactionStates = append(a.TransactionStates, out)
	}
	return nil
}

func (s *session) transactionTopics(d *txn.Description) (topics []kmsg.DescribeTransactionsResponseTransactionStateTopic) {
	found := newPartitionSet[int32]()
	for _, number := range d.Partitions {
		if topic, index, ok := s.caller.PartitionName(number); ok {
			found.add(topic, index, index)
		}
	}
	if d.WithOffsets && s.caller.Allows(api.PermissionDescribe, wire.OffsetsTopic) {
		found.add(wire.OffsetsTopic, 0, 0)
	}
	for _, t := range found.topics {
		topics = append(topics, kmsg.DescribeTransactionsResponseTransactionStateTopic{Topic: t.name, Partitions: t.partitions})
	}
	return topics
}
