package cleaner

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// smallCleaner returns a cleaner with the least memory.
func (n *node) smallCleaner(pace func(int) error, reserved ...string) *Cleaner {
	return New(Options{
		Log:              n.log,
		Catalog:          n.catalog.Reader(),
		SegmentBytes:     storage.MinSegmentBytes,
		CompactionMemory: 1,
		Pace:             pace,
		ReservedTopics:   reserved,
	})
}

// keys returns how many records of each key a partition has in the sealed segments.
func (n *node) keys(partition uint32) map[string]int {
	n.t.Helper()
	found := map[string]int{}
	for _, s := range n.log.Sealed() {
		require.NoError(n.t, n.log.ReadBatches(s.EndLogPos.Index, func(_ uint64, row batch.Row, body []byte) error {
			if row.Partition != partition {
				return nil
			}
			r, err := batch.Open(body, row.Offset, storage.MaxDecompressedBytes)
			for ok := err == nil; ok; {
				var rec storage.Record
				if ok, err = r.Next(&rec); ok {
					found[string(rec.Key)]++
				}
			}
			return err
		}))
	}
	return found
}

// put appends a record, and enough others to seal its segment. It returns the index of its entry.
func (n *node) put(partition uint32, key string, value []byte) uint64 {
	n.t.Helper()
	index := n.append(storage.KindBatches,
		n.body(part{partition: partition, records: []storage.Record{{Timestamp: 1, Key: []byte(key), Value: value}}}))
	n.fill(0, 50, 1)
	return index
}

// numbered returns a batch with the keys from first to end.
func numbered(partition uint32, format string, first, end int) part {
	p := part{partition: partition}
	for i := first; i < end; i++ {
		p.records = append(p.records, storage.Record{Timestamp: 1, Key: fmt.Appendf(nil, format, i), Value: []byte{}})
	}
	return p
}

// TestHugeEntry has an entry with more keys than memory allows. It is compacted in several rounds.
func TestHugeEntry(t *testing.T) {
	n, _ := testNode(t)
	partitions := n.change(catalog.Create, "t", 2, compact)
	const keys = 3 * minSlots
	var parts []part
	for _, partition := range partitions {
		p := numbered(partition, "%d", 0, keys)
		n.append(storage.KindBatches, n.body(p))
		p.records = append(p.records, p.records[:keys/2]...)
		parts = append(parts, p)
	}
	huge := n.append(storage.KindBatches, n.body(parts...))
	n.fill(0, 50, 1)
	n.allow(0)
	c := n.smallCleaner(nil)
	require.NoError(t, c.Run())
	require.Greater(t, c.Progress().CompactedUpTo.Of(1), huge)
	for _, partition := range partitions {
		found := n.keys(partition)
		require.Len(t, found, keys)
		for key, records := range found {
			require.Equal(t, 1, records, key)
		}
	}
	require.NoError(t, n.log.Close())
}

// TestLongKeys has keys that are longer than the cleaner's memory, and differ only at their ends.
func TestLongKeys(t *testing.T) {
	n, _ := testNode(t)
	partition := n.change(catalog.Create, "t", 1, compact)[0]
	long := strings.Repeat("k", 1<<20)
	var last uint64
	for i := range 6 {
		last = n.put(partition, fmt.Sprint(long, i%3), []byte("v"))
	}
	n.allow(0)
	c := n.smallCleaner(nil)
	require.NoError(t, c.Run())
	require.GreaterOrEqual(t, c.Progress().CompactedUpTo.Of(1), last)
	found := n.keys(partition)
	require.Equal(t, []int{3, 1, 1, 1}, []int{len(found), found[long+"0"], found[long+"1"], found[long+"2"]})
	require.NoError(t, n.log.Close())
}

