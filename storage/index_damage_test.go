package storage

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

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
		batches, lease, err := l.ReadPartition(nil, partition, offset, end, maxBytes)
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
		func(p uint32, offset uint64) any { return fmt.Sprint(l.FindInPartition(p, offset*partitions)) },
		func(p uint32, offset uint64) any { return fmt.Sprint(l.StartForSize(p, offset+1, 500)) },
	}
	rng := rand.New(rand.NewPCG(1, 2))
	for row := range int64(partitions * entries) {
		for i, read := range reads {
			l = open(t, "d", o) // again, because the first read that finds the damage ends it
			partition, offset := uint32(row/entries), uint64(row%entries)
			want := read(partition, offset)
			at := layout.PartitionsHeaderSize + row*layout.PartitionRowSize + rng.Int64N(layout.PartitionRowSize)
			flipped(t, disk, name, at)
			require.Equal(t, want, read(partition, offset), "read %d, byte %d", i, at)
			require.NoError(t, l.Close())
		}
	}
	require.Zero(t, disk.InUse())
}
