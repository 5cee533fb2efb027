package repository

import (
	"context"
	"io"
	"strings"

	"github.com/zue-log/zue/storage/bucket"
)

// A cluster that is formed by promoting a standby keeps its backup in a folder of the old cluster's bucket, and leaves
// a mark in the old cluster's repository. See docs/internals/standby.md.

// maxMarkBytes limits the size of a mark.
const maxMarkBytes = 4 << 10

// PromotedFolder returns the repository of the promoted cluster c, whose nodes are configured with the bucket b. If b
// is that repository already, it returns b.
func PromotedFolder(b bucket.Bucket, c Cluster) bucket.Bucket {
	name := folderName(c)
	path, _ := bucket.CutOptions(b.String())
	if strings.HasSuffix(strings.TrimSuffix(path, "/"), "/"+name) {
		return b
	}
	return bucket.Folder(b, name)
}

// MarkKey returns the key of the object which says that a promoted standby has replaced the cluster c.
func MarkKey(c Cluster) string { return writerDir + "/" + c.String() + "/promoted" }

// WriteMark records in the repository of the cluster c that a promoted standby has replaced it. description has at most
// 4 KiB.
func WriteMark(ctx context.Context, b bucket.Bucket, c Cluster, description []byte) error {
	return Transfer{}.put(ctx, b, MarkKey(c), int64(len(description)), func(w io.Writer) error {
		_, err := w.Write(description)
		return err
	})
}

// ReadMark returns the description that was passed to [WriteMark], or nil if the cluster c has not been replaced. The
// error wraps [ErrDamaged] if the mark is damaged.
func ReadMark(ctx context.Context, b bucket.Bucket, c Cluster) ([]byte, error) {
	// A listing, which has the size, costs ten times as much as this request.
	if found, err := Exists(ctx, b, MarkKey(c)); !found {
		return nil, err
	}
	objects, err := b.List(ctx, writerDir+"/"+c.String(), "")
	for _, o := range objects {
		if o.Key != MarkKey(c) {
			continue
		}
		if size := o.Size - trailerBytes; size > 0 && size <= maxMarkBytes {
			return Transfer{}.load(ctx, b, o.Key, size)
		}
		return nil, damagedError(o.Key, "its size is impossible")
	}
	return nil, err
}
