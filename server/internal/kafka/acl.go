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

// Zue stores permissions as grants of its users. Kafka's tools see each grant as an ACL that allows one operation from
// all hosts. They do not see the grant that makes a user an administrator, which corresponds to Kafka's super.users.

// principalPrefix precedes the user name in the principal of a Kafka ACL, as in "User:alice".
const principalPrefix = "User:"

// resourcePrefixes maps an ACL resource type to the prefix that marks it in a grant's pattern, as in "group:billing".
// Patterns for topics have no prefix.
var resourcePrefixes = map[kmsg.ACLResourceType]string{
	kmsg.ACLResourceTypeGroup:           api.GroupPrefix,
	kmsg.ACLResourceTypeTransactionalId: api.TransactionPrefix,
	kmsg.ACLResourceTypeCluster:         api.ClusterPrefix,
}

// acl pairs a permission as Zue stores it (user and grant) with the equivalent Kafka ACL.
type acl struct {
	kmsg.DeleteACLsResponseResultMatchingACL
	user  string
	grant api.Grant
}

// newACL converts a user's grant, a permission on a pattern of names, to a Kafka ACL that allows the operation from all
// hosts. For example, the pattern "group:billing*" becomes a PREFIXED ACL on the group "billing".
func newACL(user string, g api.Grant) acl {
	// Mark the grant as having exactly Kafka's meaning, without the further permissions that Zue's own grants imply.
	g.ACL = true
	a := acl{user: user, grant: g}
	a.Principal = principalPrefix + user
	a.Host = "*"
	a.Operation = aclOperations[g.Permission]
	a.PermissionType = kmsg.ACLPermissionTypeAllow
	a.ResourceType = kmsg.ACLResourceTypeTopic
	a.ResourceName = g.Pattern
	a.ResourcePatternType = kmsg.ACLResourcePatternTypeLiteral
	for resource, prefix := range resourcePrefixes {
		if name, ok := strings.CutPrefix(g.Pattern, prefix); ok {
			a.ResourceType, a.ResourceName = resource, name
		}
	}
	if prefix, wild := strings.CutSuffix(a.ResourceName, "*"); wild && prefix != "" {
		a.ResourceName, a.ResourcePatternType = prefix, kmsg.ACLResourcePatternTypePrefixed
	}
	return a
}

// change returns the change to the user that grants or revokes this ACL, depending on op.
func (a *acl) change(op auth.UserOp) auth.UserChange {
	return auth.UserChange{Op: op, Name: a.user, Grant: a.grant}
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
		nameMatches = nameMatches ||
			auth.Matches(strings.TrimPrefix(a.grant.Pattern, resourcePrefixes[a.ResourceType]), *f.ResourceName)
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

// users returns all users, and requires the describe permission on the cluster. Clients may ask any node, so it first
// waits until this node has caught up with the leader.
func (s *session) users() ([]*auth.User, error) {
	if err := s.caller.CheckCluster(api.PermissionDescribe); err != nil {
		return nil, err
	}
	if _, err := s.caller.ReadIndex(noTimeout); err != nil {
		return nil, fmt.Errorf("%w: %v", kerr.RequestTimedOut, err)
	}
	return s.caller.AllUsers()
}

// allACLs returns all ACLs sorted by resource, provided that the user has the given permission on the cluster.
func (s *session) allACLs(permission api.Permission) (all []acl, err error) {
	if err := s.checkACLs(permission); err != nil {
		return nil, err
	}
	users, err := s.users()
	for _, u := range users {
		for _, g := range u.Grants {
			if err := s.Meter.Take(aclMemory(u.Name, g)); err != nil {
				return nil, err
			}
			// The grant that makes a user an administrator corresponds to Kafka's super.users, which is not an ACL.
			if g != auth.Everything {
				all = append(all, newACL(u.Name, g))
			}
		}
	}
	order := func(a, b acl) int {
		return cmp.Or(strings.Compare(a.grant.Pattern, b.grant.Pattern), strings.Compare(a.user, b.user),
			cmp.Compare(a.Operation, b.Operation))
	}
	slices.SortFunc(all, order)
	// A permission that was granted both with Zue's tools and as an ACL is listed only once.
	return slices.CompactFunc(all, func(a, b acl) bool { return order(a, b) == 0 }), err
}

// aclMemory returns the approximate memory, in bytes, for an ACL in a response.
func aclMemory(user string, g api.Grant) int {
	return elementMemory + limit.GrowthFactor*(len(user)+len(g.Pattern))
}

// changeUsers applies the changes atomically. If there is no leader, it returns NOT_CONTROLLER, which admin clients
// retry.
func (s *session) changeUsers(changes []auth.UserChange) error {
	err := s.caller.ChangeUsers(changes...)
	if errorCode(err) == kerr.NotLeaderForPartition.Code {
		return fmt.Errorf("%w: %v", kerr.NotController, err)
	}
	return err
}
