package vfs

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A filter for system calls may refuse mincore. Readers must still load their pages then.
func TestNotResidentIfUnknown(t *testing.T) {
	page, err := unix.Mmap(-1, 0, os.Getpagesize(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	require.NoError(t, err)
	page[0] = 1
	require.True(t, resident(page))
	require.False(t, resident(page[1:]), "mincore refuses an address within a page")
	require.NoError(t, unix.Munmap(page))
}

// Between fork and exec, a child process has a copy of each descriptor. That must not keep a closed lock alive.
func TestClosedLockIsFreeDespiteCopyOfDescriptor(t *testing.T) {
	name := filepath.Join(t.TempDir(), "lock")
	for _, shared := range []bool{false, true} {
		lock, err := OS{}.Lock(name, shared)
		require.NoError(t, err)
		inherited, err := unix.Dup(int(lock.(lockedFile).Fd()))
		require.NoError(t, err)
		require.NoError(t, lock.Close())

		next, err := OS{}.Lock(name, false)
		require.NoError(t, err)
		require.NoError(t, next.Close())
		require.NoError(t, unix.Close(inherited))
	}
}
