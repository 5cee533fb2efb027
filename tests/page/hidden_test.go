//go:build console

package page

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

func TestHiddenTokens(t *testing.T) {
	c := startCluster(t, zuetest.User("lead", password, api.ACL{Permission: api.PermissionDescribe, Pattern: api.ClusterPattern}))
	for _, user := range []string{"clerk", "lead"} {
		_, _, err := c.client.CreateToken(t.Context(), user, client.TokenOptions{})
		require.NoError(t, err)
	}
	c.grant("Role:oidc:support", api.PermissionRead, "orders")
	c.grant("User:oidc:ann", api.PermissionRead, "orders")
	b := c.browse("lead")
	b.click("Users")
	b.seeColumn("User", "clerk", "lead", "oidc:ann", "root")
	b.seeColumn("Tokens", "hidden", "1", "–", "hidden")
	b.seeColumn("Roles", "none", "none", "from the identity provider")
	b.click("clerk")
	b.see("main", "tokens of clerk are hidden")
	b.click("Roles")
	b.seeColumn("Users", "from the identity provider", "root")
}

// A user who may not monitor the cluster gets no findings, which must not look as if there were none.
func TestHiddenHealthAndMembers(t *testing.T) {
	c := startCluster(t)
	for _, user := range []string{"clerk", "root"} {
		require.NoError(t, c.client.AssignRole(t.Context(), user, "readers"))
	}
	b := c.browse("clerk")
	b.see("#headline .idle", "3 of 3 nodes reachable")
	b.click("Roles")
	b.seeColumn("Users", "clerk (others are hidden)")
	b.click("readers")
	b.see("#users", "clerk", "Other users are hidden")
}
