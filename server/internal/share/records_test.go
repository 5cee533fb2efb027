package share

import (
	"encoding/hex"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
)

// golden has key and value of a queue, and of the snapshot of its parked offsets.
var golden = [][2]string{
	{"7170 000167 00000001", "02 00016f 01 ac02 0000 01e807 04010101d00f c8016401 ca978112ca1bbdcb"},
	{"7173 000167 00000001", "02 02e807 00010201 00010101e807"},
}

func goldenRecords(t testing.TB) (records []batch.Record) {
	for _, g := range golden {
		key, err := hex.DecodeString(strings.ReplaceAll(g[0], " ", ""))
		require.NoError(t, err)
		value, err := hex.DecodeString(strings.ReplaceAll(g[1], " ", ""))
		require.NoError(t, err)
		records = append(records, batch.Record{Key: key, Value: value})
	}
	return records
}

func TestGoldenRecords(t *testing.T) {
	s := newStory(t, 300)
	s.settings.DeadLetters.Topic = "dead"
	s.settings.Backoff.First = time.Second
	s.receipts = true
	s.take("a", 300)
	require.NoError(t, s.ack("a", Ack{0, 1, Reject}, Ack{1, 2, Release}, Ack{3, 200, Accept}))
	s.settings.Backoff.First = 2 * time.Second
	require.NoError(t, s.ack("a", Ack{2, 3, Release}))
	s.log = []batch.Record{s.log[len(s.log)-1], s.log[len(s.log)-2]}
	require.Equal(t, goldenRecords(t), s.log)
	for range 2 { // compaction can leave them in either order
		s.load(nil)
		require.Equal(t, Progress{Partition: 1, Next: 300, Pending: 102, Locked: 100, Delayed: 2, Dead: 1}, s.progress())
		s.log[0], s.log[1] = s.log[1], s.log[0]
	}
}

// FuzzRecords checks that a machine either refuses a record, or works with it and can load what it writes.
func FuzzRecords(f *testing.F) {
	for _, r := range goldenRecords(f) {
		f.Add(r.Key, r.Value)
	}
	f.Fuzz(func(t *testing.T, key, value []byte) {
		s, r := newStory(t, 1000), batch.Record{Key: key, Value: value}
		if New(s.config).Apply(&r) != nil {
			return
		}
		s.log = append(s.log, r)
		s.load(nil)
		s.take("a", 10)
		s.wait(time.Minute)
		s.load(nil)
	})
}
