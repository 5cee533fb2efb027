package repository

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// View is a read-only file system that presents a backup as a data directory, downloading files on demand instead of
// copying them to disk. It ignores the directory part of paths, supports only List, Lock and Open, and must not be used
// concurrently. An open file is held in memory.
type View struct {
	vfs.FS // always nil; embedded only to satisfy the interface

	ctx   context.Context
	plan  *Plan
	files map[string]*planFile
	err   error
}

// View returns a file system that reads the plan's files directly from the bucket. ctx applies to all its reads.
func (p *Plan) View(ctx context.Context) *View {
	v := &View{ctx: ctx, plan: p, files: map[string]*planFile{}}
	for _, f := range p.files() {
		v.files[f.name] = &f
	}
	return v
}

// Err returns the first download error. Callers should check it, because code that reads the log may have mistaken a
// failed download for damage.
func (v *View) Err() error { return v.err }

// List implements [vfs.FS].
func (v *View) List(string) ([]string, error) {
	return append(slices.Sorted(maps.Keys(v.files)), layout.StateName), nil
}

// Lock implements [vfs.FS]. It always returns fs.ErrNotExist, because a backup has no lock file.
func (v *View) Lock(name string, _ bool) (io.Closer, error) {
	return nil, &fs.PathError{Op: "lock", Path: name, Err: fs.ErrNotExist}
}

// Open implements [vfs.FS]. It opens a file of the backup as if the backup were a data directory. The state file comes
// from the backup's manifest, and each other file from an object in the bucket.
func (v *View) Open(name string, _ bool) (vfs.File, error) {
	if filepath.Base(name) == layout.StateName {
		return &viewFile{view: v, data: bytes.NewReader(v.plan.BaseBackup.manifest.State)}, nil
	}
	source := v.files[filepath.Base(name)]
	if source == nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrNotExist}
	}
	f := &viewFile{view: v, source: source}
	// Download a small file at once. Do the same if its first entries repeat the end of the previous file: they must be
	// cut off, and only then is the file's size known.
	if source.overlap != nil || source.Size <= copyBytes {
		return f, f.load()
	}
	return f, nil
}

// viewFile is an open, read-only file of a backup, which is downloaded from the bucket on demand.
type viewFile struct {
	vfs.File // always nil; embedded only to satisfy the interface

	view   *View
	source *planFile
	data   *bytes.Reader // nil until it is loaded
}

// load downloads the whole file into memory. The view keeps the first error, so that all later reads fail too.
func (f *viewFile) load() error {
	data := bytes.NewBuffer(make([]byte, 0, f.source.Size))
	f.view.err = cmp.Or(f.view.err, f.view.plan.copy(f.view.ctx, data, f.source, Transfer{}))
	f.data = bytes.NewReader(data.Bytes())
	return f.view.err
}

// ReadAt implements io.ReaderAt. The first large read downloads the whole file. Until then, a small read, such as of a
// segment's header or footer, downloads only its own bytes.
func (f *viewFile) ReadAt(p []byte, offset int64) (int, error) {
	if f.view.err != nil {
		return 0, f.view.err
	}
	if f.data == nil {
		if len(p) <= layout.FooterSize {
			return f.peek(p, offset)
		}
		if err := f.load(); err != nil {
			return 0, err
		}
	}
	return f.data.ReadAt(p, offset)
}

// peek downloads a small range of the file, without verifying the object's checksum.
func (f *viewFile) peek(p []byte, offset int64) (n int, err error) {
	body, err := f.view.plan.bucket.Get(f.view.ctx, f.source.Key, offset, int64(len(p)))
	if err == nil {
		n, err = io.ReadFull(body, p)
		_ = body.Close() // only read
	}
	if errors.Is(err, fs.ErrNotExist) {
		err = missingError(f.source.Key)
	}
	f.view.err = err
	return n, err
}

// Size implements [vfs.File].
func (f *viewFile) Size() (int64, error) {
	if f.data != nil {
		return f.data.Size(), nil
	}
	return f.source.Size, nil
}

// Close implements [vfs.File].
func (f *viewFile) Close() error { return nil }
