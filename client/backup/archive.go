package backup

import (
	"archive/tar"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
)

// ToArchive writes a backup to w, as a tar archive with one directory. The caller makes it durable. Options.Keep has no
// effect.
//
// Errors: *DamageError, errors of w, and errors of [client.Backup.Contents]. Without the end of the archive, the backup is
// incomplete.
func ToArchive(ctx context.Context, from *client.Backup, w io.Writer, o Options) (Result, error) {
	files := from.Files()
	if err := checkNames(files); err != nil {
		return Result{}, err
	}
	now := time.Now().UTC().Truncate(time.Second)
	archive := tar.NewWriter(w)
	store := func(f storage.SnapshotFile, fill func(io.Writer) error) error {
		h := &tar.Header{Typeflag: tar.TypeReg, Name: now.Format(nameFormat) + "/" + f.Name, Size: f.Size, Mode: 0o644, ModTime: now}
		if err := archive.WriteHeader(h); err != nil {
			return err
		}
		return fill(archive)
	}
	all := make([]int, len(files))
	for i := range all {
		all[i] = i
	}
	copied, err := copyFiles(ctx, from, all, store, o)
	if err == nil {
		err = archive.Close()
	}
	if err != nil {
		return Result{}, fmt.Errorf("write the archive: %w", err)
	}
	return Result{EndOffset: from.EndOffset(), Bytes: sizeOf(files), Copied: copied}, nil
}
