package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
)

// DescribeACLs returns the grants that match a filter: see acl.go. Right: describe on the cluster.
func init() {
	register(requestType{key: kmsg.DescribeACLs, min: 0, max: 3, answer: reply(describeACLs), layout: aclLayout})
}

func describeACLs(s *session, r *kmsg.DescribeACLsRequest, a *kmsg.DescribeACLsResponse) error {
	if hasUnknown(r.ResourceType, r.ResourcePatternType, r.Operation, r.PermissionType) {
		return errUnknownInACL
	}
	filter := aclFilter{
		ResourceType: r.ResourceType, ResourceName: r.ResourceName, ResourcePatternType: r.ResourcePatternType,
		Principal: r.Principal, Host: r.Host, Operation: r.Operation, PermissionType: r.PermissionType,
	}
	all, err := s.allACLs(api.PermissionDescribe)
	a.ErrorCode, a.ErrorMessage = codeAndTextOrEmpty(err)
	found := slices.DeleteFunc(all, func(a acl) bool { return !a.matches(&filter) })
	for i, f := range found {
		if i == 0 || f.grant.Pattern != found[i-1].grant.Pattern {
			a.Resources = append(a.Resources, kmsg.DescribeACLsResponseResource{
				ResourceType: f.ResourceType, ResourceName: f.ResourceName, ResourcePatternType: f.ResourcePatternType,
			})
		}
		last := &a.Resources[len(a.Resources)-1]
		last.ACLs = append(last.ACLs, kmsg.DescribeACLsResponseResourceACL{
			Principal: f.Principal, Host: f.Host, Operation: f.Operation, PermissionType: f.PermissionType,
		})
	}
	return nil
}
