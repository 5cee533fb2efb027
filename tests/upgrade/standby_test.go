//go:build upgrade

package upgrade

import (
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

// TestStandbyAfterUpgrade upgrades a cluster of release 0.9 by stopping all its nodes, and adds a standby, which must
// then have everything that both versions have written, both before and after its promotion.
func TestStandbyAfterUpgrade(t *testing.T) {
	old := readReleases(t)[0].build(t, "old")
	u := &upgradeTest{rng: newRandom(t), old: old, new: currentVersion("new"), seen: map[encounter]bool{}}
	c := newCluster(t, 4, old)
	standby := c.nodes[3]
	c.nodes = c.nodes[:3]
	c.bootstrap()
	u.workload = c.startWorkload()
	standby.version = u.new
	standby.Flags = append(slices.Clone(standby.Flags), "--join", strconv.Itoa(standby.ID))
	standby.Start()
	u.awaitProgress()

	u.whilePaused(func() {
		c.restartAll(u.new)
		c.awaitLevel(minLevel)
	})
	u.awaitProgress()

	out, err := u.addStandby(standby)
	require.NoError(t, err)
	require.Contains(t, out, "node 4 is a standby")
	u.useDirectTopic() // the standby, and the cluster that it becomes, must be able to read it
	u.awaitProgress()
	u.whilePaused(func() {
		u.awaitStatus(standby, "a standby that could be promoted", func(s api.Status) bool {
			return s.Role == api.RoleStandby && s.FormatLevel == minLevel && s.Standby != nil && s.Standby.Complete
		})
		withStandby := *c
		withStandby.nodes = append(slices.Clone(c.nodes), standby)
		u.checkNodes(&withStandby, "with a standby")
		out, err := u.runClient(u.new, u.nodes, "", "--json", "cluster", "verify")
		require.NoError(t, err)
		require.Contains(t, out, `"nodes":[1,2,3,4]`)
		u.checkPromotion(standby)
	})
}

// checkPromotion kills the voters, promotes the standby, and runs all checkers on the new cluster. The workload must be
// paused, so that the standby is missing nothing that was acknowledged.
func (u *upgradeTest) checkPromotion(standby *node) {
	end := u.currentStatus(u.awaitHealthy()).CommittedOffset
	u.awaitStatus(standby, "the standby to catch up", func(s api.Status) bool { return s.CommittedOffset >= end })
	for _, n := range u.nodes {
		n.Kill()
	}
	// The voters keep writing audit records and checkpoints, so the bucket may be just ahead of the standby.
	out, err := u.runClient(u.new, []*node{standby}, "", "cluster", "promote", strconv.Itoa(standby.ID),
		"--force", "--key-file", u.path("secret"))
	require.NoError(u.t, err)
	require.Contains(u.t, out, "node 4 leads the new cluster")
	u.t.Log(out)
	promoted := *u.cluster
	promoted.nodes = []*node{standby}
	u.checkNodes(&promoted, "after the promotion")
}

// addStandby runs "cluster add --standby" with the cluster secret, because the new node does not know any user yet.
func (u *upgradeTest) addStandby(n *node) (string, error) {
	return u.runClient(u.new, u.nodes, "", "cluster", "add", strconv.Itoa(n.ID), n.Address(), "--standby",
		"--key-file", u.path("secret"))
}
