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
// Errors: *DamageError, errors of w, and errors of [client.Backup.Copy]. Without the end of the archive, the backup is
// incomplete.
func ToArchive(ctx context.Context, from *client.Backup, w io.Writer, o Options) (Result, error) {
	files := from.Files()
	if err := checkNames(files); err != nil {
		return Result{}, err
	}
	now := time.Now().UTC().Truncate(time.Second)
	to := &archive{w: tar.NewWriter(w), dir: now.Format(nameFormat), now: now}
	all := make([]int, len(files))
	for i := range all {
		all[i] = i
	}
	copied, err := copyFiles(ctx, from, all, to, o)
	if err == nil {
		err = to.w.Close()
	}
	if err != nil {
		return Result{}, fmt.Errorf("write the archive: %w", err)
	}
	return Result{EndOffset: from.EndOffset(), Bytes: sizeOf(files), Copied: copied}, nil
}

// archive is a sink.
type archive struct {
	w   *tar.Writer
	dir string
	now time.Time
}

func (a *archive) begin(f *storage.SnapshotFile) error {
	return a.w.WriteHeader(&tar.Header{Typeflag: tar.TypeReg, Name: a.dir + "/" + f.Name, Size: f.Size, Mode: 0o644, ModTime: a.now})
}

func (a *archive) write(b []byte) error {
	_, err := a.w.Write(b)
	return err
}

func (a *archive) end() error { return nil }
