package bucket

import (
	"context"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func put(ctx context.Context, d Dir, key, text string) error {
	return d.Put(ctx, key, int64(len(text)), func(w io.Writer) error {
		_, err := io.WriteString(w, text)
		return err
	})
}

func get(t *testing.T, d Dir, key string, offset, length int64) string {
	body, err := d.Get(t.Context(), key, offset, length)
	require.NoError(t, err)
	defer body.Close()
	data, err := io.ReadAll(body)
	require.NoError(t, err)
	return string(data)
}

func list(t *testing.T, d Dir, dir, after string) (keys []string) {
	objects, err := d.List(t.Context(), dir, after)
	require.NoError(t, err)
	for _, o := range objects {
		require.Len(t, get(t, d, o.Key, 0, -1), int(o.Size))
		require.NotZero(t, o.Modified)
		keys = append(keys, o.Key)
	}
	return keys
}

func TestPutAndGet(t *testing.T) {
	d := Dir{Path: filepath.Join(t.TempDir(), "new", "dir"), Private: true}
	_, err := d.Get(t.Context(), "a/b", 0, -1)
	require.ErrorIs(t, err, fs.ErrNotExist)
	require.NoError(t, put(t.Context(), d, "a/b", "an older and longer text"))
	require.NoError(t, put(t.Context(), d, "a/b", "012345"))
	for r, want := range map[[2]int64]string{
		{0, -1}: "012345", {2, -1}: "2345", {2, 2}: "23", {4, 9}: "45", {9, 1}: "", {1, 0}: "",
	} {
		require.Equal(t, want, get(t, d, "a/b", r[0], r[1]), r)
	}
	info, err := os.Stat(d.file("a/b"))
	require.NoError(t, err)
	require.Zero(t, info.Mode()&0o077)
}

func TestFailedPutChangesNothing(t *testing.T) {
	d := Dir{Path: t.TempDir()}
	require.NoError(t, put(t.Context(), d, "a/b", "old"))
	ctx, cancel := context.WithCancel(t.Context())
	err := d.Put(ctx, "a/b", 3, func(w io.Writer) error {
		require.Contains(t, list(t, d, "a", "a/b")[0], "a/b"+Unfinished)
		cancel()
		_, err := io.WriteString(w, "new")
		require.Equal(t, "old", get(t, d, "a/b", 0, -1))
		return err
	})
	require.ErrorIs(t, err, context.Canceled)
	require.Equal(t, []string{"a/b"}, list(t, d, "a", ""))
	require.Equal(t, "old", get(t, d, "a/b", 0, -1))

	require.ErrorIs(t, put(ctx, d, "a/c", ""), context.Canceled)
	_, err = d.Get(ctx, "a/b", 0, -1)
	require.ErrorIs(t, err, context.Canceled)
	_, err = d.List(ctx, "a", "")
	require.ErrorIs(t, err, context.Canceled)
}

func TestList(t *testing.T) {
	d := Dir{Path: filepath.Join(t.TempDir(), "new")}
	require.Empty(t, list(t, d, "a", ""))
	for _, key := range []string{"a/b/c", "a/b-c", "a/c", "ab/c", "file"} {
		require.NoError(t, put(t.Context(), d, key, key))
	}
	require.Equal(t, []string{"a/b-c", "a/b/c", "a/c"}, list(t, d, "a", ""), "the order of S3, and not that of a walk")
	require.Equal(t, []string{"a/b/c", "a/c"}, list(t, d, "a", "a/b-c"))
	require.Equal(t, []string{"a/b/c"}, list(t, d, "a/b", ""))
	require.Empty(t, list(t, d, "file", ""))
}

func TestDelete(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, d := range []Dir{{Path: t.TempDir() + "/"}, {Path: "."}} {
		for _, key := range []string{"a/b/c", "a/d/e", "a/d/f", "g/h"} {
			require.NoError(t, put(t.Context(), d, key, key))
		}
		require.NoError(t, d.Delete(t.Context(), []string{"a/b/c", "missing/x", "a/d/e", "g/h", "g/h"}))
		require.Equal(t, []string{"a/d/f"}, list(t, d, "a", ""))
		require.NoDirExists(t, d.file("a/b"))
		require.DirExists(t, d.file("g"), "another process may be about to write there")
	}
}

func TestFileInsteadOfDirectoryIsDenied(t *testing.T) {
	d := Dir{Path: filepath.Join(t.TempDir(), "file")}
	require.NoError(t, os.WriteFile(d.Path, nil, 0o600))
	require.ErrorIs(t, put(t.Context(), d, "a/b", ""), syscall.ENOTDIR)
	_, err := d.Get(t.Context(), "a/b", 0, -1)
	require.ErrorIs(t, err, syscall.ENOTDIR)
	_, err = d.List(t.Context(), "a", "")
	require.ErrorIs(t, err, syscall.ENOTDIR)
	require.ErrorIs(t, d.Delete(t.Context(), []string{"a/b"}), syscall.ENOTDIR)
}
