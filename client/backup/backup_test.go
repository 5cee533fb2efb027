package backup

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness/member"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// start runs a server with small segments until the test ends, and returns a client and the data directory.
func start(t *testing.T) (*client.Client, string) {
	return startWith(t, storage.Options{Sync: storage.SyncNever(), SegmentBytes: 64 << 10})
}

func startWith(t testing.TB, o storage.Options) (*client.Client, string) {
	dir := t.TempDir()
	m := member.Start(t, server.MemberOptions{Dir: dir, Storage: o})
	c, err := client.Dial(t.Context(), []string{m.Addr().String()}, client.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c, dir
}

func appendRecords(t *testing.T, c *client.Client, n int) {
	for range n {
		_, err := c.Append(t.Context(), nil, make([]byte, 1000))
		require.NoError(t, err)
	}
}

func toDirectory(t *testing.T, c *client.Client, dir string, o Options) (Result, error) {
	from, err := c.Backup(t.Context())
	require.NoError(t, err)
	defer from.Close()
	return ToDirectory(t.Context(), from, dir, o)
}

// verify checks a backup, and that it ends at this offset.
func verify(t *testing.T, path string, end uint64) {
	t.Helper()
	src, err := rebuild.Open(t.Context(), path, rebuild.Options{})
	require.NoError(t, err)
	defer src.Close()
	_, err = src.Topics()
	require.NoError(t, err)
	require.Equal(t, end, src.End.Offset)
}

// shared returns how many segments two backups share, and how many the second one has.
func shared(t *testing.T, a, b string) (same, all int) {
	paths, err := filepath.Glob(filepath.Join(b, "*.log"))
	require.NoError(t, err)
	for _, path := range paths {
		old, err := os.Stat(filepath.Join(a, filepath.Base(path)))
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		require.NoError(t, err)
		now, err := os.Stat(path)
		require.NoError(t, err)
		if os.SameFile(old, now) {
			same++
		}
	}
	return same, len(paths)
}

func TestToDirectory(t *testing.T) {
	c, _ := start(t)
	dir := filepath.Join(t.TempDir(), "new", "backups")
	var paths []string
	for i := range 4 {
		appendRecords(t, c, 300)
		var done, total int64
		r, err := toDirectory(t, c, dir, Options{Keep: 3, Progress: func(d, t int64) { done, total = d, t }})
		require.NoError(t, err)
		require.Equal(t, total, done)
		require.Equal(t, r.Copied, done)
		require.EqualValues(t, 300*(i+1), r.EndOffset)
		verify(t, r.Path, r.EndOffset)
		if i > 0 {
			same, all := shared(t, paths[i-1], r.Path)
			require.GreaterOrEqual(t, same, 4*i, "of %d segments", all)
			require.Less(t, same, all, "the last segment is not shared")
			require.Less(t, r.Copied, r.Bytes)
		}
		paths = append(paths, r.Path)
		if i < 3 {
			require.Empty(t, r.Removed)
		} else {
			require.Equal(t, paths[:1], r.Removed)
		}
	}
	left, _, err := list(dir)
	require.NoError(t, err)
	require.Equal(t, paths[1:], left)
	verify(t, paths[1], 600)
}

// TestInterrupted interrupts backups at different points. The next one uses the complete files.
func TestInterrupted(t *testing.T) {
	c, _ := start(t)
	dir := t.TempDir()
	appendRecords(t, c, 600)
	for _, stop := range []int64{1, 200_000, 200_000} {
		from, err := c.Backup(t.Context())
		require.NoError(t, err)
		ctx, cancel := context.WithCancel(t.Context())
		_, err = ToDirectory(ctx, from, dir, Options{Progress: func(done, _ int64) {
			if done >= stop {
				cancel()
			}
		}})
		from.Close()
		require.ErrorIs(t, err, context.Canceled)
		complete, others, err := list(dir)
		require.NoError(t, err)
		require.Empty(t, complete)
		require.NotEmpty(t, others)
	}
	r, err := toDirectory(t, c, dir, Options{})
	require.NoError(t, err)
	require.Less(t, r.Copied, r.Bytes/2)
	verify(t, r.Path, 600)
	_, others, err := list(dir)
	require.NoError(t, err)
	require.Empty(t, others)
}

func TestOneBackupAtATime(t *testing.T) {
	c, _ := start(t)
	appendRecords(t, c, 1)
	dir, checked := t.TempDir(), false
	_, err := toDirectory(t, c, dir, Options{Progress: func(int64, int64) {
		if !checked {
			checked = true
			_, err := toDirectory(t, c, dir, Options{})
			require.ErrorIs(t, err, errInUse)
		}
	}})
	require.NoError(t, err)
	require.True(t, checked)
}

func TestDamageEndsABackup(t *testing.T) {
	c, data := start(t)
	appendRecords(t, c, 300)
	paths, err := filepath.Glob(filepath.Join(data, "*.log"))
	require.NoError(t, err)
	f, err := os.OpenFile(paths[2], os.O_RDWR, 0)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("damage"), 20_000)
	require.NoError(t, errors.Join(err, f.Close()))
	dir := t.TempDir()
	_, err = toDirectory(t, c, dir, Options{})
	var damage *DamageError
	require.ErrorAs(t, err, &damage)
	require.ErrorIs(t, err, storage.ErrCorrupt)
	require.Equal(t, filepath.Base(paths[2]), damage.Err.Path)
	complete, _, err := list(dir)
	require.NoError(t, err)
	require.Empty(t, complete)

	from, err := c.Backup(t.Context())
	require.NoError(t, err)
	defer from.Close()
	_, err = ToArchive(t.Context(), from, new(bytes.Buffer), Options{})
	require.ErrorAs(t, err, &damage)
}

func TestToArchive(t *testing.T) {
	c, _ := start(t)
	appendRecords(t, c, 300)
	from, err := c.Backup(t.Context())
	require.NoError(t, err)
	defer from.Close()
	var b bytes.Buffer
	r, err := ToArchive(t.Context(), from, &b, Options{})
	require.NoError(t, err)
	require.Equal(t, r.Bytes, r.Copied)
	path := filepath.Join(t.TempDir(), "a.tar")
	require.NoError(t, os.WriteFile(path, b.Bytes(), 0o600))
	verify(t, path, 300)
	full := errors.New("full")
	from, err = c.Backup(t.Context())
	require.NoError(t, err)
	defer from.Close()
	_, err = ToArchive(t.Context(), from, failingWriter{full}, Options{})
	require.ErrorIs(t, err, full)
}

type failingWriter struct{ err error }

func (w failingWriter) Write([]byte) (int, error) { return 0, w.err }

func TestCheckNames(t *testing.T) {
	for names, valid := range map[string]bool{
		"state": true, "00000000000000000001.log state": true, "00000000000000000001.log 00000000000000000001.index state": true,
		"": false, "00000000000000000001.log": false, "state state": false, "../x.log state": false, "/etc/1.log state": false, "lock state": false,
		"1.log/../../2.log state": false,
	} {
		var files []storage.SnapshotFile
		for name := range strings.FieldsSeq(names) {
			files = append(files, storage.SnapshotFile{Name: name})
		}
		require.Equal(t, valid, checkNames(files) == nil, names)
	}
}
