package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// shell runs commands in a directory, with the programs in its PATH.
type shell struct {
	t   *testing.T
	dir string
	env []string // further variables
}

func newShell(t *testing.T) shell {
	s := shell{t: t, dir: t.TempDir()}
	require.NoError(t, os.Symlink(harness.Client, filepath.Join(s.dir, "zue-client")))
	require.NoError(t, os.Symlink(harness.Server, filepath.Join(s.dir, "zue-server")))
	return s
}

func (s shell) command(script string) *exec.Cmd {
	cmd := exec.Command("sh", "-ec", script)
	// Bazel and .ci/run set variables that begin with ZUE_, about which the server would print a warning.
	inherited := slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "ZUE_") })
	cmd.Dir, cmd.Env = s.dir, slices.Concat(inherited,
		[]string{"PATH=" + s.dir + ":" + os.Getenv("PATH"), "XDG_CONFIG_HOME=" + s.dir}, s.env)
	return cmd
}

// run returns the output of a script, which must end with this exit code.
func (s shell) run(code int, script string) string {
	s.t.Helper()
	cmd := s.command(script)
	out, _ := cmd.CombinedOutput()
	require.Equal(s.t, code, cmd.ProcessState.ExitCode(), "%s\n%s", script, out)
	return string(out)
}

// serve runs a server until the test ends. It returns when the server has printed ready.
func (s shell) serve(command, ready string) *harness.Output { return s.start(command, ready).Log }

// start is like serve, but returns the process, so that the test can end it earlier.
func (s shell) start(command, ready string) *harness.Process {
	server := harness.Start(s.t, s.command("exec "+command))
	s.t.Cleanup(func() { require.NoError(s.t, server.End(syscall.SIGTERM), "%s", server.Log) })
	server.Await(regexp.QuoteMeta(ready))
	return server
}

// document returns a file, by its path from the root of the repository.
func document(t *testing.T, path string) string {
	b, err := os.ReadFile(filepath.Join("../..", path))
	require.NoError(t, err)
	return string(b)
}
