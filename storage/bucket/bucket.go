// Package bucket defines the object store in which Zue keeps backups, and implements it with a directory.
package bucket

import (
	"context"
	"io"
	"slices"
	"strings"
	"time"
)

// Bucket is an object store, such as a prefix in a bucket of S3. Keys are paths with slashes. A request that has failed
// may still take effect, also later. A request that has succeeded is visible to all later ones. The methods may be
// called concurrently. Their errors contain no credentials.
type Bucket interface {
	// Put stores an object of size bytes atomically and durably, and replaces an object with the same key. write must
	// write the contents. Put may call it again to retry, and returns its error.
	Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error
	// Get returns length bytes of an object from offset on, or fewer if the object ends. A negative length means all.
	// The caller must close the result. The error wraps [io/fs.ErrNotExist] if there is no such object.
	Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error)
	// List returns the objects whose keys begin with dir and a slash, and are greater than after. They are sorted by
	// key.
	List(ctx context.Context, dir, after string) ([]Object, error)
	// Delete deletes objects, in any order. They need not exist, and keys may be empty.
	Delete(ctx context.Context, keys []string) error
	// String returns the location for messages, such as s3://name/prefix. A URL may end with options, so use [Join] to
	// append a key.
	String() string
}

// CutOptions splits a location such as s3://name/prefix?region=auto before its question mark. options is empty if the
// location has none, or if it is the path of a directory.
func CutOptions(location string) (path, options string) {
	if i := strings.Index(location, "?"); i >= 0 && strings.Contains(location[:i], "://") {
		return location[:i], location[i:]
	}
	return location, ""
}

// Join returns the location of an object or a folder in b.
func Join(b Bucket, key string) string {
	path, options := CutOptions(b.String())
	return strings.TrimSuffix(path, "/") + "/" + key + options
}

// Object describes an object in the result of [Bucket.List].
type Object struct {
	Key      string
	Size     int64     // in bytes
	Modified time.Time // by the bucket's clock
}

// FolderLister is a [Bucket] that can list folders without listing the objects in them.
type FolderLister interface {
	// ListFolders implements the function [ListFolders].
	ListFolders(ctx context.Context, dir string) ([]string, error)
}

// ListFolders returns the names of the folders right below dir, in any order. For the key "a/b/c/d" and the dir "a",
// that is "b". A folder may be listed although it has become empty.
func ListFolders(ctx context.Context, b Bucket, dir string) (names []string, err error) {
	if lister, ok := b.(FolderLister); ok {
		return lister.ListFolders(ctx, dir)
	}
	objects, err := b.List(ctx, dir, "")
	for _, o := range objects {
		if name, _, nested := strings.Cut(strings.TrimPrefix(o.Key, dir+"/"), "/"); nested {
			names = append(names, name)
		}
	}
	return slices.Compact(names), err
}
