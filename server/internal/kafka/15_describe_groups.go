package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// DescribeGroups describes groups with their members. Right: describe on each group.
//
//   - A group without members and offsets is Dead.
func init() {
	register(api{key: kmsg.DescribeGroups, min: 0, max: 5, answer: reply(describeGroups), layout: []field{values(text), fixed(1).since(3)}})
}

func describeGroups(s *session, r *kmsg.DescribeGroupsRequest, a *kmsg.DescribeGroupsResponse) error {
	slices.Sort(r.Groups)
	all, err := s.options.Groups.Describe(&s.caller, slices.Compact(r.Groups)...)
	for _, d := range all {
		out := kmsg.NewDescribeGroupsResponseGroup()
		out.Group, out.ErrorCode, out.State, out.ProtocolType, out.Protocol = d.Name, code(d.Err), string(d.State), d.Type, d.Protocol
		for _, m := range d.Members {
			out.Members = append(out.Members, kmsg.DescribeGroupsResponseGroupMember{
				MemberID: m.ID, InstanceID: orNull(m.Instance), ClientID: m.ClientID, ClientHost: m.ClientHost,
				ProtocolMetadata: m.Metadata, MemberAssignment: m.Assignment,
			})
		}
		a.Groups = append(a.Groups, out)
	}
	return err
}
