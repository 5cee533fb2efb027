//go:build upgrade

package upgrade

import (
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// Releases below level 4 take a byte order mark for a part of the cluster's secret. The nodes of such a cluster must
// stay connected through an upgrade, and its administrator must get in with the same file.
func TestUpgradeWithMarkedSecret(t *testing.T) {
	old, current := readReleases(t)[1].build(t, "old"), currentVersion("new")
	c := newCluster(t, 3, old)
	const secret = "a secret with 32 or more characters\r\n"
	require.NoError(t, os.WriteFile(c.path("secret"), []byte("\ufeff"+secret), 0o600))
	c.bootstrap()
	withKey := func(v *version) error {
		_, err := c.runClient(v, c.nodes, "", "user", "list", "--key-file", c.path("secret"))
		return err
	}
	require.ErrorContains(t, withKey(current), "a copy that has an empty first line")

	wiped := c.nodes[2]
	wiped.Stop()
	wiped.Wipe()
	wiped.version = current
	wiped.Start()
	for _, n := range c.nodes {
		c.awaitHealthy()
		c.restartGracefully(n, current)
	}
	c.awaitHealthy()
	require.NoError(t, withKey(old))
	require.NoError(t, withKey(current))

	// From level 4 on, the nodes can get a clean file one by one.
	harness.Eventually(t, "cluster raise-level", func() error {
		_, err := c.runClient(current, c.nodes, "", "cluster", "raise-level", "4")
		return err
	})
	require.NoError(t, os.WriteFile(c.path("clean"), []byte(secret), 0o600))
	for _, n := range c.nodes {
		n.Flags = append(slices.Clone(n.Flags), "--cluster-secret-file", c.path("clean"))
		c.restartGracefully(n, current)
		c.awaitHealthy()
	}
}
