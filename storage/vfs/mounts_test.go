package vfs

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckMounted(t *testing.T) {
	dir := Resolve(t.TempDir())
	for _, name := range []string{"empty", "source", "unbound"} {
		require.NoError(t, os.Mkdir(filepath.Join(dir, name), 0o700))
	}
	// The links stand in for mounts, which need root.
	for link, to := range map[string]string{"link": "empty", "bound": "source", "empty/elsewhere": "/dev"} {
		require.NoError(t, os.Symlink(to, filepath.Join(dir, link)))
	}
	t.Setenv("LIBMOUNT_FSTAB", filepath.Join(dir, "fstab"))
	require.NoError(t, CheckMounted(dir), "there is no fstab")
	require.NoError(t, os.WriteFile(filepath.Join(dir, "fstab"), []byte(strings.ReplaceAll(`
UUID=1 / ext4 defaults 0 1
/swap none swap sw
udev /dev devtmpfs defaults
#/dev/a DIR/comment ext4 defaults
/dev/b	DIR/empty/	ext4	nofail
host:/export DIR/no\040such nfs
DIR/source DIR/bound none bind,nofail
DIR/source DIR/unbound none bind
DIR/empty/zue DIR/indirect none bind
incomplete DIR
`, "DIR", dir)), 0o600))
	t.Chdir(dir)
	for _, path := range []string{".", "/dev/new", "comment", "empty2", "bound/new", "empty/elsewhere/new"} {
		require.NoError(t, CheckMounted(path), path)
	}
	for _, path := range []string{"empty", dir + "/empty/a/b", "link/new", "no such/new", "unbound", "indirect"} {
		err := CheckMounted(path)
		require.ErrorIs(t, err, ErrNotMounted, path)
		require.NotErrorIs(t, err, fs.ErrNotExist, "a bucket would seem to have lost an object")
	}
}
