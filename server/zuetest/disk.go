package zuetest

import (
	"errors"
	"io"
	"os"
	"sync/atomic"

	"github.com/zue-log/zue/storage/vfs"
)

var errCrashed = errors.New("the node has crashed")

// disk is the file system that a test node uses from one start to the next stop. Once crashed is set, all writes fail,
// so the files stay as a real crash would leave them.
//
// It never syncs, because the files need not outlive the test's process. A sync takes tens of milliseconds on some
// machines.
type disk struct {
	vfs.OS
	crashed atomic.Bool
}

// change runs do, an operation that modifies files, or returns errCrashed if the node has crashed.
func (d *disk) change(do func() error) error {
	if d.crashed.Load() {
		return errCrashed
	}
	return do()
}

func (d *disk) MkdirAll(dir string) error {
	return d.change(func() error { return os.MkdirAll(dir, 0o755) })
}

func (d *disk) Create(name string) (vfs.File, error) {
	if d.crashed.Load() {
		return nil, errCrashed
	}
	return d.wrap(d.OS.Create(name))
}

func (d *disk) Open(name string, writable bool) (vfs.File, error) {
	return d.wrap(d.OS.Open(name, writable))
}

// wrap makes a newly opened file refuse writes once the node has crashed.
func (d *disk) wrap(f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return file{f, d}, nil
}

func (d *disk) Link(oldName, newName string) error {
	return d.change(func() error { return d.OS.Link(oldName, newName) })
}

func (d *disk) Rename(oldName, newName string) error {
	return d.change(func() error { return d.OS.Rename(oldName, newName) })
}

func (d *disk) Remove(name string) error {
	return d.change(func() error { return d.OS.Remove(name) })
}

func (d *disk) SyncDir(string) error { return d.change(func() error { return nil }) }

// Lock does nothing, because only this node knows the directory. A real lock could make a restart fail: a child process
// that a parallel test is starting would inherit the lock, and hold it until its exec.
func (d *disk) Lock(string, bool) (io.Closer, error) { return io.NopCloser(nil), nil }

// file is an open file that never syncs, and refuses writes once its node has crashed.
type file struct {
	vfs.File
	disk *disk
}

func (f file) WriteAt(p []byte, off int64) (int, error) {
	if f.disk.crashed.Load() {
		return 0, errCrashed
	}
	return f.File.WriteAt(p, off)
}

func (f file) WriteSync(p []byte, off int64) error {
	_, err := f.WriteAt(p, off)
	return err
}

func (f file) Truncate(size int64) error {
	return f.disk.change(func() error { return f.File.Truncate(size) })
}

func (f file) Allocate(size int64) error {
	return f.disk.change(func() error { return f.File.Allocate(size) })
}

func (f file) Sync() error { return f.disk.change(func() error { return nil }) }
