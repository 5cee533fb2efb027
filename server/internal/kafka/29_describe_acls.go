package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
)

// DescribeACLs returns the ACLs that match a filter: see acl.go. Required permission: describe on the cluster.
func init() {
	register(requestType{
		key: kmsg.DescribeACLs, minVersion: 0, maxVersion: 3,
		handle: reply(describeACLs), layout: aclLayout,
	})
}

// describeACLs handles DescribeACLs. It returns the ACLs that match the filter, grouped by resource.
func describeACLs(s *session, r *kmsg.DescribeACLsRequest, resp *kmsg.DescribeACLsResponse) error {
	if hasUnknownEnum(r.ResourceType, r.ResourcePatternType, r.Operation, r.PermissionType) {
		return errUnknownInACL
	}
	filter := aclFilter{
		ResourceType: r.ResourceType, ResourceName: r.ResourceName, ResourcePatternType: r.ResourcePatternType,
		Principal: r.Principal, Host: r.Host, Operation: r.Operation, PermissionType: r.PermissionType,
	}
	byFilter, err := s.findACLs(api.PermissionDescribe, filter)
	resp.ErrorCode, resp.ErrorMessage = codeAndMessageOrEmpty(err)
	if err != nil {
		return nil
	}
	found := byFilter[0]
	for i, f := range found {
		// The ACLs are sorted by resource pattern, so a new pattern begins a new resource.
		if i == 0 || f.stored.Pattern != found[i-1].stored.Pattern {
			resp.Resources = append(resp.Resources, kmsg.DescribeACLsResponseResource{
				ResourceType: f.ResourceType, ResourceName: f.ResourceName, ResourcePatternType: f.ResourcePatternType,
			})
		}
		last := &resp.Resources[len(resp.Resources)-1]
		last.ACLs = append(last.ACLs, kmsg.DescribeACLsResponseResourceACL{
			Principal: f.Principal, Host: f.Host, Operation: f.Operation, PermissionType: f.PermissionType,
		})
	}
	return nil
}
