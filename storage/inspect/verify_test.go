package inspect

import (
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

func TestVerifyDirectory(t *testing.T) {
	const n = 25
	disk := memLog(t, n)
	ctx := t.Context()
	r, err := Verify(ctx, disk, "log", Options{})
	require.NoError(t, err)
	require.Equal(t, Report{
		Report:  storage.Report{Segments: 4, Sealed: 3, Entries: n, Records: n, Bytes: r.Bytes, EndOffset: n},
		Indexes: [4]int{4},
	}, r)

	logs := memSegments(t, disk)
	memWrite(t, disk, logs[0], []byte{0xff}, 3000)
	memWrite(t, disk, logs[2], []byte{0xff}, 3000)
	memWrite(t, disk, logs[3], []byte{0xff}, 70)
	r, err = Verify(ctx, disk, "log", Options{Batches: true})
	require.NoError(t, err)
	require.EqualValues(t, n-3, r.Entries)
	require.Len(t, r.Damage, 3)
	for i, path := range []string{logs[0], logs[2], logs[3]} {
		require.Equal(t, path, r.Damage[i].Path)
		require.ErrorIs(t, r.Damage[i], storage.ErrCorrupt)
	}
	require.EqualValues(t, 2, r.Damage[0].Index)
	require.EqualValues(t, 1, r.Damage[0].Offset)

	stopped, cancel := context.WithCancel(ctx)
	cancel()
	_, err = Verify(stopped, disk, "log", Options{})
	require.ErrorIs(t, err, context.Canceled)
	require.Zero(t, disk.InUse())
}

func TestWalkPermission(t *testing.T) {
	if os.Getuid() == 0 {
		t.Log("root may write anywhere: a file system that refuses stands in")
	}
	disk := memLog(t, 9)
	disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpOpen || op == vfs.OpRead {
			return nil
		}
		return syscall.EROFS
	})
	require.Len(t, walk(t, disk, "log").entries, 9)
	disk.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpOpen && strings.HasSuffix(name, ".log") {
			return syscall.EACCES
		}
		return nil
	})
	require.ErrorIs(t, Walk(disk, "log", Options{}, (&walked{}).visit), syscall.EACCES)
}

// BenchmarkVerify checks a log with 1 GiB of records of 1 KiB, and one with half as much in records of 100 bytes. The
// files are in the page cache.
func BenchmarkVerify(b *testing.B) {
	for _, c := range []struct{ size, total int }{{1000, 1 << 30}, {100, 1 << 29}} {
		dir := b.TempDir()
		l, err := storage.Open(dir, storage.Options{Sync: storage.SyncNever()})
		require.NoError(b, err)
		for range c.total / (c.size + 128) {
			_, err := l.Append(storage.Record{Value: make([]byte, c.size)})
			require.NoError(b, err)
		}
		require.NoError(b, l.Close())
		for _, batches := range []bool{false, true} {
			b.Run(fmt.Sprintf("%d/batches=%v", c.size, batches), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					r, err := Verify(b.Context(), vfs.OS{}, dir, Options{Batches: batches})
					require.NoError(b, err)
					require.Empty(b, r.Damage)
					b.SetBytes(r.Bytes)
				}
			})
		}
		require.NoError(b, os.RemoveAll(dir))
	}
}
