package comparison

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// These tests compare which requests a set of ACLs allows. They use the newest version of each request.

// singleRun is a request that has only one version, so that a script for it runs once.
const singleRun = kmsg.DescribeTopicPartitions

// parseACLs parses a list of ACLs, each in the form "allow|deny <operation> <resource type> <name> [<host>]". The name
// "it" stands for the resources r, "prefix" for a prefix of their name, and "longer" for a prefix that extends it. An
// ACL is for the user, or for User:* if it begins with "everyone:".
func (s *script) parseACLs(user string, r resources, list string) (all []creation) {
	for text := range strings.SplitSeq(list, ", ") {
		text, forEveryone := strings.CutPrefix(text, "everyone: ")
		words := append(strings.Fields(text), "*")
		effect, err1 := kmsg.ParseACLPermissionType(words[0])
		operation, err2 := kmsg.ParseACLOperation(words[1])
		resource, err3 := kmsg.ParseACLResourceType(words[2])
		require.NoError(s.t, cmp.Or(err1, err2, err3), text)
		names := map[string]string{"it": r.name, "prefix": r.name[:len(r.name)-1], "longer": r.name + "-"}
		acl := allow(user, resource, cmp.Or(names[words[3]], words[3]), operation)
		acl.PermissionType, acl.Host = effect, words[4]
		if words[3] == "prefix" || words[3] == "longer" {
			acl = prefixed(acl)
		}
		if forEveryone {
			acl.Principal = "User:*"
		}
		all = append(all, acl)
	}
	return all
}

// userWith returns new resources, and the client of a new user with the ACLs in list: see parseACLs.
func (s *script) userWith(list string) (*client, resources) {
	r := s.resources(fmt.Sprint(len(s.cases), "-a")) // the dash keeps the prefix from matching other cases' names
	user := r.name + " user"
	s.setCredentials(credential(user, 1))
	s.createACLs(s.parseACLs(user, r, list)...)
	return s.as(user), r
}

// expectRefusals sends requests for the resources r, and makes the authorization errors of all of them one case.
func (c *client) expectRefusals(name string, r resources, keys ...kmsg.Key) {
	refusals := map[string]string{}
	for _, key := range keys {
		var refused []string
		for _, fields := range outcome(c.script.labels.describe(c.send(permissionRequests[key](r)))) {
			for _, value := range fields {
				if resource, found := strings.CutSuffix(value, "_AUTHORIZATION_FAILED"); found {
					refused = append(refused, resource)
				}
			}
		}
		if len(refused) > 0 {
			slices.Sort(refused)
			refusals[key.Name()] = strings.Join(slices.Compact(refused), "+")
		}
	}
	c.script.add(name, flatResponse{root: refusals})
}

// TestDenyOneOperation sends each request as users who may do everything, apart from one operation.
func TestDenyOneOperation(t *testing.T) {
	const everything = "allow all topic *, allow all group *, allow all transactional_id *, " +
		"allow all cluster kafka-cluster, "
	deletions := []kmsg.Key{kmsg.OffsetDelete, kmsg.DeleteGroups, kmsg.DeleteTopics} // they must come last
	keys := slices.SortedFunc(maps.Keys(permissionRequests), func(a, b kmsg.Key) int {
		return cmp.Or(slices.Index(deletions, a)-slices.Index(deletions, b), cmp.Compare(a, b))
	})
	compare(t, withUsers, singleRun, func(s *script) {
		for _, on := range []struct{ resource, operations string }{
			{"topic prefix", "all describe read write create delete alter describe_configs alter_configs"},
			{"group prefix", "all describe read delete describe_configs alter_configs"},
			{"transactional_id prefix", "all describe write"},
			{"cluster kafka-cluster", "all describe create alter describe_configs alter_configs idempotent_write"},
		} {
			for operation := range strings.FieldsSeq(on.operations) {
				deny := "deny " + operation + " " + on.resource
				c, r := s.userWith(everything + deny)
				c.expectRefusals(deny, r, keys...)
			}
		}
	})
}

