//go:build faults

package replication

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// tooOld is what a program of level 1 says about a log of level 2.
const tooOld = "format level 2, but this program knows only levels up to 1: install a newer program"

// level2Server builds a zue-server that knows format level 2, and returns its path.
func level2Server(t *testing.T) string {
	path := filepath.Join(t.TempDir(), "zue-server")
	out, err := exec.Command("go", "build", "-tags", "level2", "-o", path, "github.com/zue-log/zue/server/zue-server").CombinedOutput()
	require.NoError(t, err, "%s", out)
	return path
}

// install makes the node use another zue-server from its next start on.
func (n *node) install(program string) {
	n.Launch = func(cmd *exec.Cmd) error {
		cmd.Path = program
		return cmd.Start()
	}
}

// ask runs a command of zue-client for the node.
func (n *node) ask(command, subcommand string, args ...string) harness.Result {
	n.t.Helper()
	return run(n.t, append([]string{command, subcommand, "--nodes", n.Address()}, args...)...)
}

// requireTooOld starts the node, and expects that it exits because of the format level.
func (n *node) requireTooOld() {
	n.t.Helper()
	before := len(n.Log.String())
	n.Start()
	select {
	case <-n.Done:
	case <-time.After(clusterTimeout):
		n.t.Fatal("the old program still runs")
	}
	require.False(n.t, n.Cmd.ProcessState.Success())
	require.Contains(n.t, n.Log.String()[before:], tooOld)
	n.Process = nil
}

// hashFiles returns the hashes of the files in the node's data directory and next to it, where a program could have
// set a log aside.
func (n *node) hashFiles() map[string]string {
	n.t.Helper()
	require.NotEmpty(n.t, harness.HashFiles(n.t, n.Dir))
	return harness.HashFiles(n.t, filepath.Dir(n.Dir))
}

func TestFormatLevel(t *testing.T) {
	t.Parallel()
	newer := level2Server(t)
	t.Run("cluster", func(t *testing.T) { testLevelOfCluster(t, newer) })
	t.Run("new cluster", func(t *testing.T) { testLevelOfNewCluster(t, newer) })
	t.Run("restore to before the raise", func(t *testing.T) { testRestoreBeforeRaise(t, newer) })
	t.Run("single server", func(t *testing.T) { testLevelOfSingleServer(t, newer) })
}

func testLevelOfCluster(t *testing.T, newer string) {
	c := newCluster(t, 3, "")
	c.waitHealthy()
	l := c.startLoad(4)
	first, last := c.nodes[0], c.nodes[2]
	change := func(n *node, program string) {
		l.waitAppends(20)
		n.Stop()
		n.install(program)
		n.Start()
		c.waitHealthy()
	}
	raiseUntil := func(output string) { // a new leader first needs the reports of its followers
		t.Helper()
		c.eventually(output, func() error {
			if r := first.ask("cluster", "raise-level", "2"); !strings.Contains(r.Stdout+r.Stderr, output) {
				return fmt.Errorf("%+v", r)
			}
			return nil
		})
	}
	for _, n := range c.nodes {
		change(n, newer)
	}
	require.Contains(t, first.ask("topic", "create", "a:b").Stderr, "this name needs level 2, not 1")
	change(last, harness.Server) // the way back is open
	raiseUntil("node 3 knows only levels up to 1: upgrade it first")
	require.Regexp(t, `format level 1\n(?s:.*)\n2 .* 2\n3 .* 1\n`, run(t, "status", "--nodes", first.Address()).Stdout)

	change(last, newer)
	raiseUntil("the format level is 2")
	require.Zero(t, first.ask("topic", "create", "a:b").Code)
	require.Contains(t, first.ask("cluster", "raise-level", "1").Stderr, "never falls")
	c.eventually("level 2 on node 3", func() error {
		st, err := last.status()
		if err == nil && st.FormatLevel != 2 {
			err = fmt.Errorf("it has level %d", st.FormatLevel)
		}
		return err
	})

	last.Kill()
	last.install(harness.Server)
	before := last.hashFiles()
	last.requireTooOld()
	require.Equal(t, before, last.hashFiles(), "the old program has changed the directory")
	last.Wipe()
	last.requireTooOld()
	last.install(newer)
	l.waitAppends(20)
	l.check()
}

