package storage

import (
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/vfs"
)

// writeCounter counts the bytes that WriteAt gets for new files. It must not be used concurrently.
type writeCounter struct {
	vfs.FS
	bytes int
}

func (c *writeCounter) Create(name string) (vfs.File, error) {
	f, err := c.FS.Create(name)
	return writeCountedFile{f, c}, err
}

type writeCountedFile struct {
	vfs.File
	counter *writeCounter
}

func (f writeCountedFile) WriteAt(p []byte, off int64) (int, error) {
	f.counter.bytes += len(p)
	return f.File.WriteAt(p, off)
}

// TestZerosOnlyAheadOfSmallAppends changes the load several times, within segments and across them.
func TestZerosOnlyAheadOfSmallAppends(t *testing.T) {
	disk, ex := &writeCounter{FS: vfs.NewMem()}, manual()
	l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: 4 << 20})
	var values []string
	// amplification appends values of these sizes in turn, 4 MiB in all.
	amplification := func(sizes ...int) float64 {
		before, appended := disk.bytes, 0
		for i := 0; appended < 4<<20; i++ {
			value := strings.Repeat(string(rune('a'+i%26)), sizes[i%len(sizes)])
			appendValue(t, l, value)
			ex.Advance(0)
			values, appended = append(values, value), appended+len(value)
		}
		return float64(disk.bytes-before) / float64(appended)
	}
	for range 2 {
		require.Less(t, amplification(200_000), 1.02)
		require.InDelta(t, 2, amplification(20_000), 0.2)
		require.InDelta(t, 2, amplification(70_000), 0.3, "as from 64 callers with 1 KiB each")
		require.Less(t, amplification(200_000, 100, 100), 1.02)
	}
	checkValues(t, l, values...)
	require.NoError(t, l.Close())
}

// TestFullDiskRefusesZeros: a file system that copies on write can have space for an entry, but not for the zeros after
// it.
func TestFullDiskRefusesZeros(t *testing.T) {
	mem := vfs.NewMem()
	l := open(t, "d", Options{FS: mem, Executor: manual()})
	for range smallStreak {
		appendValue(t, l, "a")
	}
	writes := 0
	mem.Inject(func(op vfs.Op, _ string) error {
		if op != vfs.OpWrite {
			return nil
		}
		if writes++; writes == 2 {
			return syscall.ENOSPC
		}
		return nil
	})
	appendValue(t, l, "a")
	require.Equal(t, 2, writes)
	appendValue(t, l, "a")
	checkValues(t, l, slices.Repeat([]string{"a"}, smallStreak+2)...)
	require.NoError(t, l.Close())
}

// TestSegmentSizesWithAge: a quiet log keeps small segments, and a busy log gets large ones.
func TestSegmentSizesWithAge(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: 8 << 20, SegmentAge: time.Hour})
	// next appends values until n further segments have begun, and returns their sizes in MiB.
	next := func(n, size int, pause time.Duration) (sizes []int64) {
		l.opts.Events.Rolled = func(RollEvent) { sizes = append(sizes, l.active.fileSize()>>20) }
		for len(sizes) < n {
			appendValue(t, l, strings.Repeat("a", size))
			ex.Advance(pause)
		}
		return sizes
	}
	require.Equal(t, []int64{1, 1, 1}, next(3, 1, 2*time.Hour))
	require.Equal(t, []int64{1, 4, 8, 8}, next(4, 100_000, 0))
	require.Equal(t, []int64{1, 1}, next(2, 1, 2*time.Hour))
	require.NoError(t, l.Close())
	names, err := mem.List("d")
	require.NoError(t, err)
	for _, name := range names {
		require.False(t, isTemp(name), name)
	}
	require.Zero(t, mem.InUse())
}
