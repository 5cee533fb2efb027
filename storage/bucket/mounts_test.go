package bucket

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/vfs"
)

// A directory on a missing volume is down, and not empty.
func TestDirIsNotMounted(t *testing.T) {
	volume, fstab := t.TempDir(), filepath.Join(t.TempDir(), "fstab")
	require.NoError(t, os.WriteFile(fstab, []byte("host:/export "+volume+" nfs nofail\n"), 0o600))
	t.Setenv("LIBMOUNT_FSTAB", fstab)
	d, ctx := Dir{Path: filepath.Join(volume, "zue")}, t.Context()
	require.ErrorIs(t, d.Put(ctx, "a/b", 0, func(io.Writer) error { return nil }), vfs.ErrNotMounted)
	require.NoDirExists(t, d.Path)
	_, err := d.Get(ctx, "a/b", 0, -1)
	require.ErrorIs(t, err, vfs.ErrNotMounted)
	_, err = d.List(ctx, "a", "")
	require.ErrorIs(t, err, vfs.ErrNotMounted)
	_, err = d.ListFolders(ctx, "a")
	require.ErrorIs(t, err, vfs.ErrNotMounted)
	require.ErrorIs(t, d.Delete(ctx, []string{"a/b"}), vfs.ErrNotMounted)
}
