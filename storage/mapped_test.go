package storage

import (
	"bytes"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// segmentValue is the value of a record that fills a segment of MinSegmentBytes.
func segmentValue(offset int) string { return fmt.Sprintf("%09000d", offset) }

// openUnmapped returns a log of n segments with a record each, of which only two sealed ones stay mapped.
func openUnmapped(t *testing.T, fsys vfs.FS, dir string, n int) *Log {
	ex := manual()
	l := open(t, dir,
		Options{FS: fsys, Executor: ex, Sync: SyncNever(), SegmentBytes: MinSegmentBytes, MappedSegments: 2})
	for i := range n {
		appendValue(t, l, segmentValue(i))
		ex.Advance(0)
	}
	require.Len(t, l.Sealed(), n-1)
	return l
}

func keepBatch(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }

func TestMappingsAreBounded(t *testing.T) {
	disk := vfs.NewMem()
	l := openUnmapped(t, disk, "d", 30)
	bounded := func() {
		t.Helper()
		require.LessOrEqual(t, l.Metrics().MappedSegments, 4, "two sealed ones, the active one and the next one")
	}
	rec, lease, err := l.Read(0)
	require.NoError(t, err)
	for i := range 30 {
		require.Equal(t, segmentValue(i), readValue(t, l, uint64(i)))
	}
	require.Equal(t, segmentValue(0), string(rec.Value))
	lease.Release()
	bounded()
	report, err := l.VerifyPaced(t.Context(), 0, func(int64) error { bounded(); return nil }, nil)
	require.NoError(t, err)
	require.EqualValues(t, 30, report.Entries)
	require.NoError(t, l.Close())
	l = open(t, "d", l.opts)
	bounded()
	require.NoError(t, l.TruncateSuffix(5))
	checkValues(t, l, segmentValue(0), segmentValue(1), segmentValue(2), segmentValue(3), segmentValue(4))
	require.NoError(t, l.Close())
	require.Zero(t, l.mapped.count.Load())
}

func TestScanLeavesUsedSegmentMapped(t *testing.T) {
	disk := vfs.NewMem()
	l := openUnmapped(t, disk, "d", 30)
	defer l.Close()
	opened := 0
	disk.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpOpen && name == "d/"+layout.SegmentName(1) {
			opened++
		}
		return nil
	})
	for i := range uint64(29) {
		readValue(t, l, i)
		readValue(t, l, 0)
	}
	require.Equal(t, 1, opened)
}

func TestBusyIsNoDamage(t *testing.T) {
	disk := vfs.NewMem()
	l := openUnmapped(t, disk, "d", 30)
	defer l.Close()
	busy := func() {
		t.Helper()
		_, _, err := l.Read(10)
		require.ErrorIs(t, err, ErrBusy)
		require.Nil(t, DamageIn(err))
	}
	for _, file := range []string{layout.SegmentName(11), layout.IndexName(11)} {
		for fails, cause := range map[vfs.Op]error{vfs.OpOpen: syscall.EMFILE, vfs.OpMap: syscall.ENOMEM} {
			disk.Inject(func(op vfs.Op, name string) error {
				require.NotEqual(t, vfs.OpCreate, op, "no index is built again")
				if op == fails && name == "d/"+file {
					return cause
				}
				return nil
			})
			busy()
		}
	}
	disk.Inject(nil)

	l.mapped.limit = 8
	var leases []Lease
	for i := uint64(0); l.mapped.count.Load() < 8; i++ {
		_, lease, err := l.Read(i)
		require.NoError(t, err)
		leases = append(leases, lease)
	}
	busy()
	_, err := l.PositionAfter(20)
	require.NoError(t, err, "slow readers do not stop replication")
	for _, lease := range leases {
		lease.Release()
	}
	require.Equal(t, segmentValue(10), readValue(t, l, 10))
}

func TestFilesOfUnmappedSegmentAreMissing(t *testing.T) {
	disk := vfs.NewMem()
	l := openUnmapped(t, disk, "d", 10)
	require.NoError(t, disk.Remove("d/"+layout.IndexName(1)))
	require.Equal(t, segmentValue(0), readValue(t, l, 0))
	require.NoError(t, l.Close())
	l = open(t, "d", l.opts)
	defer l.Close()
	require.Zero(t, l.Recovery().IndexesRebuilt, "the reader has saved the index")

	require.NoError(t, disk.Remove("d/"+layout.SegmentName(2)))
	_, _, err := l.Read(1)
	require.NotNil(t, DamageIn(err))
	report, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	require.Len(t, report.Damage, 1)
	require.EqualValues(t, 9, report.Entries)
}

