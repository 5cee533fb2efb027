package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// nameFormat is the format of the name of a backup, which is the time in UTC at which it began.
	nameFormat = "20060102T150405Z"
	// partial is the suffix of a directory that is no complete backup, and unsynced that of a file in it that may not be
	// durable.
	partial  = ".partial"
	unsynced = ".unsynced"
	lockName = ".lock"
	// maxSyncing is the number of files that are being synced while others are written.
	maxSyncing = 4
)

// ToDirectory writes a backup to a new directory in dir, whose name is the current time. dir is created if necessary.
// Segments that the newest backup in dir has already become links to its files.
//
// The directory gets its name when it is complete and durable. If ToDirectory fails, or the process is killed, the next
// call uses the files that are complete.
//
// Errors: *DamageError, errors of the file system, and errors of [client.Backup.Contents].
func ToDirectory(ctx context.Context, from *client.Backup, dir string, o Options) (Result, error) {
	files := from.Files()
	if err := checkNames(files); err != nil {
		return Result{}, err
	}
	if err := (vfs.OS{}).MkdirAll(dir); err != nil {
		return Result{}, err
	}
	lock, err := vfs.OS{}.Lock(filepath.Join(dir, lockName), false)
	if errors.Is(err, vfs.ErrLocked) {
		return Result{}, fmt.Errorf("%s: %w", dir, errInUse)
	}
	if err != nil {
		return Result{}, err
	}
	defer lock.Close()
	complete, others, err := list(dir)
	if err != nil {
		return Result{}, err
	}
	path := newName(dir, complete, others)
	d := &directory{path: path + partial, earlier: others}
	if n := len(complete); n > 0 {
		d.earlier = append(d.earlier, complete[n-1])
	}
	copied, err := d.fill(ctx, from, o)
	if err != nil {
		return Result{}, fmt.Errorf("write to %s: %w", d.path, err)
	}
	if err := cmp.Or(os.Rename(d.path, path), vfs.OS{}.SyncDir(dir)); err != nil {
		return Result{}, err
	}
	r := Result{Path: path, EndOffset: from.EndOffset(), Bytes: sizeOf(files), Copied: copied}
	complete = append(complete, path)
	if o.Keep > 0 && len(complete) > o.Keep {
		r.Removed = complete[:len(complete)-o.Keep]
	}
	return r, removeAll(r.Removed, others)
}

// Newest returns the path of the newest complete backup that ToDirectory has written to dir. Without one, it returns dir,
// which may be a backup itself.
func Newest(dir string) string {
	if complete, _, err := list(dir); err == nil && len(complete) > 0 {
		return complete[len(complete)-1]
	}
	return dir
}

// Size returns the size of an archive, or of the files in a directory without its subdirectories.
func Size(path string) (size int64, err error) {
	info, err := os.Stat(path)
	if err != nil {
		return 0, err
	}
	if !info.IsDir() {
		return info.Size(), nil
	}
	entries, err := os.ReadDir(path)
	for _, e := range entries {
		info, err := e.Info()
		if err != nil {
			return 0, err
		}
		if !info.IsDir() {
			size += info.Size()
		}
	}
	return size, err
}

// list returns the paths of the complete backups in dir, oldest first, and the paths of the partial ones.
func list(dir string) (complete, others []string, err error) {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		name, isPartial := strings.CutSuffix(e.Name(), partial)
		if _, err := time.Parse(nameFormat, name); err != nil || !e.IsDir() {
			continue
		}
		if path := filepath.Join(dir, e.Name()); isPartial {
			others = append(others, path)
		} else {
			complete = append(complete, path)
		}
	}
	return complete, others, err
}

// newName returns an unused path for a new backup.
func newName(dir string, complete, others []string) string {
	for now := time.Now().UTC(); ; now = now.Add(time.Second) {
		path := filepath.Join(dir, now.Format(nameFormat))
		if !slices.Contains(complete, path) && !slices.Contains(others, path+partial) {
			return path
		}
	}
}

