// Package backup writes backups of a server's log to a directory, a bucket or a tar archive:
//
//	from, err := c.Backup(ctx) // c is a *client.Client
//	defer from.Close()
//	result, err := backup.ToBucket(ctx, from, bucket.Dir{Path: "/backups"}, backup.Options{Keep: 7})
//
// A directory or a bucket has the format of a continuous backup: see package storage/repository. All records are
// verified while they are written.
package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// lockName is the file that a backup to a directory locks.
	lockName = ".lock"
	// parallel is the number of segments that are written at a time.
	parallel = 4
	// defaultKeepAlive is the default of Options.KeepAlive.
	defaultKeepAlive = 15 * time.Second
)

// ErrBehind says that a server does not have all records of an earlier backup.
var ErrBehind = errors.New("the server's log ends before that of an earlier backup")

var errInUse = errors.New("another backup to this directory is running")

// Options configure a backup.
type Options struct {
	// Keep is the number of backups to keep in the bucket, with the new one. Older ones are removed after it is
	// complete. 0 keeps all.
	Keep int
	// Progress, if it is not nil, is called before the first byte and after each part. done and total are bytes that
	// the server sends. The first call returns before all others; these may be concurrent.
	Progress func(done, total int64)
	// KeepAlive is how often a backup to object storage shows the server that it is still running. 0 means 15 seconds.
	KeepAlive time.Duration
}