// TestReadOnlyLogWithForeignIndex opens the files that a crash leaves between the two renames of Clean.
func TestReadOnlyLogWithForeignIndex(t *testing.T) {
	disk := vfs.NewMem()
	l := open(t, "d",
		Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes, IndexInterval: 64, MappedSegments: 1})
	var values []string
	for i := range 60 {
		values = append(values, fmt.Sprintf("%0*d", 1000+8*i, i))
		appendValue(t, l, values[i])
		l.opts.Executor.(*executor.Manual).Advance(0)
	}
	var renames atomic.Int64
	disk.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpRename && renames.Add(1) > 1 {
			return syscall.EIO
		}
		return nil
	})
	require.ErrorIs(t, l.Clean(0, l.Sealed()[1].EndLogPos.Index, func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
		if index == 1 {
			return nil, nil
		}
		return body, nil
	}), ErrFailed)
	require.Error(t, l.Close())
	l.opts.ReadOnly = true
	l = open(t, "d", l.opts)
	defer l.Close()
	for i, value := range values {
		require.Equal(t, value, readValue(t, l, uint64(i)))
	}
}

func TestSnapshotKeepsUnmappedSegments(t *testing.T) {
	l := openUnmapped(t, vfs.NewMem(), "d", 20)
	defer l.Close()
	snap, err := l.Snapshot(sameData)
	require.NoError(t, err)
	require.LessOrEqual(t, l.Metrics().MappedSegments, 4)
	require.NoError(t, l.TruncatePrefix(4))
	require.NoError(t, l.Clean(5, 9, func(uint64, batch.Row, []byte) ([]byte, error) { return nil, nil }))
	disk, err := copySnapshot(snap)
	require.NoError(t, err)
	c, err := openCopy(disk)
	require.NoError(t, err)
	defer c.Close()
	for i := range 20 {
		require.Equal(t, segmentValue(i), readValue(t, c, uint64(i)))
	}

	l.mapped.limit = maxLeasedSegments / 2 // no space for further ones
	require.NoError(t, l.TruncatePrefix(math.MaxUint64))
	_, err = copySnapshot(snap)
	require.ErrorIs(t, err, ErrOutdated)
	snap.Release()
	l.opts.Executor.(*executor.Manual).Advance(0)
	require.LessOrEqual(t, l.Metrics().MappedSegments, 2)
}

// TestSnapshotReadWhileSegmentLeaves starts a read while the log maps the segment for the snapshot.
func TestSnapshotReadWhileSegmentLeaves(t *testing.T) {
	disk := vfs.NewMem()
	l := openUnmapped(t, disk, "d", 10)
	defer l.Close()
	snap, err := l.Snapshot(sameData)
	require.NoError(t, err)
	defer snap.Release()
	read := make(chan error, 1)
	s := snap.segments[0]
	s.mu.Lock()
	go func() {
		_, _, lease, err := snap.Read(0, 0, 1)
		lease.Release()
		read <- err
	}()
	for stack := make([]byte, 1<<20); !bytes.Contains(stack[:runtime.Stack(stack, true)], []byte("(*segment).pin(")); {
		runtime.Gosched()
	}
	s.hasSnapshotRef, s.removedFromLog = s.mapAndRef() == nil, true // as in leave, which cannot be interrupted there
	s.mu.Unlock()
	require.NoError(t, <-read)
}

// TestReadWhileUnmappedSegmentsChange uses real files, so that a read of unmapped memory fails.
func TestReadWhileUnmappedSegmentsChange(t *testing.T) {
	const n = 12
	l := openUnmapped(t, vfs.OS{}, t.TempDir(), n)
	defer l.Close()
	var stop atomic.Bool
	var readers sync.WaitGroup
	for k := range 3 {
		readers.Go(func() {
			for i := k; !stop.Load(); i = (i + 5) % n {
				rec, lease, err := l.Read(uint64(i))
				if err != nil || string(rec.Value) != segmentValue(i) {
					t.Errorf("offset %d: %v", i, err)
				}
				lease.Release()
			}
		})
	}
	for _, s := range slices.Backward(l.Sealed()) {
		require.NoError(t, l.Repair(s.EndLogPos.Index, nil))
		require.NoError(t, l.Clean(s.StartLogPos.Index, s.EndLogPos.Index, keepBatch))
	}
	require.NoError(t, l.Clean(2, 6, keepBatch))
	stop.Store(true)
	readers.Wait()
}
