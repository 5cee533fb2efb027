package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/txn"
)

// DescribeTransactions describes transactional ids. Required permission: describe on each. The response has only topics
// that the client may describe.
func init() {
	register(requestType{
		key:    kmsg.DescribeTransactions,
		handle: reply(describeTransactions),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{values(text)},
	})
}

func describeTransactions(
	s *session, r *kmsg.DescribeTransactionsRequest, resp *kmsg.DescribeTransactionsResponse,
) error {
	for _, d := range s.options.Coordinator.DescribeTransactions(&s.caller, r.TransactionalIDs) {
		// Count the response against the memory limit.
		if err := s.Meter.Take(len(d.Partitions) * elementMemory); err != nil {
			return err
		}
		out := kmsg.DescribeTransactionsResponseTransactionState{TransactionalID: d.ID, ErrorCode: errorCode(d.Err)}
		if d.Err == nil {
			out.State = d.State.String()
			out.TimeoutMillis = int32(d.Timeout.Milliseconds())
			out.StartTimestamp = d.Started
			out.ProducerID = d.Producer.ID
			out.ProducerEpoch = d.Producer.Epoch
			out.Topics = s.transactionTopics(&d.Description)
		}
		resp.TransactionStates = append(resp.TransactionStates, out)
	}
	return nil
}

// transactionTopics returns the partitions in a transaction, grouped by topic, omitting topics that the user may not
// describe.
func (s *session) transactionTopics(
	d *txn.Description,
) (topics []kmsg.DescribeTransactionsResponseTransactionStateTopic) {
	found := newPartitionSet[int32]()
	// The transaction stores cluster-wide partition numbers. Translate each to its topic and index.
	for _, number := range d.Partitions {
		if topic, index, ok := s.caller.PartitionName(number); ok {
			found.add(topic, index, index)
		}
	}
	// In Kafka, a transaction that commits consumer offsets includes a partition of __consumer_offsets.
	if d.WithOffsets && s.caller.Allows(api.PermissionDescribe, wire.OffsetsTopic) {
		found.add(wire.OffsetsTopic, 0, 0)
	}
	for _, t := range found.topics {
		topics = append(topics, kmsg.DescribeTransactionsResponseTransactionStateTopic{
			Topic:      t.name,
			Partitions: t.partitions,
		})
	}
	return topics
}