// TestLongCompactionPauses has a writer that makes a compaction long. Before it ends, other topics are compacted, and
// the space of trimmed records is freed.
func TestLongCompactionPauses(t *testing.T) {
	manyKeys := func(partition uint32, i int) part { return numbered(partition, "%d", i*200, (i+1)*200) }
	tests := map[string]struct {
		topics   int
		batch    func(partition uint32, i int) part
		reserved []string
	}{
		"many keys":                {1, manyKeys, nil},
		"many keys in many topics": {50, manyKeys, []string{"victim"}},
		"batches that expand": {1, func(partition uint32, i int) part {
			return part{
				partition: partition,
				codec:     batch.CodecGzip,
				records:   []storage.Record{{Key: fmt.Append(nil, i), Value: make([]byte, 1<<20)}},
			}
		}, nil},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			n, _ := testNode(t)
			victim, trimmed := n.change(catalog.Create, "victim", 1, compact)[0], n.change(catalog.Create, "trimmed", 1)[0]
			var hostile []uint32
			for i := range test.topics {
				hostile = append(hostile, n.change(catalog.Create, fmt.Sprint("hostile", i), 1, compact)...)
			}
			n.fill(victim, 50, 10)
			n.fill(trimmed, 50, 10)
			for i := range 300 {
				n.append(storage.KindBatches, n.body(test.batch(hostile[i%len(hostile)], i)))
			}
			n.fill(0, 50, 1)
			n.allow(0)
			var c *Cleaner
			calls := 0
			c = n.smallCleaner(func(int) error {
				if calls++; calls == 1 {
					n.append(storage.KindControl,
						catalog.EncodeStarts([]catalog.Start{{Partition: trimmed, Offset: 500}}))
				}
				if n.keys(victim)["0"] == 1 && n.keys(trimmed)["0"] < 10 {
					return errPaced
				}
				return nil
			}, test.reserved...)
			require.ErrorIs(t, c.Run(), errPaced)
			require.Zero(t, c.Progress().CompactedUpTo.Of(hostile[len(hostile)-1]), "the compaction has not ended")
			require.NoError(t, n.log.Close())
		})
	}
}

// chunk is the length of the longest copy in snappy's format.
const chunk = 64

// shuffled returns a batch with the keys "name 0" to "name 6", whose values are the same MiB of random chunks in
// different orders. It has about 2.4 MiB, because its encoder finds all repeated chunks. The cleaner's encoder finds
// few.
func shuffled(partition uint32, name string) part {
	random := rand.NewChaCha8([32]byte{})
	value := make([]byte, 1<<20)
	_, _ = random.Read(value)
	chunks := slices.Collect(slices.Chunk(value, chunk))
	p := numbered(partition, name+" %d", 0, 7)
	for i := range p.records {
		p.records[i].Value = slices.Concat(chunks...)
		rand.New(random).Shuffle(len(chunks), reflect.Swapper(chunks))
	}
	body := batch.Append(nil, p.records, 1)
	out, plain := slices.Clone(body[:batch.HeaderSize]), body[batch.HeaderSize:]
	out[1] |= byte(batch.CodecSnappy)
	out = binary.AppendUvarint(out, uint64(len(plain)))
	first, start := map[string]int{}, bytes.Index(plain, value)
	for at := start; at < start+len(value); at += chunk {
		first[string(plain[at:at+chunk])] = at
	}
	for at := 0; at < len(plain); {
		if from, ok := first[string(plain[at:min(at+chunk, len(plain))])]; ok && from < at {
			out = binary.LittleEndian.AppendUint32(append(out, (chunk-1)<<2|3), uint32(at-from))
			at += chunk
			continue
		}
		out = append(out, 0, plain[at]) // a literal of one byte
		at++
	}
	p.encoded = out
	return p
}

