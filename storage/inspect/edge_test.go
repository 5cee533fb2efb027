package inspect

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

func manual() *executor.Manual { return executor.NewManual(time.Unix(1, 0)) }

var errPowerOff = errors.New("power is off")

// listFS calls a function before the first List.
type listFS struct {
	vfs.FS
	once func()
}

func (f *listFS) List(dir string) ([]string, error) {
	if f.once != nil {
		f.once()
		f.once = nil
	}
	return f.FS.List(dir)
}

// TestWalkDuringRetention removes segments after Walk has read the state and before it lists the directory.
func TestWalkDuringRetention(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	l := open(t, "d", storage.Options{FS: mem, Executor: ex, SegmentBytes: storage.MinSegmentBytes})
	for i := range 100 {
		appendValue(t, l, walkValue(i))
	}
	ex.Advance(2 * time.Second)
	fsys := &listFS{FS: mem, once: func() { require.NoError(t, l.TruncatePrefix(60)) }}
	r, err := Verify(t.Context(), fsys, "d", Options{})
	require.NoError(t, err)
	require.Empty(t, r.Damage)
}

// TestWalkDuringRemoval removes four segments. When the walk reaches the second, the first is gone, and the state says
// that the log starts at the fifth.
func TestWalkDuringRemoval(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	l := open(t, "d", storage.Options{FS: mem, Executor: ex, SegmentBytes: storage.MinSegmentBytes})
	for i := range 200 {
		appendValue(t, l, walkValue(i))
	}
	ex.Advance(2 * time.Second)
	starts := l.SegmentStarts()
	require.Greater(t, len(starts), 5)
	second := "d/" + layout.SegmentName(starts[1].Index+1)
	reached, proceed, removed := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	var once sync.Once
	mem.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpRename && name == second { // it is moved aside, and then removed
			once.Do(func() { close(reached); <-proceed })
		}
		return nil
	})
	var rep Report
	err := Walk(mem, "d", Options{}, func(item Item) error {
		rep.Add(item)
		if _, ok := item.(*StateItem); ok { // the directory has been listed
			go func() { removed <- l.TruncatePrefix(starts[4].Index + 1) }()
			<-reached
		}
		return nil
	})
	close(proceed)
	require.NoError(t, <-removed)
	require.NoError(t, err)
	require.Empty(t, rep.Damage)
}

// longFS reports a size of 4 GiB + 1 page for all segments and indexes, as a damaged file system may. It records the
// size of the longest read.
type longFS struct {
	vfs.FS
	longest *atomic.Int64
}

type longFile struct {
	vfs.File
	fs longFS
}

func (f longFS) Open(name string, w bool) (vfs.File, error) {
	g, err := f.FS.Open(name, w)
	if err != nil || strings.HasSuffix(name, layout.StateName) {
		return g, err
	}
	return longFile{g, f}, nil
}

func (longFile) Size() (int64, error) { return 1<<32 + 4096, nil }

func (f longFile) ReadAt(p []byte, off int64) (int, error) {
	f.fs.longest.Store(max(f.fs.longest.Load(), int64(len(p))))
	return f.File.ReadAt(p, off)
}

// TestWalkOverlongFiles walks through files that are too long for storage.Open.
func TestWalkOverlongFiles(t *testing.T) {
	mem := vfs.NewMem()
	l := open(t, "d", storage.Options{FS: mem, Executor: manual(), SegmentBytes: storage.MinSegmentBytes})
	appendValue(t, l, "x")
	require.NoError(t, l.Close())
	var longest atomic.Int64
	r, err := Verify(t.Context(), longFS{mem, &longest}, "d", Options{})
	require.NoError(t, err)
	require.Len(t, r.Damage, 1)
	require.LessOrEqual(t, longest.Load(), int64(1<<20))
}

// TestFooterVersion checks that storage.Open and Verify reject a footer with an unknown version.
func TestFooterVersion(t *testing.T) {
	disk := memLog(t, 25)
	path := memSegments(t, disk)[0]
	b := memRead(t, disk, path)
	at := len(b) - layout.FooterSize
	b[at+12] = 2
	binary.LittleEndian.PutUint32(b[at:], batch.Checksum(b[at+4:at+layout.FooterUsed]))
	memWrite(t, disk, path, b[at:], int64(at))
	_, err := storage.Open("log",
		storage.Options{FS: disk, Executor: manual(), SegmentBytes: storage.MinSegmentBytes, IndexInterval: 256})
	require.ErrorIs(t, err, storage.ErrVersion)
	r, err := Verify(t.Context(), disk, "log", Options{})
	require.NoError(t, err)
	require.NotEmpty(t, r.Damage)
}

// TestReportSealed compares the reports of storage.Log.Verify and Verify.
func TestReportSealed(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	l := open(t, "d", storage.Options{FS: mem, Executor: ex, SegmentBytes: storage.MinSegmentBytes})
	for i := range 100 {
		appendValue(t, l, walkValue(i))
	}
	ex.Advance(2 * time.Second)
	a, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	b, err := Verify(t.Context(), mem, "d", Options{})
	require.NoError(t, err)
	require.Equal(t, b.Sealed, a.Sealed)
}

// TestWalkIndexAfterTwoCrashes cuts power while an index is being sealed, and again in the next storage.Open before it
// calls SyncDir. The walk must not report damage, because storage.Open does not either.
func TestWalkIndexAfterTwoCrashes(t *testing.T) {
	bad := 0
	var last *storage.CorruptionError
	for seed := range uint64(100) {
		mem, ex := vfs.NewMem(), manual()
		o := storage.Options{FS: mem, Executor: ex, SegmentBytes: storage.MinSegmentBytes, IndexInterval: 64}
		l := open(t, "d", o)
		for i := range 500 {
			appendValue(t, l, fmt.Sprint(i))
			if l.Metrics().Rolls == 2 {
				break
			}
		}
		off := false
		mem.Inject(func(op vfs.Op, name string) error {
			if off || op == vfs.OpSync && strings.HasSuffix(name, ".tmp") && l.Metrics().Syncs > 0 && isIndexTemp(name) {
				off = true
				return errPowerOff
			}
			return nil
		})
		ex.Advance(0) // seals the segment
		require.True(t, off)
		mem.Inject(nil)
		disk := mem.Crash(rand.New(rand.NewPCG(seed, 0)))
		disk.Inject(func(op vfs.Op, _ string) error {
			if op == vfs.OpSyncDir {
				return errPowerOff
			}
			return nil
		})
		_, err := storage.Open("d",
			storage.Options{FS: disk, Executor: manual(), SegmentBytes: storage.MinSegmentBytes, IndexInterval: 64})
		require.ErrorIs(t, err, errPowerOff)
		disk.Inject(nil)
		disk = disk.Crash(nil)
		r, err := Verify(t.Context(), disk, "d", Options{})
		require.NoError(t, err)
		if len(r.Damage) > 0 {
			bad++
			last = r.Damage[0]
		}
		again := open(t, "d",
			storage.Options{FS: disk, Executor: manual(), SegmentBytes: storage.MinSegmentBytes, IndexInterval: 64})
		require.NoError(t, again.Close())
	}
	require.Zero(t, bad, "of 100 seeds; the last: %v", last)
}

// isIndexTemp reports whether a temporary file is an index. Each segment creates two files; the index is the second.
func isIndexTemp(name string) bool {
	var n int
	_, err := fmt.Sscanf(name[strings.LastIndex(name, "-")+1:], "%d.tmp", &n)
	return err == nil && n%2 == 0
}
