package offline

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness/member"
)

// mixedCopy returns a directory with a segment from before the cleaner rewrote it, and the state file from afterwards.
func mixedCopy(t *testing.T) string {
	original, dir := t.TempDir(), t.TempDir()
	s := startIn(t, original, "")
	require.NoError(t, s.CreateTopics(t.Context(), 1, "orders"))
	s.stop()
	succeeds(t, "restore", original, dir) // a restored log may be cleaned at once

	mixed := copyOf(t, dir)
	log, err := storage.Open(dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	first := log.Sealed()[0]
	require.NoError(t, log.Clean(first.StartLogPos.Index, first.EndLogPos.Index, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }))
	require.NoError(t, log.SetState(log.State()))
	require.NoError(t, log.Close())
	require.NoError(t, os.Rename(filepath.Join(dir, "state"), filepath.Join(mixed, "state")))
	return mixed
}

// No further loss or damage may hide that a copy is inconsistent.
func TestCopyOfRunningServer(t *testing.T) {
	t.Parallel()
	const segment = "00000000000000000001.log"
	original := mixedCopy(t)
	for name, c := range map[string]struct {
		file    string
		change  func(content []byte) // nil removes the file
		refusal string
	}{
		"intact files":   {"state", func([]byte) {}, "from different moments"},
		"no state file":  {"state", nil, "has lost its state file"},
		"damaged state":  {"state", func(b []byte) { copy(b, bytes.Repeat([]byte{1}, len(b))) }, "corrupt"},
		"damaged header": {segment, func(b []byte) { b[20]++ }, "corrupt"},
		"damaged footer": {segment, func(b []byte) { b[len(b)-500]++ }, "corrupt"},
	} {
		t.Run(name, func(t *testing.T) {
			mixed := copyOf(t, original)
			path := filepath.Join(mixed, c.file)
			content, err := os.ReadFile(path)
			require.NoError(t, errors.Join(err, os.Remove(path)))
			if c.change != nil {
				c.change(content)
				require.NoError(t, os.WriteFile(path, content, 0o600))
			}
			text := fails(t, "salvage", mixed, "--yes")
			require.Contains(t, text, "--accept-loss consistency")
			require.NotContains(t, text, "- none")
			for _, args := range [][]string{{"verify", mixed}, {"restore", mixed, t.TempDir()}} {
				require.Contains(t, fails(t, args...), c.refusal, args)
			}
			require.ErrorContains(t, startError(t, mixed), c.refusal)
			succeeds(t, "salvage", mixed, "--yes", "--accept-loss=consistency")
			_, err = startIn(t, mixed, "").Topic(t.Context(), "orders")
			require.NoError(t, err)
		})
	}
}

// A refused start must not invent a state file. "cp -u" would keep it, and the next start would remove the segments
// before its origin.
func TestMissingStateFile(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	state := filepath.Join(dir, "state")
	log, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	_, err = log.Append(storage.Record{Value: []byte("v")})
	require.NoError(t, errors.Join(err, log.Close(), os.Remove(state)))
	require.ErrorContains(t, startError(t, dir), "has lost its state file")
	require.NoFileExists(t, state)
	succeeds(t, "salvage", dir, "--yes") // the library's log has no watermarks
	startIn(t, dir, "").stop()

	// The copy of the converted log has only entries of term 1, and the library gives it an empty state.
	require.NoError(t, errors.Join(os.Remove(state), os.Remove(filepath.Join(dir, "00000000000000000002.log"))))
	log, err = storage.Open(dir, storage.Options{AdoptSegments: true})
	require.NoError(t, err)
	require.NoError(t, log.Close())
	require.ErrorContains(t, startError(t, dir), "has lost its state file")
	require.Contains(t, fails(t, "recover", dir, "--yes"), "zue-server salvage")
	require.Contains(t, fails(t, "salvage", dir, "--yes"), "second cluster")
	succeeds(t, "salvage", dir, "--yes", "--accept-loss=consistency")
	startIn(t, dir, "")
}

// Neither recover, nor restore, nor the detour through a backup may silently use the log of a node that has copied
// compacted segments, but not yet the entries that have overwritten the removed values.
func TestLogOfNodeThatWasCatchingUp(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := startIn(t, dir, "")
	require.NoError(t, s.CreateTopics(t.Context(), 1, "orders"))
	s.stop()
	log, err := storage.Open(dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	state := log.State()
	state.Data[len(state.Data)-4] = 100 // the field "cleaned as of" in replication/FORMAT.md
	require.NoError(t, errors.Join(log.SetState(state), log.Close()))

	require.Contains(t, fails(t, "restore", dir, t.TempDir()), "still catching up")
	s = startIn(t, dir, "")
	_, err = s.Backup(t.Context())
	require.ErrorContains(t, err, "still catching up")
	s.stop()

	src, err := rebuild.Open(t.Context(), dir, rebuild.Options{Salvage: true})
	require.NoError(t, err)
	defer src.Close()
	r := rebuilder{out: io.Discard}
	require.ErrorContains(t, r.checkLosses(t.Context(), src), "--accept-loss consistency")
	r.acceptLoss = []string{lossOfConsistency}
	require.NoError(t, r.checkLosses(t.Context(), src))
}

// Other accounts on the machine must not be able to read the records and credentials of a restored or a copied log.
func TestRestoredAndCopiedLogsArePrivate(t *testing.T) {
	t.Parallel()
	requirePrivate := func(path string) {
		info, err := os.Stat(path)
		require.NoError(t, err)
		require.Zero(t, info.Mode().Perm()&0o007, path)
	}
	original, restored := t.TempDir(), t.TempDir()
	s := startIn(t, original, "")
	require.NoError(t, s.CreateTopics(t.Context(), 1, "orders"))
	s.stop()
	succeeds(t, "restore", original, restored)
	requirePrivate(filepath.Join(restored, "00000000000000000001.log"))

	require.NoError(t, os.WriteFile(filepath.Join(original, server.AuthRequiredFile), nil, 0o600))
	require.NoError(t, os.Chmod(original, 0o755))
	member.Start(t, server.MemberOptions{Dir: original})
	requirePrivate(original)
}
