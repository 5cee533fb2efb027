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
		key: kmsg.CreateACLs, min: 0, max: 3, handle: reply(createACLs),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(aclLayout...)},
	})
}

// createACLs handles CreateACLs. A malformed ACL fails on its own. If a valid ACL has no equivalent in Zue, such as a
// DENY rule, none are created, because the others alone might allow too much.
func createACLs(s *session, r *kmsg.CreateACLsRequest, resp *kmsg.CreateACLsResponse) error {
	denied := s.checkACLs(api.PermissionAlter)
	errs := make([]error, len(r.Creations))
	var changes []auth.UserChange
	var failed error
	for i := range r.Creations {
		c := &r.Creations[i]
		if hasUnknown(c.ResourceType, c.ResourcePatternType, c.Operation, c.PermissionType) {
			return errUnknownInACL
		}
		if errs[i] = cmp.Or(denied, checkCreation(c)); errs[i] != nil {
			continue
		}
		m, err := grantFor(c)
		changes = append(changes, m)
		if err != nil && failed == nil {
			failed = fmt.Errorf("%w; no ACL of this request was created", err)
		}
	}
	if failed == nil {
		failed = s.changeUsers(changes)
	}
	resp.Results = make([]kmsg.CreateACLsResponseResult, len(errs))
	for i, err := range errs {
		resp.Results[i].ErrorCode, resp.Results[i].ErrorMessage = codeAndTextOrEmpty(cmp.Or(err, failed))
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
	case !concrete || beyondKafka(c.ResourceType, c.ResourcePatternType, c.Operation, c.PermissionType):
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
func grantFor(c *kmsg.CreateACLsRequestCreation) (m auth.UserChange, err error) {
	g := api.Grant{
		Permission: api.Permission(max(slices.Index(aclOperations, c.Operation), 0)),
		Pattern:    resourcePrefixes[c.ResourceType] + c.ResourceName,
	}
	if c.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed {
		g.Pattern += "*"
	}
	// Convert the result back to an ACL. Whatever differs from the original is something that Zue cannot express.
	a := newACL(strings.TrimPrefix(c.Principal, principalPrefix), g)
	var refused string
	switch {
	case a.PermissionType != c.PermissionType:
		refused = "that deny"
	case a.Host != c.Host:
		refused = "for the host " + c.Host
	case a.Principal != c.Principal:
		refused = "for the principal " + c.Principal
	case g.Permission == 0:
		refused = "for the operation " + c.Operation.String()
	case a.ResourceType != c.ResourceType || a.ResourcePatternType != c.ResourcePatternType:
		refused = fmt.Sprintf("on %s %q", c.ResourceType, c.ResourceName)
	default:
		return a.change(auth.UserGrant), auth.Validate(a.change(auth.UserGrant))
	}
	return m, fmt.Errorf(
		"%w: Zue has no ACLs %s: allow User:<name> from the host * on topics, groups, transactional ids or the cluster",
		kerr.InvalidRequest, refused)
}