// Result describes a backup.
type Result struct {
	// Path is the location of the backup's manifest, which "zue-server restore" accepts, or "" for an archive.
	Path string
	// EndOffset is the global offset after its last record.
	EndOffset uint64
	// Bytes is the size of its files. Copied is how much of it the server has sent; earlier backups have the rest.
	Bytes, Copied int64
	// Removed are the locations of the older backups that were removed.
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

// wrapDamage turns an error about corrupt log files into a *DamageError that names the server. It returns other errors
// unchanged.
func wrapDamage(from *client.Backup, err error) error {
	if damage := storage.DamageIn(err); damage != nil {
		return &DamageError{from.Address(), damage}
	}
	return err
}

// sourceOf returns the files of a backup. It checks their names, which come from the server.
func sourceOf(ctx context.Context, from *client.Backup) (repository.Source, error) {
	source := repository.Source{
		Files:  from.Files(),
		ReadAt: func(file int, p []byte, offset int64) error { return from.ReadAt(ctx, file, p, offset) },
	}
	if err := source.Check(); err != nil {
		return source, fmt.Errorf("%w: %w", client.ErrProtocol, err)
	}
	return source, nil
}

// counter counts the copied bytes, and reports them to Options.Progress.
type counter struct {
	report func(done, total int64) // may be nil
	done   atomic.Int64
	total  int64
}

func (c *counter) begin(total int64) {
	c.total = total
	c.add(0)
}

func (c *counter) add(bytes int) {
	done := c.done.Add(int64(bytes))
	if c.report != nil {
		c.report(done, c.total)
	}
}

// Write implements io.Writer.
func (c *counter) Write(p []byte) (int, error) {
	c.add(len(p))
	return len(p), nil
}

// ToBucket adds a backup to a bucket or a directory. It copies only what the newest backup there does not have. The
// backup becomes visible once it is complete and durable. If ToBucket fails, or the process is killed, the next call
// reuses the segments that are complete.
//
// A directory is locked during the call. For other buckets, calls must not overlap: one of them could fail, or leave a
// backup with missing objects.
//
// Errors: *DamageError, [ErrBehind], [repository.ErrForeign] if a server uploads to the bucket or it has backups of
// another cluster, and errors of the bucket and of [client.Backup.ReadAt].
func ToBucket(ctx context.Context, from *client.Backup, to bucket.Bucket, o Options) (Result, error) {
	began := time.Now()
	source, err := sourceOf(ctx, from)
	if err != nil {
		return Result{}, err
	}
	origin, err := clusterOf(ctx, from)
	if err != nil {
		return Result{}, err
	}
	if dir, isDir := to.(bucket.Dir); isDir {
		unlock, err := lock(dir.Path)
		if err != nil {
			return Result{}, err
		}
		defer unlock()
	} else {
		stop := keepAlive(ctx, from, cmp.Or(o.KeepAlive, defaultKeepAlive))
		defer stop()
	}
	contents, err := repository.List(ctx, to, repository.Transfer{Parallel: parallel})
	if err != nil {
		return Result{}, err
	}
	if err := checkAhead(contents, from, origin); err != nil {
		return Result{}, fmt.Errorf("write to %s: %w", to, err)
	}
	count := &counter{report: o.Progress}
	base, sent, err := contents.WriteBaseBackup(ctx, source, repository.BaseBackupOptions{
		Transfer:      repository.Transfer{Parallel: parallel, Progress: count.add},
		Time:          began,
		SourceCluster: origin,
		Sending:       count.begin,
	})
	if err != nil {
		return Result{}, wrapDamage(from, fmt.Errorf("write to %s: %w", to, err))
	}
	r := Result{Path: bucket.Join(to, base.Key()), EndOffset: from.EndOffset(), Bytes: base.Size(), Copied: sent}
	first := firstKept(contents.BaseBackups, o.Keep)
	for _, old := range contents.BaseBackups[:first] {
		r.Removed = append(r.Removed, bucket.Join(to, old.Key()))
	}
	now := time.Now()
	// Prune deletes unfinished files only when they are StrayAge old. In a locked directory, they all come from
	// interrupted backups, so pretend that this time has passed.
	if _, isDir := to.(bucket.Dir); isDir {
		now = now.Add(repository.StrayAge)
	}
	if err := contents.Prune(ctx, first, now); err != nil {
		return r, fmt.Errorf("remove old backups: %w", err)
	}
	return r, nil
}

// keepAlive reads a byte of the backup at each interval, until stop is called. The server ends a backup that is idle
// for a minute, but a request to object storage may wait longer for the end of an outage.
func keepAlive(ctx context.Context, from *client.Backup, interval time.Duration) (stop func()) {
	file := slices.IndexFunc(from.Files(), func(f storage.SnapshotFile) bool { return f.Size > 0 })
	stopped := make(chan struct{})
	var reader sync.WaitGroup
	reader.Go(func() {
		for {
			select {
			case <-stopped:
				return
			case <-time.After(interval):
				_ = from.ReadAt(ctx, file, make([]byte, 1), 0) // the next read of the copy returns the same error
			}
		}
	})
	return func() {
		close(stopped)
		reader.Wait()
	}
}

func clusterOf(ctx context.Context, from *client.Backup) (cluster repository.Cluster, err error) {
	id, err := from.ClusterID(ctx)
	if err != nil {
		return 0, err
	}
	err = cluster.UnmarshalText([]byte(id))
	return cluster, err
}

// checkAhead refuses a backup that has fewer records than an earlier one of its cluster. A restore would prefer the new
// backup, and Options.Keep would remove the only copy of the later records.
func checkAhead(contents *repository.Contents, from *client.Backup, origin repository.Cluster) error {
	for _, base := range contents.BaseBackups {
		if base.SourceCluster() == origin && base.End.Offset > from.EndOffset() {
			return fmt.Errorf("%w, at global offset %d instead of %d: if the node lags, try again later; "+
				"if its disk was rolled back, restore backup %s, or choose another directory", ErrBehind, from.EndOffset(), base.End.Offset, base.Name)
		}
	}
	return nil
}

// firstKept returns the index of the oldest base backup to retain so that keep undamaged ones remain. If keep is 0, all
// are retained.
func firstKept(baseBackups []*repository.BaseBackup, keep int) int {
	for i := len(baseBackups) - 1; i > 0; i-- {
		if baseBackups[i].Err == nil {
			keep--
			if keep == 0 {
				return i
			}
		}
	}
	return 0
}

// lock creates a directory if necessary, and locks it.
func lock(dir string) (unlock func(), err error) {
	// A file named "state" marks a server's data directory. If that also held backups, "zue-server restore" would
	// restore those, and ignore the newer log next to them.
	if info, err := os.Stat(filepath.Join(dir, "state")); err == nil && !info.IsDir() {
		return nil, fmt.Errorf("%s is a data directory: choose another directory, preferably on another disk", dir)
	}
	if err := vfs.CheckMounted(dir); err != nil {
		return nil, err
	}
	if err := (vfs.OS{}).MkdirAll(dir); err != nil {
		return nil, err
	}
	fileLock, err := vfs.OS{}.Lock(filepath.Join(dir, lockName), false) // false: exclusive
	if errors.Is(err, vfs.ErrLocked) {
		return nil, fmt.Errorf("%s: %w", dir, errInUse)
	}
	return func() { _ = fileLock.Close() }, err // the file has no data
}
