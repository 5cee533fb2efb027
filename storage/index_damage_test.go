package storage

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// The kernel can drop a page of a mapped index and read it again at any time. So damage on the disk can appear in an
// index that the log has verified before. The tests in this file damage the indexes of open logs.

// TestPartitionIndexDamagedInUse expects the same result from a read before and after the damage.
func TestPartitionIndexDamagedInUse(t *testing.T) {
	const partitions, entries = 3, 150
	disk, name := vfs.NewMem(), layout.PartitionsName(1)
	o := Options{FS: disk, Executor: manual(), SegmentBytes: 64 << 10}
	l := open(t, "d", o)
	for i := range uint64(entries) {
		appendParts(t, l, part{0, i, []string{"a"}}, part{1, i, []string{"b"}}, part{2, i, []string{"c"}})
	}
	w, err := l.Extend() // seals the segment
	require.NoError(t, err)
	require.NoError(t, w.Discard())
	require.NoError(t, l.Close())

	read := func(partition uint32, offset, end uint64, maxBytes int) any {
		batches, lease, err := l.ReadPartition(nil, partition, offset, end, Limit{Bytes: maxBytes})
		defer lease.Release()
		require.NoError(t, err)
		var found []uint64
		for _, b := range batches {
			found = append(found, b.Offset, uint64(b.Checksum))
		}
		return found
	}
	reads := []func(p uint32, offset uint64) any{
		func(p uint32, _ uint64) any { return read(p, 0, entries, math.MaxInt) },
		func(p uint32, offset uint64) any { return read(p, offset, entries, 1) },
		func(p uint32, offset uint64) any { return read(p, offset/2, offset+1, math.MaxInt) },
		func(p uint32, offset uint64) any { return fmt.Sprint(l.FindTimeInPartition(p, offset, 0)) },
		func(p uint32, offset uint64) any { return fmt.Sprint(l.StartForSize(p, offset+1, 500)) },
	}
	rng := rand.New(rand.NewPCG(1, 2))
	start := int64(len(memFile(t, disk, "d/"+name))) - partitions*entries*layout.PartitionRowSize
	for row := range int64(partitions * entries) {
		for i, read := range reads {
			l = open(t, "d", o) // a read that finds damage stops using the file, so map it again
			partition, offset := uint32(row/entries), uint64(row%entries)
			want := read(partition, offset)
			at := start + row*layout.PartitionRowSize + rng.Int64N(layout.PartitionRowSize)
			if rng.IntN(4) == 0 { // in the row's fence
				at = layout.PartitionsHeaderSize + layout.TermStartSize + row/layout.BlockRows*layout.FenceSize + rng.Int64N(layout.FenceSize)
			}
			flipped(t, disk, name, at)
			require.Equal(t, want, read(partition, offset), "read %d, byte %d", i, at)
			require.NoError(t, l.Close())
		}
	}
	require.Zero(t, disk.InUse())
}

// TestIndexDamagedInUse flips a bit in each byte of an index's points. No result of a read may change.
func TestIndexDamagedInUse(t *testing.T) {
	for _, c := range []struct{ topics, cleaned bool }{{false, false}, {false, true}, {true, false}, {true, true}} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			disk, ex := vfs.NewMem(), manual()
			l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: MinSegmentBytes, IndexInterval: 1024})
			m := &cleanModel{t: t, rng: rand.New(rand.NewPCG(1, 2)), topics: c.topics}
			if !c.topics { // readers compute the positions of these records
				_, err := l.Append(slices.Repeat([]Record{{Timestamp: 1, Value: make([]byte, 200)}}, 25)...)
				require.NoError(t, err)
			}
			for len(l.Sealed()) == 0 {
				m.append(l)
				ex.Advance(0)
			}
			if c.cleaned {
				require.NoError(t, l.Clean(0, l.Sealed()[0].EndLogPos.Index, func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
					return thin(t, body, func(delta uint64) bool { return index%3 > 0 && delta != 1 }), nil
				}))
			}
			want := readEverything(l)
			points := (*l.segments.Load())[0].index.pointCount.Load()
			require.Greater(t, points, int64(3))
			for at := range points * layout.PointSize {
				flipped(t, disk, layout.IndexName(1), layout.IndexHeaderSize+at)
				require.Equal(t, want, readEverything(l), "byte %d of point %d", at%layout.PointSize,
					at/layout.PointSize)
				flipped(t, disk, layout.IndexName(1), layout.IndexHeaderSize+at)
			}
			require.NoError(t, l.Close())
		})
	}
}

