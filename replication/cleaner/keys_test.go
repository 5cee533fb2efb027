package cleaner

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestKeyTable compares a keyTable with a map, until its memory is used up.
func TestKeyTable(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	for _, long := range []int{1, 1000, 100_000} {
		table := newKeyTable(2 << 20)
		want := map[string]uint32{}
		for record, full := uint32(1), false; !full; record++ {
			key := strings.Repeat("x", rng.IntN(3))
			if rng.IntN(10) > 0 {
				key = fmt.Sprintf("%s%d", key, rng.IntN(1<<rng.IntN(24)))
			}
			if rng.IntN(200) == 0 {
				key = strings.Repeat(key+"-", 1+rng.IntN(long)/(len(key)+1))
			}
			partition := uint32(rng.IntN(3))
			k := []keyedRecord{{id: table.id([]byte(key))}}
			table.prepare(partition, k)
			s := table.find(partition, &k[0])
			name := fmt.Sprintf("%d/%s", partition, key)
			old, ok := want[name]
			require.Equal(t, ok, s.index != 0)
			require.Equal(t, old, s.record)
			before := len(table.slots)
			if !ok {
				s = table.insert(partition, &k[0], s)
				full = s == nil
			}
			if after := len(table.slots); after != before {
				require.LessOrEqual(t, (before+after)*slotBytes, 2<<20)
			}
			if !full {
				s.index, s.record = 1, record
				want[name] = record
			}
		}
		require.Greater(t, len(want), 2<<20/49, "long keys take no more memory")
		require.Equal(t, len(want), table.count)
	}
}

// A key of 16 bytes does not get the id of a shorter key whose encoding it has.
func TestKeyIDs(t *testing.T) {
	table := newKeyTable(0)
	require.NotEqual(t, table.id([]byte("k")), table.id([]byte{'k', 15: 1}))
	require.NotEqual(t, table.id([]byte{}), table.id(make([]byte, 16)))
}

// BenchmarkKeyTable looks up 1,000,000 different keys of 16 bytes, and adds them. ns/op is the time for a record.
func BenchmarkKeyTable(b *testing.B) {
	table := newKeyTable(128 << 20)
	rng := rand.New(rand.NewPCG(1, 1))
	records := make([]keyedRecord, lookupGroup)
	buf := make([]byte, 16*len(records))
	for i := 0; i < b.N; i += len(records) {
		for k := range records {
			key := buf[k*16:][:16]
			binary.LittleEndian.PutUint64(key, rng.Uint64N(1_000_000))
			records[k] = keyedRecord{id: table.id(key)}
		}
		table.prepare(1, records)
		for k := range records {
			if s := table.find(1, &records[k]); s.index == 0 {
				table.insert(1, &records[k], s).index = 1
			}
		}
	}
}
