package backup

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/wiretest"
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
	return ToBucket(t.Context(), from, bucket.Dir{Path: dir}, o)
}

// listBackups returns the contents of a directory, and the paths of its backups.
func listBackups(t *testing.T, dir string) (c *repository.Contents, paths []string) {
	c, err := repository.List(t.Context(), bucket.Dir{Path: dir}, repository.Transfer{})
	require.NoError(t, err)
	for _, base := range c.BaseBackups {
		paths = append(paths, filepath.Join(dir, base.Key()))
	}
	return c, paths
}

// open reads an archive, or a backup in a directory.
func open(t *testing.T, path string) (*rebuild.Source, error) {
	dir, base := repository.SplitLocation(path)
	if base == "" {
		return rebuild.Open(t.Context(), path, rebuild.Options{})
	}
	c, _ := listBackups(t, dir)
	plan, err := c.Plan(repository.Point{BaseBackup: base})
	require.NoError(t, err)
	return rebuild.Inspect(t.Context(), plan, rebuild.Options{})
}

// verify checks a backup, and that it ends at this offset.
func verify(t *testing.T, path string, end uint64) {
	t.Helper()
	src, err := open(t, path)
	require.NoError(t, err)
	defer src.Close()
	_, err = src.Topics()
	require.NoError(t, err)
	require.Equal(t, end, src.End.Offset)
}

func TestToBucket(t *testing.T) {
	c, _ := start(t)
	dir := filepath.Join(t.TempDir(), "new", "backups")
	var paths []string
	for i := range 4 {
		appendRecords(t, c, 300)
		var mu sync.Mutex
		var done, total int64
		r, err := toDirectory(t, c, dir, Options{Keep: 3, Progress: func(d, t int64) {
			mu.Lock()
			defer mu.Unlock()
			done, total = max(done, d), t
		}})
		require.NoError(t, err)
		require.Equal(t, total, done)
		require.Equal(t, r.Copied, done)
		require.EqualValues(t, 300*(i+1), r.EndOffset)
		verify(t, r.Path, r.EndOffset)
		require.Less(t, r.Copied, int64(450_000), "the new records, and at most one segment again")
		paths = append(paths, r.Path)
		if i < 3 {
			require.Empty(t, r.Removed)
		} else {
			require.Equal(t, paths[:1], r.Removed)
		}
	}
	_, left := listBackups(t, dir)
	require.Equal(t, paths[1:], left)
	verify(t, paths[1], 600)
	r, err := toDirectory(t, c, dir, Options{})
	require.NoError(t, err)
	require.Less(t, r.Copied, int64(2000), "at most a clock entry")
}

func TestKeepDoesNotCountDamagedBackups(t *testing.T) {
	c, _ := start(t)
	appendRecords(t, c, 1)
	dir := t.TempDir()
	for range 3 {
		_, err := toDirectory(t, c, dir, Options{})
		require.NoError(t, err)
	}
	_, paths := listBackups(t, dir)
	require.NoError(t, os.Truncate(paths[2], 10))
	r, err := toDirectory(t, c, dir, Options{Keep: 2})
	require.NoError(t, err)
	require.Equal(t, paths[:1], r.Removed)
	verify(t, paths[1], 1)
}

// failingBucket stores some objects, and then fails.
type failingBucket struct {
	bucket.Dir
	left atomic.Int64
}

func (b *failingBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	if b.left.Add(-1) < 0 {
		return io.ErrClosedPipe
	}
	return b.Dir.Put(ctx, key, size, write)
}

