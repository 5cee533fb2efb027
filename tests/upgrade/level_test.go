//go:build upgrade

package upgrade

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// maxLevel returns the highest format level that a version knows.
func maxLevel(t *testing.T, v *version) uint8 {
	c := newCluster(t, 1, v)
	n := c.nodes[0]
	n.Start()
	defer n.Stop()
	return c.currentStatus(n).MaxFormatLevel
}

// raiseLevel ends the test. It raises the format level to the highest that the nodes know, and checks that the old
// version, which knows levels up to oldLevel, then refuses the cluster's data without changing it.
func (u *upgradeTest) raiseLevel(oldLevel uint8) {
	leader := u.awaitHealthy()
	status := u.currentStatus(leader)
	level := status.MaxFormatLevel
	require.LessOrEqual(u.t, status.FormatLevel, oldLevel, "the level has risen by itself")
	require.Greater(u.t, level, oldLevel, "the build tag nextlevel must add a level above those of all releases")

	u.raiseLevelTo(level)
	u.useDirectTopic()
	refusal := fmt.Sprint("format level ", level)
	u.inject("downgrade after raising the level", u.randomNode(), func(n *node) { u.tryDowngrade(n, refusal) })

	u.whilePaused(func() {
		backup := u.takeBackup(u.awaitHealthy())
		u.checkRestore(leader.version, backup)
		u.checkEverything()
		u.requireRefusedRestore(backup, refusal)
		u.requireRefusedRestore(u.bucket(), refusal)
	})
}

// raiseLevelTo raises the format level under load, and waits until all nodes have it.
func (u *upgradeTest) raiseLevelTo(level uint8) {
	leader := u.awaitHealthy()
	u.inject(fmt.Sprint("raise the format level to ", level), leader, func(*node) {
		// A new leader refuses until each follower has reported its highest level.
		harness.Eventually(u.t, "cluster raise-level", func() error {
			_, err := u.runClient(leader.version, u.nodes, "", "cluster", "raise-level", strconv.Itoa(int(level)))
			return err
		})
		for _, n := range u.nodes {
			u.awaitStatus(n, "the new level", func(s api.Status) bool { return s.FormatLevel == level })
		}
	})
}

// tryDowngrade requires that the old version refuses a node's data directory, and that it does not join the cluster
// with an empty one either. The node then returns to its version.
func (u *upgradeTest) tryDowngrade(n *node, refusal string) {
	installed := n.version
	n.Kill() // so that the directory needs a recovery, which the old version must not begin
	n.version = u.old
	before := harness.HashFiles(u.t, n.Dir)
	u.requireRefusedStart(n, refusal)
	require.Equal(u.t, before, harness.HashFiles(u.t, n.Dir), "the old version has changed the data directory")

	n.Wipe()
	u.requireRefusedStart(n, refusal)
	n.version = installed
	n.Start()
}

func (u *upgradeTest) requireRefusedStart(n *node, refusal string) {
	u.t.Helper()
	logged := len(n.Log.String())
	n.Start()
	harness.Eventually(u.t, "the exit of the old version", func() error {
		select {
		case <-n.Done:
			return nil
		default:
			return fmt.Errorf("node %d still runs", n.ID)
		}
	})
	require.False(u.t, n.Cmd.ProcessState.Success())
	require.Contains(u.t, n.Log.String()[logged:], refusal)
	n.Kill() // the process has ended, but the harness does not know that yet
}

// requireRefusedRestore requires that the old version refuses a backup or a bucket, which no server may be using.
func (u *upgradeTest) requireRefusedRestore(location, refusal string) {
	u.t.Helper()
	source, target := strings.TrimPrefix(location, "file://"), u.t.TempDir()
	before := harness.HashFiles(u.t, source)
	require.NotEmpty(u.t, before)
	out, err := exec.Command(u.old.server, "restore", location, target).CombinedOutput()
	require.Error(u.t, err, "%s", out)
	require.Contains(u.t, string(out), refusal)
	require.Equal(u.t, before, harness.HashFiles(u.t, source), "the old version has changed %s", location)
	written := harness.HashFiles(u.t, target)
	delete(written, filepath.Join(target, "lock")) // restore locks the directory before it reads the backup
	require.Empty(u.t, written, "the old version has left files behind")
}
