package batch

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// randomRecords returns n records with null, empty, short and long fields.
func randomRecords(rng *rand.Rand, n int) []Record {
	field := func() []byte {
		switch rng.IntN(6) {
		case 0:
			return nil
		case 1:
			return make([]byte, 60+rng.IntN(200))
		}
		return make([]byte, rng.IntN(20))
	}
	records := make([]Record, n)
	for i := range records {
		records[i] = Record{
			Offset: 100 + uint64(i), Timestamp: 1 + rng.Int64N(1<<rng.IntN(40)), Key: field(), Value: field(),
		}
		for range rng.IntN(8) / 5 {
			records[i].Headers = append(records[i].Headers, RecordHeader{Key: []byte("h"), Value: field()})
		}
	}
	return records
}

// TestRetain compares Retain and NextKey with Next.
func TestRetain(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	for range 1000 {
		records := randomRecords(rng, 1+rng.IntN(20))
		body := Append(nil, records, 0)
		require.NoError(t, SetProducer(body, 7, 8, 9))
		appendTime := rng.IntN(4) == 0
		if appendTime {
			body[1] |= attrLogAppendTime
		}
		before, err := ParseHeader(body)
		require.NoError(t, err)

		var want []Record
		var latest int64
		keep := make([]bool, len(records))
		for i := range records {
			if keep[i] = rng.IntN(3) > 0; keep[i] {
				if appendTime {
					records[i].Timestamp = before.MaxTimestamp
				}
				want = append(want, records[i])
				latest = max(latest, records[i].Timestamp)
			}
		}
		out, err := Retain([]byte("prefix"), body, keep)
		require.NoError(t, err)
		require.Equal(t, "prefix", string(out[:6]))
		r, err := NewReader(out[6:], 100)
		require.NoError(t, err)
		h := r.Header()
		before.Count = int32(len(want))
		if len(want) > 0 {
			before.MaxTimestamp = latest
		}
		require.Equal(t, before, h)

		keys := r
		for i := range want {
			var rec Record
			ok, err := r.Next(&rec)
			require.NoError(t, err)
			require.True(t, ok)
			require.Equal(t, want[i], rec)
			ok, err = keys.NextKey(&rec)
			require.NoError(t, err)
			require.True(t, ok)
			require.Equal(t, want[i].Offset, rec.Offset)
			require.Equal(t, want[i].Timestamp, rec.Timestamp)
			require.Equal(t, want[i].Key, rec.Key)
			require.Equal(t, want[i].Value == nil, rec.Value == nil)
			require.Empty(t, rec.Value)
		}
		var rec Record
		ok, err := keys.NextKey(&rec)
		require.NoError(t, err)
		require.False(t, ok)
	}
}

// TestRetainRefuses passes malformed batches, and wrong numbers of records.
func TestRetainRefuses(t *testing.T) {
	body := Append(nil, []Record{{Timestamp: 1, Value: []byte("a")}, {Timestamp: 1, Value: []byte("b")}}, 0)
	dst := []byte("dst")
	for _, n := range []int{0, 1, 3} {
		out, err := Retain(dst, body, make([]bool, n))
		require.ErrorIs(t, err, ErrMalformed)
		require.Equal(t, "dst", string(out))
	}
	_, err := Retain(nil, body[:len(body)-1], make([]bool, 2))
	require.ErrorIs(t, err, ErrMalformed)
	_, err = Retain(nil, body[:10], nil)
	require.ErrorIs(t, err, ErrMalformed)
	zipped, err := Compress(nil, Append(nil, []Record{{Timestamp: 1, Value: make([]byte, 1000)}}, 0), CodecGzip)
	require.NoError(t, err)
	_, err = Retain(nil, zipped, make([]bool, 1))
	require.ErrorIs(t, err, ErrCompressed)
}

// FuzzNextKey reads arbitrary bytes with NextKey and Next. They find the same records, but NextKey may accept records
// with malformed headers.
func FuzzNextKey(f *testing.F) {
	f.Add(Append(nil, randomRecords(rand.New(rand.NewPCG(1, 2)), 5), 0))
	f.Fuzz(func(t *testing.T, body []byte) {
		r, err := NewReader(body, 5)
		if err != nil {
			return
		}
		keys := r
		for {
			var want, got Record
			ok, err := r.Next(&want)
			found, e := keys.NextKey(&got)
			if err != nil {
				return
			}
			require.NoError(t, e)
			require.Equal(t, ok, found)
			if !ok {
				return
			}
			require.Equal(t, want.Key, got.Key)
			require.Equal(t, want.Offset, got.Offset)
			require.Equal(t, want.Timestamp, got.Timestamp)
			require.Equal(t, want.Value == nil, got.Value == nil)
		}
	})
}

// BenchmarkNextKey reads a batch of 1,000 records of about 100 bytes. ns/op is the time for a record.
func BenchmarkNextKey(b *testing.B) {
	records := make([]Record, 1000)
	for i := range records {
		records[i] = Record{Timestamp: 1, Key: make([]byte, 16), Value: make([]byte, 75)}
	}
	body := Append(nil, records, 0)
	for i := 0; i < b.N; {
		r, err := NewReader(body, 0)
		require.NoError(b, err)
		var rec Record
		for ok := true; ok; i++ {
			if ok, err = r.NextKey(&rec); err != nil {
				b.Fatal(err)
			}
		}
	}
}
