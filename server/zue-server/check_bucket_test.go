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
