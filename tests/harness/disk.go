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

// withDisk returns a command prefix that runs a program with an empty tmpfs of the given size mounted at dir. The mount
// is in a private namespace, so other processes do not see it.
func withDisk(size, dir string) []string {
	namespaces := "-rm" // a mount namespace, inside a user namespace in which the caller is root
	if os.Geteuid() == 0 {
		namespaces = "-m" // in a user namespace, root would lose its privileges on the machine
	}
	const script = `mount -t tmpfs -o size="$1" none "$2" && shift 2 && exec "$@"`
	return []string{"unshare", namespaces, "sh", "-c", script, "sh", size, dir}
}

// tryMount returns an error if this machine does not allow mounting a tmpfs in a private namespace.
func tryMount() error {
	args := append(withDisk("1m", "/mnt"), "true")
	if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("cannot mount a file system: %w: %s", err, out)
	}
	return nil
}

// UseEmptyDisk re-executes the test binary with TMPDIR on an empty tmpfs. Call it first in TestMain if the tests expect
// a cluster without warnings, because servers warn when the machine's disk is almost full. If the machine does not
// allow the mount, UseEmptyDisk prints the reason, and the tests use the machine's disk.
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

// StartOnDisk starts a stopped node with its data directory on an empty tmpfs of a size such as "16m", which disappears
// when the process exits. wrapper is an optional command prefix, as for [Node.Start], and also sees the tmpfs.
func (n *Node) StartOnDisk(size string, wrapper ...string) {
	n.t.Helper()
	if err := tryMount(); err != nil {
		Missing(n.t, "%v", err)
	}
	n.Wipe()
	require.NoError(n.t, os.Mkdir(n.Dir, 0o700))
	n.Start(append(withDisk(size, n.Dir), wrapper...)...)
}

// FillDisk fills the disk of a node started by [Node.StartOnDisk] with a file, so that only freeBytes remain.
// The node must have responded to a request, which shows that the disk is mounted. free deletes the file.
func (n *Node) FillDisk(freeBytes int64) (free func()) {
	n.t.Helper()
	// The disk is mounted in the node's private namespace, which other processes can reach only through /proc.
	dir := fmt.Sprintf("/proc/%d/root%s", n.Cmd.Process.Pid, n.Dir)
	var disk syscall.Statfs_t
	require.NoError(n.t, syscall.Statfs(dir, &disk))
	path := filepath.Join(dir, "ballast")
	if err := os.WriteFile(path, make([]byte, int64(disk.Bavail)*int64(disk.Bsize)-freeBytes), 0o600); err != nil {
		require.ErrorIs(n.t, err, syscall.ENOSPC) // the node has taken some in the meantime
	}
	return func() { require.NoError(n.t, os.Remove(path)) }
}
