package kafka

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// DescribeShareGroupOffsets returns the start offsets and the backlogs of share groups: in some partitions, or in all.
// Required permission: describe on each group, and on each topic.
//
//   - A partition that is unknown, or that the group has not read, has the start offset -1.
func init() {
	register(requestType{
		key: kmsg.DescribeShareGroupOffsets, minVersion: 0, maxVersion: 1,
		handle: reply(describeShareGroupOffsets),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(text, structs(text, values(fixed(4))))},
	})
}

// describeShareGroupOffsets handles DescribeShareGroupOffsets. A queue here is a share group's state in one partition.
// A null list of topics asks for all of a group's partitions.
func describeShareGroupOffsets(
	s *session, r *kmsg.DescribeShareGroupOffsetsRequest, resp *kmsg.DescribeShareGroupOffsetsResponse,
) (err error) {
	for _, in := range r.Groups {
		var queues []coordinator.Queue
		for _, t := range in.Topics {
			for _, index := range t.Partitions {
				queues = append(queues, coordinator.Queue{Partition: broker.Named(t.Topic, index)})
			}
		}
		var groupErr error
		if in.Topics != nil {
			groupErr = s.options.Coordinator.Queues(&s.caller, in.GroupID, queues)
		} else {
			queues, groupErr, err = s.options.Coordinator.AllQueues(&s.caller, in.GroupID)
		}
		if err != nil {
			return err
		}
		out := kmsg.DescribeShareGroupOffsetsResponseGroup{GroupID: in.GroupID}
		out.ErrorCode, out.ErrorMessage = codeAndMessage(groupErr)
		if groupErr == nil {
			if out.Topics, err = s.describeQueues(queues); err != nil {
				return err
			}
		}
		resp.Groups = append(resp.Groups, out)
	}
	return nil
}

// describeQueues converts a share group's state in each partition to the topics of a DescribeShareGroupOffsets
// response. It returns an error only if memory for the response cannot be reserved.
func (s *session) describeQueues(
	queues []coordinator.Queue,
) (topics []kmsg.DescribeShareGroupOffsetsResponseGroupTopic, err error) {
	nameBytes := 0
	for _, q := range queues {
		if name := q.Partition.Topic(); len(topics) == 0 || topics[len(topics)-1].Topic != name {
			t, _ := s.caller.Topic(name) // an unknown or hidden topic has no id
			topics = append(topics, kmsg.DescribeShareGroupOffsetsResponseGroupTopic{
				Topic:   name,
				TopicID: s.caller.TopicID(t),
			})
			nameBytes += len(name)
		}
		p := kmsg.DescribeShareGroupOffsetsResponseGroupTopicPartition{
			Partition:   q.Partition.Index(),
			StartOffset: -1,
			Lag:         -1,
		}
		if q.Exists {
			p.StartOffset = int64(q.Start)
			p.LeaderEpoch = s.caller.Epoch()
			p.Lag = int64(q.Backlog)
		}
		if !errors.Is(q.Err, errcode.UnknownTopic) {
			p.ErrorCode, p.ErrorMessage = codeAndMessage(q.Err)
		}
		last := &topics[len(topics)-1]
		last.Partitions = append(last.Partitions, p)
	}
	// Count the response against the memory limit.
	return topics, s.Meter.Take(limit.GrowthFactor * nameBytes)
}
