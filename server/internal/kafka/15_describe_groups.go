package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/groups"
)

// DescribeGroups describes classic groups with their members. Required permission: describe on each group.
//
//   - A group that does not exist or is not a classic group is reported as Dead. From version 6 on, it also gets an
//     error.
//   - Only a stable group shows its protocol, and the metadata of its members.
func init() {
	register(requestType{
		key: kmsg.DescribeGroups, minVersion: 0, maxVersion: 6,
		handle: reply(describeGroups),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: groups, include authorized operations.
		layout: []field{values(text), fixed(1).since(3)},
	})
}

// describeGroups handles DescribeGroups. A group that is unknown or does not use the classic protocol is reported as
// Dead.
func describeGroups(s *session, r *kmsg.DescribeGroupsRequest, resp *kmsg.DescribeGroupsResponse) error {
	all, err := s.options.Coordinator.Describe(&s.caller, r.Groups...)
	for _, d := range all {
		out := kmsg.NewDescribeGroupsResponseGroup()
		out.ErrorCode = errorCode(d.Err)
		if d.State == groups.Dead || d.Kind != groups.Classic {
			if r.Version >= 6 {
				out.ErrorCode, out.ErrorMessage = codeAndMessage(d.NotFound(groups.Classic))
			}
			d.Description = groups.Description{Name: d.Name, State: groups.Dead}
		}
		out.Group, out.State, out.ProtocolType = d.Name, string(d.State), d.Type
		if r.IncludeAuthorizedOperations && out.ErrorCode == 0 {
			out.AuthorizedOperations = groupOperations(&s.caller, d.Name)
		}
		for _, m := range d.Members {
			member := kmsg.DescribeGroupsResponseGroupMember{
				MemberID:         m.ID,
				InstanceID:       m.Instance,
				ClientID:         m.ClientID,
				ClientHost:       m.ClientHost,
				MemberAssignment: m.Assignment,
			}
			if d.State == groups.Stable {
				out.Protocol, member.ProtocolMetadata = d.Protocol, m.Metadata
			}
			out.Members = append(out.Members, member)
		}
		resp.Groups = append(resp.Groups, out)
	}
	return err
}
