package harness

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/stretchr/testify/require"
)

// withDisk returns a command that runs its further arguments with an empty disk at dir, which no other process sees.
func withDisk(size, dir string) []string {
	namespaces := "-rm"
	if os.Geteuid() == 0 {
		namespaces = "-m" // in a user namespace, root would lose its privileges on the machine
	}
	return []string{"unshare", namespaces, "sh", "-c", `mount -t tmpfs -o size="$1" none "$2" && shift 2 && exec "$@"`, "sh", size, dir}
}

// tryMount returns an error if the command of withDisk does not work on this machine.
func tryMount() error {
	args := append(withDisk("1m", "/mnt"), "true")
	if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("cannot mount a file system: %w: %s", err, out)
	}
	return nil
}

// UseEmptyDisk is for the TestMain of tests that expect a cluster without any warnings, which a machine with an almost full disk
// would cause. It restarts the test program with an empty disk in memory for all temporary directories, so call it first.
// If the machine does not allow that, UseEmptyDisk prints the reason, and the tests use the machine's disk.
func UseEmptyDisk() {
	const restarted = "TEST_EMPTY_DISK"
	if os.Getenv(restarted) != "" {
		return
	}
	dir := filepath.Join(os.TempDir(), "zue-fs") // only a mount point; short, because the paths of sockets are limited
	err := errors.Join(tryMount(), os.MkdirAll(dir, 0o755))
	if err == nil {
		args := slices.Concat([]string{"env", restarted + "=1", "TMPDIR=" + dir}, withDisk("16g", dir), os.Args)
		err = syscall.Exec("/usr/bin/env", args, os.Environ())
	}
	fmt.Fprintln(os.Stderr, "the tests use the machine's disk, and fail if it is 90 % full:", err)
}

// StartOnDisk starts a node that is not running, on an empty disk of a size such as "16m". The disk ends with the process.
// A wrapper, as for [Node.Start], already sees the disk.
func (n *Node) StartOnDisk(size string, wrapper ...string) {
	n.t.Helper()
	if err := tryMount(); err != nil {
		Missing(n.t, "%v", err)
	}
	n.Wipe()
	require.NoError(n.t, os.Mkdir(n.Dir, 0o700))
	n.Start(append(withDisk(size, n.Dir), wrapper...)...)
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
