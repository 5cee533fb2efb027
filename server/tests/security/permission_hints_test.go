package security_test

import (
	"fmt"
	"net/http"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/servertest"
)

// hintTrial compares the hints about permissions in the API's responses with what the server then allows. It acts as
// matrixUser, with one set of permissions.
type hintTrial struct {
	matrixTrial
	api *servertest.API
}

// forEachPermissionSet runs a test with each list of permissions, and each time with new resources.
func forEachPermissionSet(t *testing.T, sets [][]string, test func(*hintTrial)) {
	s := startMatrixServer(t)
	for _, set := range sets {
		t.Run(fmt.Sprint(set), func(t *testing.T) {
			f := s.newFixture(t)
			var permissions []string
			for _, p := range set {
				permissions = append(permissions, f.expand(p))
			}
			f.setPermissions(permissions)
			s.user.http.T = t
			test(&hintTrial{matrixTrial{matrixFixture: f}, s.user.http})
		})
	}
}

// hints returns the response to a GET request, and checks that the server has not audited any refusal for it.
func hints[T any](x *hintTrial, path string) T {
	x.t.Helper()
	path = x.expand(path)
	x.takeAuditedRefusals()
	response := servertest.GetJSON[T](x.api, path)
	assert.Empty(x.t, x.takeAuditedRefusals(), "GET %s", path)
	return response
}

// agrees checks that a request succeeds if the hint is true, and is refused otherwise.
func (x *hintTrial) agrees(hint bool, route, body string) {
	x.t.Helper()
	status, response := x.api.Call(x.expand(route), x.expand(body))
	assert.Equal(x.t, hint, status < http.StatusBadRequest, "%s %s: %.300s", route, body, response)
	assert.Less(x.t, status, http.StatusInternalServerError)
}

func TestHintsOfGroups(t *testing.T) {
	t.Parallel()
	forEachPermissionSet(t, [][]string{
		{"role zue-admin"},
		{"describe group:*"},
		{"read group:*"},
		{"read group:*", "describe *"},
		{"read group:*", "read $topic"},
		{"read group:*", "read $topic", "write $dead"},
		{"delete group:*", "describe-configs group:*"},
		{"describe group:*", "alter-configs group:*"},
		{"describe group:*", "alter-configs group:*", "write $dead"},
	}, func(x *hintTrial) {
		// The setting has no effect in a consumer group, but still protects the group's other settings.
		x.call("group.alter", `{"group":"$source","settings":{"errors.deadletterqueue.topic.name":"$dead"}}`)
		for _, name := range []string{"$group", "$source", "$queue"} {
			path := "/v1/groups/" + name
			g := hints[api.Group](x, path)
			may := g.Permissions
			assert.Equal(x.t, may, hints[api.Group](x, path+"?topic=default").Permissions, "a filter must not matter")
			status, _ := x.api.Call(x.expand("GET /v1/topics/$dead"), "")
			if name == "$queue" && status == http.StatusOK {
				assert.Equal(x.t, x.expand("$dead"), g.DeadLetterTopic)
			} else {
				assert.Empty(x.t, g.DeadLetterTopic)
			}
			x.agrees(may.Reset, "POST "+path+"/reset", `{"topic":"$topic","to":"earliest"}`)
			x.agrees(may.SeeSettings, "GET "+path+"/settings", "")
			x.agrees(may.ChangeSettings, "PATCH "+path+"/settings", `{"settings":{"share.delivery.count.limit":"2"}}`)
			x.agrees(may.Delete, "DELETE "+path, "")
		}
	})
}

func TestHintsOfTopics(t *testing.T) {
	t.Parallel()
	forEachPermissionSet(t, [][]string{
		{"role zue-admin"},
		{"describe *"},
		{"alter *"},
		{"describe *", "describe-configs *"},
		{"delete *", "alter-configs *"},
		{"admin *", "admin " + wire.AuditTopic},
	}, func(x *hintTrial) {
		require.NoError(x.t, x.node.Instance().Broker.Audit.Flush(x.t.Context()))
		listed := hints[api.TopicList](x, "/v1/topics?search=$topic").Topics
		listed = append(listed, hints[api.TopicList](x, "/v1/topics?search=_").Topics...)
		listed = append(listed, hints[api.TopicList](x, "/v1/topics?search=default").Topics...)
		require.Greater(x.t, len(listed), 2, "the list must have internal topics")
		for _, summary := range listed {
			path := "/v1/topics/" + summary.Name
			topic := hints[api.TopicDetails](x, path)
			maySeeSettings := len(topic.Settings) > 0
			assert.Equal(x.t, maySeeSettings, topic.Retention != nil, path)
			assert.Equal(x.t, topic.Retention, summary.Retention, path)
			for _, s := range topic.Settings {
				if s.Name == "retention.ms" || s.Name == "segment.ms" {
					x.agrees(s.MayChange, "PATCH "+path, `{"settings":{"`+s.Name+`":"864000000"}}`)
				}
			}
			x.agrees(topic.Permissions.AddPartitions, "PATCH "+path,
				fmt.Sprintf(`{"partitions":%d}`, len(topic.Partitions)+1))
			x.agrees(topic.Permissions.Delete, "DELETE "+path, "")
		}
	})
}

