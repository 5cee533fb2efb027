package storage

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// Imported batches have gaps, or no records, in segments that were never cleaned.
func TestImportedBatches(t *testing.T) {
	const entries, stride = 60, 1e12
	mem, ex := vfs.NewMem(), executor.NewManual(time.Unix(1, 0))
	o := Options{FS: mem, SegmentBytes: MinSegmentBytes, Executor: ex, IndexInterval: 256}
	l := open(t, "d", o)
	var want []uint64 // global offsets; each entry has 6, of which 1 and 3 have records
	for i := range uint64(entries) {
		r := Record{Timestamp: int64(i + 1), Value: make([]byte, 1000)}
		sparse, err := batch.Retain(nil, batch.Append(nil, []Record{r, r, r, r, r}, 0),
			[]bool{false, true, false, true, false})
		require.NoError(t, err)
		body := batch.AppendTable(nil, []batch.Row{
			{Partition: 1, Offset: i * stride, Count: 5, Length: uint32(len(sparse)), Checksum: batch.Checksum(sparse)},
			{
				Partition: 1,
				Offset:    i*stride + 100,
				Count:     1,
				Length:    batch.HeaderSize,
				Checksum:  batch.Checksum(batch.Empty()),
			},
		})
		if i == 0 {
			require.ErrorIs(t, l.WriteEntries(NewEntry(1, 1, KindData, sparse)), batch.ErrUnsupported,
				"gaps need a table")
		}
		require.NoError(t, l.WriteEntries(NewEntry(i+1, 1, KindBatches, append(append(body, sparse...), batch.Empty()...))))
		want = append(want, 6*i+1, 6*i+3)
	}
	check := func() {
		t.Helper()
		require.EqualValues(t, 6*entries, l.EndOffset())
		require.Equal(t, want, offsetsByRead(t, l))
		require.Equal(t, want, offsetsByRaw(t, l))
		for from := range uint64(14) {
			it, err := l.Iterate(from)
			require.NoError(t, err)
			got := []uint64{}
			for it.Next() {
				got = append(got, it.Record().Offset)
			}
			require.NoError(t, it.Err())
			it.Close()
			require.Equal(t, want[(from+4)/6+(from+2)/6:], got, "from %d", from)
		}
		for i := range uint64(entries - 1) {
			batches, lease, err := l.ReadPartition(nil, 1, i*stride+101, entries*stride, Limit{Bytes: 1})
			require.NoError(t, err)
			require.Equal(t, (i+1)*stride, batches[0].Offset, "a read from a gap returns the next batch")
			lease.Release()
			offset, err := l.OffsetForTime(int64(i + 1))
			require.NoError(t, err)
			require.Equal(t, 6*i+1, offset)
		}
		report, err := l.Verify(t.Context(), nil)
		require.NoError(t, err)
		require.Empty(t, report.Damage)
	}
	check()
	ex.Advance(0)
	require.NotEmpty(t, l.Sealed())
	check()

	o.FS, o.Executor = mem.Crash(nil), executor.NewManual(time.Unix(1, 0))
	l = open(t, "d", o)
	check()
	require.NoError(t, l.Close())
	report, _, err := VerifyFiles(t.Context(), o.FS, "d")
	require.NoError(t, err)
	require.Empty(t, report.Damage)
}

// offsetsByRead returns the offsets at which Read finds a record.
func offsetsByRead(t *testing.T, l *Log) (offsets []uint64) {
	for offset := range l.EndOffset() {
		_, lease, err := l.Read(offset)
		lease.Release()
		if err != nil {
			require.ErrorIs(t, err, ErrNoRecord)
			continue
		}
		offsets = append(offsets, offset)
	}
	return offsets
}

// offsetsByRaw returns the global offsets of the records in the raw entries.
func offsetsByRaw(t *testing.T, l *Log) (offsets []uint64) {
	for global := uint64(0); global < l.EndOffset(); {
		raw, lease, err := l.ReadRaw(global, l.EndOffset(), 1)
		require.NoError(t, err)
		entries, err := newEntryReader(raw)
		require.NoError(t, err)
		e, _, err := entries.Next()
		require.NoError(t, err)
		for row, body := range e.Batches() {
			records, err := batch.NewReader(body, global)
			require.NoError(t, err)
			for more := true; more; {
				var r Record
				more, err = records.Next(&r)
				require.NoError(t, err)
				if more {
					offsets = append(offsets, r.Offset)
				}
			}
			global += uint64(row.Count)
		}
		lease.Release()
	}
	return offsets
}
