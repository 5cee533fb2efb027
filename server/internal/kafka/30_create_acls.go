package kafka

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// CreateACLs grants rights: see acl.go. Right: administrator.
func init() {
	register(api{key: kmsg.CreateACLs, min: 0, max: 2, answer: reply(createACLs), layout: []field{structs(aclLayout...)}})
}

func createACLs(s *session, r *kmsg.CreateACLsRequest, a *kmsg.CreateACLsResponse) error {
	a.Results = make([]kmsg.CreateACLsResponseResult, len(r.Creations))
	for i := range r.Creations {
		m, invalid := grantFor(&r.Creations[i])
		err := cmp.Or(s.checkACLs(), invalid)
		if err == nil {
			err = s.caller.ChangeUser(m)
		}
		a.Results[i].ErrorCode, a.Results[i].ErrorMessage = codeAndText(err)
	}
	return nil
}
