package backup

import (
	"archive/tar"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/zue-log/zue/client"
)

// nameFormat is the name of the directory in an archive, which is the time in UTC at which the backup began.
const nameFormat = "20060102T150405Z"

// ToArchive writes a backup to w, as a tar archive with the files of a log: see storage/FORMAT.md. The caller makes it
// durable. Options.Keep has no effect.
//
// Errors: *DamageError, errors of w, and errors of [client.Backup.ReadAt]. Without the end of the archive, the backup
// is incomplete.
func ToArchive(ctx context.Context, from *client.Backup, w io.Writer, o Options) (Result, error) {
	source, err := sourceOf(ctx, from)
	if err != nil {
		return Result{}, err
	}
	r := Result{EndOffset: from.EndOffset()}
	for _, f := range source.Files {
		r.Bytes += f.Size
	}
	count := &counter{report: o.Progress}
	count.begin(r.Bytes)
	now := time.Now().UTC().Truncate(time.Second)
	archive := tar.NewWriter(w)
	for i, f := range source.Files {
		err = archive.WriteHeader(&tar.Header{
			Typeflag: tar.TypeReg,
			Name:     now.Format(nameFormat) + "/" + f.Name,
			Size:     f.Size,
			Mode:     0o600,
			ModTime:  now,
		})
		if err == nil {
			err = source.Copy(io.MultiWriter(archive, count), i)
		}
		if err != nil {
			break
		}
	}
	if err == nil {
		err = archive.Close()
	}
	if err != nil {
		return Result{}, wrapDamage(from, fmt.Errorf("write the archive: %w", err))
	}
	r.Copied = r.Bytes
	return r, nil
}
