package kafka

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
)

// OffsetFetch returns some or all offsets of groups. Required permission: describe on each group, and on each topic.
//
//   - A partition without an offset, or an unknown one, has the offset -1.
//   - A member of a group with the consumer protocol must name its current epoch, or none.
//   - Version 0 is treated like version 1. Kafka served version 0 from ZooKeeper.
func init() {
	topics := structs(text.until(9), fixed(16).since(10), values(fixed(4)))
	register(requestType{
		key: kmsg.OffsetFetch, minVersion: 0, maxVersion: 10,
		handle: reply(offsetFetch),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: one group and its topics or a list of groups, require stable.
		layout: []field{
			text.until(7),
			topics.until(7),
			structs(text, text.since(9), fixed(4).since(9), topics).since(8),
			fixed(1).since(7),
		},
	})
}

// offsetFetch handles OffsetFetch, which can name several groups from version 8 on.
func offsetFetch(s *session, r *kmsg.OffsetFetchRequest, resp *kmsg.OffsetFetchResponse) error {
	if r.Version < 8 {
		return s.fetchOneGroup(r, resp)
	}
	for i := range r.Groups {
		out, err := s.fetchGroupOffsets(r, &r.Groups[i])
		if err != nil {
			return err
		}
		resp.Groups = append(resp.Groups, out)
	}
	return nil
}

// fetchOneGroup handles OffsetFetch before version 8, in which a request names a single group.
func (s *session) fetchOneGroup(r *kmsg.OffsetFetchRequest, resp *kmsg.OffsetFetchResponse) error {
	in := kmsg.OffsetFetchRequestGroup{Group: r.Group}
	if r.Topics != nil {
		in.Topics = make([]kmsg.OffsetFetchRequestGroupTopic, len(r.Topics))
	}
	for i, t := range r.Topics {
		in.Topics[i].Topic, in.Topics[i].Partitions = t.Topic, t.Partitions
	}
	out, err := s.fetchGroupOffsets(r, &in)
	resp.ErrorCode = out.ErrorCode
	for _, t := range out.Topics {
		topic := kmsg.OffsetFetchResponseTopic{
			Topic:      t.Topic,
			Partitions: make([]kmsg.OffsetFetchResponseTopicPartition, len(t.Partitions)),
		}
		for i, p := range t.Partitions {
			topic.Partitions[i] = kmsg.OffsetFetchResponseTopicPartition(p)
		}
		resp.Topics = append(resp.Topics, topic)
	}
	return err
}

// noOffset is what OffsetFetch returns for a partition without a committed offset.
var noOffset = groups.Offset{Next: -1, Epoch: -1}

// fetchGroupOffsets returns one group's part of an OffsetFetch response, including any error codes. It returns an error
// only if memory for the response cannot be reserved.
func (s *session) fetchGroupOffsets(
	r *kmsg.OffsetFetchRequest, in *kmsg.OffsetFetchRequestGroup,
) (out kmsg.OffsetFetchResponseGroup, err error) {
	var offsets []coordinator.Offset
	for _, t := range in.Topics {
		for _, p := range t.Partitions {
			offsets = append(offsets, coordinator.Offset{
				Partition: partitionRef(r.Version >= offsetsByIDVersion, t.Topic, t.TopicID, p),
				Offset:    noOffset,
			})
		}
	}
	var sender *groups.Sender
	if r.Version >= 9 && (in.MemberID != nil || in.MemberEpoch >= 0) {
		sender = &groups.Sender{ID: orEmpty(in.MemberID), Generation: in.MemberEpoch}
	}
	var groupErr error
	// A null list of topics asks for all of the group's offsets.
	if in.Topics == nil {
		offsets, groupErr, err = s.options.Coordinator.FetchAll(&s.caller, in.Group, sender)
		in.Topics = s.topicsOf(offsets)
	} else {
		groupErr = s.options.Coordinator.Fetch(&s.caller, in.Group, sender, offsets)
	}
	if errors.Is(groupErr, errcode.CoordinatorUnavailable) {
		groupErr = errcode.NotCoordinator // clients do not expect COORDINATOR_NOT_AVAILABLE here
	}
	out.Group = in.Group
	out.ErrorCode = errorCode(groupErr)
	// Versions 0 and 1 have no error code for the group, so they report the error for each partition below.
	if err != nil || (groupErr != nil && r.Version >= 2) {
		return out, err
	}
	topics, stringBytes := offsetFetchTopics(in.Topics, offsets, groupErr, r.RequireStable)
	out.Topics = topics
	// Count the response against the memory limit.
	return out, s.Meter.Take(limit.GrowthFactor * stringBytes)
}

// offsetFetchTopics builds one group's topics in an OffsetFetch response, and adds up the lengths of their strings.
// offsets has an element for each requested partition, in order. If groupErr is not nil, every partition reports it.
func offsetFetchTopics(
	requested []kmsg.OffsetFetchRequestGroupTopic, offsets []coordinator.Offset, groupErr error, requireStable bool,
) (topics []kmsg.OffsetFetchResponseGroupTopic, stringBytes int) {
	for _, t := range requested {
		topic := kmsg.OffsetFetchResponseGroupTopic{Topic: t.Topic, TopicID: t.TopicID}
		for i, p := range t.Partitions {
			o := &offsets[i]
			switch {
			case groupErr != nil:
				o.Offset, o.Err = noOffset, groupErr
			case o.Unstable && requireStable:
				o.Offset, o.Err = noOffset, kerr.UnstableOffsetCommit
			case !errors.Is(o.Err, errcode.TopicForbidden) && !errors.Is(o.Err, errcode.UnknownTopicID):
				// An unknown partition is not an error. It just has no offset.
				o.Err = nil
			}
			topic.Partitions = append(topic.Partitions, kmsg.OffsetFetchResponseGroupTopicPartition{
				Partition: p, Offset: o.Next, LeaderEpoch: o.Epoch, Metadata: &o.Metadata, ErrorCode: errorCode(o.Err),
			})
			stringBytes += len(o.Metadata)
		}
		topics = append(topics, topic)
		offsets = offsets[len(t.Partitions):]
		stringBytes += len(t.Topic)
	}
	return topics, stringBytes
}

// topicsOf builds the topic list of an OffsetFetch request that asks for exactly the given offsets, which must be
// sorted by topic. It lets a request for all of a group's offsets be handled like one that lists them.
func (s *session) topicsOf(offsets []coordinator.Offset) (topics []kmsg.OffsetFetchRequestGroupTopic) {
	for i := range offsets {
		p := &offsets[i].Partition
		if i == 0 || p.Topic() != topics[len(topics)-1].Topic {
			t, _ := s.caller.Topic(p.Topic()) // if it has just been deleted, its id is zero
			topics = append(topics, kmsg.OffsetFetchRequestGroupTopic{Topic: p.Topic(), TopicID: s.caller.TopicID(t)})
		}
		last := &topics[len(topics)-1]
		last.Partitions = append(last.Partitions, p.Index())
	}
	return topics
}
