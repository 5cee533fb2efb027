package main

import (
	"io"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

func TestCheckBucketCommand(t *testing.T) {
	var out strings.Builder
	require.NoError(t, printBucketCheck(t.Context(), &out, bucket.Dir{Path: t.TempDir()}, location.CheckOptions{LargeBytes: 100, ListedObjects: 3}))
	require.Contains(t, out.String(), "passed all 12 checks")

	require.Equal(t, 1, run(t.Context(), []string{"check-bucket", "file://" + os.DevNull}, &out, io.Discard))
	require.Contains(t, out.String(), "FAILED  write an object: ")
	for _, mistyped := range []string{"backups", "azblob:/backups", "gs://backups"} {
		require.Equal(t, program.ExitUsage,
			run(t.Context(), []string{"check-bucket", mistyped}, io.Discard, io.Discard))
	}
}

func TestCheckBucketNamesThePromotedCluster(t *testing.T) {
	const replaced, promoted = 1, 2
	top := bucket.Dir{Path: t.TempDir()}
	folder := repository.PromotedFolder(top, promoted)
	require.NoError(t, repository.Acquire(t.Context(), top, replaced))
	require.NoError(t, repository.WriteMark(t.Context(), top, replaced, []byte(`{"cluster":"2"}`)))
	require.NoError(t, repository.Acquire(t.Context(), folder, promoted))

	var out strings.Builder
	small := location.CheckOptions{LargeBytes: 100, ListedObjects: 3}
	require.NoError(t, printBucketCheck(t.Context(), &out, top, small))
	require.Contains(t, out.String(), " is in "+folder.String()+".")
}
