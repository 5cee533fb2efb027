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

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/tests/harness"
)

// The highest format levels of the ordinary zue-server, which is the old program in these tests, and of the newer one.
const (
	oldLevel = uint8(catalog.MaxLevel)
	newLevel = oldLevel + 1
)

// tooOld is what the old program says about a log of the new level.
var tooOld = fmt.Sprintf("format level %d, but this program knows only levels up to %d: install a newer program",
	newLevel, oldLevel)

// newerServer builds a zue-server that knows one more format level, and returns its path.
func newerServer(t *testing.T) string {
	path := filepath.Join(t.TempDir(), "zue-server")
	out, err := exec.Command("go", "build", "-tags", "nextlevel", "-o", path, "github.com/zue-log/zue/server/zue-server").CombinedOutput()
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
	newer := newerServer(t)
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
			if r := first.ask("cluster", "raise-level", fmt.Sprint(newLevel)); !strings.Contains(r.Stdout+r.Stderr, output) {
				return fmt.Errorf("%+v", r)
			}
			return nil
		})
	}
	for _, n := range c.nodes {
		change(n, newer)
	}
	require.Contains(t, first.ask("topic", "create", "a:b").Stderr,
		fmt.Sprintf("this name needs level %d, not %d", newLevel, oldLevel))
	change(last, harness.Server) // the way back is open
	raiseUntil(fmt.Sprintf("node 3 knows only levels up to %d: upgrade it first", oldLevel))
	mixedLevels := fmt.Sprintf(`format level %d\n(?s:.*)\n2 .* %d\n3 .* %d\n`, oldLevel, newLevel, oldLevel)
	require.Regexp(t, mixedLevels, run(t, "status", "--nodes", first.Address()).Stdout)

	change(last, newer)
	raiseUntil(fmt.Sprint("the format level is ", newLevel))
	require.Zero(t, first.ask("topic", "create", "a:b").Code)
	require.Contains(t, first.ask("cluster", "raise-level", fmt.Sprint(oldLevel)).Stderr, "never falls")
	c.eventually("the new level on node 3", func() error {
		st, err := last.status()
		if err == nil && st.FormatLevel != newLevel {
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

// A new cluster can use the features of the highest level at once, so the old program cannot join it.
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

	old := c.newNode(4)
	refusal := c.nodes[0].ask("cluster", "add", "4", old.Address(), "--force").Stderr
	require.Contains(t, refusal, fmt.Sprintf("knows only levels up to %d: upgrade it first", oldLevel))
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
	require.NoError(t, n.client().RaiseLevel(t.Context(), newLevel))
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
	startAt(oldLevel) // an upgrade does not raise the level
	require.NoError(t, n.client().RaiseLevel(t.Context(), newLevel))
	_, err := n.client().Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	backup := filepath.Join(t.TempDir(), "backup")
	require.Zero(t, run(t, "backup", "--nodes", n.Address(), backup).Code)
	n.Kill()
	n.install(harness.Server)
	before := n.hashFiles()
	n.requireTooOld()
	require.Equal(t, before, n.hashFiles(), "the old program has changed the directory")
	startAt(newLevel)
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
		startAt(newLevel)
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
