package kafka

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/auth"
)

// DeleteACLs deletes the ACLs that match filters, all in one step: see acl.go. Required permission: alter on the
// cluster.
func init() {
	register(requestType{
		key: kmsg.DeleteACLs, minVersion: 0, maxVersion: 3,
		handle: reply(deleteACLs),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(aclLayout...)},
	})
}

// deleteACLs handles DeleteACLs. It atomically revokes all ACLs that match any filter, and lists them by filter.
func deleteACLs(s *session, r *kmsg.DeleteACLsRequest, resp *kmsg.DeleteACLsResponse) error {
	found, err := s.findACLs(api.PermissionAlter, r.Filters...)
	resp.Results = make([]kmsg.DeleteACLsResponseResult, len(r.Filters))
	var changes []auth.UserChange
	for i := range r.Filters {
		f, out := &r.Filters[i], &resp.Results[i]
		// The enum value UNKNOWN closes the connection, as in Kafka.
		if hasUnknownEnum(f.ResourceType, f.ResourcePatternType, f.Operation, f.PermissionType) {
			return errUnknownInACL
		}
		if hasUndefinedEnum(f.ResourceType, f.ResourcePatternType, f.Operation, f.PermissionType) {
			out.ErrorCode, out.ErrorMessage = codeAndMessage(fmt.Errorf("%w: the filter has an unknown value",
				kerr.InvalidRequest))
		}
	}
	for i, acls := range found {
		out := &resp.Results[i]
		for _, a := range acls {
			out.MatchingACLs = append(out.MatchingACLs, a.DeleteACLsResponseResultMatchingACL)
			changes = append(changes, auth.UserChange{Op: auth.DeleteACL, Principal: a.holder, ACL: a.stored, Lenient: true})
		}
	}
	if err == nil {
		err = s.changeUsers(changes)
	}
	for i := range resp.Results {
		out := &resp.Results[i]
		if err != nil {
			out.ErrorCode, out.ErrorMessage = codeAndMessage(err)
			out.MatchingACLs = nil
		}
	}
	return nil
}
