package kafka

import (
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// DescribeACLs returns the grants that match a filter: see acl.go. Right: administrator.
func init() {
	register(api{key: kmsg.DescribeACLs, min: 0, max: 2, answer: reply(describeACLs), layout: aclLayout})
}

func describeACLs(s *session, r *kmsg.DescribeACLsRequest, a *kmsg.DescribeACLsResponse) error {
	found, err := s.findACLs(&kmsg.DeleteACLsRequestFilter{
		ResourceType: r.ResourceType, ResourceName: r.ResourceName, ResourcePatternType: r.ResourcePatternType,
		Principal: r.Principal, Host: r.Host, Operation: r.Operation, PermissionType: r.PermissionType,
	})
	a.ErrorCode, a.ErrorMessage = codeAndText(err)
	slices.SortStableFunc(found, func(a, b acl) int { return strings.Compare(a.grant.Pattern, b.grant.Pattern) })
	for i, f := range found {
		if i == 0 || f.grant.Pattern != found[i-1].grant.Pattern {
			a.Resources = append(a.Resources, kmsg.DescribeACLsResponseResource{ResourceType: f.ResourceType, ResourceName: f.ResourceName, ResourcePatternType: f.ResourcePatternType})
		}
		last := &a.Resources[len(a.Resources)-1]
		last.ACLs = append(last.ACLs, kmsg.DescribeACLsResponseResourceACL{Principal: f.Principal, Host: f.Host, Operation: f.Operation, PermissionType: f.PermissionType})
	}
	return nil
}
