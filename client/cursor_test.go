package client

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// framedBatches returns batches with the test records n to m-1, as a server sends them.
func framedBatches(t testing.TB, n, m int) (data []byte) {
	t.Helper()
	for i := n; i < m; {
		first := i
		var records []Record
		for ; len(records) < 1+first%4 && i < m; i++ {
			records = append(records, Record{Timestamp: 1, Value: fmt.Appendf(nil, "record %d", i)})
		}
		b, err := EncodeBatch(records, batch.Codec(first%5))
		require.NoError(t, err)
		data = append(batch.AppendFrame(data, uint64(first), b.Checksum, len(b.Body)), b.Body...)
	}
	return data
}

// decode returns the values from an offset on.
func decode(f *Fetched) (values []string, err error) {
	values = []string{}
	for rec, err := range f.Records() {
		if err != nil {
			return values, err
		}
		values = append(values, fmt.Sprintf("%d: %s", rec.Offset, rec.Value))
	}
	return values, nil
}

func TestFramedBatches(t *testing.T) {
	t.Parallel()
	raw := func(data []byte) storage.RawEntries {
		return storage.RawEntries{Bytes: data, Format: uint8(wire.FormatBatches)}
	}
	data := framedBatches(t, 10, 30)
	f := &Fetched{Offset: 11, End: 30, Raw: raw(data)}
	require.EqualValues(t, 30, f.Next())
	got, err := decode(f)
	require.NoError(t, err)
	require.Len(t, got, 19)
	require.Equal(t, "11: record 11", got[0])

	_, err = decode(&Fetched{Offset: 30, End: 30, Raw: raw(data)})
	require.ErrorIs(t, err, ErrCorrupt, "the batches end before this offset")
	_, err = decode(&Fetched{Offset: 10, End: 30, Raw: raw(append(framedBatches(t, 10, 13), framedBatches(t, 12, 15)...))})
	require.ErrorIs(t, err, ErrCorrupt, "the batches overlap")

	// Compaction has removed the records 7 to 9, and 13.
	got, err = decode(&Fetched{Offset: 7, End: 30, Raw: raw(append(framedBatches(t, 10, 13), framedBatches(t, 14, 15)...))})
	require.NoError(t, err)
	require.Equal(t, []string{"10: record 10", "11: record 11", "12: record 12", "14: record 14"}, got)
	require.EqualValues(t, 9, (&Fetched{Offset: 7, End: 9}).Next(), "the last records were removed")
	got, err = decode(f)
	require.NoError(t, err)

	// Each changed byte is noticed, or changes no record.
	offsets := map[int]bool{} // bytes of the offsets of batches, which have no checksum
	for rest := data; len(rest) > 0; {
		for i := range 8 {
			offsets[len(data)-len(rest)+i] = true
		}
		_, rest, err = parseFramed(rest)
		require.NoError(t, err)
	}
	for i := range data {
		if offsets[i] {
			continue
		}
		changed := append([]byte(nil), data...)
		changed[i] ^= 0x10
		f := &Fetched{Offset: 11, End: 30, Raw: raw(changed)}
		f.Next() // must not fail
		values, err := decode(f)
		require.Equal(t, got[:len(values)], values, "byte %d", i)
		if err == nil {
			require.Len(t, values, len(got), "byte %d", i)
		}
	}
}

func FuzzCursor(f *testing.F) {
	f.Add(framedBatches(f, 0, 9), uint8(wire.FormatBatches), uint64(0))
	f.Add([]byte("entries"), uint8(wire.FormatEntries), uint64(7))
	f.Fuzz(func(_ *testing.T, data []byte, format uint8, offset uint64) {
		fetched := &Fetched{Offset: offset, End: math.MaxUint64, Raw: storage.RawEntries{Bytes: data, Format: format}}
		fetched.Next()
		for _, err := range fetched.Records() {
			if err != nil {
				return
			}
		}
	})
}

func BenchmarkFramedBatches(b *testing.B) {
	const records = 10_000
	for _, size := range []int{1, records} {
		encoded, err := EncodeBatch(slices.Repeat([]Record{{Value: make([]byte, 100)}}, size), batch.CodecNone)
		require.NoError(b, err)
		var data []byte
		for first := 0; first < records; first += size {
			data = append(batch.AppendFrame(data, uint64(first), encoded.Checksum, len(encoded.Body)), encoded.Body...)
		}
		b.Run(fmt.Sprintf("records=%d", size), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				f := Fetched{End: records, Raw: storage.RawEntries{Bytes: data, Format: uint8(wire.FormatBatches)}}
				f.Next()
				c := newCursor(&f)
				var rec Record
				for range records {
					if ok, err := c.next(&rec); !ok {
						b.Fatal(err)
					}
				}
			}
			b.ReportMetric(float64(b.N)*records/b.Elapsed().Seconds(), "records/s")
		})
	}
}

// TestFetchedFromCleanedSegment decodes entries from which records were removed, from each offset on.
func TestFetchedFromCleanedSegment(t *testing.T) {
	t.Parallel()
	l, err := storage.Open("d", storage.Options{FS: vfs.NewMem()})
	require.NoError(t, err)
	defer l.Close()
	for i := range uint64(10) {
		_, err := l.Append(storage.Record{Value: fmt.Append(nil, 2*i)}, storage.Record{Value: fmt.Append(nil, 2*i+1)})
		require.NoError(t, err)
	}
	for i := uint64(10); i < 20; i++ {
		one, two := batch.Append(nil, []Record{{Value: fmt.Append(nil, 2*i)}}, 1), batch.Append(nil, []Record{{Value: fmt.Append(nil, 2*i+1)}}, 1)
		table := batch.AppendTable(nil, []batch.Row{
			{Partition: 1, Count: 1, Offset: i, Length: uint32(len(one)), Checksum: batch.Checksum(one)},
			{Partition: 0, Count: 1, Offset: i, Length: uint32(len(two)), Checksum: batch.Checksum(two)}})
		require.NoError(t, l.WriteEntries(storage.NewEntry(i+1, 1, storage.KindBatches, slices.Concat(table, one, two))))
	}
	w, err := l.Extend() // seals the segment
	require.NoError(t, err)
	require.NoError(t, w.Discard())
	require.NoError(t, l.Clean(0, 20, func(index uint64, r batch.Row, body []byte) ([]byte, error) {
		if index%3 == 0 || r.Partition != uint32(index%2) {
			return nil, nil
		}
		return body, nil
	}))
	var want []uint64
	for offset := range l.EndOffset() {
		if _, lease, err := l.Read(offset); err == nil {
			want = append(want, offset)
			lease.Release()
		}
	}
	require.Equal(t, []uint64{2, 3, 6, 7, 14, 15, 18, 19, 20, 24, 27, 31, 32, 36, 39}, want)
	for offset := range l.EndOffset() {
		raw, lease, err := l.ReadRaw(offset, l.EndOffset(), 1<<20)
		require.NoError(t, err)
		f := Fetched{Offset: offset, Raw: raw}
		var got []uint64
		for rec, err := range f.Records() {
			require.NoError(t, err)
			global, err := strconv.ParseUint(string(rec.Value), 10, 64)
			require.NoError(t, err)
			got = append(got, global)
		}
		i, _ := slices.BinarySearch(want, offset)
		require.Equal(t, want[i:], got, "from offset %d", offset)
		lease.Release()
	}
}
