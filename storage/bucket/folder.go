package bucket

import (
	"context"
	"io"
	"strings"
)

// Folder returns the part of b whose keys begin with name and a slash, as a bucket of its own.
func Folder(b Bucket, name string) Bucket { return folder{b, name + "/"} }

type folder struct {
	parent Bucket
	prefix string
}

// Put implements [Bucket].
func (f folder) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	return f.parent.Put(ctx, f.prefix+key, size, write)
}

// Get implements [Bucket].
func (f folder) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	return f.parent.Get(ctx, f.prefix+key, offset, length)
}

// List implements [Bucket].
func (f folder) List(ctx context.Context, dir, after string) ([]Object, error) {
	if after != "" {
		after = f.prefix + after
	}
	objects, err := f.parent.List(ctx, f.prefix+dir, after)
	for i := range objects {
		objects[i].Key = strings.TrimPrefix(objects[i].Key, f.prefix)
	}
	return objects, err
}

// ListFolders implements [FolderLister].
func (f folder) ListFolders(ctx context.Context, dir string) ([]string, error) {
	return ListFolders(ctx, f.parent, f.prefix+dir)
}

// Delete implements [Bucket].
func (f folder) Delete(ctx context.Context, keys []string) error {
	full := make([]string, len(keys))
	for i, key := range keys {
		full[i] = f.prefix + key
	}
	return f.parent.Delete(ctx, full)
}

// String implements [Bucket].
func (f folder) String() string { return Join(f.parent, strings.TrimSuffix(f.prefix, "/")) }
