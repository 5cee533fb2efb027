package kafka

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/limit"
)

// Zue's ACLs are Kafka's, with the additional principal type Role. Kafka's tools do not see who has a role.

// aclResources maps the types of resources to Kafka's.
var aclResources = map[api.ResourceType]kmsg.ACLResourceType{
	api.TopicResource:       kmsg.ACLResourceTypeTopic,
	api.GroupResource:       kmsg.ACLResourceTypeGroup,
	api.TransactionResource: kmsg.ACLResourceTypeTransactionalId,
	api.ClusterResource:     kmsg.ACLResourceTypeCluster,
}

// wildcard is the resource name, and the host, of an ACL that applies to all.
const wildcard = "*"

// acl is an ACL both in Kafka's form and as Zue stores it.
type acl struct {
	kmsg.DeleteACLsResponseResultMatchingACL
	holder auth.Principal
	stored api.ACL
}

// newACL converts an ACL to Kafka's form. For example, the pattern "group:billing*" becomes a PREFIXED ACL on the group
// "billing".
func newACL(holder auth.Principal, stored api.ACL) acl {
	a := acl{holder: holder, stored: stored}
	a.Principal = holder.String()
	a.Host = cmp.Or(stored.Host, wildcard)
	a.Operation = aclOperations[stored.Permission]
	a.PermissionType = kmsg.ACLPermissionTypeAllow
	if stored.Deny {
		a.PermissionType = kmsg.ACLPermissionTypeDeny
	}
	pattern := api.ParsePattern(stored.Pattern)
	a.ResourceType = aclResources[pattern.Type]
	a.ResourceName = cmp.Or(pattern.Name, wildcard)
	a.ResourcePatternType = kmsg.ACLResourcePatternTypeLiteral
	if pattern.Prefixed && pattern.Name != "" {
		a.ResourcePatternType = kmsg.ACLResourcePatternTypePrefixed
	}
	return a
}

// aclFilter is the filter of DeleteACLs, and of DescribeACLs.
type aclFilter = kmsg.DeleteACLsRequestFilter

// matches reports whether a filter of DescribeACLs or DeleteACLs selects the ACL. A nil field matches everything.
func (a *acl) matches(f *aclFilter) bool {
	is := func(want *string, have string) bool { return want == nil || *want == have }
	nameMatches := is(f.ResourceName, a.ResourceName)
	switch f.ResourcePatternType {
	case kmsg.ACLResourcePatternTypeAny:
	case kmsg.ACLResourcePatternTypeMatch:
		// MATCH also selects the wildcard and prefixed ACLs that apply to the named resource.
		nameMatches = nameMatches || api.ParsePattern(a.stored.Pattern).Matches(*f.ResourceName)
	default:
		nameMatches = nameMatches && f.ResourcePatternType == a.ResourcePatternType
	}
	return nameMatches && is(f.Principal, a.Principal) && is(f.Host, a.Host) &&
		(f.ResourceType == kmsg.ACLResourceTypeAny || f.ResourceType == a.ResourceType) &&
		(f.Operation == kmsg.ACLOperationAny || f.Operation == a.Operation) &&
		(f.PermissionType == kmsg.ACLPermissionTypeAny || f.PermissionType == a.PermissionType)
}

// aclLayout describes the wire format of an ACL, which is also that of an ACL filter.
var aclLayout = []field{fixed(1), text, fixed(1).since(1), text, text, fixed(2)}

// errUnknownInACL is returned for an ACL or filter with the enum value UNKNOWN. As in Kafka, it closes the connection.
var errUnknownInACL = errors.New("an ACL has the value UNKNOWN")

// hasUnknownEnum reports whether one of the enumerations of an ACL or a filter is UNKNOWN.
func hasUnknownEnum(
	r kmsg.ACLResourceType, p kmsg.ACLResourcePatternType, o kmsg.ACLOperation, t kmsg.ACLPermissionType,
) bool {
	return r == 0 || p == 0 || o == 0 || t == 0
}

// hasUndefinedEnum reports whether one of the enumerations of an ACL or a filter has a value that Kafka 4.4 does not
// define.
func hasUndefinedEnum(
	r kmsg.ACLResourceType, p kmsg.ACLResourcePatternType, o kmsg.ACLOperation, t kmsg.ACLPermissionType,
) bool {
	const twoPhaseCommit = 15
	return r < 0 || r > kmsg.ACLResourceTypeUser || p < 0 || p > kmsg.ACLResourcePatternTypePrefixed ||
		o < 0 || o > twoPhaseCommit || t < 0 || t > kmsg.ACLPermissionTypeAllow
}

// checkACLs checks that the user has the given permission on the cluster. It returns SECURITY_DISABLED if the cluster
// has no users, and therefore no ACLs.
func (s *session) checkACLs(permission api.Permission) error {
	if anonymous := s.Identity.Name == ""; anonymous { // possible only if the cluster has no users
		return fmt.Errorf("%w: the cluster has no users", kerr.SecurityDisabled)
	}
	return s.caller.CheckCluster(permission)
}

// userTable returns all users and ACLs, if the user has the given permission on the cluster. Clients may ask any node,
// so it first waits until this node has caught up with the leader.
func (s *session) userTable(permission api.Permission) (*auth.Table, error) {
	if err := s.caller.CheckCluster(permission); err != nil {
		return nil, err
	}
	if _, err := s.caller.ReadIndex(noTimeout); err != nil {
		return nil, fmt.Errorf("%w: %v", kerr.RequestTimedOut, err)
	}
	return s.options.Users.Table(&s.caller, permission)
}

// findACLs returns the ACLs that match each filter, sorted by resource, and reserves the memory for a response with
// them. The user must have the given permission on the cluster.
func (s *session) findACLs(permission api.Permission, filters ...aclFilter) ([][]acl, error) {
	if err := s.checkACLs(permission); err != nil {
		return nil, err
	}
	table, err := s.userTable(permission)
	if err != nil {
		return nil, err
	}
	found := make([][]acl, len(filters))
	for _, holder := range table.Principals() {
		s.Meter.Yield()
		if err := s.Meter.Account.Err(); err != nil { // a request with many filters may have taken too long
			return nil, err
		}
		for _, stored := range table.ACLs(holder) {
			a := newACL(holder, stored)
			if a.ResourceType == kmsg.ACLResourceTypeUnknown { // Kafka has no subjects
				continue
			}
			for i := range filters {
				if !a.matches(&filters[i]) {
					continue
				}
				if err := s.Meter.Take(a.memory()); err != nil {
					return nil, err
				}
				found[i] = append(found[i], a)
			}
		}
	}
	for _, acls := range found {
		slices.SortStableFunc(acls, func(a, b acl) int {
			return cmp.Or(strings.Compare(a.stored.Pattern, b.stored.Pattern), strings.Compare(a.Principal, b.Principal))
		})
	}
	return found, nil
}

// memory returns the approximate memory, in bytes, for the ACL in a response.
func (a *acl) memory() int {
	return elementMemory + limit.GrowthFactor*(len(a.Principal)+len(a.ResourceName)+len(a.Host))
}

// changeUsers applies the changes atomically. If there is no leader, it returns NOT_CONTROLLER, which admin clients
// retry.
func (s *session) changeUsers(changes []auth.UserChange) error {
	err := s.options.Users.Change(&s.caller, changes...)
	if errorCode(err) == kerr.NotLeaderForPartition.Code {
		return fmt.Errorf("%w: %v", kerr.NotController, err)
	}
	return err
}
