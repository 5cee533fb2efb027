//go:build console

package page

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
)

func (c *cluster) grant(principal string, permission api.Permission, pattern string) {
	c.t.Helper()
	acls := api.PrincipalACLs{Principal: principal, ACLs: []api.ACL{{Permission: permission, Pattern: pattern}}}
	_, err := client.Call(c.t.Context(), c.client, api.CreateACLs, acls)
	require.NoError(c.t, err)
}

func TestCreateExistingRole(t *testing.T) {
	c := startCluster(t)
	c.grant("Role:readers", api.PermissionRead, "orders")
	b := c.browse("root")
	b.click("Roles")
	b.click("Create a role")
	b.fill("dialog [name=principal]", " readers ")
	b.fill("dialog [name=pattern]", "salaries")
	b.fill("dialog [name=ownPassword]", password)
	b.check("read")
	b.click("Add")
	b.see("dialog .problem", "this role already exists")
	roles, err := c.client.Roles(t.Context())
	require.NoError(t, err)
	require.Len(t, roles[0].ACLs, 1)
}

// The user of a certificate has ACLs but no password, so the server would accept a first one.
func TestAddExistingUser(t *testing.T) {
	c := startCluster(t)
	c.grant("User:CN=till", api.PermissionRead, "orders")
	b := c.browse("root")
	b.click("Users")
	b.click("Add a user")
	b.fill("dialog [name=user]", "CN=till")
	for _, name := range []string{"password", "repeated", "ownPassword"} {
		b.fill("dialog [name="+name+"]", password)
	}
	b.click("Add")
	b.see("dialog .problem", "this user already exists")
}

func TestSetExistingQuota(t *testing.T) {
	c := startCluster(t)
	quota := api.Quota{QuotaEntity: api.QuotaEntity{User: "clerk"}, Name: api.ProducerByteRate, Value: 1 << 20}
	_, err := client.Call(t.Context(), c.client, api.SetQuotas, api.QuotaChanges{Quotas: []api.Quota{quota}})
	require.NoError(t, err)
	b := c.browse("root")
	b.click("Quotas")
	b.click("Set a quota")
	b.fill("dialog [name=user]", "clerk")
	b.fill("dialog [name=value]", "5 MiB")
	b.click("Save")
	b.see("dialog .problem", "this quota already exists", "1.0 MiB/s")
	b.choose("dialog [name=quota]", "consumer_byte_rate")
	b.click("Save")
	b.seeColumn("Limit", "5.0 MiB/s", "1.0 MiB/s")
}
