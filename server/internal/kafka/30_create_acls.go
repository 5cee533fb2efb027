package kafka

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/auth"
)

// CreateACLs stores ACLs as grants of Zue's users: see acl.go. Required permission: alter on the cluster.
//
//   - If the request contains an ACL that Kafka accepts but Zue cannot express, none of its ACLs are created, because
//     the others may rely on a DENY rule to restrict them.
func init() {
	register(requestType{
		key: kmsg.CreateACLs, minVersion: 0, maxVersion: 3,
		handle: reply(createACLs),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(aclLayout...)},
	})
}

// createACLs handles CreateACLs. A malformed ACL fails on its own. If a valid ACL has no equivalent in Zue, such as a
// DENY rule, none are created, because the others alone might allow too much.
func createACLs(s *session, r *kmsg.CreateACLsRequest, resp *kmsg.CreateACLsResponse) error {
	permissionErr := s.checkACLs(api.PermissionAlter)
	errs := make([]error, len(r.Creations))
	var changes []auth.UserChange
	var requestErr error
	for i := range r.Creations {
		c := &r.Creations[i]
		if hasUnknownEnum(c.ResourceType, c.ResourcePatternType, c.Operation, c.PermissionType) {
			return errUnknownInACL
		}
		if errs[i] = cmp.Or(permissionErr, checkCreation(c)); errs[i] != nil {
			continue
		}
		change, err := grantFor(c)
		changes = append(changes, change)
		if err != nil && requestErr == nil {
			requestErr = fmt.Errorf("%w; no ACL of this request was created", err)
		}
	}
	if requestErr == nil {
		requestErr = s.changeUsers(changes)
	}
	resp.Results = make([]kmsg.CreateACLsResponseResult, len(errs))
	for i, err := range errs {
		resp.Results[i].ErrorCode, resp.Results[i].ErrorMessage = codeAndMessageOrEmpty(cmp.Or(err, requestErr))
	}
	return nil
}

// checkCreation returns INVALID_REQUEST for a new ACL that Kafka would also reject.
func checkCreation(c *kmsg.CreateACLsRequestCreation) error {
	concretePattern := c.ResourcePatternType == kmsg.ACLResourcePatternTypeLiteral ||
		c.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed
	concrete := c.ResourceType != kmsg.ACLResourceTypeAny && c.Operation != kmsg.ACLOperationAny &&
		c.PermissionType != kmsg.ACLPermissionTypeAny && concretePattern
	switch {
	case !concrete || hasUndefinedEnum(c.ResourceType, c.ResourcePatternType, c.Operation, c.PermissionType):
		return fmt.Errorf("%w: the ACL has ANY, MATCH or an unknown value", kerr.InvalidRequest)
	case c.ResourceName == "":
		return fmt.Errorf("%w: the name of the resource is empty", kerr.InvalidRequest)
	case c.ResourceType == kmsg.ACLResourceTypeCluster && c.ResourceName != "kafka-cluster":
		return fmt.Errorf("%w: name of the cluster %q: must be kafka-cluster", kerr.InvalidRequest, c.ResourceName)
	case !strings.Contains(c.Principal, ":"):
		return fmt.Errorf("%w: principal %q: must be User:<name>", kerr.InvalidRequest, c.Principal)
	}
	return nil
}

// grantFor converts a new Kafka ACL to a change that grants a user the same permission. It fails if Zue cannot express
// the ACL exactly, as with a DENY rule or a specific host.
func grantFor(c *kmsg.CreateACLsRequestCreation) (change auth.UserChange, err error) {
	g := api.Grant{
		Permission: api.Permission(max(slices.Index(aclOperations, c.Operation), 0)),
		Pattern:    resourcePrefixes[c.ResourceType] + c.ResourceName,
	}
	if c.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed {
		g.Pattern += "*"
	}
	// Convert the result back to an ACL. Whatever differs from the original is something that Zue cannot express.
	roundTrip := newACL(strings.TrimPrefix(c.Principal, principalPrefix), g)
	var unsupported string
	switch {
	case roundTrip.PermissionType != c.PermissionType:
		unsupported = "that deny"
	case roundTrip.Host != c.Host:
		unsupported = "for the host " + c.Host
	case roundTrip.Principal != c.Principal:
		unsupported = "for the principal " + c.Principal
	case g.Permission == 0:
		unsupported = "for the operation " + c.Operation.String()
	case roundTrip.ResourceType != c.ResourceType || roundTrip.ResourcePatternType != c.ResourcePatternType:
		unsupported = fmt.Sprintf("on %s %q", c.ResourceType, c.ResourceName)
	default:
		return roundTrip.change(auth.UserGrant), auth.Validate(roundTrip.change(auth.UserGrant))
	}
	return change, fmt.Errorf(
		"%w: Zue has no ACLs %s: allow User:<name> from the host * on topics, groups, transactional ids or the cluster",
		kerr.InvalidRequest, unsupported)
}
