//go:build console

package page

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

func TestPermissions(t *testing.T) {
	t.Parallel()
	c := startCluster(t, zuetest.Topic("inbox", 1), zuetest.Topic("secrets", 1))
	c.produceOrders(0, 0)
	_, token, err := c.client.CreateToken(t.Context(), "clerk", client.TokenOptions{Label: "nightly report"})
	require.NoError(t, err)
	root := c.browse("root")
	root.click("Users")
	root.reload()
	root.see("tbody tr", "root", "zue-admin")
	root.see("tbody tr", "clerk", "read on orders", "and 1 more")
	root.checkLayout("users")
	root.fill("[type=search]", "inbox")
	root.see("#list", "1 user", "clerk")
	root.click("clerk")
	root.see("#acls", "inbox*\twrite\tallow")
	root.see("#tokens", token, "nightly report", "valid", "UTC+5:30\tnever")

	b := c.browse("clerk")
	b.see("main", "you need the role zue-monitor")
	b.see("#busiest-topics", "orders")
	b.checkLayout("overview-restricted")
	b.until(visible+`.map((e) => e.innerText).join() === %s`, "#pages a",
		"Overview,Topics,Groups,Schemas,Transactions,Nodes,Users,Roles")
	b.click("Users")
	b.see("#list", "1 user", "clerk")
	b.seeButtons()
	b.click("clerk")
	b.seeButtons("Change the password", "Create a token", "Revoke "+token)
	b.click("Roles")
	b.see("#list", "No roles")
	b.seeButtons()
	b.click("Topics")
	b.see("#list", "orders")
	b.seeNo("main .title button")

	c.commit("..", "orders", 0)
	b.open("groups/..")
	b.see("#list", "orders")
	b.seeButtons("Reset offsets")
	b.click("Topics")

	b.click("orders")
	b.seeColumn("Key", "order-0")
	b.click("Settings")
	b.see("#list", "retention.ms", "-1 (no limit)", "86400000 ms (1 day)")
	b.seeNo("main button")

	c.commit("auditors", "secrets", 0)
	b.open("groups/auditors")
	b.see("main", "leaves out 1 offset", "Unknown")
	b.seeButtons()

	b.open("topics/inbox")
	b.see("main", "not allowed to read")
	b.click("Produce a record")
	b.click("Produce")
	b.see("#notice", "Stored the record at partition 0, offset 0")
	b.checkLayout("topic-write-only")

	b.open("topics/secrets")
	b.see(".problem", "secrets")
	b.seeNo(".tabs")
}

// startReadOnly starts three nodes with --console read-only and the user root, and returns their addresses. Node 1
// leads first.
func startReadOnly(t *testing.T) (addresses []string) {
	listeners := make([]server.Listener, 3)
	for i := range listeners {
		listeners[i] = harness.Listen(t).(server.Listener)
		addresses = append(addresses, listeners[i].Addr().String())
	}
	nodes, err := conf.Parse("cluster.conf", []byte(harness.ClusterConf(addresses...)))
	require.NoError(t, err)
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, []byte(rand.Text()+rand.Text()), 0o600))

	var members []*server.Member
	for i, listener := range listeners {
		members = append(members, member.Start(t, server.MemberOptions{
			Conf: nodes, Self: core.NodeID(i + 1), Listener: listener, SecretFile: secret,
			Setup: server.Setup{Admin: "root", AdminPassword: password}, HTTP: server.HTTPOptions{ReadOnly: true},
		}))
	}
	for _, m := range members {
		harness.Eventually(t, "a ready node", m.Ready)
	}
	return addresses
}

func TestReadOnly(t *testing.T) {
	addresses := startReadOnly(t)
	c := &cluster{t: t, kafka: newKafkaClient(t, addresses)}
	require.NoError(t, c.kafka.ProduceSync(t.Context(), &kgo.Record{Topic: "default", Key: []byte("key")}).FirstErr())
	c.commit("billing", "default", 1)

	b := newBrowser(t, addresses[1], "root")
	b.see("#user", "read-only")
	b.click("Topics")
	b.see("#list", "default")
	b.seeNo("main button")
	b.click("default")
	b.click("Live")
	b.seeColumn("Key", "key")
	b.click("Settings")
	b.see("#list", "retention.ms")
	b.seeNo("main button")
	b.checkLayout("read-only")

	b.click("Groups")
	b.click("billing")
	b.click("Reset offsets")
	b.click("Preview")
	b.see("#preview", "read 1 record again")
	b.seeNo("[name=apply]")
	b.click("Cancel")
	b.seeButtons("Reset offsets")

	for address, text := range map[string]string{"users": "root", "users/root": "no tokens", "quotas": "No quotas"} {
		b.open(address)
		b.see("#user", "read-only")
		b.see("main", text)
		b.seeButtons()
	}
}
