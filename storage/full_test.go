package storage

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// full simulates a full disk: no file can allocate blocks.
func full(mem *vfs.Mem) {
	mem.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpAllocate {
			return syscall.ENOSPC
		}
		return nil
	})
}

// appendControl appends a control entry of n bytes.
func appendControl(l *Log, n int) error {
	b := make([]byte, n)
	_, err := l.AppendEntries(NewEntry(l.LastPosition().Index+1, 1, KindControl, b)).Wait()
	return err
}

// filesOf returns the names of the files in directory d.
func filesOf(t *testing.T, mem *vfs.Mem) []string {
	t.Helper()
	names, err := mem.List("d")
	require.NoError(t, err)
	return names
}

// TestFullDiskRoll starts a new segment while the disk is full.
func TestFullDiskRoll(t *testing.T) {
	mem := vfs.NewMem()
	l := open(t, "d", Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes})
	for range 10 {
		require.NoError(t, appendControl(l, 1000))
	}
	before := filesOf(t, mem)
	full(mem)
	var err error
	for range 10 {
		if err = appendControl(l, 1000); err != nil {
			break
		}
	}
	require.True(t, IsFull(err), "%v", err)
	require.Equal(t, before, filesOf(t, mem), "the failed append leaves no file")
	mem.Inject(nil)
	for range 10 {
		require.NoError(t, appendControl(l, 1000))
	}
	require.NoError(t, l.Close())
	l = open(t, "d", Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes})
	require.Greater(t, l.LastPosition().Index, uint64(20))
}

// TestFullDiskEntries appends several entries to a full disk. The first would fit into the last segment, but all are
// appended or none.
func TestFullDiskEntries(t *testing.T) {
	mem := vfs.NewMem()
	l := open(t, "d", Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes})
	for range 14 {
		require.NoError(t, appendControl(l, 1000))
	}
	last := l.LastPosition()
	body := string(make([]byte, 200))
	entries := []Entry{control(15, 1, body), control(16, 1, body), control(17, 1, body)}
	full(mem)
	require.True(t, IsFull(l.WriteEntries(entries...)))
	require.Equal(t, last, l.LastPosition())
	_, err := l.AppendEntries(entries...).Wait()
	require.True(t, IsFull(err))
	require.Equal(t, last, l.LastPosition())
	require.NoError(t, l.WriteEntries(entries[0]), "there is space for it")
	mem.Inject(nil)
	require.NoError(t, l.WriteEntries(entries[1:]...))
	require.EqualValues(t, 17, l.LastPosition().Index)
	require.NoError(t, l.Close())
}

// TestFullDiskTruncate: a truncation needs no disk space; only the next append does.
func TestFullDiskTruncate(t *testing.T) {
	mem := vfs.NewMem()
	l := open(t, "d", Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes})
	for i := range 5 {
		appendValue(t, l, fmt.Sprint(i))
	}
	before := filesOf(t, mem)
	full(mem)
	require.NoError(t, l.TruncateSuffix(2))
	require.Equal(t, before, filesOf(t, mem))
	_, err := l.Append(Record{Value: []byte("new")})
	require.True(t, IsFull(err), "%v", err)
	mem.Inject(nil)
	require.EqualValues(t, 2, appendValue(t, l, "new"))
	checkValues(t, l, "0", "1", "new")
	require.NoError(t, l.Close())
}

// TestFullDiskEarlyRoll: if the next segment cannot be prepared, appends continue in the active one, although it is too
// old or was not filled with zeros.
func TestFullDiskEarlyRoll(t *testing.T) {
	for _, age := range []time.Duration{0, time.Hour} {
		mem, ex := vfs.NewMem(), manual()
		l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: 8 << 20, SegmentAge: age, Sync: SyncNever()})
		full(mem)
		// The first segment cannot be created.
		_, err := l.Append(Record{Value: []byte("a")})
		require.True(t, IsFull(err), "%v", err)
		mem.Inject(nil)
		values := slices.Repeat([]string{strings.Repeat("a", 1<<10)}, firstSegmentBytes/16>>10)
		for _, v := range values {
			appendValue(t, l, v)
		}
		full(mem)
		ex.Advance(2 * time.Hour) // the next segment cannot be prepared
		appendValue(t, l, "b")
		require.EqualValues(t, 1, l.Metrics().Rolls)
		mem.Inject(nil)
		ex.Advance(0)
		full(mem)
		appendValue(t, l, "c")
		require.EqualValues(t, 2, l.Metrics().Rolls, "the next segment was prepared")
		checkValues(t, l, append(values, "b", "c")...)
		require.NoError(t, l.Close())
	}
}