func TestHintsOfTransactions(t *testing.T) {
	t.Parallel()
	forEachPermissionSet(t, [][]string{
		{"describe transaction:$transaction"},
		{"write transaction:$transaction"},
	}, func(x *hintTrial) {
		open := hints[struct{ Transactions []api.Transaction }](x, "/v1/transactions").Transactions
		require.Len(x.t, open, 1)
		x.agrees(open[0].MayAbort, "POST /v1/transactions/$transaction/abort", "")
	})
}

func TestHintsOfUsersAndRoles(t *testing.T) {
	t.Parallel()
	const readAuditLog = `"acls":[{"permission":"read","on":"` + wire.AuditTopic + `"}]`
	forEachPermissionSet(t, [][]string{
		{"role zue-admin"},
		{"describe $cluster"},
		{"alter $cluster"},
	}, func(x *hintTrial) {
		x.expand("$admin $role")
		for _, user := range []string{"auditor", "member", "target"} {
			x.call("user.add", `{"user":"$new-`+user+`","credentials":$credentials}`)
		}
		x.call("acl.create", `{"principal":"User:$new-auditor",`+readAuditLog+`}`)
		x.call("acl.create", `{"principal":"Role:$new-auditors",`+readAuditLog+`}`)
		x.call("role.assign", `{"user":"$new-member","role":"$new-auditors"}`)
		users := hints[api.UserList](x, "/v1/users").Users
		roles := hints[api.RoleList](x, "/v1/roles").Roles

		const acl = `"acls":[{"permission":"read","on":"b"}]`
		for _, name := range []string{"$admin", "$new-auditor", "$new-member", "$user"} {
			i := slices.IndexFunc(users, func(u api.User) bool { return u.Name == x.expand(name) })
			if name != "$admin" { // ACLs do not affect an administrator, so the server does not protect them
				x.agrees(users[i].MayChange, "POST /v1/acls", `{"principal":"User:`+name+`",`+acl+`}`)
			}
			x.agrees(users[i].MayChange, "DELETE /v1/users/"+name, "")
		}
		for _, name := range []string{"$role", "$new-auditors", api.AdminRole} {
			i := slices.IndexFunc(roles, func(r api.Role) bool { return r.Name == x.expand(name) })
			assign := row("role.assign", "", `{"user":"$new-target","role":"`+name+`"}`)
			assigned := x.user.sendOverHTTP(x.t, x.resolve(assign))
			assert.Equal(x.t, roles[i].MayChange, assigned.outcome == outcomeServed, "%s: %s", name, assigned.text)
			if name != api.AdminRole {
				x.agrees(roles[i].MayChange, "DELETE /v1/roles/"+name, "")
			}
		}
	})
}

func TestHintsOfTheCluster(t *testing.T) {
	t.Parallel()
	forEachPermissionSet(t, [][]string{
		{},
		{"role zue-admin"},
		{"role zue-monitor"},
		{"describe $cluster"},
		{"alter $cluster"},
		{"describe-configs $cluster"},
		{"alter-configs $cluster"},
		{"read *"},
		{"read " + wire.AuditTopic},
		{"read " + wire.AccessAuditTopic},
	}, func(x *hintTrial) {
		require.NoError(x.t, x.node.Instance().Broker.Audit.Flush(x.t.Context()))
		may := hints[struct{ Permissions map[string]bool }](x, "/v1/cluster").Permissions
		require.Len(x.t, may, 7)
		x.agrees(may["administer"], "GET /v1/node/hash?offset=0", "")
		x.agrees(may["monitor"], "GET /v1/cluster/clients", "")
		x.agrees(may["change_users"], "DELETE /v1/users/$user", "")
		x.agrees(may["see_quotas"], "GET /v1/quotas", "")
		setQuota := row("quota.set", "", `{"quotas":[{"prefix":"q","name":"partitions","value":9}]}`)
		quota := x.user.sendOverHTTP(x.t, setQuota)
		assert.Equal(x.t, may["change_quotas"], quota.outcome == outcomeServed, quota.text)
		assert.Equal(x.t, may["see_users"], len(hints[api.UserList](x, "/v1/users").Users) > 1)
		changes, _ := x.api.Call("GET /v1/topics/"+wire.AuditTopic+"/records?limit=1", "")
		accesses, _ := x.api.Call("GET /v1/topics/"+wire.AccessAuditTopic+"/records?limit=1", "")
		assert.Equal(x.t, may["read_audit_log"], changes == http.StatusOK || accesses == http.StatusOK)
	})
}

func TestHintsOfAClusterWithoutUsers(t *testing.T) {
	t.Parallel()
	a := servertest.NewAPI(t, servertest.StartCluster(t, 1).Nodes[0].Address)
	require.Equal(t, map[string]bool{
		"administer": true, "monitor": true, "see_users": true, "see_quotas": true,
		"change_users": false, "change_quotas": false, "read_audit_log": false,
	}, servertest.GetJSON[struct{ Permissions map[string]bool }](a, "/v1/cluster").Permissions)
}
