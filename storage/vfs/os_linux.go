package vfs

import (
	"errors"
	"os"
	"slices"
	"unsafe"

	"golang.org/x/sys/unix"
)

func datasync(f *os.File) error {
	return retryEINTR(func() error { return unix.Fdatasync(int(f.Fd())) })
}

// writeSync writes with RWF_DSYNC, so that it waits only for these bytes.
func writeSync(f *os.File, p []byte, off int64) error {
	for len(p) > 0 {
		var n int
		err := retryEINTR(func() (err error) {
			n, err = unix.Pwritev2(int(f.Fd()), [][]byte{p}, off, unix.RWF_DSYNC)
			return err
		})
		if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.ENOSYS) {
			return writeThenSync(f, p, off)
		}
		if err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// allocate allocates disk space for the first size bytes of f. Some file systems (NFS, older overlay and FUSE) have no
// fallocate. There it writes zeros from currentSize on.
func allocate(f *os.File, currentSize, size int64) error {
	err := retryEINTR(func() error { return unix.Fallocate(int(f.Fd()), 0, 0, size) })
	if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.ENOSYS) {
		return writeZeros(f, currentSize, max(size-currentSize, 0))
	}
	return err
}

// resident reports whether all pages of b are in memory. It returns false if mincore fails, for example under seccomp.
func resident(b []byte) bool {
	// mincore returns one byte for each page, whose lowest bit is set if the page is in memory.
	var status [256]byte
	notInMemory := func(pageStatus byte) bool { return pageStatus&1 == 0 }
	pageSize := os.Getpagesize()
	for chunk := range slices.Chunk(b, len(status)*pageSize) {
		_, _, errno := unix.Syscall(unix.SYS_MINCORE,
			uintptr(unsafe.Pointer(&chunk[0])), uintptr(len(chunk)), uintptr(unsafe.Pointer(&status)))
		pages := (len(chunk) + pageSize - 1) / pageSize
		if errno != 0 || slices.ContainsFunc(status[:pages], notInMemory) {
			return false
		}
	}
	return true
}

// populate waits until the pages of b are in memory, and maps them. Before Linux 5.14, it does nothing.
func populate(b []byte) { _ = unix.Madvise(b, unix.MADV_POPULATE_READ) }