// TestInterrupted interrupts backups at different points. The next one uses the complete files.
func TestInterrupted(t *testing.T) {
	c, _ := start(t)
	dir := t.TempDir()
	appendRecords(t, c, 1200)
	interrupt := func(ctx context.Context, to bucket.Bucket, o Options) error {
		from, err := c.Backup(t.Context())
		require.NoError(t, err)
		defer from.Close()
		_, err = ToBucket(ctx, from, to, o)
		_, complete := listBackups(t, dir)
		require.Empty(t, complete)
		return err
	}
	ctx, cancel := context.WithCancel(t.Context())
	require.ErrorIs(t, interrupt(ctx, bucket.Dir{Path: dir}, Options{Progress: func(done, _ int64) {
		if done > 0 {
			cancel()
		}
	}}), context.Canceled)
	for range 2 {
		to := &failingBucket{Dir: bucket.Dir{Path: dir}}
		to.left.Store(parallel + 3) // the failure may cancel parallel-1 of them
		require.ErrorIs(t, interrupt(t.Context(), to, Options{}), io.ErrClosedPipe)
	}
	killed := filepath.Join(dir, "segments", "x"+bucket.Unfinished+"A")
	require.NoError(t, os.WriteFile(killed, nil, 0o600))
	r, err := toDirectory(t, c, dir, Options{})
	require.NoError(t, err)
	require.Less(t, r.Copied, r.Bytes-8*60_000)
	verify(t, r.Path, 1200)
	require.NoFileExists(t, killed)
	contents, _ := listBackups(t, dir)
	require.InDelta(t, r.Bytes, contents.Size(), 1000, "only the objects of the backup are left")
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
	_, complete := listBackups(t, dir)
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

// A server that has lost its disk starts as a new, empty cluster. Its nightly backups must not push out those of the
// old cluster.
func TestBackupOfAnotherClusterIsRefused(t *testing.T) {
	old, data := start(t)
	appendRecords(t, old, 1)
	dir := t.TempDir()
	r, err := toDirectory(t, old, dir, Options{})
	require.NoError(t, err)
	other, _ := start(t)
	appendRecords(t, other, 5)
	_, err = toDirectory(t, other, dir, Options{Keep: 1})
	require.ErrorIs(t, err, repository.ErrForeign)
	verify(t, r.Path, 1)

	_, err = toDirectory(t, old, data, Options{})
	require.ErrorContains(t, err, "is a data directory")
}

// After a rollback of the server's disk, an older backup has the only copy of the later records.
func TestBackupOfShorterLogIsRefused(t *testing.T) {
	c, _ := start(t)
	appendRecords(t, c, 1)
	behind, err := c.Backup(t.Context())
	require.NoError(t, err)
	defer behind.Close()
	appendRecords(t, c, 1)
	dir := t.TempDir()
	ahead, err := toDirectory(t, c, dir, Options{})
	require.NoError(t, err)
	_, err = ToBucket(t.Context(), behind, bucket.Dir{Path: dir}, Options{Keep: 1})
	require.ErrorIs(t, err, ErrBehind)
	verify(t, ahead.Path, 2)
}

// stalledBucket is object storage whose listings first call a function.
type stalledBucket struct {
	bucket.Bucket
	stall func()
}

func (b stalledBucket) List(ctx context.Context, dir, after string) ([]bucket.Object, error) {
	b.stall()
	return b.Bucket.List(ctx, dir, after)
}

func TestBackupStaysAliveWhileTheBucketStalls(t *testing.T) {
	var reads atomic.Int64
	proxy := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeSnapshotReadRequest {
			reads.Add(1)
		}
		return nil
	}})
	proxy.Append(nil, []byte("value"))
	c, err := client.Dial(t.Context(), []string{proxy.Address()}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	from, err := c.Backup(t.Context())
	require.NoError(t, err)
	defer from.Close()
	to := stalledBucket{bucket.Dir{Path: t.TempDir()}, func() {
		harness.Eventually(t, "reads during the stall", func() error {
			if reads.Load() < 3 {
				return errors.New("too few")
			}
			return nil
		})
	}}
	r, err := ToBucket(t.Context(), from, to, Options{KeepAlive: time.Millisecond})
	require.NoError(t, err)
	verify(t, r.Path, 1)
}
