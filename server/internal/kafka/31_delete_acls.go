package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
)

// DeleteACLs revokes the grants that match filters: see acl.go. Right: administrator.
func init() {
	register(api{key: kmsg.DeleteACLs, min: 0, max: 2, answer: reply(deleteACLs), layout: []field{structs(aclLayout...)}})
}

func deleteACLs(s *session, r *kmsg.DeleteACLsRequest, a *kmsg.DeleteACLsResponse) error {
	a.Results = make([]kmsg.DeleteACLsResponseResult, len(r.Filters))
	for i := range r.Filters {
		out := &a.Results[i]
		found, err := s.findACLs(&r.Filters[i])
		out.ErrorCode, out.ErrorMessage = codeAndText(err)
		for _, f := range found {
			err := s.caller.ChangeUser(wire.UserChangeRequest{Op: wire.UserRevoke, Name: f.user, Grant: f.grant})
			f.ErrorCode, f.ErrorMessage = codeAndText(err)
			out.MatchingACLs = append(out.MatchingACLs, f.DeleteACLsResponseResultMatchingACL)
		}
	}
	return nil
}
