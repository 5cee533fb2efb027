//go:build packaging

package deploy

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestUpgradeAndLevel upgrades to scripts that claim to know format level 2. tests/replication raises a real level.
func TestUpgradeAndLevel(t *testing.T) {
	o := newOperator(t, 2)
	first := newBuild(t, "")
	o.run(t, "init", "root@"+o.hosts[0].address)
	o.edit(t, "#programs bin", "programs "+first)
	o.run(t, "up")
	current, err := os.Readlink(filepath.Join(o.hosts[0].root, ".upper/lib/zue/current"))
	require.NoError(t, err)
	// newer returns programs that know level 2, and say that the cluster has this level.
	newer := func(level int) string {
		dir := t.TempDir()
		for program, script := range map[string]string{
			"zue-server": `if [ "$1" = --version ]; then $real --version | sed 's/level 1/level 2/'; else exec $real "$@"; fi`,
			"zue-client": fmt.Sprintf(`$real "$@" | sed 's/"format_level":1/"format_level":%d/'`, level),
		} {
			script = fmt.Sprintf("#!/bin/sh\nreal=/usr/lib/zue/%s/%s\n%s\n", current, program, script)
			require.NoError(t, os.WriteFile(filepath.Join(dir, program), []byte(script), 0o755))
		}
		return dir
	}

	require.Regexp(t, `the format level stays 1, .* "zue-client cluster raise-level 2 --nodes \S+:9000"`,
		o.run(t, "upgrade", "--programs", newer(1)))
	require.NotContains(t, o.run(t, "upgrade", "--to", current), "raise-level")
	require.NotContains(t, o.run(t, "upgrade", "--programs", newer(2)), "raise-level")
	out := o.fails(t, "upgrade", "--to", current)
	require.Contains(t, out, "the cluster has format level 2, and build "+current+" knows only levels up to 1")
	require.NotContains(t, out, "restarts")
}
