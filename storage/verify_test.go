package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

func TestLogVerify(t *testing.T) {
	const n = 25
	disk := vfs.NewMem()
	l := open(t, "log", Options{FS: disk, SegmentBytes: MinSegmentBytes, Executor: manual()})
	for range n {
		appendValue(t, l, strings.Repeat("x", 2000))
	}
	overwrite(t, disk, l.path(layout.SegmentName(8)), 3000, 0xff)
	overwrite(t, disk, l.path(layout.SegmentName(15)), 70, 0xff)
	var seen []*CorruptionError
	r, err := l.Verify(t.Context(), func(e *CorruptionError) { seen = append(seen, e) })
	require.NoError(t, err)
	require.Equal(t, 4, r.Segments)
	require.EqualValues(t, n-2, r.Entries)
	require.Equal(t, r.Damage, seen)
	require.Len(t, seen, 2)
	require.EqualValues(t, 9, seen[0].Index)
	require.EqualValues(t, 15, seen[1].Index)

	stopped, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = l.Verify(stopped, nil)
	require.ErrorIs(t, err, context.Canceled)
	require.NoError(t, l.Close())
	_, err = l.Verify(t.Context(), nil)
	require.ErrorIs(t, err, ErrClosed)
	require.Zero(t, disk.InUse())
}

// TestLogVerifyWhileAppending verifies a log while it grows and is truncated at both ends.
func TestLogVerifyWhileAppending(t *testing.T) {
	o := small
	o.Sync = SyncNever()
	l := open(t, t.TempDir(), o)
	defer l.Close()
	var done atomic.Bool
	var group sync.WaitGroup
	group.Go(func() {
		defer done.Store(true)
		for i := range 2000 {
			appendValue(t, l, fmt.Sprint(i, strings.Repeat("z", i%700)))
			switch i % 400 {
			case 200:
				require.NoError(t, l.TruncateSuffix(l.LastPosition().Index-20))
			case 399:
				require.NoError(t, l.TruncatePrefix(l.LastPosition().Index-100))
			}
		}
	})
	for !done.Load() {
		r, err := l.Verify(t.Context(), nil)
		require.NoError(t, err)
		require.Empty(t, r.Damage)
		runtime.Gosched()
	}
	group.Wait()
	r, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	require.Empty(t, r.Damage)
	require.Equal(t, l.EndOffset(), r.EndOffset)
	require.Equal(t, l.EndOffset()-l.FirstOffset(), r.Records)
}

// TestLogVerifyTruncatedFile truncates a mapped file. Verify must report the missing part, and not end the process.
func TestLogVerifyTruncatedFile(t *testing.T) {
	dir := t.TempDir()
	logs := fill(t, dir, 100)
	l := open(t, dir, small)
	defer l.Close()
	before, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	require.EqualValues(t, 100, before.Entries)
	// Remove the name of the file, so that Verify can only read the mapping.
	f, err := os.OpenFile(logs[1], os.O_RDWR, 0)
	require.NoError(t, err)
	defer f.Close()
	require.NoError(t, os.Remove(logs[1]))
	require.NoError(t, f.Truncate(2*layout.Block))
	r, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	require.NotEmpty(t, r.Damage)
	require.Equal(t, logs[1], r.Damage[0].Path)
	require.Contains(t, r.Damage[0].Reason, "cannot be read")
	require.Less(t, r.Entries, before.Entries)
	require.Greater(t, r.Entries, uint64(100-30))
}

// BenchmarkVerify verifies 1 GiB of records of 1 KiB, and half as much of records of 100 bytes, in the page cache.
func BenchmarkVerify(b *testing.B) {
	for _, c := range []struct{ size, total int }{{1000, 1 << 30}, {100, 1 << 29}} {
		b.Run(fmt.Sprint(c.size), func(b *testing.B) {
			l, err := Open(b.TempDir(), Options{Sync: SyncNever()})
			require.NoError(b, err)
			for range c.total / (c.size + 128) {
				_, err := l.Append(Record{Value: make([]byte, c.size)})
				require.NoError(b, err)
			}
			b.ReportAllocs()
			for b.Loop() {
				r, err := l.Verify(b.Context(), nil)
				require.NoError(b, err)
				require.Empty(b, r.Damage)
				b.SetBytes(r.Bytes)
			}
			require.NoError(b, l.Close())
		})
	}
}

func TestVerifyPaced(t *testing.T) {
	l, err := Open(t.TempDir(), Options{SegmentBytes: 1 << 20})
	require.NoError(t, err)
	defer l.Close()
	for range 50 {
		_, err := l.Append(Record{Value: make([]byte, 100_000)})
		require.NoError(t, err)
	}
	total, calls := int64(0), 0
	report, err := l.VerifyPaced(t.Context(), 0, func(n int64) error {
		total += n
		calls++
		require.Less(t, n, int64(verifyStep+200_000))
		return nil
	}, nil)
	require.NoError(t, err)
	require.Equal(t, report.Bytes, total)
	require.GreaterOrEqual(t, calls, 4)

	stop := errors.New("stop")
	_, err = l.VerifyPaced(t.Context(), 0, func(int64) error { return stop }, nil)
	require.ErrorIs(t, err, stop)
}

// Verify does not take entries for missing that were truncated while it ran, if a reader still holds a later segment.
func TestVerifyBesideTruncation(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem(), Executor: manual(), SegmentBytes: MinSegmentBytes})
	appendValue(t, l, string(make([]byte, verifyStep))) // fills one segment, after which pace is called
	for i := range 100 {
		appendValue(t, l, recordValue(i))
	}
	starts := l.SegmentStarts()
	_, lease, err := l.Read(100)
	require.NoError(t, err)
	defer lease.Release()
	truncated := false
	report, err := l.VerifyPaced(t.Context(), 0, func(int64) error {
		if truncated {
			return nil
		}
		truncated = true
		return l.TruncateSuffix(starts[len(starts)-2].Index + 3)
	}, nil)
	require.NoError(t, err)
	require.Empty(t, report.Damage)
	require.Equal(t, len(starts)-1, report.Segments)
	require.NoError(t, l.Close())
}

func TestVerifyWrapsAround(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	m.flip(3, 10)
	m.flip(99, 10)
	for start, want := range map[float64][]uint64{0: {3, 99}, 0.5: {99, 3}, 0.99: {99, 3}, 1: {3, 99}, -1: {3, 99}} {
		var found []uint64
		report, err := m.l.VerifyPaced(t.Context(), start, nil,
			func(e *CorruptionError) { found = append(found, e.Index) })
		require.NoError(t, err)
		require.Equal(t, want, found, start)
		require.EqualValues(t, repairEntries-2, report.Entries, start)
	}
}
