package scheduled

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
)

func withHeaders(pairs ...string) *batch.Record {
	r := &batch.Record{Key: []byte("id"), Value: []byte("value")}
	for i := 0; i < len(pairs); i += 2 {
		r.Headers = append(r.Headers, batch.RecordHeader{Key: []byte(pairs[i]), Value: []byte(pairs[i+1])})
	}
	return r
}

func TestTimes(t *testing.T) {
	want := time.Date(2030, 1, 5, 9, 0, 0, 0, time.UTC).UnixMilli()
	for _, text := range []string{
		"2030-01-05T09:00:00Z", "2030-01-05T10:00:00+01:00", "2030-01-05 09:00:00+00:00", "2030-01-05T09:00Z", "1893834000000",
		" 1893834000000\n", "2030-01-05T08:59:59.9991Z",
	} {
		r, _, err := Decode(withHeaders(AtHeader, text))
		require.NoError(t, err, text)
		require.Equal(t, want, r.At, text)
	}
}

func TestMistakesAreNamed(t *testing.T) {
	const at = "2030-01-05T09:00:00Z"
	null := withHeaders(AtHeader, at)
	null.Value = nil
	for want, r := range map[string]*batch.Record{
		"needs the header zue-schedule-at": withHeaders("deliver-at", at),
		"for these seconds since 1970":     withHeaders(AtHeader, "1893834000"),
		"the time zone is unknown":         withHeaders(AtHeader, "2030-01-05T09:00:00"),
		"must be a time":                   withHeaders(AtHeader, "10m"),
		"between the years":                withHeaders(AtHeader, "0001-01-01T00:00:00Z"),
		"occurs twice":                     withHeaders(AtHeader, at, AtHeader, at),
		"unknown name":                     withHeaders(AtHeader, at, "Zue-Schedule-Key", "k"),
		"must be true or false":            withHeaders(AtHeader, at, TombstoneHeader, "yes"),
		PartitionHeader:                    withHeaders(AtHeader, at, PartitionHeader, "-1"),
		"would cancel its id":              null,
		"has 0 bytes":                      {Value: []byte("v")},
	} {
		_, _, err := Decode(r)
		require.ErrorContains(t, err, want)
	}
}

func TestRecordsSurviveEncoding(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	some := func() []byte { return [][]byte{nil, {}, []byte("id"), {0xff, 0}}[rng.IntN(4)] }
	for range 500 {
		want := Record{ID: []byte("id"), At: minMillis + rng.Int64N(maxMillis-minMillis), Partition: rng.Int32N(3) - 1}
		want.Key, want.Value = some(), some()
		for range rng.IntN(3) {
			want.Headers = append(want.Headers, batch.RecordHeader{Key: []byte("own"), Value: some()})
		}
		got, cancels, err := Decode(new(want.Encode()))
		require.NoError(t, err)
		require.False(t, cancels)
		require.Equal(t, want, got)
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(AtHeader, "1893834000000", PartitionHeader, "3")
	f.Add(KeyHeader, "k", AtHeader, "2030-01-05T10:00:00.5+01:00")
	f.Fuzz(func(t *testing.T, name1, value1, name2, value2 string) {
		r, _, err := Decode(withHeaders(name1, value1, name2, value2))
		if err != nil {
			return
		}
		again, _, err := Decode(new(r.Encode()))
		require.NoError(t, err)
		require.Equal(t, r, again)
	})
}
