package kafka

import (
	"cmp"
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
)

// TxnOffsetCommit adds offsets of a group to a transaction. Required permission: write on the transactional id, and
// read on the group and each topic.
//
//   - From version 5 on, it needs no AddOffsetsToTxn.
//   - Version 6 has the ids of topics, and error codes of their own for an unknown group and a stale member epoch.
//   - The offsets commit with the transaction, even if the group is deleted in the meantime.
func init() {
	register(requestType{
		key: kmsg.TxnOffsetCommit, minVersion: 0, maxVersion: 6,
		handle: reply(txnOffsetCommit), nextRequestSoon: true,
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: transactional id, group, producer id and epoch, generation, member id, instance id, topics.
		layout: []field{
			text, text, fixed(10), fixed(4).since(3), text.since(3), text.since(3),
			structs(text.until(5), fixed(16).since(6), structs(fixed(12), fixed(4).since(2), text)),
		},
	})
}

// txnOffsetCommit handles TxnOffsetCommit. An error that concerns the whole request is reported for every partition.
func txnOffsetCommit(s *session, r *kmsg.TxnOffsetCommitRequest, resp *kmsg.TxnOffsetCommitResponse) error {
	byID := r.Version >= 6
	knowsAbortable := r.Version >= 4 // TRANSACTION_ABORTABLE (KIP-890)
	var offsets []coordinator.Offset
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			o := groups.Offset{Next: p.Offset, Epoch: p.LeaderEpoch, Metadata: orEmpty(p.Metadata)}
			offsets = append(offsets, coordinator.Offset{
				Partition: partitionRef(byID, t.Topic, t.TopicID, p.Partition),
				Offset:    o,
			})
		}
	}
	in := txnRequest(r.TransactionalID, r.ProducerID, r.ProducerEpoch)
	// Transaction version 2 (KIP-890) adds the group to the transaction implicitly.
	in.V2 = r.Version >= 5
	sender := groups.Sender{ID: r.MemberID, Instance: r.InstanceID, Generation: r.Generation}
	requestErr := s.options.Coordinator.AddOffsets(&s.caller, in, r.Group, sender, offsets)
	for _, t := range r.Topics {
		// Like Kafka, omit a readable topic for which the request lists no partitions.
		if len(t.Partitions) == 0 && requestErr == nil && s.mayRead(partitionRef(byID, t.Topic, t.TopicID, 0)) {
			continue
		}
		topic := kmsg.TxnOffsetCommitResponseTopic{Topic: t.Topic, TopicID: t.TopicID}
		for i, p := range t.Partitions {
			err := cmp.Or(requestErr, offsets[i].Err)
			// Older versions have no codes for these two errors.
			if r.Version < 6 && (errors.Is(err, errcode.UnknownGroup) || errors.Is(err, errcode.StaleEpoch)) {
				err = errcode.IllegalGeneration
			}
			topic.Partitions = append(topic.Partitions,
				kmsg.TxnOffsetCommitResponseTopicPartition{
					Partition: p.Partition,
					ErrorCode: abortableCode(err, knowsAbortable),
				})
		}
		resp.Topics = append(resp.Topics, topic)
		offsets = offsets[len(t.Partitions):]
	}
	return nil
}
