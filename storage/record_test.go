package storage

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// numberedValue returns the value of the record at an offset. The values have different lengths.
func numberedValue(offset uint64) []byte { return fmt.Appendf(nil, "%0*d.", 80+int(offset%40), offset) }

// appendNumbered appends a batch of n records to partition 7, which must be the only one.
func appendNumbered(t testing.TB, l *Log, n int, codec batch.Codec) {
	last, records := l.LastPosition(), make([]Record, n)
	for i := range records {
		records[i].Value = numberedValue(last.Offset + uint64(i))
	}
	body, err := batch.AppendCompressed(nil, records, 1, codec)
	require.NoError(t, err)
	table := batch.AppendTable(nil, []batch.Row{{
		Partition: 7, Count: uint32(n), Offset: last.Offset, Length: uint32(len(body)), Checksum: batch.Checksum(body),
	}})
	require.NoError(t, l.WriteEntries(NewEntry(last.Index+1, 1, KindBatches, append(table, body...))))
}

func TestReadPartitionRecord(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem(), Executor: manual()})
	appendNumbered(t, l, 300, batch.CodecNone)
	appendNumbered(t, l, 1, batch.CodecNone)
	appendNumbered(t, l, 50, batch.CodecZstd)
	appendNumbered(t, l, 50, batch.CodecZstd)
	check := func(removed func(offset uint64) bool) {
		for offset := range l.EndOffset() + 1 {
			rec, _, lease, err := l.ReadPartitionRecord(7, offset, nil)
			if removed(offset) || offset == l.EndOffset() {
				require.ErrorIs(t, err, ErrNoRecord)
				continue
			}
			require.NoError(t, err)
			require.Equal(t, numberedValue(offset), rec.Value)
			lease.Release()
		}
	}
	check(func(uint64) bool { return false })
	_, _, _, err := l.ReadPartitionRecord(7, 400, func(int) error { return ErrBusy })
	require.ErrorIs(t, err, ErrBusy)
	require.NotErrorIs(t, err, ErrCorrupt)

	// The first batch stays at its position, but its records move.
	removed := func(offset uint64) bool { return offset <= 300 && offset%3 == 0 }
	w, err := l.Extend() // seals the segment
	require.NoError(t, err)
	require.NoError(t, w.Discard())
	require.NoError(t, l.Clean(0, 4, func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
		switch index {
		case 1:
			keep := make([]bool, 300)
			for i := range keep {
				keep[i] = !removed(uint64(i))
			}
			return batch.Retain(nil, body, keep)
		case 2:
			return nil, nil
		}
		return body, nil
	}))
	check(removed)

	appendNumbered(t, l, 100, batch.CodecNone)
	appendNumbered(t, l, 100, batch.CodecNone)
	check(removed)
	require.NoError(t, l.TruncateSuffix(5))
	check(removed)
	appendNumbered(t, l, 60, batch.CodecNone)
	check(removed)
}

// A long batch is verified again when its index has expired, or when another reader has found damage.
func TestIndexedBatchIsVerifiedAgain(t *testing.T) {
	for _, expires := range []bool{false, true} {
		disk, clock, name := vfs.NewMem(), manual(), "d/"+layout.SegmentName(1)
		l := open(t, "d", Options{FS: disk, Executor: clock, SegmentBytes: MinSegmentBytes})
		appendNumbered(t, l, 100, batch.CodecNone)
		_, _, lease, err := l.ReadPartitionRecord(7, 50, nil)
		require.NoError(t, err)
		lease.Release()
		flipByte(t, disk, name, int64(bytes.Index(memFile(t, disk, name), numberedValue(50))))
		if expires {
			clock.Advance(pageCacheTTL + time.Second)
		} else {
			_, _, err = l.ReadPartition(nil, 7, 0, 100, Limit{})
			require.ErrorIs(t, err, ErrCorrupt)
		}
		_, _, _, err = l.ReadPartitionRecord(7, 50, nil)
		require.ErrorIs(t, err, ErrCorrupt)
	}
}

func BenchmarkReadPartitionRecord(b *testing.B) {
	// The rows of the short log are too few to be sorted for a fetch.
	for _, shape := range [][2]int{{1_000_000, 1}, {1_000_000, 500}, {4000, 1}} {
		records, perBatch := shape[0], shape[1]
		b.Run(fmt.Sprintf("records=%d/batch=%d", records, perBatch), func(b *testing.B) {
			l, err := Open(b.TempDir(), Options{Sync: SyncNever()})
			require.NoError(b, err)
			defer l.Close()
			for range records / perBatch {
				appendNumbered(b, l, perBatch, batch.CodecNone)
			}
			b.ReportAllocs()
			for b.Loop() {
				_, _, lease, err := l.ReadPartitionRecord(7, rand.Uint64N(uint64(records)), nil)
				if err != nil {
					b.Fatal(err)
				}
				lease.Release()
			}
		})
	}
}
