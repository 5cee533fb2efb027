//go:build packaging

package deploy

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
)

// TestUpgradeAndLevel upgrades to scripts that claim to know one more format level than the real programs.
// tests/replication raises a real level.
func TestUpgradeAndLevel(t *testing.T) {
	o := newOperator(t, 2)
	first := newBuild(t, "")
	o.run(t, "init", "root@"+o.hosts[0].address)
	o.edit(t, "#programs bin", "programs "+first)
	o.run(t, "up")
	current, err := os.Readlink(filepath.Join(o.hosts[0].root, ".upper/lib/zue/current"))
	require.NoError(t, err)
	const oldLevel, newLevel = catalog.MaxLevel, catalog.MaxLevel + 1
	// newer returns programs that know newLevel, and say that the cluster has the given level.
	newer := func(level catalog.Level) string {
		dir := t.TempDir()
		for program, script := range map[string]string{
			"zue-server": fmt.Sprintf(
				`if [ "$1" = --version ]; then $real --version | sed 's/level %d/level %d/'; else exec $real "$@"; fi`,
				oldLevel, newLevel),
			"zue-client": fmt.Sprintf(`$real "$@" | sed 's/"format_level":%d/"format_level":%d/'`, oldLevel, level),
		} {
			script = fmt.Sprintf("#!/bin/sh\nreal=/usr/lib/zue/%s/%s\n%s\n", current, program, script)
			require.NoError(t, os.WriteFile(filepath.Join(dir, program), []byte(script), 0o755))
		}
		return dir
	}

	suggestion := fmt.Sprintf(`the format level stays %d, .* "zue-client cluster raise-level %d --nodes \S+:9000"`,
		oldLevel, newLevel)
	require.Regexp(t, suggestion, o.run(t, "upgrade", "--programs", newer(oldLevel)))
	require.NotContains(t, o.run(t, "upgrade", "--to", current), "raise-level")
	require.NotContains(t, o.run(t, "upgrade", "--programs", newer(newLevel)), "raise-level")
	out := o.fails(t, "upgrade", "--to", current)
	require.Contains(t, out, fmt.Sprintf("the cluster has format level %d, and build %s knows only levels up to %d",
		newLevel, current, oldLevel))
	require.NotContains(t, out, "restarts")
}
