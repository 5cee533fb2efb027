package server

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/users"
)

// Kafka's tools see each grant as an ACL that allows one operation from all hosts. The server refuses other ACLs.

const principalPrefix = "User:"

// aclOperations has Kafka's operation for each right.
var aclOperations = []kmsg.ACLOperation{
	wire.RightDescribe: kmsg.ACLOperationDescribe, wire.RightRead: kmsg.ACLOperationRead,
	wire.RightWrite: kmsg.ACLOperationWrite, wire.RightAdmin: kmsg.ACLOperationAll,
}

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
	if a.ResourceName, group = strings.CutPrefix(g.Pattern, wire.GroupPrefix); group {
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
		return wire.UserChangeRequest{}, &wire.Error{Code: wire.CodeInvalidUser,
			Message: "an ACL must allow DESCRIBE, READ, WRITE or ALL on topics or groups, for User:<name> from the host *"}
	}
	return wire.UserChangeRequest{Op: wire.UserGrant, Name: a.user, Grant: g}, nil
}

func (a *acl) matches(f *kmsg.DeleteACLsRequestFilter) bool {
	is := func(want *string, have string) bool { return want == nil || *want == have }
	name := is(f.ResourceName, a.ResourceName)
	switch f.ResourcePatternType {
	case kmsg.ACLResourcePatternTypeAny:
	case kmsg.ACLResourcePatternTypeMatch:
		name = name || users.Matches(strings.TrimPrefix(a.grant.Pattern, wire.GroupPrefix), *f.ResourceName)
	default:
		name = name && f.ResourcePatternType == a.ResourcePatternType
	}
	return name && is(f.Principal, a.Principal) && is(f.Host, a.Host) &&
		(f.ResourceType == kmsg.ACLResourceTypeAny || f.ResourceType == a.ResourceType) &&
		(f.Operation == kmsg.ACLOperationAny || f.Operation == a.Operation) &&
		(f.PermissionType == kmsg.ACLPermissionTypeAny || f.PermissionType == a.PermissionType)
}

// permitACLs returns an error unless the client may see and change ACLs.
func (k *kafkaSession) permitACLs() error {
	if err := k.memory.Err(); err != nil { // the request has taken too long
		return err
	}
	if k.identity.name == "" {
		return fmt.Errorf("%w: the cluster has no users", kerr.SecurityDisabled)
	}
	if err := k.permit(administrators); err != nil {
		return errors.Join(kerr.ClusterAuthorizationFailed, err)
	}
	return nil
}

// findACLs returns the ACLs that match a filter.
func (k *kafkaSession) findACLs(f *kmsg.DeleteACLsRequestFilter) (found []acl, err error) {
	if err := k.permitACLs(); err != nil {
		return nil, err
	}
	if _, err := k.server.node.Barrier(k.server.waits); err != nil { // clients send these requests to any node
		return nil, kerr.RequestTimedOut
	}
	t, err := k.server.users(catchUpWait)
	if err != nil {
		return nil, err
	}
	for _, u := range t.List() {
		for _, g := range u.Grants {
			if a := newACL(u.Name, g); a.matches(f) {
				if err := k.take(elementMemory + growthFactor*(len(u.Name)+len(g.Pattern))); err != nil {
					return nil, err
				}
				found = append(found, a)
			}
		}
	}
	return found, nil
}

func (k *kafkaSession) describeACLs(r *kmsg.DescribeACLsRequest, a *kmsg.DescribeACLsResponse) {
	found, err := k.findACLs(&kmsg.DeleteACLsRequestFilter{
		ResourceType: r.ResourceType, ResourceName: r.ResourceName, ResourcePatternType: r.ResourcePatternType,
		Principal: r.Principal, Host: r.Host, Operation: r.Operation, PermissionType: r.PermissionType,
	})
	a.ErrorCode, a.ErrorMessage = k.server.kafkaError(err)
	slices.SortStableFunc(found, func(a, b acl) int { return strings.Compare(a.grant.Pattern, b.grant.Pattern) })
	for i, f := range found {
		if i == 0 || f.grant.Pattern != found[i-1].grant.Pattern {
			a.Resources = append(a.Resources, kmsg.DescribeACLsResponseResource{ResourceType: f.ResourceType, ResourceName: f.ResourceName, ResourcePatternType: f.ResourcePatternType})
		}
		last := &a.Resources[len(a.Resources)-1]
		last.ACLs = append(last.ACLs, kmsg.DescribeACLsResponseResourceACL{Principal: f.Principal, Host: f.Host, Operation: f.Operation, PermissionType: f.PermissionType})
	}
}

func (k *kafkaSession) createACLs(r *kmsg.CreateACLsRequest, a *kmsg.CreateACLsResponse) {
	a.Results = make([]kmsg.CreateACLsResponseResult, len(r.Creations))
	for i := range r.Creations {
		m, invalid := grantFor(&r.Creations[i])
		err := cmp.Or(k.permitACLs(), invalid)
		if err == nil {
			err = k.server.changeUser(m, &k.identity)
		}
		a.Results[i].ErrorCode, a.Results[i].ErrorMessage = k.server.kafkaError(err)
	}
}

func (k *kafkaSession) deleteACLs(r *kmsg.DeleteACLsRequest, a *kmsg.DeleteACLsResponse) {
	a.Results = make([]kmsg.DeleteACLsResponseResult, len(r.Filters))
	for i := range r.Filters {
		out := &a.Results[i]
		found, err := k.findACLs(&r.Filters[i])
		out.ErrorCode, out.ErrorMessage = k.server.kafkaError(err)
		for _, f := range found {
			err := k.server.changeUser(wire.UserChangeRequest{Op: wire.UserRevoke, Name: f.user, Grant: f.grant}, &k.identity)
			f.ErrorCode, f.ErrorMessage = k.server.kafkaError(err)
			out.MatchingACLs = append(out.MatchingACLs, f.DeleteACLsResponseResultMatchingACL)
		}
	}
}