// closeFS creates files whose Close fails while fail is set.
type closeFS struct {
	vfs.FS
	fail *bool
}

type closeFile struct {
	vfs.File
	fail *bool
}

func (f closeFS) Create(name string) (vfs.File, error) {
	g, err := f.FS.Create(name)
	if err != nil {
		return nil, err
	}
	return closeFile{g, f.fail}, nil
}

func (f closeFile) Close() error {
	if err := f.File.Close(); err != nil || !*f.fail {
		return err
	}
	return syscall.EIO
}

// TestReplacedFileFailsToClose: an error while closing a replaced segment is final.
func TestReplacedFileFailsToClose(t *testing.T) {
	fail := false
	dir := t.TempDir()
	l := open(t, dir, Options{FS: closeFS{vfs.OS{}, &fail}, Executor: manual(), SegmentBytes: MinSegmentBytes})
	require.NoError(t, appendControl(l, 1000))
	fail = true
	err := l.Repair(1, nil)
	require.ErrorIs(t, err, ErrFailed)
	require.ErrorIs(t, err, syscall.EIO)
	fail = false
	require.ErrorIs(t, appendControl(l, 1000), ErrFailed)
	require.Error(t, l.Close())
	l = open(t, dir, Options{SegmentBytes: MinSegmentBytes})
	require.EqualValues(t, 1, l.LastPosition().Index)
}

// TestSparseFile opens a log with a file that is longer than any segment.
func TestSparseFile(t *testing.T) {
	mem := vfs.NewMem()
	l := open(t, "d", Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes})
	appendValue(t, l, "x")
	require.NoError(t, l.Close())
	_, err := Open("d", Options{FS: sizedFS{mem}, Executor: manual()})
	require.ErrorIs(t, err, ErrCorrupt)
}

// sizedFS reports a size of 1 TiB for segment files.
type sizedFS struct{ vfs.FS }

type sizedFile struct{ vfs.File }

func (f sizedFS) Open(name string, writable bool) (vfs.File, error) {
	g, err := f.FS.Open(name, writable)
	if err != nil || !strings.HasSuffix(name, ".log") {
		return g, err
	}
	return sizedFile{g}, nil
}

func (sizedFile) Size() (int64, error) { return 1 << 40, nil }
func (f sizedFile) Map(int, bool) (vfs.Mapping, error) {
	return nil, errors.New("mapped")
}

// countLines is a log handler that counts lines.
type countLines struct {
	slog.Handler
	n *atomic.Int64
}

func (c countLines) Handle(context.Context, slog.Record) error { c.n.Add(1); return nil }
func (c countLines) Enabled(context.Context, slog.Level) bool  { return true }

// TestFullDiskBacksOff: while the disk is full, appends must not retry to prepare the next segment each time, or log a
// warning each time.
func TestFullDiskBacksOff(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	var lines atomic.Int64
	l := open(t, "d", Options{
		FS: mem, Executor: ex, SegmentBytes: 1 << 20, Logger: slog.New(countLines{slog.DiscardHandler, &lines}),
	})
	appendValue(t, l, "x")
	creates := 0
	mem.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpCreate {
			creates++
		}
		if op == vfs.OpAllocate {
			return syscall.ENOSPC
		}
		return nil
	})
	for i := range 1000 {
		appendValue(t, l, fmt.Sprint(i)) // the active segment has space
		ex.Advance(0)
	}
	require.EqualValues(t, 1, lines.Load())
	require.Equal(t, 1, creates)
	mem.Inject(nil)
	ex.Advance(2 * time.Second)
	appendValue(t, l, "x")
	ex.Advance(0)
	require.NotNil(t, l.nextSegment.ready)
	require.NoError(t, l.Close())
}

