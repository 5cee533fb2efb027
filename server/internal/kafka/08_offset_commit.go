package kafka

import (
	"cmp"
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
)

// OffsetCommit stores a group's offsets atomically, in one log entry. Required permission: read on the group, and on
// each topic.
//
//   - While a group has members, only they may commit, in the current generation. With the consumer protocol, an
//     earlier epoch is enough for the partitions that the member has held since then (KIP-1251).
//   - Version 0 is treated as a commit from outside the group. Kafka stored such commits in ZooKeeper.
//   - The timestamps of version 1 are ignored.
func init() {
	register(requestType{
		key: kmsg.OffsetCommit, min: 0, max: 10, handle: reply(offsetCommit), streaming: true,
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{
			text, fixed(4).since(1), text.since(1), text.since(7), fixed(8).since(2).until(4),
			structs(text.until(9), fixed(16).since(10),
				structs(fixed(12), fixed(8).since(1).until(1), fixed(4).since(6), text)),
		},
	})
}

// offsetCommit handles OffsetCommit. An error that concerns the whole group is reported for every partition.
func offsetCommit(s *session, r *kmsg.OffsetCommitRequest, resp *kmsg.OffsetCommitResponse) error {
	var offsets []coordinator.Offset
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			o := groups.Offset{Next: p.Offset, Epoch: p.LeaderEpoch, Metadata: orEmpty(p.Metadata)}
			ref := partitionRef(r.Version >= offsetsByID, t.Topic, t.TopicID, p.Partition)
			offsets = append(offsets, coordinator.Offset{Partition: ref, Offset: o})
		}
	}
	commit := groups.CommitRequest{
		Sender: groups.Sender{ID: r.MemberID, Instance: r.InstanceID, Generation: r.Generation},
	}
	if r.RetentionTimeMillis != -1 {
		commit.Retention = &r.RetentionTimeMillis
	}
	// The last argument says that this connection has just committed for the same group. The coordinator then writes no
	// log message about routine commits.
	refused := s.options.Coordinator.Commit(&s.caller, r.Group, commit, offsets, s.committedTo == r.Group)
	if refused == nil && len(offsets) > 0 && offsets[0].Err == nil {
		s.committedTo = r.Group
	}
	for _, t := range r.Topics {
		// Like Kafka, omit a readable topic for which the request lists no partitions.
		if len(t.Partitions) == 0 && refused == nil &&
			s.mayRead(partitionRef(r.Version >= offsetsByID, t.Topic, t.TopicID, 0)) {
			continue
		}
		topic := kmsg.OffsetCommitResponseTopic{Topic: t.Topic, TopicID: t.TopicID}
		for i, p := range t.Partitions {
			err := cmp.Or(refused, offsets[i].Err)
			// Older versions have no codes for these two errors.
			if r.Version < 9 && (errors.Is(err, errcode.UnknownGroup) || errors.Is(err, errcode.StaleEpoch)) {
				err = errcode.IllegalGeneration
			}
			topic.Partitions = append(topic.Partitions, kmsg.OffsetCommitResponseTopicPartition{
				Partition: p.Partition,
				ErrorCode: code(err),
			})
		}
		resp.Topics, offsets = append(resp.Topics, topic), offsets[len(t.Partitions):]
	}
	return nil
}

// offsetsByID is the first version of OffsetCommit and OffsetFetch that has the ids of topics instead of their names.
const offsetsByID = 10

// mayRead reports whether the partition exists and the user may read it. The offset requests use it to match Kafka,
// which omits a topic from the response if the topic is readable and the request lists no partitions for it.
func (s *session) mayRead(p broker.PartitionRef) bool {
	_, err := s.caller.Resolve(api.PermissionRead, &p)
	return err == nil
}