// removeAll removes complete and partial backups. A complete one is renamed first, so that it is never incomplete under
// its own name.
func removeAll(complete, others []string) error {
	for _, path := range complete {
		if err := os.Rename(path, path+partial); err != nil {
			return fmt.Errorf("remove an old backup: %w", err)
		}
		others = append(others, path+partial)
	}
	for _, path := range others {
		if err := os.RemoveAll(path); err != nil {
			return fmt.Errorf("remove an old backup: %w", err)
		}
	}
	return nil
}

// directory is a new backup.
type directory struct {
	path    string
	earlier []string        // directories with files that can be linked
	syncing *errgroup.Group // syncs complete files while the next ones are written
}

// fill writes all files, durably, and checks that they are a log.
func (d *directory) fill(ctx context.Context, from *client.Backup, o Options) (copied int64, err error) {
	mode := fs.FileMode(0o755)
	if o.Private {
		mode = 0o700
	}
	if err := os.Mkdir(d.path, mode); err != nil {
		return 0, err
	}
	d.syncing, ctx = errgroup.WithContext(ctx)
	d.syncing.SetLimit(maxSyncing)
	copied, err = copyFiles(ctx, from, d.link(from.Files()), d.store, o)
	if err := cmp.Or(d.syncing.Wait(), err); err != nil { // a failed sync ends the copying
		return 0, err
	}
	if err := (vfs.OS{}).SyncDir(d.path); err != nil {
		return 0, err
	}
	// Open checks that the segments follow each other, also the linked ones.
	l, err := storage.Open(d.path, storage.Options{ReadOnly: true, ManualCommit: true})
	if err != nil {
		return 0, err
	}
	end := l.LastPlace().Offset
	if err = l.Close(); err == nil && end != from.EndOffset() {
		err = fmt.Errorf("the backup ends at offset %d instead of %d", end, from.EndOffset())
	}
	return copied, err
}

// link links the files that an earlier backup has, and returns the positions of the others. It never links the last
// segment, which a restored log may write to.
func (d *directory) link(files []storage.SnapshotFile) (missing []int) {
	last := -1
	for i := range files {
		if isSegment(files[i].Name) {
			last = i
		}
	}
	linkedTo := "" // the directory that has the last segment
	for i := range files {
		f := &files[i]
		if isSegment(f.Name) {
			if linkedTo = ""; i != last {
				linkedTo = d.find(f)
			}
		}
		if f.ID == 0 || linkedTo == "" || !hasSize(filepath.Join(linkedTo, f.Name), f.Size) ||
			os.Link(filepath.Join(linkedTo, f.Name), filepath.Join(d.path, f.Name)) != nil {
			missing = append(missing, i) // some file systems have no links, or limit their number
		}
	}
	return missing
}

// find returns the directory that has segment f already, or "".
func (d *directory) find(f *storage.SnapshotFile) string {
	for _, dir := range slices.Backward(d.earlier) {
		path := filepath.Join(dir, f.Name)
		if !hasSize(path, f.Size) {
			continue
		}
		file, err := os.Open(path)
		if err != nil {
			continue // it will be copied
		}
		id, err := storage.SegmentID(file, f.Size)
		_ = file.Close() // only read
		if err == nil && id == f.ID {
			return dir
		}
	}
	return ""
}

func hasSize(path string, size int64) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular() && info.Size() == size
}

// store is a sink. It gives the file its name when it is durable. So a file with its own name in a partial backup is complete.
func (d *directory) store(file storage.SnapshotFile, fill func(io.Writer) error) error {
	path := filepath.Join(d.path, file.Name)
	f, err := os.OpenFile(path+unsynced, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	if err := fill(f); err != nil {
		_ = f.Close() // it is incomplete
		return err
	}
	d.syncing.Go(func() error {
		if err := cmp.Or(f.Sync(), f.Close()); err != nil {
			return err
		}
		return os.Rename(f.Name(), path)
	})
	return nil
}
