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

// Kafka's tools see each grant as an ACL that allows one operation from all hosts. They do not see the grant that makes an
// administrator, which is like Kafka's super.users.

const principalPrefix = "User:"

// resourcePrefixes has the start of the patterns for each type of resource, except for topics.
var resourcePrefixes = map[kmsg.ACLResourceType]string{
	kmsg.ACLResourceTypeGroup:           api.GroupPrefix,
	kmsg.ACLResourceTypeTransactionalId: api.TransactionPrefix,
	kmsg.ACLResourceTypeCluster:         api.ClusterPrefix,
}

// acl is a grant of a user, and the same in Kafka's terms.
type acl struct {
	kmsg.DeleteACLsResponseResultMatchingACL
	user  string
	grant api.Grant
}

func newACL(user string, g api.Grant) acl {
	g.ACL = true
	a := acl{user: user, grant: g}
	a.Principal, a.Host, a.Operation, a.PermissionType = principalPrefix+user, "*", aclOperations[g.Permission], kmsg.ACLPermissionTypeAllow
	a.ResourceType, a.ResourceName, a.ResourcePatternType = kmsg.ACLResourceTypeTopic, g.Pattern, kmsg.ACLResourcePatternTypeLiteral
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

func (a *acl) change(op auth.UserOp) auth.UserChange {
	return auth.UserChange{Op: op, Name: a.user, Grant: a.grant}
}

// aclFilter is the filter of DeleteACLs, and of DescribeACLs.
type aclFilter = kmsg.DeleteACLsRequestFilter

func (a *acl) matches(f *aclFilter) bool {
	is := func(want *string, have string) bool { return want == nil || *want == have }
	name := is(f.ResourceName, a.ResourceName)
	switch f.ResourcePatternType {
	case kmsg.ACLResourcePatternTypeAny:
	case kmsg.ACLResourcePatternTypeMatch:
		name = name || auth.Matches(strings.TrimPrefix(a.grant.Pattern, resourcePrefixes[a.ResourceType]), *f.ResourceName)
	default:
		name = name && f.ResourcePatternType == a.ResourcePatternType
	}
	return name && is(f.Principal, a.Principal) && is(f.Host, a.Host) &&
		(f.ResourceType == kmsg.ACLResourceTypeAny || f.ResourceType == a.ResourceType) &&
		(f.Operation == kmsg.ACLOperationAny || f.Operation == a.Operation) &&
		(f.PermissionType == kmsg.ACLPermissionTypeAny || f.PermissionType == a.PermissionType)
}

// aclLayout has the fields of an ACL, and of a filter for ACLs.
var aclLayout = []field{fixed(1), text, fixed(1).since(1), text, text, fixed(2)}

// errUnknownInACL ends the connection, as in Kafka.
var errUnknownInACL = errors.New("an ACL has the value UNKNOWN")

// hasUnknown reports whether one of the enumerations of an ACL or a filter is UNKNOWN.
func hasUnknown(r kmsg.ACLResourceType, p kmsg.ACLResourcePatternType, o kmsg.ACLOperation, t kmsg.ACLPermissionType) bool {
	return r == 0 || p == 0 || o == 0 || t == 0
}

// beyondKafka reports whether one of the enumerations of an ACL or a filter has a value that Kafka 4.4 does not define.
func beyondKafka(r kmsg.ACLResourceType, p kmsg.ACLResourcePatternType, o kmsg.ACLOperation, t kmsg.ACLPermissionType) bool {
	const twoPhaseCommit = 15
	return r < 0 || r > kmsg.ACLResourceTypeUser || p < 0 || p > kmsg.ACLResourcePatternTypePrefixed ||
		o < 0 || o > twoPhaseCommit || t < 0 || t > kmsg.ACLPermissionTypeAllow
}

// checkACLs returns an error unless the cluster has ACLs, and the client has a right on the cluster.
func (s *session) checkACLs(right api.Permission) error {
	if s.Identity.Name == "" {
		return fmt.Errorf("%w: the cluster has no users", kerr.SecurityDisabled)
	}
	return s.caller.CheckCluster(right)
}

// users catches up, because clients ask any node, and returns all users. It needs the right describe on the cluster.
func (s *session) users() ([]*auth.User, error) {
	if err := s.caller.CheckCluster(api.PermissionDescribe); err != nil {
		return nil, err
	}
	if _, err := s.caller.ReadIndex(0); err != nil {
		return nil, fmt.Errorf("%w: %v", kerr.RequestTimedOut, err)
	}
	return s.caller.AllUsers()
}

// allACLs returns all ACLs, sorted by their resources, if the client has a right on the cluster.
func (s *session) allACLs(right api.Permission) (all []acl, err error) {
	if err := s.checkACLs(right); err != nil {
		return nil, err
	}
	users, err := s.users()
	for _, u := range users {
		for _, g := range u.Grants {
			if err := s.Meter.Take(aclMemory(u.Name, g)); err != nil {
				return nil, err
			}
			if g != auth.Everything {
				all = append(all, newACL(u.Name, g))
			}
		}
	}
	order := func(a, b acl) int {
		return cmp.Or(strings.Compare(a.grant.Pattern, b.grant.Pattern), strings.Compare(a.user, b.user), cmp.Compare(a.Operation, b.Operation))
	}
	slices.SortFunc(all, order)
	return slices.CompactFunc(all, func(a, b acl) bool { return order(a, b) == 0 }), err // a grant and its ACL look the same
}

// aclMemory returns the approximate memory, in bytes, for an ACL in an answer.
func aclMemory(user string, g api.Grant) int {
	return elementMemory + limit.GrowthFactor*(len(user)+len(g.Pattern))
}

// changeUsers makes all changes, or none. Without a leader, the error is NOT_CONTROLLER, as for changes of topics.
func (s *session) changeUsers(changes []auth.UserChange) error {
	err := s.caller.ChangeUsers(changes...)
	if code(err) == kerr.NotLeaderForPartition.Code {
		return fmt.Errorf("%w: %v", kerr.NotController, err)
	}
	return err
}
