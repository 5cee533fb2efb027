package config

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

var (
	someUsers  = []string{"ann", "bob", "eve"}
	someRoles  = []string{"r1", "r2", "r3"}
	someTopics = []string{"a", "ab", "b"}
)

// randomFile returns a file with some of the users, roles and topics above.
func randomFile(r *rand.Rand) *file {
	acls := func() (all []acl) {
		for range r.IntN(3) {
			pattern := []string{"a", "ab", "b", "a*", "*"}[r.IntN(5)]
			all = append(all, acl{ACL: api.ACL{Permission: api.PermissionRead, Pattern: pattern, Deny: r.IntN(3) == 0}})
		}
		return all
	}
	some := func(names []string, ofFour int) []string {
		return slices.DeleteFunc(slices.Clone(names), func(string) bool { return r.IntN(4) >= ofFour })
	}
	f := &file{Scope: scope{"*"}, Topics: []topic{}}
	f.Users = []user{{Name: "root", Roles: []string{api.AdminRole}}, {Name: api.Everyone, ACLs: acls()}}
	for _, name := range someRoles {
		f.Roles = append(f.Roles, role{Name: name, ACLs: acls()})
	}
	for _, name := range some(someUsers, 3) {
		u := user{Name: name, Roles: some(someRoles, 2), ACLs: acls()}
		if r.IntN(8) == 0 {
			u = user{Name: name, Roles: append(u.Roles, api.AdminRole)}
		}
		f.Users = append(f.Users, u)
	}
	for _, name := range some(someTopics, 3) {
		f.Topics = append(f.Topics, topic{Name: name})
	}
	return f
}

// delicateStates follow each other. First ann gets two roles of which each denies what the other allows, and bob joins
// a role that loses an ACL. Then ann loses both roles, and the topic b goes together with the ACL that hides it from
// bob.
const delicateStates = `
scope: ["*"]
topics: &topics [{name: a}, {name: b}]
roles:
  - &r1 {name: r1, acls: [&a {permission: read, on: a}, &notB {permission: read, on: b, deny: true}]}
  - &r2 {name: r2, acls: [&b {permission: read, on: b}, {permission: read, on: a, deny: true}]}
  - {name: r3, acls: [*a]}
users: [&root {name: root, roles: [zue-admin]}, {name: ann}, {name: bob}]
---
scope: ["*"]
topics: *topics
roles: [*r1, *r2, {name: r3, acls: [*notB]}]
users: [*root, {name: ann, roles: [r1, r2]}, {name: bob, roles: [r3], acls: [*b]}]
---
scope: ["*"]
topics: [{name: a}]
roles: [*r1, *r2, {name: r3}]
users: [*root, {name: ann}, {name: bob, roles: [r3], acls: [*b]}, {name: eve, acls: [*b]}]
`

// readable asks the server who can read which existing topic.
func readable(t *testing.T, c *cluster) (pairs []string) {
	topics, err := c.topics()
	require.NoError(t, err)
	for _, name := range someUsers {
		for _, topic := range topics {
			if !slices.Contains(someTopics, topic.Name) {
				continue
			}
			query := api.AccessQuery{User: name, Permission: api.PermissionRead, Resource: topic.Name}
			d, err := call(c, api.CanI, query)
			if !cli.IsCode(err, wire.CodeUnknownUser) {
				require.NoError(t, err)
			}
			if d.Allowed {
				pairs = append(pairs, name+" reads "+topic.Name)
			}
		}
	}
	return pairs
}

// The cluster goes from one random state to the next in the smallest requests that an apply can make. In every other
// round, the apply is interrupted after each request, and a new one continues.
func TestInterruptionsOpenNoAccess(t *testing.T) {
	f := start(t)
	c := &cluster{ctx: t.Context(), client: f.dial("root"), timeout: time.Minute, warn: t.Logf}
	require.NoError(t, c.prepare())
	r := rand.New(rand.NewPCG(1, 2))
	states := must(parse("f.yaml", []byte(delicateStates)))
	for range 16 {
		states = append(states, randomFile(r))
	}
	for round, state := range states {
		want, err := merge([]*file{state}, true)
		require.NoError(t, err)
		replan := func() *plan {
			p, err := newPlan(c, want, options{prune: true, allowDeletion: true})
			require.NoError(t, err, "%v", p.problems)
			return p
		}
		p, before := replan(), readable(t, c)
		description := fmt.Sprintf("round %d:\n%s", round, describePlan(p.steps))
		var meanwhile []string
		for remaining := batches(p.steps, 1); len(remaining) > 0; {
			require.NoError(t, p.run(remaining[0]), description)
			meanwhile = append(meanwhile, readable(t, c)...)
			remaining = remaining[1:]
			if round%2 == 1 {
				count := len(slices.Concat(remaining...))
				p = replan()
				require.Len(t, p.steps, count, description)
				remaining = batches(p.steps, 1)
			}
		}
		require.Empty(t, replan().steps, description)
		require.Subset(t, slices.Concat(before, readable(t, c)), meanwhile, description)
	}
}
