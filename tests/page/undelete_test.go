//go:build console

package page

import (
	"testing"
)

func TestUndeleteTopic(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.produceOrders(0, 2)
	b := c.browse("root")
	b.open("topics/orders")
	b.click("Delete")
	b.see("dialog", "undelete it")
	b.confirm("orders", "Delete")
	b.seeColumn("Former name", "orders")
	b.checkLayout("deleted-topics")

	b.click("Undelete orders")
	b.fill("dialog [name=as]", "default")
	b.click("Undelete")
	b.see("dialog .problem", "exists")
	b.fill("dialog [name=as]", "rescued")
	b.click("Undelete")
	b.see("#notice", "The topic is back as rescued")
	b.seeNo("#deleted-topics")
	b.click("rescued")
	b.see(".facts", "Offsets\n3")
}