// readEverything returns the results of the methods that use the index, for all offsets and entries.
func readEverything(l *Log) (results []string) {
	note := func(values ...any) { results = append(results, fmt.Sprintln(values...)) }
	for offset := range l.EndOffset() {
		rec, _, err := l.ReadInto(offset, nil)
		note("Read", offset, rec.Offset, batch.Checksum(rec.Value), err)
		note(l.OffsetForTime(rec.Timestamp))
		note(l.FindTimeInPartition(1, offset, 0))
		note(l.StartForSize(0, offset, 2000))
	}
	for index := range l.LastPosition().Index {
		stored, lease, err := l.ReadStored(index, math.MaxUint64, 1)
		note("ReadStored", index, stored.ThroughIndex, batch.Checksum(stored.Bytes), err)
		lease.Release()
		note(l.PositionAfter(index))
		note(l.PartitionEnds(0, index, func(uint32) bool { return true }, func(p uint32, end uint64) { note("end", p, end) }))
	}
	total := 0
	err := l.VisitBatchSizes(1, func(_ uint32, _ uint64, bytes int) { total += bytes })
	note("VisitRows", total, err)
	return results
}

// TestLongBatchDamagedInUse damages the last offset of a batch that was read before. Neither
// retention nor the search for a record may trust this offset.
func TestLongBatchDamagedInUse(t *testing.T) {
	disk := vfs.NewMem()
	l := open(t, "d", Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes})
	appendParts(t, l, part{1, 0, []string{strings.Repeat("v", verifyOnceBytes), "second"}})
	batches, lease, err := l.ReadPartition(nil, 1, 1, 2, Limit{})
	require.NoError(t, err)
	name := "d/" + layout.SegmentName(1)
	const lastOffsetDelta = 2 // position in a batch
	writeMem(t, disk, name, make([]byte, 4),
		int64(bytes.Index(memFile(t, disk, name), batches[0].Body))+lastOffsetDelta)
	lease.Release()

	_, _, err = l.ReadPartition(nil, 1, 1, 2, Limit{})
	require.ErrorIs(t, err, ErrCorrupt)
	require.ErrorIs(t, l.PartitionEnds(0, 1, func(uint32) bool { return true }, func(uint32, uint64) {}), ErrCorrupt)
	require.NoError(t, l.Close())
}

// TestDamagedPointIsNotSealed damages a point before the index gets its header. Open must not trust this index.
func TestDamagedPointIsNotSealed(t *testing.T) {
	disk := vfs.NewMem()
	l := open(t, "d", Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes})
	appendValue(t, l, "v")
	flipped(t, disk, layout.IndexName(1), layout.IndexHeaderSize)
	require.NoError(t, l.Close())
	l = open(t, "d", Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes})
	require.True(t, l.active.index.isPointIntact(0))
	require.NoError(t, l.Close())
}

// TestUnreadableIndexes truncates mapped indexes, which has the effect of an I/O error.
func TestUnreadableIndexes(t *testing.T) {
	dir, ex := t.TempDir(), manual()
	l := open(t, dir, Options{Executor: ex, SegmentBytes: MinSegmentBytes, Sync: SyncNever()})
	for i := uint64(0); len(l.Sealed()) < 2; i++ {
		appendParts(t, l, part{1, i, []string{strings.Repeat("v", 1000)}})
		ex.Advance(0)
	}
	want, second := readEverything(l), l.Sealed()[1]
	require.NoError(t, os.Truncate(filepath.Join(dir, layout.PartitionsName(second.StartLogPos.Index+1)), 0))
	require.Equal(t, want, readEverything(l))

	require.NoError(t, os.Truncate(filepath.Join(dir, layout.IndexName(second.StartLogPos.Index+1)), 0))
	_, _, err := l.Read(second.StartLogPos.Offset)
	require.ErrorIs(t, err, ErrFault)
	require.NoError(t, l.RepairIndex(DamageIn(err).Path))
	require.Equal(t, want, readEverything(l))

	require.NoError(t, os.Truncate(filepath.Join(dir, layout.IndexName(second.EndLogPos.Index+1)), 0))
	require.ErrorIs(t, l.Close(), ErrFault)
	l = open(t, dir, Options{Executor: ex, SegmentBytes: MinSegmentBytes})
	require.Equal(t, want, readEverything(l))
	require.NoError(t, l.Close())
}

// ReadRaw must verify a long entry each time, even if an earlier read has found it undamaged. (Found by the simulator,
// seed 1226371435.)
func TestLongDataEntryDamagedInUse(t *testing.T) {
	disk, name := vfs.NewMem(), "d/"+layout.SegmentName(1)
	l := open(t, "d", Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes})
	appendValue(t, l, strings.Repeat("v", 2*verifyOnceBytes)+"end of the value")
	_, lease, err := l.ReadRaw(0, 1, 0)
	require.NoError(t, err)
	lease.Release()

	flipByte(t, disk, name, int64(bytes.Index(memFile(t, disk, name), []byte("end of the value"))))
	_, _, err = l.ReadRaw(0, 1, 0)
	require.ErrorIs(t, err, ErrCorrupt)
	require.NoError(t, l.Close())
}
