package groups

import (
	"encoding/hex"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/storage/batch"
)

// golden has key, value and header of an offset, of one with its own retention, and of a group. They follow FORMAT.md.
var golden = [][3]string{
	{
		"0001 000167 000174 00000002",
		"0004 0000000000000007 00000005 026d 00000000000003e8 01 00 10 09000000000000000000000000000000",
		"00000003 00000000000007d0 000175",
	},
	{
		"0001 000167 000174 00000002",
		"0001 0000000000000007 00016d 00000000000003e8 00000000000003e9",
		"00000003 00000000000007d0 000175",
	},
	{
		"0002 000167",
		"0003 000163 00000004 000170 00016c 00000000000003e8 00000001 00016c 000169 00016b 000168 00000020 00000010 00000001aa 00000001cc",
		"7fffffffffffffff 00 01 000175 00000002 000171 00000001bb 000170",
	},
}

// goldenControl has key and value of a member's profile, of its partitions, of its subscription, of the profile of a
// classic member, and of a group's settings.
var goldenControl = [][3]string{
	{"676d 000167 6d", "01 00000020 00000030 00000010 000169 000172 000572616e6765 00016b 000168 00016f " + goldenHash},
	{"6770 000167 6d", "01 00000004 00000003 02 09000000000000000000000000000000 000400 81010201 00 01 09000000000000000000000000000000 070300 00"},
	{"6774 000167 " + goldenHash, "01 00016f 000170 000175 00000001 000174"},
	{"676d 000167 63", "01 00000020 00000030 00000000 0000 0000 0000 00016b 000168 00016f " + goldenHash + "000170 00000001aa 000171 00000001bb"},
	{"6773 000167", "01 00016f 00000001 001b636f6e73756d65722e73657373696f6e2e74696d656f75742e6d73 000436303030 0000"},
}

const goldenHash = "4562b88ced491afceabf083ea85eb1226b36ac3c01722d9b7bb087cd33f83fcc"

func goldenRecord(t testing.TB, i int) batch.Record { return decodeHex(t, golden[i]) }

func decodeHex(t testing.TB, texts [3]string) batch.Record {
	var parts [3][]byte
	for k, text := range texts {
		var err error
		parts[k], err = hex.DecodeString(strings.ReplaceAll(text, " ", ""))
		require.NoError(t, err)
	}
	if texts[2] == "" {
		return batch.Record{Key: parts[0], Value: parts[1]}
	}
	return batch.Record{
		Key: parts[0], Value: parts[1], Headers: []batch.RecordHeader{{Key: []byte("zue"), Value: parts[2]}},
	}
}

func newMachine() *Machine {
	return New(Config{
		Members: limit.NewQuota(1<<20, new(limit.Counter)), Offsets: limit.NewQuota(1<<20, new(limit.Counter)),
		Retention: func() (time.Duration, bool) { return 0, false },
	})
}

func TestGoldenRecords(t *testing.T) {
	now, p := time.UnixMilli(1000), Partition{"t", 2, 3}
	r := CommitRequest{
		Owner: "u", Offsets: map[Partition]Offset{p: {7, 5, "m"}}, TopicIDs: map[string][16]byte{"t": {9}},
	}
	require.Equal(t, goldenRecord(t, 0), r.record("g", p, now, 2000))
	r.Retention = new(int64(1))
	require.Equal(t, goldenRecord(t, 1), r.record("g", p, now, 2000))

	m := newMachine()
	require.NoError(t, m.Apply(new(goldenRecord(t, 0))))
	require.NoError(t, m.Apply(new(goldenRecord(t, 2))))
	m.Tick(now)
	require.Equal(t, r.Offsets, maps.Collect(m.Offsets("g")))
	require.Equal(t, Profile{
		Instance: new("i"), ClientID: "k", ClientHost: "h", Session: 16 * time.Millisecond, Rebalance: 32 * time.Millisecond,
		Protocols: []Protocol{{"q", []byte{0xbb}}, {"p", []byte{0xaa}}}, Owner: "u",
	}, m.groups["g"].members["l"].Profile)
	m.groups["g"].save()
	require.Equal(t, []batch.Record{goldenRecord(t, 2)}, m.takeChange().Records)
}

func TestGoldenControlRecords(t *testing.T) {
	m, records := newMachine(), []batch.Record{}
	for _, texts := range goldenControl {
		records = append(records, decodeHex(t, texts))
		require.NoError(t, m.Apply(new(decodeHex(t, texts))))
	}
	m.Tick(time.Time{})
	c, at := m.groups["g"].consumer("m"), func(index, since int32, offered bool) heldPartition {
		p := assignor.Partition{Topic: [16]byte{9}, Index: index}
		return heldPartition{Partition: p, assignedEpoch: since, unconfirmed: offered}
	}
	require.Equal(t, consumerProfile{"i", "r", "range", "k", "h", "o", 32 * time.Millisecond, 48 * time.Millisecond, 16 * time.Millisecond, nil}, c.consumerProfile)
	require.Equal(t, newSubscription([]string{"t"}, "p", "u").key, c.subscription.key)
	require.Equal(t, currentAssignment{4, 3, []heldPartition{at(0, 4, false), at(129, 2, true)}, []heldPartition{at(7, 3, false)}}, c.currentAssignment)
	require.Equal(t, 6*time.Second, m.settings["g"].duration(sessionTimeout))
	c.saveProfile()
	c.savePartitions()
	c.group.saveSubscription(c.subscription)
	classicMember := c.group.consumer("c")
	require.Equal(t, []Protocol{{"p", []byte{0xaa}}, {"q", []byte{0xbb}}}, classicMember.classic.protocols)
	classicMember.saveProfile()
	change, err := m.Configure("g", Author{Owner: "o"}, nil, false)
	require.NoError(t, err)
	require.Equal(t, records, change.Control)
}

// No record makes a machine panic, or keep memory after its members and offsets have gone.
func FuzzApply(f *testing.F) {
	for i := range golden {
		r := goldenRecord(f, i)
		f.Add(r.Key, r.Value, r.Headers[0].Value)
	}
	for _, texts := range goldenControl {
		r := decodeHex(f, texts)
		f.Add(r.Key, r.Value, []byte{})
	}
	f.Fuzz(func(t *testing.T, key, value, header []byte) {
		m := newMachine()
		err := m.Apply(&batch.Record{
			Key: key, Value: value, Headers: []batch.RecordHeader{{Key: headerKey, Value: header}},
		})
		if err != nil {
			require.EqualValues(t, share.KeyPrefix, key[0], "only share groups refuse malformed records: %v", err)
			return
		}
		for year := range 3 {
			m.Tick(time.Time{}.AddDate(year, 0, 0))
		}
		require.NoError(t, m.Apply(&batch.Record{Key: key}))
		require.Empty(t, m.List())
		require.Zero(t, m.config.Offsets.Taken()+m.config.Members.Taken())
	})
}