// TestEntryCannotGrow has an entry whose batches the cleaner compresses worse than the producer. One batch may grow.
// The other one keeps a deleted record, so the tombstone must stay. The cluster's limit for tombstones has already
// passed the entry.
func TestEntryCannotGrow(t *testing.T) {
	n, _ := testNode(t)
	partitions := n.change(catalog.Create, "t", 2, compact,
		catalog.SettingValue{Setting: catalog.DeleteRetentionMillis, Value: "0"})
	grows, stays := partitions[0], partitions[1]
	large := n.append(storage.KindBatches, n.body(shuffled(grows, "a"), shuffled(stays, "b")))
	c := n.smallCleaner(nil)
	settle := func() {
		for range 3 {
			n.now++
			n.fill(0, 50, 1)
			n.allow(c.Progress().CompactedUpTo.Of(1))
			c.opts.Free = func() (int64, bool) { return 1 << 30, true } // so that little is worth a compaction
			require.NoError(t, c.Run())
		}
	}
	settle()
	require.Greater(t, n.catalog.Reader().Watermarks().TombstoneLimit.Of(1), large)

	n.put(grows, "a 3", []byte("new"))
	deleted := n.put(stays, "b 3", nil)
	for range 2 {
		settle()
		require.Equal(t, 1, n.keys(grows)["a 3"])
		require.Equal(t, 2, n.keys(stays)["b 3"], "the record and its tombstone")
		require.Len(t, n.keys(stays), 7)
		require.Equal(t, deleted-1, c.Progress().CompactedUpTo.Of(1),
			"below the cluster's limit, a node refuses requests to copy its log")
		require.Greater(t, c.Progress().CompactedUpTo.Highest(), deleted, "other topics go on")
		require.Equal(t, []SlowTopic{{"t", Stuck}}, c.Delay().Topics)
		c = n.smallCleaner(nil) // as on a node that has copied the log
	}

	for i := range 7 {
		n.put(stays, fmt.Sprint("b ", i), nil)
	}
	settle()
	settle()
	require.Empty(t, n.keys(stays))
	require.NoError(t, n.log.Close())
}

// TestManyRetentions has topics that all have another retention.ms. Those with the same expired entries share one
// search.
func TestManyRetentions(t *testing.T) {
	n, _ := testNode(t)
	var want []catalog.Start
	for i := range int64(200) {
		partition := n.change(catalog.Create, fmt.Sprint(i), 1, catalog.SettingValue{
			Setting: catalog.RetentionMillis, Value: fmt.Sprint(1000 + i),
		},
			catalog.SettingValue{Setting: catalog.RetentionBytes, Value: "1"})[0]
		n.fill(partition, 1, 1)
		if i <= 150 {
			want = append(want, catalog.Start{Partition: partition, Offset: 10})
		}
	}
	n.allow(0)
	c := n.smallCleaner(nil)
	require.Len(t, c.expired.expiredEntries(n.now+1150), 1)
	starts, err := c.Expired(n.now + 1150)
	require.NoError(t, err)
	require.Equal(t, want, starts)

	for i := range 200 {
		n.change(catalog.Delete, fmt.Sprint(i), 0)
	}
	_, err = c.Expired(n.now)
	require.NoError(t, err)
	require.Zero(t, len(c.expired.expiredUpTo)+len(c.expired.bytesAtLastCheck)+len(c.expired.newStarts), "state of deleted topics")
	require.NoError(t, n.log.Close())
}

// A round that adds the keys of a finished entry again may never get beyond it, and one that skips keys leaves old
// records.
func TestNextRoundAddsOnlyMissingKeys(t *testing.T) {
	a := processedKeys{segmentPrevIndex: 10, doneUpTo: 12, segmentLastIndex: 15, resumeOffsets: map[uint32]uint64{1: 7}}
	for index, want := range map[uint64]uint64{10: 0, 11: none, 12: none, 13: 7, 14: 0, 15: 0, 16: none} {
		require.Equal(t, want, a.firstUnprocessed(index, 1), index)
	}
}

// Without their first records, the batches would not fit into their entry. The cleaner keeps them whole, and tells the
// operator.
func TestTrimmedBatchCannotGrow(t *testing.T) {
	d := newTimed(t)
	partitions := d.change(catalog.Create, "t", 2)
	a := shuffled(partitions[0], "a")
	b := a
	b.partition = partitions[1]
	d.append(storage.KindBatches, d.body(a, b))
	for _, p := range partitions {
		d.trim(p, 1)
	}
	require.NoError(t, d.pass(day+time.Hour))
	require.ErrorIs(t, d.c.Delay().Err, errStuck)
	require.Len(t, d.keys(a.partition), 7)
	for _, p := range partitions {
		d.trim(p, 7)
	}
	require.NoError(t, d.pass(day))
	require.Zero(t, d.c.Delay())
}
