package auth

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Principal is a user or a role, as the holder of ACLs.
type Principal struct {
	Name   string
	IsRole bool `json:",omitzero"`
}

// ParsePrincipal parses "User:<name>" or "Role:<name>". The error is an [errcode.Error].
func ParsePrincipal(text string) (Principal, error) {
	if name, ok := strings.CutPrefix(text, api.UserPrincipal); ok {
		return Principal{Name: name}, CheckUserName(name)
	}
	if name, ok := strings.CutPrefix(text, api.RolePrincipal); ok {
		return Principal{Name: name, IsRole: true}, CheckRoleName(name)
	}
	return Principal{}, errcode.New(errcode.InvalidUser, "principal %.100q: must be User:<name> or Role:<name>", text)
}

// String returns the text that [ParsePrincipal] parses.
func (p Principal) String() string {
	if p.IsRole {
		return api.RolePrincipal + p.Name
	}
	return api.UserPrincipal + p.Name
}

// anyHost is Kafka's notation for the host of an ACL that applies to all clients.
const anyHost = "*"

// rule is a valid ACL in its canonical form, so that two rules are equal if they are the same ACL.
type rule struct {
	api.ACL
	hosts netip.Prefix // the zero value if the ACL applies to all clients
}

// newRule validates an ACL.
func newRule(a api.ACL) (r rule, err error) {
	if !a.Permission.Valid() {
		return r, errcode.New(errcode.InvalidUser, "%s does not exist", a.Permission)
	}
	pattern, err := parsePattern(a.Pattern)
	if err != nil {
		return r, err
	}
	if pattern.Type == api.SubjectResource && !pattern.Prefixed && subjectResource(pattern.Name) != pattern {
		return r, errcode.New(errcode.InvalidUser, "subject %q has the permissions of its topic: use the topic %q",
			pattern.Name, subjectResource(pattern.Name).Name)
	}
	r.ACL = a
	r.Pattern = pattern.String()
	if a.Host == "" || a.Host == anyHost {
		r.Host = ""
		return r, nil
	}
	r.hosts, err = parseHosts(a.Host)
	return r, err
}

// parsePattern parses and validates the pattern of an ACL.
func parsePattern(text string) (api.Pattern, error) {
	p := api.ParsePattern(text)
	isWildcard := p.Prefixed && p.Name == ""
	valid := isWildcard || isPrintable(p.Name, api.MaxPattern)
	if p.Type == api.ClusterResource {
		valid = p.Name == api.ClusterName
	}
	// Kafka's tools would take a literal * for the wildcard.
	isLiteralStar := p.Name == "*" && !p.Prefixed
	if _, known := resourceTypes[p.Type]; !known || !valid || isLiteralStar {
		return p, errcode.New(errcode.InvalidUser,
			"resource %.100q: must be a topic, group:<name>, transaction:<id>, subject:<name> or %s; "+
				"a name has 1 to %d bytes of printable text, and a prefix ends with *",
			text, api.ClusterPattern, api.MaxPattern)
	}
	return p, nil
}

// parseHosts parses an IP address, or a network in CIDR notation.
func parseHosts(text string) (netip.Prefix, error) {
	if address, err := netip.ParseAddr(text); err == nil && address.Zone() == "" {
		address = address.Unmap()
		return netip.PrefixFrom(address, address.BitLen()), nil
	}
	// The addresses of clients are unmapped, so a network of IPv4-mapped addresses would match none.
	network, err := netip.ParsePrefix(text)
	if err != nil || network.Addr().Is4In6() {
		return network, errcode.New(errcode.InvalidUser,
			"host %.100q: must be an IP address, or a network such as 10.1.0.0/16", text)
	}
	return network, nil
}

// covers reports whether the rule allows or denies an operation to a client at this address. As in Kafka, allowing read
// also allows describe, but denying read does not deny it.
func (r *rule) covers(wanted api.Permission, host netip.Addr) bool {
	// A client whose address is unknown may be at any of the denied ones.
	if hostMatches := r.Host == "" || r.hosts.Contains(host) || r.Deny && !host.IsValid(); !hostMatches {
		return false
	}
	switch r.Permission {
	case wanted, api.PermissionAdmin:
		return true
	case api.PermissionRead, api.PermissionWrite, api.PermissionDelete, api.PermissionAlter:
		return wanted == api.PermissionDescribe && !r.Deny
	case api.PermissionAlterConfigs:
		return wanted == api.PermissionDescribeConfigs && !r.Deny
	}
	return false
}

