package vfs

import (
	"os"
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
