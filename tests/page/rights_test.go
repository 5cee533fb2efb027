package page

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness/member"
)

func TestRights(t *testing.T) {
	c := startCluster(t, zuetest.Topic("inbox", 1), zuetest.Topic("secrets", 1))
	c.produceOrders(0, 0)
	root := c.browse("root")
	root.click("Users")
	root.reload()
	root.see("tbody tr", "root", "admin on *")
	root.see("tbody tr", "clerk", "read on orders", "write on inbox*")
	root.checkLayout("users")
	root.fill("[type=search]", "inbox")
	root.see("#list", "1 user", "clerk")

	b := c.browse("clerk")
	b.click("Users")
	b.see("#list", "1 user", "clerk")
	b.click("Topics")
	b.click("Create a topic")
	b.fill("dialog [name=topic]", "mine")
	b.click("Create")
	b.see("dialog .problem", "clerk")
	b.click("Cancel")

	b.click("orders")
	b.seeColumn("Key", "order-0")
	b.click("Settings")
	b.see("#list", "retention.ms")
	b.seeNo("main button")

	b.open("topics/inbox")
	b.see("main", "no right to read")
	b.click("Produce a record")
	b.click("Produce")
	b.see("#notice", "Stored the record at partition 0, offset 0")
	b.checkLayout("topic-write-only")

	b.open("topics/secrets")
	b.see(".problem", "secrets")
	b.seeNo(".tabs")
}

func TestReadOnly(t *testing.T) {
	address := member.Start(t, server.MemberOptions{HTTP: server.HTTPOptions{ReadOnly: true}}).Addr().String()
	admin, err := client.Dial(t.Context(), []string{address}, client.Options{})
	require.NoError(t, err)
	defer admin.Close()
	_, err = admin.Append(t.Context(), []byte("key"), []byte("value"))
	require.NoError(t, err)
	require.NoError(t, admin.AddUser(t.Context(), "root", password))
	c := &cluster{t: t, kafka: newKafkaClient(t, []string{address})}
	c.commit("billing", "default", 1)

	b := newBrowser(t, address, "root")
	b.see("#user", "read-only")
	b.click("Topics")
	b.seeColumn("Topic", "default")
	b.seeNo("main button")
	b.click("default")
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
}
