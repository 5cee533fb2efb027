//go:build packaging

package deploy

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// A single server gets --join before it grows, so that empty directories never become a new cluster.
func TestGrowFromOneMachine(t *testing.T) {
	o := newOperator(t, 2)
	o.run(t, "init", "root@"+o.hosts[0].address)
	o.edit(t, "#programs bin", "programs "+newBuild(t, ""))
	o.run(t, "up")
	o.edit(t, "\n# Options of all nodes", fmt.Sprintf("node 2 %s:9000\n\n# Options of all nodes", o.hosts[1].address))
	require.Regexp(t, `(?s)node 1 +restarts.*node 2 has joined`, o.run(t, "add", "2"))
	require.NotContains(t, o.run(t, "up"), "restarts")

	o.run(t, "down", "--yes")
	for _, h := range o.hosts {
		require.NoError(t, os.RemoveAll(filepath.Join(h.root, "var/lib/zue/data")))
	}
	require.Contains(t, o.fails(t, "up"), "no machine has that cluster's log")
}
