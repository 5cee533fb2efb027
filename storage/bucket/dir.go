package bucket

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/zue-log/zue/storage/vfs"
)

// Unfinished marks the temporary files of [Dir.Put], which are named <key>.unfinished-<random text>. If a crash leaves
// such a file behind, it is listed like an object.
const Unfinished = ".unfinished-"

// Dir is a [Bucket] in a directory, with a file for each object. While the directory's volume is not mounted, all
// requests fail: see [vfs.CheckMounted].
type Dir struct {
	// Path is the directory. Put creates it if necessary.
	Path string
	// Private makes new files readable only by their owner.
	Private bool
}

// String implements [Bucket].
func (d Dir) String() string { return d.Path }

func (d Dir) file(key string) string { return filepath.Join(d.Path, filepath.FromSlash(key)) }

// check returns the reason why a request must not begin, if there is one.
func (d Dir) check(ctx context.Context) error { return cmp.Or(ctx.Err(), vfs.CheckMounted(d.Path)) }

// Put implements [Bucket].
func (d Dir) Put(ctx context.Context, key string, _ int64, write func(io.Writer) error) error {
	path, mode := d.file(key), fs.FileMode(0o644)
	if d.Private {
		mode = 0o600
	}
	if err := d.check(ctx); err != nil {
		return err
	}
	if err := (vfs.OS{}).MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	f, err := os.OpenFile(path+Unfinished+rand.Text(), os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	err = write(fileWriter{ctx, f})
	if err == nil {
		err = f.Sync()
	}
	if err = cmp.Or(err, f.Close()); err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name()) // the first error counts
		return err
	}
	return vfs.OS{}.SyncDir(filepath.Dir(path))
}

// fileWriter writes to a file until ctx ends.
type fileWriter struct {
	ctx  context.Context
	file *os.File
}

// Write implements io.Writer.
func (w fileWriter) Write(data []byte) (int, error) {
	n, err := w.file.Write(data)
	return n, cmp.Or(err, w.ctx.Err())
}

// Get implements [Bucket].
func (d Dir) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if err := d.check(ctx); err != nil {
		return nil, err
	}
	f, err := os.Open(d.file(key))
	if err != nil {
		return nil, err
	}
	if length < 0 {
		length = math.MaxInt64
	}
	return struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(f, offset, length), f}, nil
}

// List implements [Bucket].
func (d Dir) List(ctx context.Context, dir, after string) (objects []Object, err error) {
	if err := d.check(ctx); err != nil {
		return nil, err
	}
	err = fs.WalkDir(os.DirFS(d.Path), dir, func(key string, e fs.DirEntry, err error) error {
		var info fs.FileInfo
		if err == nil && !e.IsDir() && key > after && key != dir {
			info, err = e.Info()
		}
		if info != nil {
			objects = append(objects, Object{key, info.Size(), info.ModTime()})
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return cmp.Or(err, ctx.Err())
	})
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", d.Path, err)
	}
	slices.SortFunc(objects, func(a, b Object) int { return cmp.Compare(a.Key, b.Key) })
	return objects, nil
}

// ListFolders implements [FolderLister].
func (d Dir) ListFolders(ctx context.Context, dir string) (names []string, err error) {
	if err := d.check(ctx); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(d.file(dir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, e := range entries {
		if e.IsDir() {
			names = append(names, e.Name())
		}
	}
	return names, ctx.Err()
}

// Delete implements [Bucket]. It also removes directories that become empty, except those right below Path.
func (d Dir) Delete(ctx context.Context, keys []string) error {
	if err := d.check(ctx); err != nil {
		return err
	}
	dirs := map[string]bool{} // true if it is not right below Path
	for _, key := range keys {
		err := os.Remove(d.file(key))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return err
		}
		dirs[filepath.Dir(d.file(key))] = strings.Count(key, "/") > 1
	}
	for dir, nested := range dirs {
		if err := (vfs.OS{}).SyncDir(dir); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		if nested {
			_ = os.Remove(dir) // it fails unless the directory is empty
		}
	}
	return nil
}
