package client

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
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
	data := framedBatches(t, 10, 30)
	f := &Fetched{Offset: 11, End: 30, Batches: data}
	require.EqualValues(t, 30, f.Next())
	got, err := decode(f)
	require.NoError(t, err)
	require.Len(t, got, 19)
	require.Equal(t, "11: record 11", got[0])

	_, err = decode(&Fetched{Offset: 30, End: 30, Batches: data})
	require.ErrorIs(t, err, ErrCorrupt, "the batches end before this offset")
	_, err = decode(&Fetched{
		Offset: 10, End: 30, Batches: append(framedBatches(t, 10, 13), framedBatches(t, 12, 15)...),
	})
	require.ErrorIs(t, err, ErrCorrupt, "the batches overlap")

	// Compaction has removed the records 7 to 9, and 13.
	got, err = decode(&Fetched{
		Offset: 7, End: 30, Batches: append(framedBatches(t, 10, 13), framedBatches(t, 14, 15)...),
	})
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
		_, rest, err = parseFetchedBatch(rest, false)
		require.NoError(t, err)
	}
	for i := range data {
		if offsets[i] {
			continue
		}
		changed := append([]byte(nil), data...)
		changed[i] ^= 0x10
		f := &Fetched{Offset: 11, End: 30, Batches: changed}
		f.Next() // must not fail
		values, err := decode(f)
		require.Equal(t, got[:len(values)], values, "byte %d", i)
		if err == nil {
			require.Len(t, values, len(got), "byte %d", i)
		}
	}
}

func FuzzCursor(f *testing.F) {
	f.Add(framedBatches(f, 0, 9), false, uint64(0))
	f.Add(append(wire.BatchPosition{GlobalOffset: 7}.AppendTo(nil), framedBatches(f, 0, 1)...), true, uint64(7))
	f.Fuzz(func(_ *testing.T, data []byte, wholeLog bool, offset uint64) {
		fetched := &Fetched{Offset: offset, End: math.MaxUint64, Batches: data, wholeLog: wholeLog}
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
				f := Fetched{End: records, Batches: data}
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

// TestFetchedWholeLog decodes batches with gaps in their global offsets.
func TestFetchedWholeLog(t *testing.T) {
	t.Parallel()
	data := slices.Concat(
		wire.BatchPosition{Partition: 4, GlobalOffset: 100}.AppendTo(nil), framedBatches(t, 10, 13),
		wire.BatchPosition{Partition: 9, GlobalOffset: 200}.AppendTo(nil), framedBatches(t, 0, 1))
	want := []string{"100 is 4/10", "101 is 4/11", "102 is 4/12", "200 is 9/0"}
	for offset, skipped := range map[uint64]int{50: 0, 100: 0, 102: 2} {
		f := &Fetched{Offset: offset, End: 300, Batches: data, wholeLog: true}
		require.EqualValues(t, 201, f.Next())
		c := newCursor(f)
		for _, text := range want[skipped:] {
			var rec Record
			ok, err := c.next(&rec)
			require.True(t, ok, err)
			require.Equal(t, text, fmt.Sprintf("%d is %d/%d", c.offset-1, c.partition, rec.Offset))
		}
	}
}
