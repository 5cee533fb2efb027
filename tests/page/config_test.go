//go:build console

package page

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

func TestClusterSettings(t *testing.T) {
	t.Parallel()
	addresses := zuetest.Start(t).Addrs()
	b := newBrowser(t, addresses[0], "")
	b.click("Cluster settings")
	b.fill("main [type=search]", "slow-request")
	b.seeColumn("Value", "250ms")
	b.seeColumn("Source", "default")

	admin, err := client.Dial(t.Context(), addresses, client.Options{})
	require.NoError(t, err)
	defer admin.Close()
	change := api.ConfigChange{Settings: map[string]*string{"slow-request-threshold": new("2s")}}
	_, err = client.Call(t.Context(), admin, api.ChangeConfig, change)
	require.NoError(t, err)
	b.seeColumn("Value", "2s")
	b.seeColumn("Source", "stored")
	b.seeColumn("If not stored", "250ms")
	b.open("config")
	b.checkLayout("cluster-settings")
}
