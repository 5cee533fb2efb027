// Package backup writes backups of a server's log to a directory, or to a tar archive:
//
//	from, err := c.Backup(ctx) // c is a *client.Client
//	defer from.Close()
//	result, err := backup.ToDirectory(ctx, from, "/backups", backup.Options{Keep: 7})
//
// A backup is a directory with the files of a log, which storage/FORMAT.md describes. All records are verified while they
// are written.
package backup

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
)

// writeBytes is how much is written to a file at a time. For longer writes, Linux looks for large pages, which can take five
// times as long.
const writeBytes = 128 << 10

// Options configure a backup.
type Options struct {
	// Keep is the number of backups to keep in the directory, with the new one. Older ones are removed after it is
	// complete. 0 keeps all.
	Keep int
	// Private lets only the owner read the new directory. Set it if the cluster has users: the log has their credentials.
	Private bool
	// Progress is called after each part, if it is not nil. done and total are bytes that the server sends.
	Progress func(done, total int64)
}

// Result describes a backup.
type Result struct {
	// Path is the directory of the backup, or "" for an archive.
	Path string
	// EndOffset is the global offset after its last record.
	EndOffset uint64
	// Bytes is the size of its files. Copied is how much of it the server has sent; the rest are links to the files of an
	// earlier backup.
	Bytes, Copied int64
	// Removed are the directories of the older backups that were removed.
	Removed []string
}

// DamageError reports damage in the log of the server.
type DamageError struct {
	Address string // of the server
	Err     *storage.CorruptionError
}

// Error implements error.
func (e *DamageError) Error() string {
	return fmt.Sprintf("the log of %s is damaged: %v", e.Address, e.Err)
}

// Unwrap returns Err.
func (e *DamageError) Unwrap() error { return e.Err }

// sink gets the files of a backup, one after the other.
type sink interface {
	// begin starts a file.
	begin(f *storage.SnapshotFile) error
	write(b []byte) error
	// end is called when the file is complete, and verified.
	end() error
}

// copying copies files from a server to a sink, and verifies them.
type copying struct {
	from    *client.Backup
	to      sink
	options Options

	done, total int64
	file        int   // the current one, or -1
	left        int64 // bytes that it lacks
	check       *inspect.SegmentCheck
}

// copyFiles copies the files with these positions in from.Files.
func copyFiles(ctx context.Context, from *client.Backup, files []int, to sink, o Options) (copied int64, err error) {
	c := &copying{from: from, to: to, options: o, file: -1}
	for _, i := range files {
		c.total += from.Files()[i].Size
	}
	err = from.Copy(ctx, files, c.write)
	return c.done, err
}

func (c *copying) write(file int, data []byte) error {
	f := &c.from.Files()[file]
	if file != c.file {
		c.file, c.left, c.check = file, f.Size, nil
		if isSegment(f.Name) {
			c.check = inspect.NewSegmentCheck(f.Name, f.Size)
		}
		if err := c.to.begin(f); err != nil {
			return err
		}
	}
	c.left -= int64(len(data))
	c.done += int64(len(data))
	if c.check != nil {
		_, err := c.check.Write(data)
		if err == nil && c.left == 0 {
			err = c.check.Close()
		}
		if damage := storage.DamageIn(err); damage != nil {
			return &DamageError{c.from.Address(), damage}
		}
	}
	for part := range slices.Chunk(data, writeBytes) {
		if err := c.to.write(part); err != nil {
			return err
		}
	}
	if c.options.Progress != nil {
		c.options.Progress(c.done, c.total)
	}
	if c.left > 0 {
		return nil
	}
	return c.to.end()
}

func isSegment(name string) bool { return strings.HasSuffix(name, ".log") }

// checkNames checks the names of the files, which come from the server, before they are used as paths.
func checkNames(files []storage.SnapshotFile) error {
	seen := map[string]bool{}
	for i := range files {
		name := files[i].Name
		if ext := filepath.Ext(name); name != "state" && (ext != ".log" && ext != ".index" || strings.Trim(strings.TrimSuffix(name, ext), "0123456789") != "") {
			return fmt.Errorf("%w: a file of the backup has the name %q", client.ErrProtocol, name)
		}
		if seen[name] {
			return fmt.Errorf("%w: two files of the backup have the name %q", client.ErrProtocol, name)
		}
		seen[name] = true
	}
	if !seen["state"] {
		return fmt.Errorf("%w: the backup has no state", client.ErrProtocol)
	}
	return nil
}

// sizeOf returns the size of all files.
func sizeOf(files []storage.SnapshotFile) (size int64) {
	for i := range files {
		size += files[i].Size
	}
	return size
}

var errInUse = errors.New("another backup to this directory is running")
