package repository_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

func TestMark(t *testing.T) {
	ctx, b := t.Context(), bucket.Dir{Path: t.TempDir()}
	description, err := repository.ReadMark(ctx, b, 7)
	require.NoError(t, err)
	require.Nil(t, description)

	require.NoError(t, repository.WriteMark(ctx, b, 7, []byte(`{"cluster":"8"}`)))
	description, err = repository.ReadMark(ctx, b, 7)
	require.NoError(t, err)
	require.JSONEq(t, `{"cluster":"8"}`, string(description))
	claims, err := repository.ListClaims(ctx, b, 7)
	require.NoError(t, err)
	require.Empty(t, claims, "the mark is in the same directory")

	// A damaged mark must not look like none.
	path := filepath.Join(b.Path, "writer", "0000000000000007", "promoted")
	stored, err := os.ReadFile(path)
	require.NoError(t, err)
	for _, damaged := range [][]byte{stored[:5], append([]byte("x"), stored[1:]...)} {
		require.NoError(t, os.WriteFile(path, damaged, 0o600))
		_, err = repository.ReadMark(ctx, b, 7)
		require.ErrorIs(t, err, repository.ErrDamaged)
	}
}

func TestPromotedFolderIsARepositoryOfItsOwn(t *testing.T) {
	ctx, b := t.Context(), bucket.Dir{Path: t.TempDir()}
	folder := repository.PromotedFolder(b, 8)
	require.Equal(t, b.Path+"/cluster-0000000000000008", folder.String())
	require.Equal(t, folder, repository.PromotedFolder(folder, 8))
	require.NoError(t, repository.Acquire(ctx, folder, 8))
	require.NoError(t, repository.Acquire(ctx, b, 7))
	require.ErrorIs(t, repository.Acquire(ctx, folder, 7), repository.ErrForeign)

	heads, err := folder.List(ctx, "head", "")
	require.NoError(t, err)
	require.Len(t, heads, 1)
	require.NoError(t, folder.Delete(ctx, []string{heads[0].Key, "head/0000000000000007"}))
	for cluster, where := range map[repository.Cluster]bucket.Bucket{7: b, 8: folder} {
		acquired, err := repository.IsAcquiredBy(ctx, where, cluster)
		require.NoError(t, err)
		require.Equal(t, cluster == 7, acquired)
	}
}

// namedBucket is a bucket of which only the location matters.
type namedBucket struct {
	bucket.Bucket
	location string
}

func (b namedBucket) String() string { return b.location }

func TestOptionsStayAtTheEndOfALocation(t *testing.T) {
	const options, base = "?endpoint=https://host/s3&profile=old", "000001-20260101T000000.000Z"
	top := namedBucket{location: "s3://name/prefix" + options}
	folder := repository.PromotedFolder(top, 7)
	require.Equal(t, "s3://name/prefix/cluster-0000000000000007"+options, folder.String())
	require.Equal(t, folder, repository.PromotedFolder(folder, 7))
	require.Equal(t, top.location, repository.ConfiguredLocation(folder.String(), 7))

	location, name := repository.SplitLocation("s3://name/prefix/base/" + base + options)
	require.Equal(t, []string{top.location, base}, []string{location, name})
	require.Equal(t, "/why?/a", bucket.Folder(bucket.Dir{Path: "/why?"}, "a").String())
}
