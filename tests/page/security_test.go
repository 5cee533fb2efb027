//go:build console

package page

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

// request sends a request with a token to the leader, and returns the status.
func (c *cluster) request(token, method, path, body string) int {
	c.t.Helper()
	r, err := http.NewRequest(method, "http://"+c.Addrs()[c.Leader()-1]+"/v1/"+path, strings.NewReader(body))
	require.NoError(c.t, err)
	r.Header.Set("Authorization", "Bearer "+token)
	response, err := http.DefaultClient.Do(r)
	require.NoError(c.t, err)
	require.NoError(c.t, response.Body.Close())
	return response.StatusCode
}

func TestChangeUsers(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	b := c.browse("root")
	b.click("Users")
	b.click("Add a user")
	b.fill("dialog [name=user]", "shop")
	b.fill("dialog [name=password]", "the first password")
	b.fill("dialog [name=repeated]", "the first passwort")
	b.fill("dialog [name=ownPassword]", "a wrong password")
	b.checkLayout("add-user")
	b.click("Add")
	b.see("dialog .problem", "differ")
	b.fill("dialog [name=repeated]", "the first password")
	b.click("Add")
	b.see("dialog .problem", "wrong user name or password")
	b.fill("dialog [name=ownPassword]", password)
	b.click("Add")
	b.see("h1", "shop")
	require.NotContains(t, evaluate[string](b, `JSON.stringify([sessionStorage, localStorage])`), "Basic")

	// The console remembers the confirmation for a while.
	b.click("Create a token")
	b.fill("dialog [name=label]", hostile)
	b.checkLayout("create-token")
	b.click("Create")
	b.see("dialog pre", "zue_")
	b.checkLayout("new-token")
	token := evaluate[string](b, `document.querySelector("dialog pre").textContent`)
	b.click("Close")
	b.see("#tokens", hostile, "valid")
	read := func() int { return c.request(token, "GET", "topics/orders/records", "") }
	require.Equal(t, http.StatusForbidden, read())

	b.click("Roles")
	b.click("Create a role")
	b.fill("dialog [name=principal]", "readers")
	b.fill("dialog [name=pattern]", "ord*")
	b.check("read", "describe-configs")
	b.checkLayout("add-acl")
	b.click("Add")
	b.click("Assign to a user")
	b.fill("dialog [name=user]", "shop")
	b.checkLayout("assign-role")
	b.click("Assign")
	b.see("#users", "shop")
	b.checkLayout("role")
	require.Equal(t, http.StatusOK, read())

	b.click("shop")
	b.see("#roles", "readers", "read on ord*")
	b.click("Add an ACL")
	b.choose("dialog [name=effect]", "deny")
	b.fill("dialog [name=pattern]", "orders")
	b.check("read")
	b.click("Add")
	b.see("#acls", "topic orders\tread\tdeny")
	b.checkLayout("user")
	require.Equal(t, http.StatusForbidden, read())
	b.click("Remove deny read on orders")
	b.click("Remove")
	b.see("#acls", "has no ACLs")
	require.Equal(t, http.StatusOK, read())
	b.click("Assign a role")
	b.fill("dialog [name=role]", "zue-admn")
	b.click("Assign")
	b.see("dialog .problem", "there is no role")
	// The remembered password expires, also for a dialog that is already open.
	evaluate[bool](b, `((now) => ((Date.now = () => now() + 301e3), true))(Date.now)`)
	b.fill("dialog [name=role]", "zue-monitor")
	b.click("Assign")
	b.see("dialog .problem", "has expired")
	b.fill("dialog [name=ownPassword]", password)
	b.click("Assign")
	b.click("zue-monitor")
	b.click("Add an ACL")
	b.fill("dialog [name=pattern]", "secrets")
	b.check("read")
	b.click("Add")
	b.click("shop")
	b.see("#roles", "Monitors may see", "read on secrets")
	b.click("Unassign zue-monitor")
	b.click("Unassign")
	b.see("#notice", "Took the role")
	b.click("Unassign readers")
	b.click("Unassign")
	b.see("#roles", "has no roles")
	require.Equal(t, http.StatusForbidden, read())

	b.click("Users")
	b.click("Add an ACL")
	b.fill("dialog [name=principal]", "*")
	b.fill("dialog [name=pattern]", "orders")
	b.check("read")
	b.click("Add")
	b.see("#acls", "orders\tread\tallow")
	require.Equal(t, http.StatusOK, read())

	b.click("Roles")
	b.see("#list", "readers", "read on ord*")
	b.checkLayout("roles")
	b.click("readers")
	b.click("Delete")
	b.confirm("readers", "Delete")
	b.see("#list", "2 roles") // the built-in ones

	b.open("users/shop") // a reload forgets the confirmation
	b.click("Revoke " + api.HashToken(token).ID())
	b.fill("dialog [name=ownPassword]", password)
	b.click("Revoke")
	b.see("#tokens", "has no tokens")
	require.Equal(t, http.StatusUnauthorized, read())

	shop, err := client.Dial(t.Context(), c.Addrs(), client.Options{User: "shop", Password: "the first password"})
	require.NoError(t, err)
	defer shop.Close()
	stolen, stolenID, err := shop.CreateToken(t.Context(), "shop", client.TokenOptions{})
	require.NoError(t, err)
	b.click("Change the password")
	b.fill("dialog [name=password]", password)
	b.fill("dialog [name=repeated]", password)
	b.checkLayout("change-password")
	b.click("Change")
	b.see("#notice", "Changed the password", stolenID+" of shop")
	require.Equal(t, http.StatusUnauthorized, c.request(stolen, http.MethodGet, "topics", ""))
	c.browse("shop")

	b.click("Delete")
	b.confirm("shop", "Delete")
	b.see("#notice", "Deleted the user shop")
	b.until(visible+`.length > 0 && !document.querySelector("#list").innerText.includes("shop")`, "tbody")
	testAuditLog(b)
}

