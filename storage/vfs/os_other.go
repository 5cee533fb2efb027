//go:build !linux

package vfs

import "os"

// datasync uses fsync, because there is no fdatasync. On Darwin, Go's Sync uses F_FULLFSYNC, which waits for the disk.
// On a file system that rejects F_FULLFSYNC with ENOTSUP, such as SMB, Go falls back to fsync.
func datasync(f *os.File) error { return f.Sync() }

func writeSync(f *os.File, p []byte, off int64) error { return writeThenSync(f, p, off) }

// allocate reserves disk space by extending f with zeros from currentSize to size.
func allocate(f *os.File, currentSize, size int64) error {
	return writeZeros(f, currentSize, max(size-currentSize, 0))
}

// resident treats all mapped pages as being in memory, because they are only preloaded on Linux.
func resident([]byte) bool { return true }

// populate does nothing, because mapped pages are only preloaded on Linux.
func populate([]byte) {}
