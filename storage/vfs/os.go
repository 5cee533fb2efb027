package vfs

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"

	mmap "github.com/edsrzf/mmap-go"
	"golang.org/x/sys/unix"
)

// OS is the file system of the operating system.
type OS struct{}

// MkdirAll implements [FS].
func (OS) MkdirAll(dir string) error {
	if st, err := os.Stat(dir); err == nil && st.IsDir() {
		return nil
	}
	parent := filepath.Dir(dir)
	if parent != dir {
		if err := (OS{}).MkdirAll(parent); err != nil {
			return err
		}
	}
	if err := os.Mkdir(dir, 0o755); err != nil && !errors.Is(err, os.ErrExist) {
		return err
	}
	if st, err := os.Stat(dir); err != nil {
		return err
	} else if !st.IsDir() {
		return &os.PathError{Op: "mkdir", Path: dir, Err: unix.ENOTDIR}
	}
	return OS{}.SyncDir(parent)
}

// List implements [FS].
func (OS) List(dir string) ([]string, error) {
	d, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	defer d.Close()
	names, err := d.Readdirnames(-1)
	if err != nil {
		return nil, err
	}
	slices.Sort(names)
	return names, nil
}

// Create implements [FS].
func (OS) Create(name string) (File, error) {
	return openOS(name, os.O_RDWR|os.O_CREATE|os.O_EXCL)
}

// Open implements [FS].
func (OS) Open(name string, writable bool) (File, error) {
	if writable {
		return openOS(name, os.O_RDWR)
	}
	return openOS(name, os.O_RDONLY)
}

func openOS(name string, flag int) (File, error) {
	f, err := openFile(name, flag)
	if err != nil {
		return nil, err
	}
	// Only on Linux does syncing a file also flush its memory mappings. Elsewhere, msyncFile does that.
	if runtime.GOOS != "linux" {
		return &msyncFile{File: osFile{f}}, nil
	}
	return osFile{f}, nil
}

// openFile opens a file, but never with the descriptors 0 to 2. If a process has closed its standard files, as daemons
// do, the system would use their descriptors next, and messages to standard error would end up in the log. (SQLite does
// the same.)
func openFile(name string, flag int) (*os.File, error) {
	f, err := os.OpenFile(name, flag, 0o644)
	if err != nil || f.Fd() > 2 {
		return f, err
	}
	defer f.Close() // the duplicate stays open, so the error does not matter
	fd, err := unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 3)
	if err != nil {
		return nil, &os.PathError{Op: "dup", Path: name, Err: err}
	}
	return os.NewFile(uintptr(fd), name), nil
}

// Link implements [FS].
func (OS) Link(oldName, newName string) error { return os.Link(oldName, newName) }

// Rename implements [FS].
func (OS) Rename(oldName, newName string) error { return os.Rename(oldName, newName) }

// Remove implements [FS].
func (OS) Remove(name string) error { return os.Remove(name) }

// SyncDir implements [FS].
func (OS) SyncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	return d.Sync()
}

// Lock implements [FS] with flock(2). The holder of an exclusive lock writes its process id into the file, for the
// error messages of other processes.
func (OS) Lock(name string, shared bool) (io.Closer, error) {
	flag, how := os.O_RDWR|os.O_CREATE, unix.LOCK_EX
	if shared {
		flag, how = os.O_RDONLY, unix.LOCK_SH
	}
	f, err := openFile(name, flag)
	if err != nil {
		return nil, err
	}
	err = retryEINTR(func() error { return unix.Flock(int(f.Fd()), how|unix.LOCK_NB) })
	if err != nil {
		defer f.Close()
		if !errors.Is(err, unix.EWOULDBLOCK) {
			return nil, &os.PathError{Op: "flock", Path: name, Err: err}
		}
		return nil, fmt.Errorf("%s: %w%s", name, ErrLocked, holder(f))
	}
	if shared {
		return lockedFile{f}, nil
	}
	// Ignore errors: the lock is valid without the id.
	if f.Truncate(0) == nil {
		_, _ = f.WriteAt([]byte(strconv.Itoa(os.Getpid())+"\n"), 0)
	}
	return lockedFile{f}, nil
}

type lockedFile struct{ *os.File }

