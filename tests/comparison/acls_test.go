package comparison

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

type (
	creation = kmsg.CreateACLsRequestCreation
	filter   = kmsg.DeleteACLsRequestFilter
)

func allow(user string, resource kmsg.ACLResourceType, name string, operation kmsg.ACLOperation) creation {
	return creation{
		ResourceType: resource, ResourceName: name, ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral,
		Principal: "User:" + user, Host: "*", Operation: operation, PermissionType: kmsg.ACLPermissionTypeAllow,
	}
}

func prefixed(c creation) creation {
	c.ResourcePatternType = kmsg.ACLResourcePatternTypePrefixed
	return c
}

func filterOf(c creation) filter {
	return filter{
		ResourceType: c.ResourceType, ResourceName: &c.ResourceName, ResourcePatternType: c.ResourcePatternType,
		Principal: &c.Principal, Host: &c.Host, Operation: c.Operation, PermissionType: c.PermissionType,
	}
}

// allOf returns the filter for all ACLs of a user.
func allOf(user string) filter {
	return filter{
		ResourceType: 1, ResourcePatternType: 1, Principal: new("User:" + user), Operation: 1, PermissionType: 1,
	}
}

func describeRequest(f filter) *kmsg.DescribeACLsRequest {
	return &kmsg.DescribeACLsRequest{
		ResourceType: f.ResourceType, ResourceName: f.ResourceName, ResourcePatternType: f.ResourcePatternType,
		Principal: f.Principal, Host: f.Host, Operation: f.Operation, PermissionType: f.PermissionType,
	}
}

// createACLs creates ACLs with the newest version, and waits until they are in use.
func (s *script) createACLs(all ...creation) {
	s.with(kmsg.CreateACLs, 3, func() {
		for _, r := range s.send(&kmsg.CreateACLsRequest{Creations: all}).(*kmsg.CreateACLsResponse).Results {
			require.NoError(s.t, kerr.ErrorForCode(r.ErrorCode))
		}
	})
	s.settle()
}

// expectACLs makes the response to a filter a case. Kafka's order is that of a hash table.
func (s *script) expectACLs(name string, f filter) {
	response, problem := s.start(describeRequest(f)).receive()
	if problem != "" {
		s.expect(name, struct{ Connection string }{problem})
		return
	}
	a := response.(*kmsg.DescribeACLsResponse)
	slices.SortFunc(a.Resources, func(a, b kmsg.DescribeACLsResponseResource) int {
		return cmp.Or(cmp.Compare(a.ResourceType, b.ResourceType),
			cmp.Compare(a.ResourcePatternType, b.ResourcePatternType))
	})
	for _, r := range a.Resources {
		slices.SortFunc(r.ACLs, func(a, b kmsg.DescribeACLsResponseResourceACL) int {
			return cmp.Or(cmp.Compare(a.Operation, b.Operation), cmp.Compare(a.PermissionType, b.PermissionType),
				cmp.Compare(a.Principal, b.Principal), cmp.Compare(a.Host, b.Host))
		})
	}
	s.expect(name, a)
}

// someACLs creates ACLs of each kind for a user.
func (s *script) someACLs(user string) {
	const topic, group = kmsg.ACLResourceTypeTopic, kmsg.ACLResourceTypeGroup
	s.createACLs(
		allow(user, topic, "orders", kmsg.ACLOperationRead), allow(user, topic, "orders", kmsg.ACLOperationCreate),
		prefixed(allow(user, topic, "ord", kmsg.ACLOperationWrite)), allow(user, topic, "*", kmsg.ACLOperationAll),
		allow(user, group, "orders", kmsg.ACLOperationDelete),
		allow(user, kmsg.ACLResourceTypeCluster, "kafka-cluster", kmsg.ACLOperationIdempotentWrite))
}

// aclFilters change the filter for all ACLs of a user.
var aclFilters = []struct {
	name   string
	change func(*filter)
}{
	{"all", func(*filter) {}},
	{"topics", func(f *filter) { f.ResourceType = kmsg.ACLResourceTypeTopic }},
	{"cluster", func(f *filter) { f.ResourceType = kmsg.ACLResourceTypeCluster }},
	{"transactional ids", func(f *filter) { f.ResourceType = kmsg.ACLResourceTypeTransactionalId }},
	{"name", func(f *filter) { f.ResourceName = new("orders") }},
	{"name *", func(f *filter) { f.ResourceName = new("*") }},
	{"empty name", func(f *filter) { f.ResourceName = new("") }},
	{"literal", func(f *filter) { f.ResourcePatternType = kmsg.ACLResourcePatternTypeLiteral }},
	{"prefixed", func(f *filter) {
		f.ResourcePatternType, f.ResourceName = kmsg.ACLResourcePatternTypePrefixed, new("ord")
	}},
	{"match", func(f *filter) {
		f.ResourcePatternType, f.ResourceName = kmsg.ACLResourcePatternTypeMatch, new("orders")
	}},
	{"match another", func(f *filter) {
		f.ResourcePatternType, f.ResourceName = kmsg.ACLResourcePatternTypeMatch, new("or")
	}},
	{"match null", func(f *filter) { f.ResourcePatternType = kmsg.ACLResourcePatternTypeMatch }},
	{"read", func(f *filter) { f.Operation = kmsg.ACLOperationRead }},
	{"describe", func(f *filter) { f.Operation = kmsg.ACLOperationDescribe }},
	{"operation all", func(f *filter) { f.Operation = kmsg.ACLOperationAll }},
	{"deny", func(f *filter) { f.PermissionType = kmsg.ACLPermissionTypeDeny }},
	{"host *", func(f *filter) { f.Host = new("*") }},
	{"another host", func(f *filter) { f.Host = new("10.0.0.1") }},
	{"super user", func(f *filter) { f.Principal = new("User:root") }},
	{"illegal principal", func(f *filter) { f.Principal = new("root") }},
	{"resource 0", func(f *filter) { f.ResourceType = 0 }},
	{"resource 99", func(f *filter) { f.ResourceType = 99 }},
	{"pattern 0", func(f *filter) { f.ResourcePatternType = 0 }},
	{"pattern 99", func(f *filter) { f.ResourcePatternType = 99 }},
	{"operation 0", func(f *filter) { f.Operation = 0 }},
	{"operation 99", func(f *filter) { f.Operation = 99 }},
	{"permission 0", func(f *filter) { f.PermissionType = 0 }},
	{"permission 99", func(f *filter) { f.PermissionType = 99 }},
}

