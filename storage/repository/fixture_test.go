package repository

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// memory is a bucket in memory.
type memory struct {
	mu      sync.Mutex
	objects map[string][]byte
}

func (m *memory) String() string { return "memory" }

func (m *memory) keys(prefix string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(m.objects)), func(key string) bool {
		return !strings.HasPrefix(key, prefix)
	})
}

func (m *memory) Put(_ context.Context, key string, _ int64, write func(io.Writer) error) error {
	var b bytes.Buffer
	if err := write(&b); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.objects[key] = b.Bytes()
	return nil
}

func (m *memory) Get(_ context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	data, found := m.objects[key]
	if !found {
		return nil, fs.ErrNotExist
	}
	if length < 0 {
		length = math.MaxInt64
	}
	return io.NopCloser(io.NewSectionReader(bytes.NewReader(data), offset, length)), nil
}

func (m *memory) List(_ context.Context, dir, after string) (objects []bucket.Object, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, key := range m.keys(dir + "/") {
		if key > after {
			objects = append(objects, bucket.Object{Key: key, Size: int64(len(m.objects[key])), Modified: minute(0)})
		}
	}
	return objects, nil
}

func (m *memory) Delete(_ context.Context, keys []string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, key := range keys {
		delete(m.objects, key)
	}
	return nil
}

// hooked calls before ahead of each request other than Get. Its error fails the request.
type hooked struct {
	bucket.Bucket
	before func() error
}

func (h hooked) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	if err := h.before(); err != nil {
		return err
	}
	return h.Bucket.Put(ctx, key, size, write)
}

func (h hooked) List(ctx context.Context, dir, after string) ([]bucket.Object, error) {
	if err := h.before(); err != nil {
		return nil, err
	}
	return h.Bucket.List(ctx, dir, after)
}

func (h hooked) Delete(ctx context.Context, keys []string) error {
	if err := h.before(); err != nil {
		return err
	}
	return h.Bucket.Delete(ctx, keys)
}

// failAfter returns a bucket whose requests fail after the first n.
func failAfter(b bucket.Bucket, n int) bucket.Bucket {
	return hooked{b, func() error {
		if n--; n < 0 {
			return io.ErrClosedPipe
		}
		return nil
	}}
}

// minute returns the time of the entry with this index.
func minute(index uint64) time.Time { return time.Date(2027, 1, 15, 8, int(index), 0, 0, time.UTC) }

// fixture is a log and its repository. Each entry has one record, so the index and the offset of a position are equal.
type fixture struct {
	testing.TB
	*memory
	log        *storage.Log
	disk       *vfs.Mem
	background *executor.Manual
	cluster    Cluster
	padding    int // bytes in each record
}

func newFixture(t testing.TB, cluster Cluster, segmentBytes int64) *fixture {
	disk, background := vfs.NewMem(), executor.NewManual(minute(0))
	log, err := storage.Open("d",
		storage.Options{FS: disk, Executor: background, ManualCommit: true, SegmentBytes: segmentBytes})
	require.NoError(t, err)
	t.Cleanup(func() { log.Close() })
	return &fixture{
		TB:         t,
		memory:     &memory{objects: map[string][]byte{}},
		log:        log,
		disk:       disk,
		background: background,
		cluster:    cluster,
	}
}

// example has base backups at 10 and 22, overlapping archived segments from 8 to 35, and a head at 30. The last
// archived segment is unconfirmed.
func example(t testing.TB) *fixture {
	f := newFixture(t, 0xc1, storage.MinSegmentBytes)
	f.base(10, 0)
	f.archive(8, 15, 10)
	f.archive(15, 20, 15)
	f.base(22, 20)
	f.archive(18, 25, 20)
	f.archive(25, 30, 25)
	f.head(30)
	f.archive(30, 35, 30)
	return f
}

// position appends entries up to an index if necessary, and returns the position after it.
func (f *fixture) position(index uint64) storage.Position {
	for i := f.log.LastPosition().Index + 1; i <= index; i++ {
		value := append(fmt.Append(nil, "record ", i), make([]byte, f.padding)...)
		body := batch.Append(nil, []batch.Record{{Timestamp: minute(i).UnixMilli(), Value: value}}, 0)
		require.NoError(f, cmp.Or(f.log.WriteEntries(storage.NewEntry(i, 1, storage.KindData, body)), f.log.Sync(), f.log.Commit(i)))
	}
	p, err := f.log.PositionAfter(index)
	require.NoError(f, err)
	return p
}

