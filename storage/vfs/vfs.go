// Package vfs defines the file system that the storage engine uses. It has few operations, and defines for each when
// its effect is durable. So the engine runs unchanged on a real file system ([OS]) and on a simulated one ([Mem]),
// which can lose data that was not synced.
//
// The design of Mem follows vfs.MemFS of Pebble.
package vfs

import (
	"errors"
	"io"
)

// ErrLocked is wrapped by the error of [FS.Lock] if the lock is taken.
var ErrLocked = errors.New("locked by another process")

// FS is a file system. Its methods may be called concurrently. Their errors satisfy errors.Is with io/fs.ErrNotExist if
// a file does not exist, with io/fs.ErrExist if it already exists, and with syscall.ENOSPC if the disk is full.
type FS interface {
	// MkdirAll creates dir and its missing parents. They are durable when it returns.
	MkdirAll(dir string) error
	// List returns the names of the files in dir, sorted.
	List(dir string) ([]string, error)
	// Create creates an empty file for reading and writing. It fails if the file exists. The name is durable after
	// SyncDir.
	Create(name string) (File, error)
	// Open opens an existing file for reading and, if writable is true, for writing.
	Open(name string, writable bool) (File, error)
	// Link creates a hard link, whose name must not exist yet. The new name is durable after SyncDir. Link fails across
	// file systems, and on those without hard links.
	Link(oldName, newName string) error
	// Rename renames a file, and replaces an existing file with the new name. It also renames a directory if there is
	// nothing with the new name. The change is atomic, and durable after SyncDir of the directories above both names.
	Rename(oldName, newName string) error
	// Remove removes a file or an empty directory. The change is durable after SyncDir.
	Remove(name string) error
	// SyncDir makes all earlier creations, renames and removals in dir durable.
	SyncDir(dir string) error
	// Lock takes a lock, or fails with ErrLocked if another holder has it. It does not wait. Closing the result
	// releases the lock, and so does the end of the process. Several holders may have a shared lock at a time, but only
	// one an exclusive lock. The file must exist for a shared lock; for an exclusive lock it is created if necessary.
	Lock(name string, shared bool) (io.Closer, error)
}

// File is an open file. Its methods may be called concurrently, except Close.
type File interface {
	io.ReaderAt
	// WriteAt writes all of p, or returns an error.
	io.WriterAt
	// Size returns the length of the file in bytes.
	Size() (int64, error)
	// Truncate sets the length of the file. Added bytes are zeros, for which no disk space is allocated.
	Truncate(size int64) error
	// Allocate allocates disk space for the first size bytes, and extends the file to at least size. Later writes below
	// size then cannot fail because the disk is full.
	Allocate(size int64) error
	// Sync makes the contents and the length of the file durable (fdatasync). If it fails, any data written since the
	// last successful Sync may be lost.
	Sync() error
	// WriteSync writes all of p and makes it durable, and with it the length and other metadata that is needed to read
	// it. If the system supports this, it does not wait for other writes to become durable.
	WriteSync(p []byte, off int64) error
	// Map maps the first length bytes, which must exist. All users of the file share the mapping's contents.
	Map(length int, writable bool) (Mapping, error)
	// Close closes the file. Its mappings stay valid.
	Close() error
}

// Mapping is a mapped region of a file.
type Mapping interface {
	// Bytes returns the region. It must not be accessed after Close, nor beyond the end of a file that was truncated.
	Bytes() []byte
	// Store copies p to position off of a writable mapping. It may be called during a Sync of the file.
	Store(p []byte, off int64)
	// Resident reports whether the bytes [off, off+n) are in memory. It returns false if the check fails, and true on
	// systems that cannot preload pages.
	Resident(off, n int64) bool
	// Prefetch starts reading the pages of [off, off+n), and no others. It is a hint, and ignores errors.
	Prefetch(off, n int64)
	// Load blocks until [off, off+n) can be accessed without waiting for the disk. It is a hint, and ignores errors.
	Load(off, n int64)
	// Close unmaps the region. It must be called once.
	Close() error
}
