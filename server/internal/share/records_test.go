package share

import (
	"encoding/hex"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
)

// golden has key and value of a queue, and of its dead offsets.
var golden = [][2]string{
	{"7170 000167 00000001", "01 00016f 01 ac02 010101 c6016400"},
	{"7164 000167 00000001", "01 00016f 000101"},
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
	s.settings.DeadLetters.Topic, s.log = "dead", nil
	s.take("a", 300)
	require.NoError(t, s.ack("a", Ack{0, 1, Reject}, Ack{1, 2, Release}, Ack{2, 200, Accept}))
	require.Equal(t, goldenRecords(t), s.log)
	for range 2 { // compaction can leave them in either order
		s.load(nil)
		require.Equal(t, Progress{Partition: 1, Next: 300, Pending: 101, Dead: 1}, s.progress())
		require.Equal(t, "1-2#2 200-300#1", s.take("a", 300))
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
