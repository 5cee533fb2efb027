//go:build upgrade

package upgrade

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// Below level 4, a new leader must store neither a hidden topic nor a new setting, which an old node could not read.
func TestUndoAndStoredSettingsAfterUpgrade(t *testing.T) {
	old, current := readReleases(t)[1].build(t, "old"), currentVersion("new")
	c := newCluster(t, 3, old)
	c.bootstrap()
	upgraded := c.nodes[2]
	c.restartGracefully(upgraded, current)
	c.awaitHealthy()
	c.makeLeader(upgraded)
	c.awaitHealthy()
	must := func(stdin string, args ...string) string {
		t.Helper()
		out, err := c.runClient(current, c.nodes, stdin, args...)
		require.NoError(t, err)
		return out
	}
	needsLevel := func(args ...string) {
		t.Helper()
		_, err := c.runClient(current, []*node{upgraded}, "", args...)
		require.ErrorContains(t, err, "level 4")
	}
	must("", "topic", "create", "orders")
	needsLevel("topic", "alter", "orders", "deletion.protection=true")
	needsLevel("config", "set", "segment-age=1d")
	needsLevel("topic", "create", "orders.zue-schedule", "schedule.enable=true")
	needsLevel("group", "alter", "workers", "share.order.by.key=true")
	must("", "topic", "delete", "orders", "--yes")
	needsLevel("topic", "undelete", "orders")

	for _, n := range c.others(upgraded) {
		c.awaitHealthy()
		c.restartGracefully(n, current)
	}
	harness.Eventually(t, "cluster raise-level", func() error {
		_, err := c.runClient(current, c.nodes, "", "cluster", "raise-level", "4")
		return err
	})
	must("", "config", "set", "segment-age=1d") // the nodes' flag leaves no time to wait
	must("", "topic", "create", "orders")
	must("kept\n", "produce", "orders")
	must("", "topic", "delete", "orders", "--yes")
	for _, n := range c.nodes {
		c.awaitHealthy()
		c.restartGracefully(n, current)
	}
	c.awaitHealthy()
	must("", "topic", "undelete", "orders")
	require.Equal(t, "kept\n", must("", "consume", "orders"))
	require.Regexp(t, `segment-age +1d +stored`, must("", "config", "list"))
}
