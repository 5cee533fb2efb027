package harness

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"github.com/stretchr/testify/require"
)

// StartOnDisk starts a node that is not running, on an empty disk of a size such as "16m". The disk ends with the process.
func (n *Node) StartOnDisk(size string) {
	n.t.Helper()
	if out, err := exec.Command("unshare", "-rm", "mount", "-t", "tmpfs", "none", "/mnt").CombinedOutput(); err != nil {
		Missing(n.t, "cannot mount a file system: %v: %s", err, out)
	}
	n.Wipe()
	require.NoError(n.t, os.Mkdir(n.Dir, 0o700))
	n.Start("unshare", "-rm", "sh", "-c", `mount -t tmpfs -o size="$1" none "$2" && shift 2 && exec "$@"`, "sh", size, n.Dir)
}

// FillDisk acts as another program that leaves only this many bytes of the disk from [Node.StartOnDisk]. The node must have
// answered a request. free gives the space back.
func (n *Node) FillDisk(leave int64) (free func()) {
	n.t.Helper()
	dir := fmt.Sprintf("/proc/%d/root%s", n.Cmd.Process.Pid, n.Dir)
	var disk syscall.Statfs_t
	require.NoError(n.t, syscall.Statfs(dir, &disk))
	path := filepath.Join(dir, "ballast")
	if err := os.WriteFile(path, make([]byte, int64(disk.Bavail)*int64(disk.Bsize)-leave), 0o600); err != nil {
		require.ErrorIs(n.t, err, syscall.ENOSPC) // the node has taken some in the meantime
	}
	return func() { require.NoError(n.t, os.Remove(path)) }
}
