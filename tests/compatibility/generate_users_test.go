//go:build upgrade

package compatibility

import (
	"maps"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

const shopLogin = "shop:the password of shop"

// writeUsers writes users, roles, ACLs and tokens, including ones that are no longer valid.
func (c *cluster) writeUsers() {
	ctx := c.t.Context()
	require.NoError(c.t, c.admin.AddUser(ctx, "shop", "a former password"))
	require.NoError(c.t, c.admin.SetPassword(ctx, "shop", "the password of shop"))
	require.NoError(c.t, c.admin.AddUser(ctx, "former", "the password of a deleted user"))
	require.NoError(c.t, c.admin.DeleteUser(ctx, "former"))

	acls := []api.ACL{
		{Permission: api.PermissionRead, Pattern: "*"},
		{Permission: api.PermissionRead, Pattern: "ledger", Deny: true},
		{Permission: api.PermissionWrite, Pattern: "orders", Host: "10.1.0.0/16"},
	}
	revoked := api.ACL{Permission: api.PermissionWrite, Pattern: "*"}
	require.NoError(c.t, c.admin.Grant(ctx, "User:shop", append(acls, revoked)...))
	require.NoError(c.t, c.admin.Revoke(ctx, "User:shop", revoked))
	require.NoError(c.t, c.admin.Grant(ctx, "Role:team", teamACLs()...))
	require.NoError(c.t, c.admin.AssignRole(ctx, "shop", "team"))

	expires := time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC)
	token, tokenID, err := c.admin.CreateToken(ctx, "shop", client.TokenOptions{Label: "till", Expires: expires})
	require.NoError(c.t, err)
	teamToken, _, err := c.admin.CreateToken(ctx, "shop", client.TokenOptions{Roles: []string{"team"}})
	require.NoError(c.t, err)
	revokedToken, revokedID, err := c.admin.CreateToken(ctx, "shop", client.TokenOptions{})
	require.NoError(c.t, err)
	require.NoError(c.t, c.admin.RevokeToken(ctx, "shop", revokedID))

	tokens := list{object{"id": tokenID, "label": "till", "expires": expires}, object{"roles": list{"team"}}}
	const readOrders = "GET /v1/topics/orders/records?limit=1"
	c.expect(contents,
		step{Request: "GET /v1/users", Response: object{"users": list{
			object{"name": adminUser, "roles": list{api.AdminRole}},
			object{"name": "shop", "roles": list{"team"}, "acls": inAnyOrder(acls), "tokens": tokens},
		}}},
		step{Request: "GET /v1/roles", Response: object{"roles": list{
			object{"name": "team", "users": list{"shop"}, "acls": inAnyOrder(teamACLs())}, andOthers,
		}}},
		step{Login: shopLogin, Request: readOrders},
		step{Login: token, Request: readOrders},
		step{Login: teamToken, Request: readOrders, Status: 403},
		step{Login: shopLogin, Request: "GET /v1/topics/ledger/records", Status: 403},
	)
	refusedAppend := appendAt("orders", 0)
	refusedAppend.Login, refusedAppend.Status, refusedAppend.Response = shopLogin, 403, nil
	c.expect(changes,
		refusedAppend,
		step{Login: revokedToken, Request: readOrders, Status: 401},
		step{Login: "former:the password of a deleted user", Request: readOrders, Status: 401},
		step{Request: "POST /v1/users/shop/password", Body: object{"password": "a later password"}},
		step{Login: "shop:a later password", Request: readOrders},
		step{Login: shopLogin, Request: readOrders, Status: 401},
	)
	c.writeAuditLog()
}

// teamACLs returns an ACL for each permission on each type of resource.
func teamACLs() (acls []api.ACL) {
	patterns := map[api.ResourceType]string{
		api.TopicResource: "team.*", api.GroupResource: "group:team.*", api.SubjectResource: "subject:team.*",
		api.TransactionResource: "transaction:team.1", api.ClusterResource: api.ClusterPattern,
	}
	for _, resource := range slices.Sorted(maps.Keys(patterns)) {
		for _, permission := range resource.Permissions() {
			// Permissions on the cluster apply to all topics, so they must not apply to the test's own address.
			acls = append(acls, api.ACL{Permission: permission, Pattern: patterns[resource], Host: "10.2.0.1"})
		}
	}
	return append(acls, api.ACL{Permission: api.PermissionAdmin, Pattern: "team.admin"})
}

// inAnyOrder returns an expected list that has these elements.
func inAnyOrder[T any](elements []T) (expected list) {
	for _, element := range elements {
		expected = append(expected, element)
	}
	return append(expected, andOthers)
}

// writeAuditLog keeps the records of both audit topics from expiring, and waits until each topic has a known record.
func (c *cluster) writeAuditLog() {
	require.NoError(c.t, c.admin.AlterTopics(c.t.Context(), client.Settings{"retention.ms": forever},
		wire.AuditTopic, wire.AccessAuditTopic))
	c.leader.run(step{Login: shopLogin, Request: "DELETE /v1/topics/default", Status: 403})
	for topic, event := range map[string]object{
		wire.AuditTopic:       {"event": "user deleted", "outcome": "succeeded", "user": adminUser},
		wire.AccessAuditTopic: {"event": "authorization", "outcome": "denied", "user": "shop"},
	} {
		read := step{
			Request:  "GET /v1/topics/" + topic + "/records?values=json&limit=10000",
			Response: object{"records": list{object{"value": event}, andOthers}},
		}
		c.awaitResponse(read)
		c.expect(contents, read)
	}
}