func (f *fixture) listing() *Contents {
	c, err := List(f.Context(), f.memory, Transfer{})
	require.NoError(f, err)
	return c
}

// writeBase writes a base backup of the whole log.
func (f *fixture) writeBase(c *Contents, o BaseBackupOptions) (*BaseBackup, int64, error) {
	snap, err := f.log.Snapshot(func(saved []byte) ([]byte, error) { return saved, nil })
	require.NoError(f, err)
	defer snap.Release()
	o.Cluster, o.Time = f.cluster, minute(f.log.LastPosition().Index)
	return c.WriteBaseBackup(f.Context(), Source{Files: snap.Files(), ReadAt: snap.ReadAt}, o)
}

func (f *fixture) base(end, confirmed uint64) (base *BaseBackup, sent int64) {
	f.position(end)
	base, sent, err := f.writeBase(f.listing(), BaseBackupOptions{RestorableIndex: confirmed})
	require.NoError(f, err)
	return base, sent
}

func (f *fixture) upload(after, last, confirmed uint64) Upload {
	f.position(last)
	entries, err := f.log.Excerpt(after, last, math.MaxInt, nil)
	require.NoError(f, err)
	f.Cleanup(entries.Release)
	return Upload{
		ArchivedSegment{Cluster: f.cluster, RestorableIndex: confirmed, CoversUntilMillis: minute(last).UnixMilli()},
		entries,
	}
}

func (f *fixture) archive(after, last, confirmed uint64) {
	_, err := WriteArchivedSegments(f.Context(), f.memory, []Upload{f.upload(after, last, confirmed)}, Transfer{})
	require.NoError(f, err)
}

func (f *fixture) head(confirmed uint64) {
	require.NoError(f, WriteHead(f.Context(), f.memory, f.cluster, f.position(confirmed)))
}

// archivedSegmentKey returns the key of the archived segment with this last index.
func (f *fixture) archivedSegmentKey(last uint64) string {
	return f.keys(fmt.Sprintf("log/%s/%020d", f.cluster, last))[0]
}

// plan returns a plan, after it has checked that its files are the log up to its end.
func (f *fixture) plan(p Point) (*Plan, error) {
	plan, err := f.listing().Plan(p)
	if err != nil {
		return nil, err
	}
	disk := vfs.NewMem()
	require.NoError(f, disk.MkdirAll("copy"))
	if err := plan.Fetch(f.Context(), disk, "copy", Transfer{Parallel: 2}); err != nil {
		return nil, err
	}
	disk = disk.Crash(nil)
	log, err := storage.Open("copy", storage.Options{FS: disk, ManualCommit: true, ReadOnly: true})
	require.NoError(f, err)
	defer log.Close()
	require.NoError(f, log.Commit(log.LastPosition().Index))
	_, err = log.Verify(f.Context(), func(damage *storage.CorruptionError) {
		require.True(f, strings.HasSuffix(damage.Path, ".index"), "%v", damage)
	})
	require.NoError(f, err)
	require.Equal(f, plan.End, log.LastPosition())
	require.Equal(f, f.position(plan.End.Index), plan.End)
	return plan, nil
}

// describe describes the plan for a point: the end of its base backup, and the ends of its archived segments.
func (f *fixture) describe(p Point) string {
	plan, err := f.plan(p)
	if err != nil {
		return err.Error()
	}
	text := fmt.Sprint(plan.BaseBackup.End.Index)
	for _, segment := range plan.ArchivedSegments {
		text += fmt.Sprint(" ", segment.Last.Index)
	}
	if plan.TargetInBaseBackup {
		text += " inside"
	}
	if plan.UnreachableEndOffset > 0 {
		text += fmt.Sprint(" not ", plan.UnreachableEndOffset)
	}
	return text
}

// sealed returns an object with its checksum.
func sealed(key string, contents []byte) []byte {
	sum := Transfer{}.newChecksum(key)
	sum.Write(contents)
	return slices.Concat(contents, sum.trailer())
}
