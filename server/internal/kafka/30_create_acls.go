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

// CreateACLs adds ACLs to users and roles: see acl.go. Required permission: alter on the cluster.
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

// createACLs handles CreateACLs. A malformed ACL fails on its own. If a valid ACL has no equivalent in Zue, such as one
// for a host name, none are created, because the others alone might allow too much.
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
		change, err := creationOf(c)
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

// creationOf returns the change that creates an ACL. It fails if Zue does not have the ACL's operation, or its type of
// resource or principal.
func creationOf(c *kmsg.CreateACLsRequestCreation) (change auth.UserChange, err error) {
	pattern := api.Pattern{Name: c.ResourceName, Prefixed: c.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed}
	if pattern.Name == wildcard && !pattern.Prefixed {
		pattern = api.Pattern{Prefixed: true}
	}
	for resourceType, kafkaType := range aclResources {
		if kafkaType == c.ResourceType {
			pattern.Type = resourceType
		}
	}
	permission := slices.Index(aclOperations, c.Operation)
	if pattern.Type == "" || permission < 0 {
		return change, fmt.Errorf("%w: Zue has no ACLs for %s on %s", kerr.InvalidRequest, c.Operation, c.ResourceType)
	}
	if c.Host == "" { // it matches no client in Kafka, but would match all of them here
		return change, fmt.Errorf("%w: the host is empty: must be * or an IP address", kerr.InvalidRequest)
	}
	change = auth.UserChange{Op: auth.CreateACL, Lenient: true, ACL: api.ACL{
		Permission: api.Permission(permission),
		Pattern:    pattern.String(),
		Deny:       c.PermissionType == kmsg.ACLPermissionTypeDeny,
	}}
	if c.Host != wildcard {
		change.ACL.Host = c.Host
	}
	if change.Principal, err = auth.ParsePrincipal(c.Principal); err != nil {
		return change, err
	}
	return change, auth.Validate(change)
}
