package kafka

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
)

// ConsumerGroupDescribe describes groups with the consumer protocol, and their members. Required permission: describe
// on each group, and on the topics of its members' partitions.
//
//   - It does not find a classic group. Clients then use DescribeGroups.
func init() {
	register(requestType{
		key: kmsg.ConsumerGroupDescribe, minVersion: 0, maxVersion: 1,
		handle: reply(consumerGroupDescribe),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: groups, include authorized operations.
		layout: []field{values(text), fixed(1)},
	})
}

// The values of MemberType in a ConsumerGroupDescribe response, which say which group protocol a member uses.
const classicMemberType, consumerMemberType int8 = 0, 1

// hiddenTopicsMessage is Kafka's text for a group whose members read a topic that the client may not describe.
const hiddenTopicsMessage = "The group has described topic(s) that the client is not authorized to describe."

// consumerGroupDescribe handles ConsumerGroupDescribe. A group that does not use the KIP-848 protocol is reported as
// not found.
func consumerGroupDescribe(
	s *session, r *kmsg.ConsumerGroupDescribeRequest, resp *kmsg.ConsumerGroupDescribeResponse,
) error {
	all, err := s.options.Coordinator.Describe(&s.caller, r.Groups...)
	if err != nil {
		return err
	}
	for _, d := range all {
		out := kmsg.NewConsumerGroupDescribeResponseGroup()
		out.Group = d.Name
		switch {
		case d.Err != nil:
			out.ErrorCode = errorCode(d.Err)
		case d.Name == "":
			out.ErrorCode = errorCode(errcode.InvalidGroup)
		case d.State == groups.Dead || d.Kind != groups.Consumer:
			// The Java client shows this message if DescribeGroups does not find the group either.
			out.ErrorCode, out.ErrorMessage = codeAndMessage(d.NotFound(groups.Consumer))
		default:
			if err := s.describeConsumers(&d.Description, &out); err != nil {
				return err
			}
		}
		if r.IncludeAuthorizedOperations && out.ErrorCode == 0 {
			out.AuthorizedOperations = groupOperations(&s.caller, d.Name)
		}
		resp.Groups = append(resp.Groups, out)
	}
	return nil
}

// describeConsumers fills in out with the consumer group d, or with an error code if the user may not describe one of
// its topics. It returns an error only if memory for the response cannot be reserved.
func (s *session) describeConsumers(d *groups.Description, out *kmsg.ConsumerGroupDescribeResponseGroup) error {
	var members []kmsg.ConsumerGroupDescribeResponseGroupMember
	var topicErr error
	nameBytes := 0
	assignment := func(partitions []assignor.Partition) (a kmsg.Assignment) {
		named, err := coordinator.NamePartitions(&s.caller, partitions)
		topicErr = cmp.Or(topicErr, err)
		for _, t := range named {
			a.TopicPartitions = append(a.TopicPartitions, kmsg.AssignmentTopicPartition{
				TopicID:    t.ID,
				Topic:      t.Topic,
				Partitions: t.Partitions,
			})
			nameBytes += len(t.Topic)
		}
		return a
	}
	for _, m := range d.Members {
		c, memberType := m.Consumer, consumerMemberType
		if c.Classic {
			memberType = classicMemberType
		}
		members = append(members, kmsg.ConsumerGroupDescribeResponseGroupMember{
			MemberID:         m.ID,
			InstanceID:       m.Instance,
			RackID:           c.Rack,
			MemberEpoch:      c.Epoch,
			ClientID:         m.ClientID,
			ClientHost:       m.ClientHost,
			SubscribedTopics: c.Topics, SubscribedTopicRegex: &c.Pattern, MemberType: memberType,
			Assignment: assignment(c.Assigned), TargetAssignment: assignment(c.Target),
		})
	}
	if topicErr != nil {
		out.ErrorCode, out.ErrorMessage = errorCode(topicErr), new(hiddenTopicsMessage)
		return nil
	}
	out.State = string(d.State)
	out.Epoch = d.Epoch
	out.AssignmentEpoch = d.AssignedEpoch
	out.AssignorName = d.Protocol
	out.Members = members
	// Count the response against the memory limit.
	return s.Meter.Take(limit.GrowthFactor * nameBytes)
}
