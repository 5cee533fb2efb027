package kafka

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/limit"
)

// Kafka's tools see each grant as an ACL that allows one operation from all hosts. The server refuses other ACLs.

const principalPrefix = "User:"

// acl is a grant of a user, and the same in Kafka's terms.
type acl struct {
	kmsg.DeleteACLsResponseResultMatchingACL
	user  string
	grant wire.Grant
}

func newACL(user string, g wire.Grant) acl {
	a := acl{user: user, grant: g}
	a.Principal, a.Host, a.Operation, a.PermissionType = principalPrefix+user, "*", aclOperations[g.Right], kmsg.ACLPermissionTypeAllow
	a.ResourceType, a.ResourcePatternType = kmsg.ACLResourceTypeTopic, kmsg.ACLResourcePatternTypeLiteral
	var group bool
	a.ResourceName, group = strings.CutPrefix(g.Pattern, wire.GroupPrefix)
	if group {
		a.ResourceType = kmsg.ACLResourceTypeGroup
	}
	if prefix, wild := strings.CutSuffix(a.ResourceName, "*"); wild && prefix != "" {
		a.ResourceName, a.ResourcePatternType = prefix, kmsg.ACLResourcePatternTypePrefixed
	}
	return a
}

// grantFor returns the change that creates an ACL.
func grantFor(c *kmsg.CreateACLsRequestCreation) (wire.UserChangeRequest, error) {
	g := wire.Grant{Right: wire.Right(max(slices.Index(aclOperations, c.Operation), 0)), Pattern: c.ResourceName}
	if c.ResourceType == kmsg.ACLResourceTypeGroup {
		g.Pattern = wire.GroupPrefix + g.Pattern
	}
	if c.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed {
		g.Pattern += "*"
	}
	// The grant must mean exactly what the client has asked for.
	a := newACL(strings.TrimPrefix(c.Principal, principalPrefix), g)
	if g.Right == 0 || a.Principal != c.Principal || a.Host != c.Host || a.PermissionType != c.PermissionType ||
		a.ResourceType != c.ResourceType || a.ResourcePatternType != c.ResourcePatternType {
		return wire.UserChangeRequest{}, fault.New(fault.InvalidUser,
			"an ACL must allow DESCRIBE, READ, WRITE or ALL on topics or groups, for User:<name> from the host *")
	}
	return wire.UserChangeRequest{Op: wire.UserGrant, Name: a.user, Grant: g}, nil
}

func (a *acl) matches(f *kmsg.DeleteACLsRequestFilter) bool {
	is := func(want *string, have string) bool { return want == nil || *want == have }
	name := is(f.ResourceName, a.ResourceName)
	switch f.ResourcePatternType {
	case kmsg.ACLResourcePatternTypeAny:
	case kmsg.ACLResourcePatternTypeMatch:
		name = name || auth.Matches(strings.TrimPrefix(a.grant.Pattern, wire.GroupPrefix), *f.ResourceName)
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

// checkACLs returns an error unless the client may see and change ACLs.
func (s *session) checkACLs() error {
	if s.Identity.Name == "" {
		return fmt.Errorf("%w: the cluster has no users", kerr.SecurityDisabled)
	}
	return cmp.Or(s.caller.CheckAdministrator(), s.Meter.Account.Err())
}

// findACLs returns the ACLs that match a filter.
func (s *session) findACLs(f *kmsg.DeleteACLsRequestFilter) (found []acl, err error) {
	if err := s.checkACLs(); err != nil {
		return nil, err
	}
	if _, err := s.caller.Barrier(0); err != nil { // clients send these requests to any node
		return nil, kerr.RequestTimedOut
	}
	users, err := s.caller.Users()
	for _, u := range users {
		for _, g := range u.Grants {
			if a := newACL(u.Name, g); a.matches(f) {
				if err := s.Meter.Take(elementMemory + limit.GrowthFactor*(len(u.Name)+len(g.Pattern))); err != nil {
					return nil, err
				}
				found = append(found, a)
			}
		}
	}
	return found, err
}
