package kafka

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/groups"
)

// OffsetCommit stores offsets of a group, in one entry. Right: read on the group, and on each topic.
//
//   - While a group has members, only they may commit, in the current generation.
func init() {
	register(api{
		key: kmsg.OffsetCommit, min: 0, max: 8, answer: reply(offsetCommit), streaming: true,
		layout: []field{
			text, fixed(4).since(1), text.since(1), text.since(7), fixed(8).since(2).until(4),
			structs(text, structs(fixed(12), fixed(8).since(1).until(1), fixed(4).since(6), text)),
		},
	})
}

func offsetCommit(s *session, r *kmsg.OffsetCommitRequest, a *kmsg.OffsetCommitResponse) error {
	var offsets []coordinator.Offset
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			o := groups.Offset{Next: p.Offset, Epoch: p.LeaderEpoch, Metadata: orEmpty(p.Metadata)}
			offsets = append(offsets, coordinator.Offset{Partition: broker.Named(t.Topic, p.Partition), Offset: o})
		}
	}
	err := s.options.Groups.Commit(&s.caller, r.Group, sender(r.MemberID, r.InstanceID, r.Generation), offsets)
	for _, t := range r.Topics {
		topic := kmsg.OffsetCommitResponseTopic{Topic: t.Topic}
		for i, p := range t.Partitions {
			topic.Partitions = append(topic.Partitions, kmsg.OffsetCommitResponseTopicPartition{Partition: p.Partition, ErrorCode: code(cmp.Or(offsets[i].Err, err))})
		}
		a.Topics, offsets = append(a.Topics, topic), offsets[len(t.Partitions):]
	}
	return nil
}

func sender(id string, instance *string, generation int32) groups.Sender {
	return groups.Sender{ID: id, Instance: orEmpty(instance), Generation: generation}
}
