package rebuild

import (
	"archive/tar"
	"bytes"
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/vfs"
)

// pack writes the files of a directory to an archive.
func pack(t *testing.T, dir string) []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	require.NoError(t, w.AddFS(os.DirFS(dir)))
	require.NoError(t, w.Close())
	return b.Bytes()
}

func TestArchive(t *testing.T) {
	tmp := t.TempDir()
	dir := filepath.Join(tmp, "all", "data")
	s := start(t, vfs.OS{}, dir)
	s.write(10, 0)
	s.create("orders", 2)
	s.write(20, 0, 1, 2)
	want := s.records()
	s.stop()
	b := pack(t, filepath.Join(tmp, "all"))
	path := filepath.Join(tmp, "backup.tar")
	require.NoError(t, os.WriteFile(path, b, 0o600))

	src, err := Open(context.Background(), path, Options{})
	require.NoError(t, err)
	topics, err := src.Topics()
	require.NoError(t, err)
	require.Equal(t, []Topic{{"default", 1, 30}, {"orders", 2, 40}}, topics)
	_, err = src.Install(context.Background(), filepath.Join(tmp, "restored"))
	require.NoError(t, err)
	s = start(t, vfs.OS{}, filepath.Join(tmp, "restored"))
	require.Equal(t, want, s.records())
	s.stop()
	after, err := os.ReadFile(path)
	require.NoError(t, err)
	require.True(t, bytes.Equal(b, after), "the archive has not changed")

	// No part of an archive passes for all of it.
	for _, size := range []int{0, 1, 511, 512, 5000, len(b) / 2, len(b) - 3000} {
		require.NoError(t, os.WriteFile(path, b[:size], 0o600))
		_, err := Open(context.Background(), path, Options{})
		require.Error(t, err, size)
	}
	require.NoError(t, os.WriteFile(path, append([]byte("\x1f\x8b"), b...), 0o600))
	_, err = Open(context.Background(), path, Options{})
	require.ErrorContains(t, err, "decompress it first")
	require.NoError(t, os.CopyFS(filepath.Join(tmp, "all", "more"), os.DirFS(dir)))
	require.NoError(t, os.WriteFile(path, pack(t, filepath.Join(tmp, "all")), 0o600))
	_, err = Open(context.Background(), path, Options{})
	require.ErrorContains(t, err, "several directories")
	_, err = Open(context.Background(), filepath.Join(tmp, "missing"), Options{})
	require.ErrorIs(t, err, fs.ErrNotExist)
}