// A new cluster can use the features of the highest level at once.
func testLevelOfNewCluster(t *testing.T, newer string) {
	c := newCluster(t, 3, "")
	for _, n := range c.nodes {
		n.Kill()
		n.Wipe()
		n.install(newer)
	}
	for _, n := range c.nodes {
		n.Start()
	}
	c.waitHealthy()
	require.Zero(t, c.nodes[0].ask("topic", "create", "a:b").Code)
}

// A restore keeps the newest users of a repository, even if its records are older. An old program could misread those
// users, and for example ignore a restriction that the new level has added.
func testRestoreBeforeRaise(t *testing.T, newer string) {
	c := &cluster{t: t}
	n := c.add(nil)
	repository := filepath.Join(t.TempDir(), "backups")
	n.Start()
	c.waitHealthy()
	_, err := n.client().Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	require.Zero(t, run(t, "backup", "--nodes", n.Address(), repository).Code)
	beforeRaise, err := filepath.Glob(filepath.Join(repository, "base", "*"))
	require.NoError(t, err)
	n.Stop()

	n.install(newer)
	n.Start()
	c.waitHealthy()
	require.NoError(t, n.client().RaiseLevel(t.Context(), 2))
	require.Zero(t, run(t, "backup", "--nodes", n.Address(), repository).Code)
	n.Stop()

	restore := func(program string, flags ...string) (string, error) {
		n.Wipe()
		out, err := exec.Command(program, append([]string{"restore", beforeRaise[0], n.Dir}, flags...)...).CombinedOutput()
		return string(out), err
	}
	out, err := restore(harness.Server)
	require.Error(t, err, out)
	require.Contains(t, out, tooOld+", or add --users restored")

	out, err = restore(newer)
	require.NoError(t, err, out)
	n.install(harness.Server)
	n.requireTooOld()

	for _, program := range []string{harness.Server, newer} {
		out, err = restore(program, "--users", "restored")
		require.NoError(t, err, out)
		n.Start() // the old program
		c.waitHealthy()
		n.Stop()
	}
}

func testLevelOfSingleServer(t *testing.T, newer string) {
	c := &cluster{t: t}
	n := c.add(nil)
	startAt := func(level uint8) {
		t.Helper()
		n.install(newer)
		n.Start()
		c.waitHealthy()
		st, err := n.status()
		require.NoError(t, err)
		require.Equal(t, level, st.FormatLevel)
	}
	n.Start()
	c.waitHealthy()
	n.Stop()
	startAt(1) // an upgrade does not raise the level
	require.NoError(t, n.client().RaiseLevel(t.Context(), 2))
	_, err := n.client().Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	backup := filepath.Join(t.TempDir(), "backup")
	require.Zero(t, run(t, "backup", "--nodes", n.Address(), backup).Code)
	n.Kill()
	n.install(harness.Server)
	before := n.hashFiles()
	n.requireTooOld()
	require.Equal(t, before, n.hashFiles(), "the old program has changed the directory")
	startAt(2)
	n.Stop()

	rebuild := func(args ...string) {
		t.Helper()
		out, err := exec.Command(harness.Server, args...).CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), tooOld)
		out, err = exec.Command(newer, args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		n.install(harness.Server)
		n.requireTooOld()
		startAt(2)
		n.Stop()
	}
	n.Wipe()
	rebuild("restore", backup, n.Dir)
	state := filepath.Join(n.Dir, "state")
	info, err := os.Stat(state)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(state, bytes.Repeat([]byte("x"), int(info.Size())), 0o600))
	rebuild("salvage", n.Dir, "--yes", "--accept-loss=consistency") // only the checkpoint has the level
}