// TestFullDiskRename: if a new segment cannot be renamed, no file is left, and appends work again later.
func TestFullDiskRename(t *testing.T) {
	for _, skip := range []int{0, 1} { // renames of the index and of the segment
		mem := vfs.NewMem()
		l := open(t, "d", Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes})
		before, left := filesOf(t, mem), skip
		mem.Inject(func(op vfs.Op, _ string) error {
			if op != vfs.OpRename {
				return nil
			}
			if left--; left >= 0 {
				return nil
			}
			return syscall.ENOSPC
		})
		_, err := l.Append(Record{Value: []byte("a")})
		require.True(t, IsFull(err), "%v", err)
		require.Equal(t, before, filesOf(t, mem))
		mem.Inject(nil)
		appendValue(t, l, "a")
		checkValues(t, l, "a")
		require.NoError(t, l.Close())
		require.Zero(t, mem.InUse())
	}
}

// TestNoEarlyRollWithoutPreparedSegment: append a starts a segment that is not filled with zeros. Before it is written,
// the next segment's file is ready, and a will use it. So append b must join a, and not start another segment, for
// which a full disk has no space.
func TestNoEarlyRollWithoutPreparedSegment(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: 8 << 20})
	value := make([]byte, 3<<20)
	_, err := l.Append(Record{Value: value}) // schedules the preparation of the next segment
	require.NoError(t, err)
	_, err = l.Append(Record{Value: value})
	require.NoError(t, err)
	a := l.AppendAsync(Record{Value: value}) // does not fit into the active segment
	require.True(t, l.tail.notPrefilled)
	require.True(t, ex.Step()) // prepares the next segment
	require.NotNil(t, l.nextSegment.ready)
	full(mem)
	b := l.AppendAsync(Record{Value: []byte("b")})
	_, err = a.Wait()
	require.NoError(t, err)
	_, err = b.Wait()
	require.NoError(t, err, "5 MiB are free in the active segment")
}

// smallDisk limits the sum of the sizes of the files in directory d. It must not be used concurrently.
type smallDisk struct {
	vfs.FS
	t     *testing.T
	limit int64
}

func (d *smallDisk) free() int64 {
	names, err := d.List("d")
	require.NoError(d.t, err)
	free := d.limit
	for _, name := range names {
		f, err := d.Open("d/"+name, false)
		require.NoError(d.t, err)
		size, err := f.Size()
		require.NoError(d.t, errors.Join(err, f.Close()))
		free -= size
	}
	return free
}

func (d *smallDisk) Create(name string) (vfs.File, error) {
	f, err := d.FS.Create(name)
	return smallDiskFile{f, d}, err
}

type smallDiskFile struct {
	vfs.File
	disk *smallDisk
}

// canGrow returns an error unless the disk has space for the file to have size bytes.
func (f smallDiskFile) canGrow(size int64) error {
	now, err := f.Size()
	if err == nil && size-now > f.disk.free() {
		return syscall.ENOSPC
	}
	return err
}

func (f smallDiskFile) Allocate(size int64) error {
	if err := f.canGrow(size); err != nil {
		return err
	}
	return f.File.Allocate(size)
}

func (f smallDiskFile) WriteAt(p []byte, off int64) (int, error) {
	if err := f.canGrow(off + int64(len(p))); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}

// TestPreparedSegmentLeavesSpaceToClean: the next segment's file must not take the last bytes of the disk. Only Clean
// can free space here, and it needs space for its output.
func TestPreparedSegmentLeavesSpaceToClean(t *testing.T) {
	const segment = 256 << 10
	value := strings.Repeat("v", segment/10)
	keepFirst := func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
		if index > 1 {
			return nil, nil
		}
		return body, nil
	}
	for free := int64(segment / 2); free <= 2*segment; free += segment / 16 {
		disk, ex := &smallDisk{FS: vfs.NewMem(), t: t, limit: 1 << 30}, manual()
		l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: segment})
		for l.Metrics().Rolls < 2 {
			ex.Advance(0)
			appendValue(t, l, value)
		}
		l.sealRolled()
		require.Zero(t, l.Metrics().PreparedBytes)
		disk.limit -= disk.free() - free
		ex.Advance(0) // prepares the next segment
		if free >= segment*3/2 {
			require.EqualValues(t, segment, l.Metrics().PreparedBytes)
			require.Greater(t, disk.free(), free-segment-segment/16, "the prepared file takes only its own size")
		}
		require.NoError(t, l.Clean(0, l.Sealed()[0].EndLogPos.Index, keepFirst), "%d bytes were free", free)
		require.NoError(t, l.Close())
	}
}
