package kafka

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
)

// ShareGroupDescribe describes share groups and their members. Required permission: describe on each group, and on the
// topics of its members' partitions.
func init() {
	register(requestType{
		key: kmsg.ShareGroupDescribe, minVersion: 1, maxVersion: 1,
		handle: reply(shareGroupDescribe),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: groups, include authorized operations.
		layout: []field{values(text), fixed(1)},
	})
}

func shareGroupDescribe(s *session, r *kmsg.ShareGroupDescribeRequest, resp *kmsg.ShareGroupDescribeResponse) error {
	all, err := s.options.Coordinator.Describe(&s.caller, r.GroupIDs...)
	if err != nil {
		return err
	}
	for _, d := range all {
		out := kmsg.NewShareGroupDescribeResponseGroup()
		out.GroupID = d.Name
		switch {
		case d.Err != nil:
			out.ErrorCode = errorCode(d.Err)
		case d.Name == "":
			out.ErrorCode = errorCode(errcode.InvalidGroup)
		case d.Kind != groups.Share:
			out.ErrorCode, out.ErrorMessage = codeAndMessage(d.NotFound(groups.Share))
		default:
			if err := s.describeShares(&d.Description, &out); err != nil {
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

// describeShares fills in out with the share group d, or with an error code if the user may not describe one of its
// topics. It returns an error only if memory for the response cannot be reserved.
func (s *session) describeShares(d *groups.Description, out *kmsg.ShareGroupDescribeResponseGroup) error {
	var members []kmsg.ShareGroupDescribeResponseGroupMember
	for _, m := range d.Members {
		member := kmsg.ShareGroupDescribeResponseGroupMember{
			MemberID:             m.ID,
			RackID:               m.Share.Rack,
			MemberEpoch:          m.Share.Epoch,
			ClientID:             m.ClientID,
			ClientHost:           m.ClientHost,
			SubscribedTopicNames: m.Share.Topics,
		}
		for _, assigned := range m.Share.Assigned {
			t, lookupErr := s.caller.TopicByID(assigned.ID)
			if errors.Is(lookupErr, errcode.TopicForbidden) {
				out.ErrorCode, out.ErrorMessage = errorCode(lookupErr), new(hiddenTopicsMessage)
				return nil
			}
			indexes, err := s.allPartitions(assigned)
			if err != nil {
				return err
			}
			// Skip a topic that has been deleted since it was assigned.
			if lookupErr == nil {
				member.Assignment.TopicPartitions = append(member.Assignment.TopicPartitions,
					kmsg.ShareGroupDescribeResponseGroupMemberAssignmentTopicPartition{
						TopicID:    assigned.ID,
						Topic:      t.Name,
						Partitions: indexes,
					})
			}
		}
		members = append(members, member)
	}
	out.GroupState = string(d.State)
	out.GroupEpoch = d.Epoch
	out.AssignmentEpoch = d.AssignedEpoch
	out.Assignor = d.Protocol
	out.Members = members
	return nil
}
