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
	"io"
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

// sink stores a file of a backup. It calls fill, which writes the contents and verifies them.
type sink func(f storage.SnapshotFile, fill func(io.Writer) error) error

// copyFiles copies the files with these positions in from.Files, and returns their size.
func copyFiles(ctx context.Context, from *client.Backup, files []int, store sink, o Options) (copied int64, err error) {
	out := &output{progress: o.Progress}
	for _, i := range files {
		out.total += from.Files()[i].Size
	}
	contents := from.Contents(ctx, files)
	for _, i := range files {
		f := from.Files()[i]
		err := store(f, func(w io.Writer) error {
			out.file = w
			if isSegment(f.Name) {
				return inspect.CheckSegment(f.Name, f.Size, io.TeeReader(io.LimitReader(contents, f.Size), out))
			}
			_, err := io.CopyN(out, contents, f.Size)
			return err
		})
		if damage := storage.DamageIn(err); damage != nil {
			return 0, &DamageError{from.Address(), damage}
		}
		if err != nil {
			return 0, err
		}
	}
	return out.total, nil
}

// output writes to the current file, and reports the progress of all files.
type output struct {
	file        io.Writer
	done, total int64
	progress    func(done, total int64) // may be nil
}

// Write implements io.Writer.
func (o *output) Write(data []byte) (int, error) {
	for part := range slices.Chunk(data, writeBytes) {
		if _, err := o.file.Write(part); err != nil {
			return 0, err
		}
	}
	o.done += int64(len(data))
	if o.progress != nil {
		o.progress(o.done, o.total)
	}
	return len(data), nil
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
