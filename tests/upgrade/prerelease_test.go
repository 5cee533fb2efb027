//go:build upgrade

package upgrade

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// TestImportFromPrerelease follows the troubleshooting guide for a data directory from before release 0.9.
func TestImportFromPrerelease(t *testing.T) {
	old := release{"a build from before 0.9", "c26e5a35c854d81e9ddd3a0ce569730bc05cbaa5"}.build(t, "old")
	source, target := harness.NewNode(t, 1), harness.NewNode(t, 1)
	source.Launch = func(cmd *exec.Cmd) error {
		cmd.Path = old.server
		return cmd.Start()
	}
	start := func(n *harness.Node) {
		n.Start()
		n.Await("msg=listening")
	}
	// shell runs commands that use the guide's names for the programs, and its addresses.
	dir := t.TempDir()
	require.NoError(t, os.Symlink(filepath.Dir(old.client), filepath.Join(dir, "old")))
	require.NoError(t, os.Symlink(harness.Client, filepath.Join(dir, "zue-client")))
	addresses := strings.NewReplacer("127.0.0.1:9000", source.Address(), "127.0.0.1:9001", target.Address())
	shell := func(script string) string {
		var stderr strings.Builder
		cmd := exec.CommandContext(t.Context(), "bash", "-e", "-o", "pipefail", "-c", addresses.Replace(script))
		cmd.Dir, cmd.Stderr = dir, &stderr
		cmd.Env = append(os.Environ(), "PATH="+dir+":"+os.Getenv("PATH"))
		out, err := cmd.Output()
		require.NoError(t, err, "%s\n%s", script, &stderr)
		return string(out)
	}

	start(source)
	shell(`export ZUE_NODES=127.0.0.1:9000
		old/zue-client topic create orders retention.ms=30d
		seq 100 | old/zue-client produce orders
		old/zue-client consume orders --group billing --count 60
		old/zue-client topic create prices --partitions 2 cleanup.policy=compact
		seq -f 'key%g=v' 20 | old/zue-client produce prices --key-separator =
		seq 3 | old/zue-client produce default --key k --header h=v`)
	source.Stop()

	before := harness.HashFiles(t, source.Dir)
	out, err := exec.CommandContext(t.Context(), harness.Server, "0", source.Dir).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "written by a build from before Zue 0.9")
	require.Equal(t, before, harness.HashFiles(t, source.Dir))

	start(source)
	start(target)
	guide, err := os.ReadFile(filepath.Join(repositoryRoot, "docs/guides/troubleshooting.md"))
	require.NoError(t, err)
	commands := regexp.MustCompile("(?s)### `written by a build from before.*?```sh\n(.*?)```").FindSubmatch(guide)
	require.NotNil(t, commands)
	shell(string(commands[1]))

	for _, partition := range []string{"orders -p 0", "prices -p 0", "prices -p 1", "default -p 0"} {
		want := shell("old/zue-client consume --json --nodes 127.0.0.1:9000 " + partition)
		require.NotEmpty(t, want, partition)
		require.Equal(t, want, shell("zue-client consume --json --nodes 127.0.0.1:9001 "+partition))
	}
	require.Equal(t, "61\n", shell("zue-client consume orders --group billing --count 1 --nodes 127.0.0.1:9001"))
	require.Contains(t, shell("zue-client topic describe prices --nodes 127.0.0.1:9001"), "compact")
	require.Contains(t, shell("echo new | zue-client produce orders --nodes 127.0.0.1:9001"), "offset 100")
}
