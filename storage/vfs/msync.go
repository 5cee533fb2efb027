package vfs

import (
	"errors"
	"os"
	"slices"
	"sync"

	"golang.org/x/sys/unix"
)

// msyncFile is a file whose Sync first writes the pages of its writable mappings. Linux does that in fdatasync, but
// POSIX promises it only for msync.
type msyncFile struct {
	File

	mu       sync.Mutex // is held during msync, so that no mapping is closed under it
	writable []*msyncMapping
}

// Map implements [File].
func (f *msyncFile) Map(length int, writable bool) (Mapping, error) {
	m, err := f.File.Map(length, writable)
	if err != nil || !writable {
		return m, err
	}
	tracked := &msyncMapping{m, f}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.writable = append(f.writable, tracked)
	return tracked, nil
}

// Sync implements [File].
func (f *msyncFile) Sync() error {
	if err := f.msync(); err != nil {
		return err
	}
	return f.File.Sync()
}

// msync writes the modified pages of all writable mappings to the file.
func (f *msyncFile) msync() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, m := range f.writable {
		if err := m.msync(); err != nil {
			return err
		}
	}
	return nil
}

// msyncMapping is a writable mapping of an msyncFile.
type msyncMapping struct {
	Mapping
	file *msyncFile
}

func (m *msyncMapping) msync() error {
	return os.NewSyscallError("msync", retryEINTR(func() error { return unix.Msync(m.Bytes(), unix.MS_SYNC) }))
}

// Close implements [Mapping]. It flushes dirty pages first, because a later Sync cannot msync an unmapped region.
func (m *msyncMapping) Close() error {
	f := m.file
	f.mu.Lock()
	defer f.mu.Unlock()
	f.writable = slices.DeleteFunc(f.writable, func(o *msyncMapping) bool { return o == m })
	return errors.Join(m.msync(), m.Mapping.Close())
}
