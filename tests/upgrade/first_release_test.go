//go:build upgrade

package upgrade

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// minLevel is the format level to which the working tree raises a cluster of release 0.9, which has level 1.
const minLevel = 3

// restartAll stops all nodes, and then starts them with a version.
func (c *cluster) restartAll(v *version) {
	for _, n := range c.nodes {
		n.Stop()
	}
	for _, n := range c.nodes {
		n.version = v
		n.Start()
	}
	c.awaitHealthy()
}

// awaitLevel waits until all nodes have this format level.
func (c *cluster) awaitLevel(level uint8) {
	c.t.Helper()
	for _, n := range c.nodes {
		c.awaitStatus(n, fmt.Sprint("format level ", level), func(s api.Status) bool { return s.FormatLevel == level })
	}
}

// awaitWarning waits until a node has this text in a warning of its status, and in its log.
func (c *cluster) awaitWarning(n *node, text string) {
	c.t.Helper()
	c.awaitStatus(n, "the warning "+text, func(s api.Status) bool {
		return strings.Contains(strings.Join(s.Warnings, "\n"), text) && strings.Contains(n.Log.String(), text)
	})
}

// appendValue appends a record to the default topic. The client retries while there is no leader.
func (c *cluster) appendValue(v *version, value string) {
	c.t.Helper()
	_, err := c.runClient(v, c.nodes, value+"\n", "produce", "default")
	require.NoError(c.t, err)
}

// requireValues requires that the default topic has exactly these records.
func (c *cluster) requireValues(v *version, values ...string) {
	c.t.Helper()
	out, err := c.runClient(v, c.nodes, "", "consume", "default")
	require.NoError(c.t, err)
	require.Equal(c.t, values, strings.Fields(out))
}

// startFirstRelease starts a cluster of release 0.9, and appends the record "old".
func startFirstRelease(t *testing.T) (*cluster, *version) {
	old := readReleases(t)[0].build(t, "0.9")
	c := newCluster(t, 3, old)
	c.bootstrap()
	harness.Eventually(t, "the first user", func() error {
		_, err := c.runClient(old, c.nodes, "", "user", "list")
		return err
	})
	c.appendValue(old, "old")
	return c, old
}

// A node that meets release 0.9 changes nothing and says why, so that the operator can return to that release.
func TestMixedClusterWithFirstRelease(t *testing.T) {
	c, old := startFirstRelease(t)
	current := currentVersion("new")
	upgraded, last := c.nodes[:2], c.nodes[2]
	leadWithUpgradedNode := func() {
		c.makeLeader(last)
		for _, n := range upgraded {
			c.restartGracefully(n, current)
		}
		c.awaitWarning(upgraded[0], "node 3 leads the cluster at level 1")
		c.makeLeader(upgraded[0])
	}

	leadWithUpgradedNode()
	const reason = "node 3 knows only levels up to 1"
	c.awaitWarning(upgraded[0], reason)
	before := c.currentStatus(upgraded[0])
	for _, n := range upgraded {
		err := c.send(t.Context(), n, request{method: "POST", path: "/v1/topics", body: object{"name": "a"}})
		require.ErrorContains(t, err, reason)
		require.True(t, isSafeToRetry(err), err)
	}
	_, err := c.runClient(current, c.nodes, "", "doctor")
	require.ErrorContains(t, err, reason)
	c.requireValues(current, "old")
	require.Equal(t, before.LastIndex, c.currentStatus(upgraded[0]).LastIndex)

	c.restartAll(old)
	c.awaitLevel(1)
	c.appendValue(old, "back")

	// The last old node is lost for good.
	leadWithUpgradedNode()
	last.Kill()
	c.nodes = upgraded
	c.awaitWarning(upgraded[0], "node 3 has not reported its highest level")
	_, err = c.runClient(current, c.nodes, "", "cluster", "remove", "3")
	require.NoError(t, err)
	c.awaitLevel(minLevel)
	c.appendValue(current, "new")
	c.requireValues(current, "old", "back", "new")
	for _, n := range upgraded {
		harness.Eventually(t, "the log line about the level", func() error {
			if !strings.Contains(n.Log.String(), "format level raised") {
				return errors.New("it is missing")
			}
			return nil
		})
	}
}

// The operator has not raised the level before a rolling upgrade from a release that supports minLevel. The level then
// rises by itself, and the way back to that release stays open.
func TestUpgradeWithoutRaisingTheLevelFirst(t *testing.T) {
	c, _ := startFirstRelease(t)
	previous, current := readReleases(t)[1].build(t, "previous"), currentVersion("new")
	c.restartAll(previous)
	c.awaitLevel(1)
	for _, v := range []*version{current, previous} {
		for _, n := range c.nodes {
			c.restartGracefully(n, v)
		}
		c.awaitLevel(minLevel)
		c.appendValue(v, v.name)
	}
	c.requireValues(previous, "old", "new", "previous")
}
