package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// acl is an access control entry with its resource.
type acl kmsg.CreateACLsRequestCreation

func (a *acl) String() string {
	return fmt.Sprintf("ACL %s %s from %s to %s %s %s %q",
		a.PermissionType, a.Principal, a.Host, a.Operation, a.ResourcePatternType, a.ResourceType, a.ResourceName)
}

// prefix returns the prefix of the resource names to which the ACL applies. whole is true if it must match exactly.
func (a *acl) prefix() (prefix string, whole bool) {
	if a.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed {
		return a.ResourceName, false
	}
	if a.ResourceName == "*" {
		return "", false
	}
	return a.ResourceName, true
}

// covers reports whether the ACL applies to a name.
func (a *acl) covers(name string) bool {
	prefix, whole := a.prefix()
	return name == prefix || !whole && strings.HasPrefix(name, prefix)
}

// restricts reports whether the receiver is a DENY rule that may take away part of what the ALLOW rule allowRule
// permits.
func (a *acl) restricts(allowRule *acl) bool {
	const everyone = "User:*"
	denyPrefix, _ := a.prefix()
	allowPrefix, _ := allowRule.prefix()
	deniesDescribe := a.Operation == kmsg.ACLOperationDescribe || a.Operation == kmsg.ACLOperationDescribeConfigs
	resourcesOverlap := a.ResourceType == allowRule.ResourceType &&
		(a.covers(allowPrefix) || allowRule.covers(denyPrefix))
	principalsOverlap := a.Principal == allowRule.Principal ||
		a.Principal == everyone ||
		allowRule.Principal == everyone
	operationsOverlap := a.Operation == allowRule.Operation ||
		a.Operation == kmsg.ACLOperationAll ||
		allowRule.Operation == kmsg.ACLOperationAll ||
		deniesDescribe // allowing another operation can imply Describe or DescribeConfigs
	return a.PermissionType == kmsg.ACLPermissionTypeDeny && resourcesOverlap && principalsOverlap && operationsOverlap
}

// obstacle returns the reason why a Kafka ACL cannot be copied to Zue, or "" if it can. Zue has no DENY rules, so an
// ACL that is restricted by a DENY rule in sourceACLs is not copied either: no user may gain a permission.
func (a *acl) obstacle(sourceACLs []acl) string {
	resources := []kmsg.ACLResourceType{
		kmsg.ACLResourceTypeTopic,
		kmsg.ACLResourceTypeGroup,
		kmsg.ACLResourceTypeTransactionalId,
		kmsg.ACLResourceTypeCluster,
	}
	prefix, _ := a.prefix()
	switch {
	case a.PermissionType != kmsg.ACLPermissionTypeAllow:
		return "Zue has no ACLs that deny"
	case a.Host != "*":
		return "Zue has no ACLs for a host"
	case !strings.HasPrefix(a.Principal, "User:"):
		return "Zue has ACLs only for users"
	case !slices.Contains(resources, a.ResourceType), a.Operation > kmsg.ACLOperationIdempotentWrite:
		return "Zue has no such resource or operation"
	case strings.Contains(prefix, "*"):
		return `in Zue, "*" in a name is a wildcard`
	}
	if i := slices.IndexFunc(sourceACLs, func(deny acl) bool { return deny.restricts(a) }); i >= 0 {
		return fmt.Sprintf("it would allow too much without the %s", &sourceACLs[i])
	}
	return ""
}

// describeACLs returns all ACLs of a cluster, sorted. The error is kerr.SecurityDisabled if authorization is turned
// off.
func (im *Importer) describeACLs(ctx context.Context, cluster *kgo.Client) (all []acl, err error) {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	r := kmsg.NewPtrDescribeACLsRequest()
	r.ResourceType, r.ResourcePatternType = kmsg.ACLResourceTypeAny, kmsg.ACLResourcePatternTypeAny
	r.Operation, r.PermissionType = kmsg.ACLOperationAny, kmsg.ACLPermissionTypeAny
	response, err := r.RequestWith(ctx, cluster)
	if err != nil {
		return nil, err
	}
	for _, resource := range response.Resources {
		for _, a := range resource.ACLs {
			all = append(all, acl{
				ResourceType:        resource.ResourceType,
				ResourceName:        resource.ResourceName,
				ResourcePatternType: resource.ResourcePatternType,
				Principal:           a.Principal,
				Host:                a.Host,
				Operation:           a.Operation,
				PermissionType:      a.PermissionType,
			})
		}
	}
	slices.SortFunc(all, func(a, b acl) int { return cmp.Compare(a.String(), b.String()) })
	return all, kerr.ErrorForCode(response.ErrorCode)
}

// acls returns the source's ACLs that can be copied to Zue, and a message for each one that cannot. If only some topics
// are selected, it ignores the ACLs that apply only to other topics.
func (im *Importer) acls(ctx context.Context, s *snapshot) (kept []acl, left []string, err error) {
	all, err := im.describeACLs(ctx, im.opts.Source)
	switch {
	case errors.Is(err, kerr.ClusterAuthorizationFailed):
		return nil, []string{"all ACLs: the source's user is not allowed to describe the cluster"}, nil
	case errors.Is(err, kerr.SecurityDisabled), err == nil && len(all) == 0:
		return nil, nil, nil
	case err != nil:
		return nil, nil, fmt.Errorf("describe the source's ACLs: %w", err)
	}
	if _, err := im.describeACLs(ctx, im.opts.ZueKafka); errors.Is(err, kerr.SecurityDisabled) {
		const format = `all %d ACLs: Zue has no users, and allows everything: first run "zue-client user add"`
		return nil, []string{fmt.Sprintf(format, len(all))}, nil
	}
	for _, a := range all {
		covered := func(t *topic) bool { return a.covers(t.name) }
		onlyUnselectedTopics := a.ResourceType == kmsg.ACLResourceTypeTopic &&
			len(s.unselected) > 0 && !slices.ContainsFunc(s.topics, covered)
		if onlyUnselectedTopics {
			continue
		}
		if obstacle := a.obstacle(all); obstacle != "" {
			left = append(left, fmt.Sprintf("%s: %s", &a, obstacle))
		} else {
			kept = append(kept, a)
		}
	}
	return kept, left, nil
}

// copyACLs creates the source's ACLs in Zue, and returns how many it has created. It warns about each ACL that it
// skips.
func (im *Importer) copyACLs(ctx context.Context, s *snapshot) (copied int, err error) {
	kept, skipped, err := im.acls(ctx, s)
	if err != nil {
		return 0, err
	}
	for _, a := range kept { // one at a time, because a single invalid ACL makes Zue refuse the whole request
		switch err := im.createACL(ctx, a); {
		case errors.Is(err, kerr.InvalidRequest):
			skipped = append(skipped, fmt.Sprintf("%s: %v", &a, err))
		case err != nil:
			return 0, fmt.Errorf("create the %s: %w", &a, err)
		default:
			copied++
		}
	}
	for _, line := range skipped {
		im.warn("not copied: " + line)
	}
	return copied, nil
}

func (im *Importer) createACL(ctx context.Context, a acl) error {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	r := kmsg.NewPtrCreateACLsRequest()
	r.Creations = []kmsg.CreateACLsRequestCreation{kmsg.CreateACLsRequestCreation(a)}
	response, err := r.RequestWith(ctx, im.opts.ZueKafka)
	if err != nil {
		return err
	}
	for _, result := range response.Results {
		if code := kerr.ErrorForCode(result.ErrorCode); code != nil {
			return &refusal{code, *cmp.Or(result.ErrorMessage, new(code.Error()))}
		}
	}
	return nil
}
