package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/groups"
)

// DescribeGroups describes groups with their members. Right: describe on each group.
//
//   - A group that does not exist is Dead. From version 6 on, that is an error.
//   - Only a stable group shows its protocol, and the metadata of its members.
func init() {
	register(api{key: kmsg.DescribeGroups, min: 0, max: 6, answer: reply(describeGroups), layout: []field{values(text), fixed(1).since(3)}})
}

func describeGroups(s *session, r *kmsg.DescribeGroupsRequest, a *kmsg.DescribeGroupsResponse) error {
	all, err := s.options.Coordinator.Describe(&s.caller, r.Groups...)
	for _, d := range all {
		out := kmsg.NewDescribeGroupsResponseGroup()
		out.Group, out.ErrorCode, out.State, out.ProtocolType = d.Name, code(d.Err), string(d.State), d.Type
		if d.State == groups.Dead && r.Version >= 6 {
			out.ErrorCode, out.ErrorMessage = groupNotFound(d.Name)
		}
		if r.IncludeAuthorizedOperations && out.ErrorCode == 0 {
			out.AuthorizedOperations = groupOperations(&s.caller, d.Name)
		}
		for _, m := range d.Members {
			member := kmsg.DescribeGroupsResponseGroupMember{
				MemberID: m.ID, InstanceID: m.Instance, ClientID: m.ClientID, ClientHost: m.ClientHost, MemberAssignment: m.Assignment,
			}
			if d.State == groups.Stable {
				out.Protocol, member.ProtocolMetadata = d.Protocol, m.Metadata
			}
			out.Members = append(out.Members, member)
		}
		a.Groups = append(a.Groups, out)
	}
	return err
}

// groupNotFound returns the code and the text for a group that does not exist. Kafka's tools print the text.
func groupNotFound(name string) (int16, *string) {
	return code(fault.UnknownGroup), new("Group " + fault.Shorten(name) + " not found.")
}