// TestACLPrecedence combines ACLs that allow and deny. None lets User:* write, because that would give producer ids to
// the users of all other scripts.
func TestACLPrecedence(t *testing.T) {
	compare(t, withUsers, singleRun, func(s *script) {
		for _, list := range []string{
			// A deny ACL wins, however specific the allow ACL is.
			"allow read topic it, deny read topic *",
			"allow read topic *, deny read topic it",
			"allow read topic it, deny all topic prefix",
			"allow read topic prefix, deny read topic longer",
			"allow read topic it, deny read group it",
			// Only an allow ACL implies other operations.
			"deny read topic it",
			"allow read topic it, deny describe topic it",
			"allow all topic it, deny describe topic it",
			"allow all topic it, deny delete topic it",
			"allow describe topic it, deny read topic it",
			"allow alter_configs topic it, deny alter_configs topic it",
			"allow alter_configs topic it, deny describe_configs topic it",
			"allow create cluster kafka-cluster, deny create topic *",
			"allow create topic prefix, deny create cluster kafka-cluster",

			"everyone: allow read topic it",
			"everyone: allow read topic prefix, deny read topic it",
			"allow all topic it, everyone: deny write topic prefix",
			"everyone: allow read topic it 10.0.0.1",
			"allow read topic it, everyone: deny all topic it 127.0.0.1",

			// InitProducerID needs a permission to write that no deny ACL covers completely.
			"allow write topic it, deny write topic it",
			"allow write topic it, deny write topic prefix",
			"allow write topic it, deny all topic *",
			"allow write topic prefix, deny write topic it",
			"allow write topic prefix, deny write topic prefix",
			"allow write topic prefix, deny write topic longer",
			"allow write topic longer, deny write topic prefix",
			"allow write topic *, deny write topic prefix",
			"allow write topic *, deny write topic *",
			"allow write topic it, allow write topic other, deny write topic it",
			"allow write topic it, deny idempotent_write cluster kafka-cluster",
			"allow idempotent_write cluster kafka-cluster, deny write topic *",
		} {
			c, r := s.userWith(list)
			c.expectRefusals(list, r,
				kmsg.Metadata, kmsg.Fetch, kmsg.Produce, kmsg.InitProducerID, kmsg.DescribeConfigs, kmsg.CreateTopics,
				kmsg.OffsetForLeaderEpoch, kmsg.DeleteTopics)
		}
	})
}

// TestACLHosts creates ACLs for each notation of a host, and tries them from 127.0.0.1.
func TestACLHosts(t *testing.T) {
	compare(t, withUsers, singleRun, func(s *script) {
		for _, host := range []string{
			"127.0.0.1", "127.0.0.2", "127.0.0.0/8", "127.0.0.1/32", "127.9.9.9/8", "10.0.0.0/8", "0.0.0.0/0",
			"::1", "0:0:0:0:0:0:0:1", "::/0", "2001:db8::/32", "::ffff:127.0.0.1", "::ffff:127.0.0.0/104",
			"127.0.0.0/33", "localhost/8", "localhost", "127.0.0.*", "127.000.000.001", "[::1]", "fe80::1%lo", "",
		} {
			c, r := s.userWith("allow read topic it")
			acls := s.parseACLs(r.name+" user", r, "allow write topic it, deny read topic it")
			acls[0].Host, acls[1].Host = host, host
			s.add(host+": create", outcome(s.labels.describe(s.send(&kmsg.CreateACLsRequest{Creations: acls}))))
			s.settle()
			c.expectRefusals(host+": refusals", r, kmsg.Fetch, kmsg.Produce, kmsg.InitProducerID)
		}
	})
}

// TestACLFilters lists and deletes ACLs that differ only in their host, their principal, or in whether they deny.
func TestACLFilters(t *testing.T) {
	compare(t, withUsers, singleRun, func(s *script) {
		r := resources{topic: s.missing()}
		all := s.parseACLs(s.name("a"), r, "allow read topic it, deny read topic it, allow read topic it 10.0.0.1, "+
			"deny read topic it 10.0.0.1, allow read topic it 10.0.0.0/8, allow read topic it ::1, "+
			"allow read topic it 0:0:0:0:0:0:0:1, everyone: deny read topic it")
		onTopic := allOf("")
		onTopic.Principal, onTopic.ResourceName = nil, &r.name
		try := func(name string, change func(*filter)) {
			s.createACLs(all...)
			f := onTopic
			change(&f)
			s.expectACLs(name, f)
			s.send(&kmsg.DeleteACLsRequest{Filters: []filter{f}})
			s.settle()
			s.expectACLs(name+": left after deletion", onTopic)
		}
		try("allow", func(f *filter) { f.PermissionType = kmsg.ACLPermissionTypeAllow })
		try("deny", func(f *filter) { f.PermissionType = kmsg.ACLPermissionTypeDeny })
		try("user", func(f *filter) { f.Principal = &all[0].Principal })
		try("User:*", func(f *filter) { f.Principal = new("User:*") })
		for _, host := range []string{"*", "10.0.0.1", "10.0.0.0/8", "::1", ""} {
			try("host "+host, func(f *filter) { f.Host = &host })
		}
	})
}