// testAuditLog looks for the changes of TestChangeUsers.
func testAuditLog(b *browser) {
	b.click("Audit log")
	b.seeColumn("Event", "user deleted", "token revoked", "password changed", "token created") // each once
	b.see("tbody tr", "root", "user deleted", "succeeded", "user: shop", "127.0.0.1")
	b.checkLayout("audit")
	b.fill("[name=filter]", `value.event == "role assigned"`)
	b.click("Show")
	b.seeColumn("Event", "role assigned")
	b.click("Logins and refusals")
	b.click("Live")
	b.see("tbody tr", "shop", "authorization", "denied", "orders")
	b.see("tbody tr", "root", "authentication", "failed")
	b.checkLayout("audit-access")
}

// A user who may change other users sees no buttons for administrators, or for tokens that are not its own.
func TestDelegatedAdministration(t *testing.T) {
	c := startCluster(t, zuetest.User("lead", password, api.ACL{Permission: api.PermissionAlter, Pattern: api.ClusterPattern}))
	b := c.browse("lead")
	b.click("Users")
	b.seeButtons("Add a user", "Add an ACL")
	b.click("root")
	b.see("#roles", "zue-admin")
	b.seeButtons()
	b.click("zue-admin")
	b.see("#users", "root")
	b.seeButtons()
	b.open("users/clerk")
	b.click("Change the password")
	b.seeNo("#tokens, #pages [href='#/audit'], #pages [href='#/quotas']")
}

func TestQuotas(t *testing.T) {
	c := startCluster(t)
	b := c.browse("root")
	b.click("Quotas")
	b.click("Set a quota")
	b.fill("dialog [name=user]", "clerk")
	b.fill("dialog [name=value]", "0")
	b.click("Save")
	b.see("dialog .problem", "positive")
	b.fill("dialog [name=value]", "10 MiB/s")
	b.checkLayout("set-quota")
	b.click("Save")
	b.see("tbody tr", "user clerk\tWrites\t10 MiB/s")

	b.click("Set a quota")
	b.fill("dialog [name=user]", "left over")
	b.choose("dialog [name=quota]", "partitions")
	b.fill("dialog [name=prefix]", "ord")
	b.fill("dialog [name=value]", "100")
	b.click("Save")
	b.click("Change partitions of topics ord*")
	b.fill("dialog [name=value]", "3")
	b.click("Save")
	b.see("tbody tr", "topics ord*", "Full")
	b.checkLayout("quotas")
	b.click("Remove writes of user clerk")
	b.click("Remove")
	b.see("#list", "1 quota")

	list, err := client.Call(t.Context(), c.client, api.ListQuotas, api.None{})
	require.NoError(t, err)
	require.Len(t, list.Quotas, 1)
	require.Equal(t, api.Quota{QuotaEntity: api.QuotaEntity{Prefix: "ord"}, Name: api.PartitionCount, Value: 3}, list.Quotas[0].Quota)
}
