package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// acl is an access control entry with its resource.
type acl kmsg.CreateACLsRequestCreation

func (a *acl) String() string {
	return fmt.Sprintf("ACL %s %s from %s to %s %s %s %q",
		a.PermissionType, a.Principal, a.Host, a.Operation, a.ResourcePatternType, a.ResourceType, a.ResourceName)
}

func (a *acl) denies() bool { return a.PermissionType != kmsg.ACLPermissionTypeAllow }

// covers reports whether the ACL applies to a topic.
func (a *acl) covers(topic string) bool {
	if a.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed {
		return strings.HasPrefix(topic, a.ResourceName)
	}
	return a.ResourceName == topic || a.ResourceName == "*"
}

// affectsOwnerOf reports whether the ACL could open or close the resources of the team that owns a topic.
func (a *acl) affectsOwnerOf(topic string) bool {
	switch {
	case a.denies() && a.Principal != api.UserPrincipal+api.Everyone:
		return false // it restricts only one of the source's users
	case a.ResourceType == kmsg.ACLResourceTypeCluster:
		return a.Operation != kmsg.ACLOperationIdempotentWrite
	}
	return a.covers(topic) // a team's groups and transactional ids usually have the same prefix as its topics
}

// foreignTopics returns the sorted names of the topics that are in use in Zue, and do not come from the given cluster.
func foreignTopics(inZue map[string]api.Topic, cluster string) (names []string) {
	hasRecords := func(p api.TopicPartition) bool { return p.LastStableOffset > 0 }
	for name, t := range inZue {
		builtIn := wire.ReservedTopic(name) || name == "default" && !slices.ContainsFunc(t.Partitions, hasRecords)
		if !builtIn && !importedFrom(t, cluster) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// concernsZue reports whether Zue has the ACL's type of resource and its operation.
func (a *acl) concernsZue() bool {
	return a.ResourceType <= kmsg.ACLResourceTypeTransactionalId && a.Operation <= kmsg.ACLOperationIdempotentWrite
}

// hostCanMatch reports whether Kafka applies an ACL with this host to any client. Kafka accepts any text, but compares
// it with the client's address as Java prints it. So "::1" matches nobody in Kafka, although it would in Zue.
func hostCanMatch(host string, matchesNetworks bool) bool {
	if strings.Contains(host, "/") {
		return matchesNetworks
	}
	address, err := netip.ParseAddr(host)
	if err != nil {
		return host == "*"
	}
	return host == leadingZeros.ReplaceAllString(address.Unmap().StringExpanded(), "$1")
}

// leadingZeros matches the zeros that Java omits from each group of an IPv6 address.
var leadingZeros = regexp.MustCompile(`\b0+([0-9a-f])`)

// aclPlan says which of the source's ACLs to copy.
type aclPlan struct {
	denies, allows []acl
	// skipped has a message for each ACL that is not copied.
	skipped []string
}

// planACLs selects the ACLs that can be copied without allowing more than the source does.
func planACLs(all []acl, matchesNetworks bool) (p aclPlan) {
	var unsupported []acl
	for _, a := range all {
		// A source other than Apache Kafka may understand more notations, so keep each deny ACL for an address.
		_, notAddress := netip.ParseAddr(a.Host)
		_, notNetwork := netip.ParsePrefix(a.Host)
		deniesAddress := a.denies() && (notAddress == nil || notNetwork == nil)
		switch {
		case !a.concernsZue():
			p.skipped = append(p.skipped, fmt.Sprintf("%s: Zue has no such resource or operation", &a))
		case !hostCanMatch(a.Host, matchesNetworks) && !deniesAddress:
			p.skipped = append(p.skipped, fmt.Sprintf("%s: its host matches no client in the source", &a))
		case !strings.HasPrefix(a.Principal, api.UserPrincipal):
			unsupported = append(unsupported, a)
		case a.denies():
			p.denies = append(p.denies, a)
		default:
			p.allows = append(p.allows, a)
		}
	}
	for _, a := range unsupported {
		p.refuse(a, "its principal is not a user")
	}
	return p
}

// protect removes the ACLs that would affect the owners of foreign topics, except those that Zue already has. For
// example, a team's own Kafka may allow everything to User:*, which in Zue would include the topics of all other teams.
func (p *aclPlan) protect(foreign []string, inZue []acl) {
	exists := map[string]bool{}
	for _, a := range inZue {
		exists[a.String()] = true
	}
	for _, list := range []*[]acl{&p.denies, &p.allows} { // a refused deny ACL empties p.allows
		*list = slices.DeleteFunc(*list, func(a acl) bool {
			i := slices.IndexFunc(foreign, a.affectsOwnerOf)
			if i < 0 || exists[a.String()] {
				return false
			}
			p.refuse(a, fmt.Sprintf("it would affect others who use Zue, such as the owner of topic %q: "+
				"narrow it, or create it in Zue yourself", foreign[i]))
			return true
		})
	}
}

// refuse records that an ACL which has an effect in the source cannot be copied. Without one of its deny ACLs, the
// source's allow ACLs could allow too much, so the plan then drops them all.
func (p *aclPlan) refuse(a acl, reason string) {
	p.skipped = append(p.skipped, fmt.Sprintf("%s: %s", &a, reason))
	if a.denies() && len(p.allows) > 0 {
		p.allows = nil
		p.skipped = append(p.skipped, fmt.Sprintf("all allow ACLs: they could allow too much without the %s", &a))
	}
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

// sourceMatchesNetworks reports whether the source understands hosts such as 10.1.0.0/16. Before Kafka 4.4, it stores
// such ACLs, but never applies them.
func (im *Importer) sourceMatchesNetworks(ctx context.Context) (bool, error) {
	const firstLevelWithNetworks = 32 // 4.4-IV1
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	response, err := kmsg.NewPtrApiVersionsRequest().RequestWith(ctx, im.opts.Source)
	if err != nil {
		return false, err
	}
	return slices.ContainsFunc(response.FinalizedFeatures, func(f kmsg.ApiVersionsResponseFinalizedFeature) bool {
		return f.Name == "metadata.version" && f.MaxVersionLevel >= firstLevelWithNetworks
	}), kerr.ErrorForCode(response.ErrorCode)
}

// acls decides which of the source's ACLs to copy. If only some topics are selected, it ignores the allow ACLs that
// apply only to other topics. It keeps their deny ACLs, because a copied wildcard or prefix covers these topics too.
func (im *Importer) acls(ctx context.Context, s *snapshot) (aclPlan, error) {
	all, err := im.describeACLs(ctx, im.opts.Source)
	switch {
	case errors.Is(err, kerr.ClusterAuthorizationFailed):
		return aclPlan{skipped: []string{"all ACLs: the source's user is not allowed to describe the cluster"}}, nil
	case errors.Is(err, kerr.SecurityDisabled), err == nil && len(all) == 0:
		return aclPlan{}, nil
	case err != nil:
		return aclPlan{}, fmt.Errorf("describe the source's ACLs: %w", err)
	}
	inZue, err := im.describeACLs(ctx, im.opts.ZueKafka)
	if errors.Is(err, kerr.SecurityDisabled) {
		const format = `all %d ACLs: Zue has no users, and allows everything: first run "zue-client user add"`
		return aclPlan{skipped: []string{fmt.Sprintf(format, len(all))}}, nil
	}
	if err != nil {
		return aclPlan{}, fmt.Errorf("describe Zue's ACLs: %w", err)
	}
	matchesNetworks, err := im.sourceMatchesNetworks(ctx)
	if err != nil {
		return aclPlan{}, fmt.Errorf("ask for the source's version: %w", err)
	}
	selected := namesOf(s.topics)
	all = slices.DeleteFunc(all, func(a acl) bool {
		allowsTopics := a.ResourceType == kmsg.ACLResourceTypeTopic && !a.denies()
		return allowsTopics && len(s.unselected) > 0 && !slices.ContainsFunc(selected, a.covers)
	})
	p := planACLs(all, matchesNetworks)
	p.protect(s.foreign, inZue)
	return p, nil
}

// checkACLs fails if ACLs are skipped, and no allow ACL remains. Zue would then admit either everyone, if it has no
// users, or none of the source's clients.
func (im *Importer) checkACLs(ctx context.Context, s *snapshot) error {
	p, err := im.acls(ctx, s)
	if err != nil || len(p.skipped) == 0 || len(p.allows) > 0 {
		return err
	}
	for _, line := range p.skipped {
		im.warn("cannot copy " + line)
	}
	return errors.New("the clients would not have the same permissions in Zue: see above, or add --allow-missing-acls")
}

// copyACLs creates the source's ACLs in Zue, and returns how many it has created. It warns about each ACL that it
// skips.
func (im *Importer) copyACLs(ctx context.Context, s *snapshot) (copied int, err error) {
	p, err := im.acls(ctx, s)
	if err != nil {
		return 0, err
	}
	copied, err = p.apply(func(a acl) error { return im.createACL(ctx, a) })
	for _, line := range p.skipped {
		im.warn("not copied: " + line)
	}
	return copied, err
}

// apply creates the ACLs one at a time, because a single invalid ACL makes Zue refuse a whole request. The deny ACLs
// come first, so that Zue allows no more than the source even if the import is interrupted.
func (p *aclPlan) apply(create func(acl) error) (copied int, err error) {
	for _, list := range []*[]acl{&p.denies, &p.allows} { // a refused deny ACL empties p.allows
		for _, a := range *list {
			switch err := create(a); {
			case errors.Is(err, kerr.InvalidRequest):
				p.refuse(a, err.Error())
			case err != nil:
				return copied, fmt.Errorf("create the %s: %w", &a, err)
			default:
				copied++
			}
		}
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