func TestDescribeACLs(t *testing.T) {
	compare(t, withUsers, kmsg.DescribeACLs, func(s *script) {
		s.someACLs(s.name("a"))
		for _, c := range aclFilters {
			f := allOf(s.name("a"))
			c.change(&f)
			s.expectACLs(c.name, f)
		}
	})
}

func TestDeleteACLs(t *testing.T) {
	compare(t, withUsers, kmsg.DeleteACLs, func(s *script) {
		ask := func(name string, filters ...filter) {
			response, problem := s.start(&kmsg.DeleteACLsRequest{Filters: filters}).receive()
			if problem != "" {
				s.expect(name, struct{ Connection string }{problem})
				return
			}
			for _, r := range response.(*kmsg.DeleteACLsResponse).Results {
				slices.SortFunc(r.MatchingACLs, func(a, b kmsg.DeleteACLsResponseResultMatchingACL) int {
					return cmp.Compare(a.Operation, b.Operation)
				})
			}
			s.expect(name, response)
		}
		user := s.name("a")
		for _, c := range aclFilters {
			s.someACLs(user)
			f := allOf(user)
			c.change(&f)
			ask(c.name, f)
		}
		ask("no filters")
		read := filterOf(allow(user, kmsg.ACLResourceTypeTopic, "orders", kmsg.ACLOperationRead))
		ask("twice", read, read)
		ask("again", read)
		s.settle()
		s.expectACLs("afterwards", allOf(user))
	})
}

func TestCreateACLs(t *testing.T) {
	compare(t, withUsers, kmsg.CreateACLs, func(s *script) {
		ask := func(name string, all ...creation) { s.ask(name, &kmsg.CreateACLsRequest{Creations: all}) }
		user := s.name("a")
		ask("nothing")
		for resource, name := range []string{2: s.name("topic"), 3: s.name("a group"), 4: "kafka-cluster"} {
			var all []creation
			for operation := kmsg.ACLOperationAll; operation <= kmsg.ACLOperationIdempotentWrite && name != ""; operation++ {
				acl := allow(user, kmsg.ACLResourceType(resource), name, operation)
				all = append(all, acl, prefixed(acl))
			}
			if all != nil {
				ask("each operation on "+all[0].ResourceType.String(), all...)
			}
		}
		valid := allow(user, kmsg.ACLResourceTypeTopic, s.name("other"), kmsg.ACLOperationRead)
		ask("twice, and one without a name", valid, valid,
			allow(user, kmsg.ACLResourceTypeTopic, "", kmsg.ACLOperationRead))
		s.settle()
		s.expectACLs("afterwards", allOf(user))

		valid.Principal = "User:" + s.name("b")
		changed := func(change func(*creation)) creation {
			c := valid
			change(&c)
			return c
		}
		for _, value := range []int8{0, 1, 99} {
			ask(fmt.Sprint("resource ", value), changed(func(c *creation) {
				c.ResourceType = kmsg.ACLResourceType(value)
			}))
			ask(fmt.Sprint("pattern ", value), changed(func(c *creation) {
				c.ResourcePatternType = kmsg.ACLResourcePatternType(value)
			}))
			ask(fmt.Sprint("operation ", value), changed(func(c *creation) { c.Operation = kmsg.ACLOperation(value) }))
			ask(fmt.Sprint("permission ", value), changed(func(c *creation) {
				c.PermissionType = kmsg.ACLPermissionType(value)
			}))
		}
		ask("pattern match", changed(func(c *creation) { c.ResourcePatternType = kmsg.ACLResourcePatternTypeMatch }))
		ask("another cluster", changed(func(c *creation) { c.ResourceType = kmsg.ACLResourceTypeCluster }))
		for _, principal := range []string{"User:*", "User:CN=a b,O=c", "", "a"} {
			ask(fmt.Sprintf("principal %q", principal), changed(func(c *creation) { c.Principal = principal }))
		}
		deny := changed(func(c *creation) { c.PermissionType = kmsg.ACLPermissionTypeDeny })
		ask("deny", valid, deny)
		ask("host", changed(func(c *creation) { c.Host = "10.0.0.1" }))
		ask("beyond Zue: group of users", changed(func(c *creation) { c.Principal = "Group:" + s.name("b") }))
		ask("transactional id", changed(func(c *creation) { c.ResourceType = kmsg.ACLResourceTypeTransactionalId }))
		ask("beyond Zue: tokens", changed(func(c *creation) { c.Operation = kmsg.ACLOperationCreateTokens }))
		ask("illegal topic", changed(func(c *creation) { c.ResourceName += "*" }))
		ask("beyond Zue: long name", changed(func(c *creation) { c.ResourceName += strings.Repeat("a", 300) }))
	})
}
