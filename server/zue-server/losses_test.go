package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// The copy has a segment from before the cleaner rewrote it, and the state file from afterwards.
func TestCopyOfRunningServer(t *testing.T) {
	t.Parallel()
	original, dir := t.TempDir(), t.TempDir()
	s := startIn(t, original, "")
	require.NoError(t, s.CreateTopics(t.Context(), 1, "orders"))
	s.stop()
	succeeds(t, "restore", original, dir) // a restored log may be cleaned at once

	mixed := copyOf(t, dir)
	log, err := storage.Open(dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	first := log.Sealed()[0]
	require.NoError(t, log.Clean(first.Before.Index, first.Last.Index, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }))
	require.NoError(t, log.SetState(log.State()))
	require.NoError(t, log.Close())
	require.NoError(t, os.Rename(filepath.Join(dir, "state"), filepath.Join(mixed, "state")))

	for _, args := range [][]string{{"--listen", "127.0.0.1", "0", mixed}, {"verify", mixed}, {"restore", mixed, t.TempDir()}} {
		require.Contains(t, fails(t, args...), "from different moments", args)
	}
	text := fails(t, "salvage", mixed, "--yes")
	require.Contains(t, text, "--accept-loss consistency")
	require.NotContains(t, text, "- none")
	succeeds(t, "salvage", mixed, "--yes", "--accept-loss=consistency")
	_, err = startIn(t, mixed, "").Topic(t.Context(), "orders")
	require.NoError(t, err)
}
