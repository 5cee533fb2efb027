package replication

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/programs"
)

// tooOld is what a program of level 1 says about a log of level 2.
const tooOld = "format level 2, but this program knows only levels up to 1: install a newer program"

// level2Server returns the path of a zue-server that knows format level 2. Without Bazel, it builds one.
func level2Server(t *testing.T) string {
	if path := os.Getenv("ZUE_SERVER_LEVEL2"); path != "" {
		return filepath.Join(os.Getenv("TEST_SRCDIR"), path)
	}
	path := filepath.Join(t.TempDir(), "zue-server")
	out, err := exec.Command("go", "build", "-tags", "level2", "-o", path, "github.com/zue-log/zue/server/zue-server").CombinedOutput()
	require.NoError(t, err, "%s", out)
	return path
}

// install makes the node use another zue-server from its next start on.
func (n *node) install(program string) {
	n.launch = func(cmd *exec.Cmd) error {
		cmd.Path = program
		return cmd.Start()
	}
}

// ask runs a command of zue-client for the node.
func (n *node) ask(command, subcommand string, args ...string) result {
	n.t.Helper()
	return run(n.t, append([]string{command, subcommand, n.host, strconv.Itoa(n.port)}, args...)...)
}

// requireTooOld starts the node, and expects that it exits because of the format level.
func (n *node) requireTooOld() {
	n.t.Helper()
	before := len(n.log.String())
	n.start()
	select {
	case <-n.p.done:
	case <-time.After(clusterTimeout):
		n.t.Fatal("the old program still runs")
	}
	require.Error(n.t, n.p.err)
	require.Contains(n.t, n.log.String()[before:], tooOld)
	n.p = nil
}

// filesIn returns the contents of all files in a directory by their names, and of directories next to it with longer names.
func filesIn(t *testing.T, dir string) map[string]string {
	names, err := filepath.Glob(dir + "*/*")
	require.NoError(t, err)
	require.NotEmpty(t, names)
	files := map[string]string{}
	for _, name := range names {
		b, err := os.ReadFile(name)
		require.NoError(t, err)
		files[name] = string(b)
	}
	return files
}

func TestFormatLevel(t *testing.T) {
	newer := level2Server(t)
	t.Run("cluster", func(t *testing.T) { testLevelOfCluster(t, newer) })
	t.Run("single server", func(t *testing.T) { testLevelOfSingleServer(t, newer) })
}

func testLevelOfCluster(t *testing.T, newer string) {
	c := newCluster(t, 3, "")
	c.waitHealthy()
	l := c.startLoad(4)
	first, last := c.nodes[0], c.nodes[2]
	change := func(n *node, program string) {
		l.waitAppends(20)
		n.stop()
		n.install(program)
		n.start()
		c.waitHealthy()
	}
	raiseUntil := func(output string) { // a new leader first needs the reports of its followers
		t.Helper()
		c.eventually(output, func() error {
			if r := first.ask("cluster", "raise-level", "2"); !strings.Contains(r.stdout+r.stderr, output) {
				return fmt.Errorf("%+v", r)
			}
			return nil
		})
	}
	for _, n := range c.nodes {
		change(n, newer)
	}
	require.Contains(t, first.ask("topic", "create", "a:b").stderr, "this name needs level 2, not 1")
	change(last, programs.Server) // the way back is open
	raiseUntil("node 3 knows only levels up to 1: upgrade it first")
	require.Regexp(t, `format level 1\n(?s:.*)\n2 .* 2\n3 .* 1\n`, run(t, "status", first.host, strconv.Itoa(first.port)).stdout)

	change(last, newer)
	raiseUntil("the format level is 2")
	require.Zero(t, first.ask("topic", "create", "a:b").code)
	require.Contains(t, first.ask("cluster", "raise-level", "1").stderr, "never falls")
	c.eventually("level 2 on node 3", func() error {
		st, err := last.status()
		if err == nil && st.FormatLevel != 2 {
			err = fmt.Errorf("it has level %d", st.FormatLevel)
		}
		return err
	})

	last.kill()
	last.install(programs.Server)
	before := filesIn(t, last.dir)
	last.requireTooOld()
	require.True(t, maps.Equal(before, filesIn(t, last.dir)), "the old program has changed the directory")
	last.wipe()
	last.requireTooOld()
	last.install(newer)
	l.waitAppends(20)
	l.check()
}

func testLevelOfSingleServer(t *testing.T, newer string) {
	c := &cluster{t: t}
	c.add("127.0.0.1", programs.FreePorts(t, 1)[0], nil, nil)
	n := c.nodes[0]
	n.conf = ""
	n.killAtEnd()
	startAt := func(level uint8) {
		t.Helper()
		n.install(newer)
		n.start()
		c.waitHealthy()
		st, err := n.status()
		require.NoError(t, err)
		require.Equal(t, level, st.FormatLevel)
	}
	startAt(1)
	require.NoError(t, n.client().RaiseLevel(t.Context(), 2))
	_, err := n.client().Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	backup := filepath.Join(t.TempDir(), "backup")
	require.Zero(t, run(t, "backup", n.host, strconv.Itoa(n.port), backup).code)
	n.kill()
	n.install(programs.Server)
	before := filesIn(t, n.dir)
	n.requireTooOld()
	require.True(t, maps.Equal(before, filesIn(t, n.dir)), "the old program has changed the directory")
	startAt(2)
	n.stop()

	rebuild := func(args ...string) {
		t.Helper()
		out, err := exec.Command(programs.Server, args...).CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), tooOld)
		out, err = exec.Command(newer, args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		n.install(programs.Server)
		n.requireTooOld()
		startAt(2)
		n.stop()
	}
	n.wipe()
	rebuild("restore", backup, n.dir)
	state := filepath.Join(n.dir, "state")
	info, err := os.Stat(state)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(state, bytes.Repeat([]byte("x"), int(info.Size())), 0o600))
	rebuild("salvage", n.dir, "--yes") // only the checkpoint has the level
}
