package rebuild

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/zue-log/zue/storage/vfs"
)

// archive is a file system that presents a tar archive as a read-only directory, without extracting it. Other paths go
// to the underlying FS.
type archive struct {
	vfs.FS
	path  string
	files map[string]span
}

// span is the byte range of a file's contents within a tar archive.
type span struct{ at, size int64 }

// openArchive returns a file system in which the tar archive at this path is a directory. The archive must have the
// files of one directory.
func openArchive(fsys vfs.FS, path string) (*archive, error) {
	f, err := fsys.Open(path, false)
	if err != nil {
		return nil, err
	}
	defer f.Close() // only read, so the error does not matter
	size, err := f.Size()
	if err != nil {
		return nil, err
	}
	a := &archive{fsys, path, map[string]span{}}
	if err := a.list(io.NewSectionReader(f, 0, size)); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if _, ok := a.files["state"]; !ok { // the last file of a complete backup
		return nil, fmt.Errorf("%s: %w: the archive has no file \"state\": it is truncated, or not a backup",
			path, ErrIncomplete)
	}
	return a, nil
}

// list reads the tar headers, and records the byte range of each regular file in a.files.
func (a *archive) list(f *io.SectionReader) error {
	r := tar.NewReader(f)
	var dir string // of the files so far
	for {
		h, err := r.Next()
		if err == io.EOF {
			return nil
		}
		if errors.Is(err, tar.ErrHeader) {
			return fmt.Errorf("%w: if the archive is compressed, decompress it first", err)
		}
		if err != nil {
			return err
		}
		if h.Typeflag != tar.TypeReg {
			continue
		}
		in, name := path.Split(path.Clean(h.Name))
		if len(a.files) > 0 && in != dir {
			return fmt.Errorf("the archive has several directories, %q and %q: extract it, and choose one of them",
				dir, in)
		}
		at, err := f.Seek(0, io.SeekCurrent) // tar.Reader reads no further than the header
		if err != nil {
			return err
		}
		dir = in
		a.files[name] = span{at, h.Size}
	}
}

// relativeName returns a path relative to the archive, or false if the path is outside the archive.
func (a *archive) relativeName(name string) (string, bool) {
	return strings.CutPrefix(name, a.path+string(filepath.Separator))
}

// List implements [vfs.FS].
func (a *archive) List(dir string) ([]string, error) {
	if dir != a.path {
		return a.FS.List(dir)
	}
	return slices.Sorted(maps.Keys(a.files)), nil
}

// Open implements [vfs.FS].
func (a *archive) Open(name string, writable bool) (vfs.File, error) {
	file, ok := a.relativeName(name)
	if !ok {
		return a.FS.Open(name, writable)
	}
	s, ok := a.files[file]
	if !ok {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrNotExist}
	}
	if writable {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrPermission}
	}
	f, err := a.FS.Open(a.path, false)
	if err != nil {
		return nil, err
	}
	return archived{f, io.NewSectionReader(f, s.at, s.size)}, nil
}

// Lock implements [vfs.FS]. Inside the archive, it reports that the lock file does not exist. No server runs on an
// archive, so there is nothing to lock.
func (a *archive) Lock(name string, shared bool) (io.Closer, error) {
	if _, ok := a.relativeName(name); ok {
		return nil, &fs.PathError{Op: "lock", Path: name, Err: fs.ErrNotExist}
	}
	return a.FS.Lock(name, shared)
}

// Link implements [vfs.FS]. It fails for the files in the archive, which must be copied.
func (a *archive) Link(oldName, newName string) error {
	if _, ok := a.relativeName(oldName); ok {
		return &fs.PathError{Op: "link", Path: oldName, Err: errors.ErrUnsupported}
	}
	return a.FS.Link(oldName, newName)
}

// archived is a read-only file inside a tar archive.
type archived struct {
	vfs.File                   // the whole archive
	part     *io.SectionReader // this file's bytes in it
}

func (f archived) ReadAt(p []byte, off int64) (int, error) { return f.part.ReadAt(p, off) }
func (f archived) Size() (int64, error)                    { return f.part.Size(), nil }

// Map implements [vfs.File]. A file inside a tar archive cannot be memory-mapped.
func (f archived) Map(int, bool) (vfs.Mapping, error) { return nil, errors.ErrUnsupported }