// aclSet holds the ACLs of one principal. Only the [draft] that has created a set modifies it. A nil set is empty.
type aclSet struct {
	principal Principal
	rules     map[api.Pattern][]rule
	// prefixLengths has the length of each prefixed pattern in rules, in ascending order. The lengths of removed
	// patterns stay, which costs only a lookup.
	prefixLengths []int
	count, denies int
}

func (s *aclSet) clone() *aclSet {
	c := *s
	c.rules = maps.Clone(s.rules)
	c.prefixLengths = slices.Clone(s.prefixLengths)
	return &c
}

func (s *aclSet) has(r rule) bool {
	return s != nil && slices.Contains(s.rules[api.ParsePattern(r.Pattern)], r)
}

func (s *aclSet) allowsSomething() bool { return s != nil && s.count > s.denies }

// add adds a rule that the set does not have.
func (s *aclSet) add(r rule) {
	p := api.ParsePattern(r.Pattern)
	s.rules[p] = append(slices.Clip(s.rules[p]), r) // Clip forces a copy, because older tables share the slice
	if at, found := slices.BinarySearch(s.prefixLengths, len(p.Name)); p.Prefixed && !found {
		s.prefixLengths = slices.Insert(s.prefixLengths, at, len(p.Name))
	}
	s.count++
	if r.Deny {
		s.denies++
	}
}

// remove removes a rule that the set has.
func (s *aclSet) remove(r rule) {
	p := api.ParsePattern(r.Pattern)
	s.rules[p] = slices.DeleteFunc(slices.Clone(s.rules[p]), func(other rule) bool { return other == r })
	if len(s.rules[p]) == 0 {
		delete(s.rules, p)
	}
	s.count--
	if r.Deny {
		s.denies--
	}
}

// list returns the ACLs, sorted by pattern. The result is never nil.
func (s *aclSet) list() []api.ACL {
	all := []api.ACL{}
	if s == nil {
		return all
	}
	for _, rules := range s.rules {
		for _, r := range rules {
			all = append(all, r.ACL)
		}
	}
	// The sort is stable, so an allow and a deny that are otherwise equal stay in the order of their creation.
	slices.SortStableFunc(all, func(a, b api.ACL) int {
		return cmp.Or(cmp.Compare(a.Pattern, b.Pattern), cmp.Compare(a.Permission, b.Permission),
			cmp.Compare(a.Host, b.Host))
	})
	return all
}

// search looks for the ACL that decides a request: one that denies it, or else one that allows it.
type search struct {
	permission api.Permission
	// resource is what the client wants to use. If it is prefixed, only ACLs that cover the whole prefix count.
	resource api.Pattern
	host     netip.Addr
	// needsLiteralAllow says that a wildcard or a prefix cannot allow the request, although it can deny it.
	needsLiteralAllow bool

	found     *rule // nil if no ACL has matched so far
	principal Principal
}

// visit continues the search in the ACLs of one principal.
func (q *search) visit(s *aclSet) {
	if s == nil {
		return
	}
	q.visitPattern(s, q.resource)
	for _, length := range s.prefixLengths {
		if length > len(q.resource.Name) {
			break
		}
		q.visitPattern(s, api.Pattern{Type: q.resource.Type, Name: q.resource.Name[:length], Prefixed: true})
	}
}

func (q *search) visitPattern(s *aclSet, p api.Pattern) {
	mayAllow := !p.Prefixed || !q.needsLiteralAllow
	rules := s.rules[p]
	for i := range rules {
		r := &rules[i]
		takesPrecedence := r.Deny || q.found == nil && mayAllow
		if takesPrecedence && r.covers(q.permission, q.host) {
			q.found, q.principal = r, s.principal
		}
	}
}

func (q *search) allowed() bool { return q.found != nil && !q.found.Deny }

// deniesAnything reports whether the set, which may be nil, has a deny ACL.
func (s *aclSet) deniesAnything() bool { return s != nil && s.denies > 0 }