// Close unlocks and closes the file. Closing alone is not enough: a child process that another goroutine has just
// forked shares the descriptor, and would keep the lock until its exec.
func (f lockedFile) Close() error {
	_ = unix.Flock(int(f.Fd()), unix.LOCK_UN) // if this fails, closing the last descriptor releases the lock
	return f.File.Close()
}

// holder describes the process that holds the lock on f, as a suffix for an error message. It returns "" if that
// process is unknown.
func holder(f *os.File) string {
	// If a shared lock succeeds, no process has the exclusive one. An exclusive holder writes its id into the file.
	if retryEINTR(func() error { return unix.Flock(int(f.Fd()), unix.LOCK_SH|unix.LOCK_NB) }) == nil {
		return ", which has opened it read-only" // readers do not write their ids
	}
	var pid [20]byte
	n, _ := f.ReadAt(pid[:], 0)
	if id := bytes.TrimSpace(pid[:n]); len(id) > 0 {
		return fmt.Sprintf(" (process id %s)", id)
	}
	return ""
}

type osFile struct{ *os.File }

// Size implements [File].
func (f osFile) Size() (int64, error) {
	st, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return st.Size(), nil
}

// Allocate implements [File].
func (f osFile) Allocate(size int64) error {
	have, err := f.Size()
	if err != nil || size <= 0 {
		return err
	}
	if err := allocate(f.File, have, size); err != nil {
		return &os.PathError{Op: "allocate", Path: f.Name(), Err: err}
	}
	return nil
}

// Sync implements [File].
func (f osFile) Sync() error {
	if err := datasync(f.File); err != nil {
		return &os.PathError{Op: "fdatasync", Path: f.Name(), Err: err}
	}
	return nil
}

// WriteSync implements [File].
func (f osFile) WriteSync(p []byte, off int64) error {
	if err := writeSync(f.File, p, off); err != nil {
		return &os.PathError{Op: "write and sync", Path: f.Name(), Err: err}
	}
	return nil
}

// Map implements [File].
func (f osFile) Map(length int, writable bool) (Mapping, error) {
	prot := mmap.RDONLY
	if writable {
		prot = mmap.RDWR
	}
	m, err := mmap.MapRegion(f.File, length, prot, 0, 0)
	if err != nil {
		return nil, &os.PathError{Op: "mmap", Path: f.Name(), Err: err}
	}
	return &osMapping{m}, nil
}

type osMapping struct{ m mmap.MMap }

func (m *osMapping) Bytes() []byte { return m.m }
func (m *osMapping) Close() error  { return m.m.Unmap() }

func (m *osMapping) Store(p []byte, off int64) { copy(m.m[off:], p) }

// prefetchChunk is the maximum number of bytes to prefetch with one madvise call. Linux ignores whatever exceeds the
// disk's largest request size, which can be as small as this.
const prefetchChunk = 128 << 10

func (m *osMapping) Resident(off, n int64) bool { return resident(m.pages(off, n)) }

// Prefetch implements [Mapping]. It is only a hint, so it ignores errors. It works in chunks, because Linux reads only
// the beginning of a large range.
func (m *osMapping) Prefetch(off, n int64) {
	for chunk := range slices.Chunk(m.pages(off, n), prefetchChunk) {
		_ = unix.Madvise(chunk, unix.MADV_WILLNEED)
	}
}

func (m *osMapping) Load(off, n int64) { populate(m.pages(off, n)) }

// pages returns the mapped bytes [off, off+n), extended back to a page boundary as madvise and mincore require.
func (m *osMapping) pages(off, n int64) []byte { return m.m[off&^int64(os.Getpagesize()-1) : off+n] }

// writeZeros allocates disk space by writing zeros, on systems without fallocate.
func writeZeros(f *os.File, at, n int64) error {
	zeros := make([]byte, min(n, 1<<20))
	for n > 0 {
		k, err := f.WriteAt(zeros[:min(n, int64(len(zeros)))], at)
		if err != nil {
			return err
		}
		at, n = at+int64(k), n-int64(k)
	}
	return nil
}

// writeThenSync implements WriteSync on systems without synchronous writes.
func writeThenSync(f *os.File, p []byte, off int64) error {
	if _, err := f.WriteAt(p, off); err != nil {
		return err
	}
	return datasync(f)
}

func retryEINTR(call func() error) error {
	for {
		if err := call(); !errors.Is(err, unix.EINTR) {
			return err
		}
	}
}
