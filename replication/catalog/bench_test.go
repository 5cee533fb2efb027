package catalog

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// names returns names of 24 bytes.
func names(first, count int) []Change {
	changes := make([]Change, count)
	for i := range changes {
		changes[i] = changeOf(Create, fmt.Sprintf("%08x-topic-%09d", uint32(first+i)*2654435761, first+i), 1, nil)
	}
	return changes
}

// withTopics returns a catalog with this number of topics, besides the default one.
func withTopics(t testing.TB, count int) *Catalog {
	c := New(1<<20, DefaultPolicy)
	for first := 0; first < count; first += 10_000 {
		body, _ := c.Change(names(first, min(10_000, count-first)))
		applyControl(t, c, body)
	}
	return c
}

// TestMemory measures the memory of an idle partition.
func TestMemory(t *testing.T) {
	// With one processor, the Go runtime starts no more threads. Each would add 5 KB to the heap.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	heap := func() uint64 {
		runtime.GC()
		runtime.GC()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return m.HeapAlloc
	}
	const topics = 100_000
	before := heap()
	c := withTopics(t, topics)
	perPartition := float64(heap()-before) / topics
	t.Logf("%.1f bytes per partition", perPartition)
	require.Less(t, perPartition, 90.0)

	before = heap()
	var starts []Start
	for i := range uint32(topics) {
		starts = append(starts, Start{Partition: i, Offset: 1})
	}
	applyControl(t, c, EncodeStarts(starts))
	starts = nil
	require.Less(t, float64(heap())-float64(before), 1000.0, "a start needs no more memory")

	var changes []Change
	for _, ch := range names(0, topics) {
		changes = append(changes, changeOf(Alter, ch.Name, 0, []SettingValue{set(RetentionMillis, "1000")}))
	}
	body, _ := c.Change(changes)
	applyControl(t, c, body)
	body, changes = nil, nil
	perPartition = float64(heap()-before) / topics
	runtime.KeepAlive(c)
	t.Logf("%.1f bytes per partition with settings", perPartition)
	require.Less(t, perPartition, 50.0)
}

// randomEntries returns a function that returns the next entry with 64 batches of one record, which are for random ones
// of 100,000 partitions. The body is valid until the next call.
func randomEntries(c *Catalog) func() storage.Entry {
	one := batch.Append(nil, []batch.Record{{Value: make([]byte, 100)}}, 1)
	rows := make([]batch.Row, 64)
	body := append(batch.AppendTable(nil, rows), bytes.Repeat(one, len(rows))...)
	order := rand.New(rand.NewPCG(1, 1)).Perm(100_000)
	n := 0
	return func() storage.Entry {
		for i := range rows {
			rows[i] = batch.Row{
				Partition: uint32(order[n%len(order)]),
				Count:     1,
				Offset:    uint64(n / len(order)),
				Length:    uint32(len(one)),
			}
			n++
		}
		batch.AppendTable(body[:0], rows)
		return storage.Entry{Index: c.NextIndex(), Kind: storage.KindBatches, Body: body}
	}
}

func BenchmarkAddTable(b *testing.B) {
	c := withTopics(b, 100_000)
	next := randomEntries(c)
	b.ReportAllocs()
	for b.Loop() {
		e := next()
		if err := c.Add(&e, 0); err != nil {
			b.Fatal(err)
		}
		c.Commit(e.Index)
	}
}

// BenchmarkReplay adds 1.5 million batches, and commits now and then.
func BenchmarkReplay(b *testing.B) {
	c := withTopics(b, 100_000)
	next := randomEntries(c)
	b.ReportAllocs()
	for b.Loop() {
		for range 1_500_000 / 64 {
			e := next()
			if err := c.Add(&e, 0); err != nil {
				b.Fatal(err)
			}
			if e.Index%100 == 0 {
				c.Commit(e.Index)
			}
		}
	}
}

// BenchmarkCreate creates 10,000 topics when there are 90,000.
func BenchmarkCreate(b *testing.B) {
	changes := names(90_000, 10_000)
	b.ReportAllocs()
	for b.Loop() {
		b.StopTimer()
		c := withTopics(b, 90_000)
		body, _ := c.Change(changes)
		b.StartTimer()
		applyControl(b, c, body)
	}
}

// BenchmarkCreateOne creates and deletes one topic when there are 100,000.
func BenchmarkCreateOne(b *testing.B) {
	c := withTopics(b, 100_000)
	b.ReportAllocs()
	for b.Loop() {
		for _, op := range []Op{Create, Delete} {
			body, errs := c.Change([]Change{changeOf(op, "new", 1, nil)})
			if errs[0] != nil {
				b.Fatal(errs[0])
			}
			applyControl(b, c, body)
		}
	}
}

func BenchmarkChange(b *testing.B) {
	c := withTopics(b, 90_000)
	changes := names(90_000, 10_000)
	b.ReportAllocs()
	for b.Loop() {
		c.Change(changes)
		c.ForgetReserved()
	}
}

// BenchmarkCheckpoint writes and reads a checkpoint of 100,000 topics.
func BenchmarkCheckpoint(b *testing.B) {
	c := withTopics(b, 100_000)
	b.ReportAllocs()
	parts, bytes := 0, 0
	for b.Loop() {
		parts, bytes = 0, 0
		for last := false; !last; parts++ {
			var body []byte
			body, last = c.CheckpointPart(parts == 0, 256<<10)
			bytes += len(body)
			applyControl(b, c, body)
		}
	}
	b.ReportMetric(float64(bytes)/100_000, "B/topic")
	b.ReportMetric(float64(parts), "parts")
	b.ReportMetric(float64(c.CheckpointBytes())/float64(bytes), "Size/bytes")
}

func BenchmarkLookup(b *testing.B) {
	c := withTopics(b, 100_000)
	all := names(0, 100_000)
	b.ReportAllocs()
	i := 0
	for b.Loop() {
		if _, ok := c.Reader().Lookup(all[i%len(all)].Name); !ok {
			b.Fatal("unknown")
		}
		i++
	}
}

func BenchmarkPolicy(b *testing.B) {
	for _, settings := range []bool{false, true} {
		b.Run(fmt.Sprintf("settings=%v", settings), func(b *testing.B) {
			c := withTopics(b, 100_000)
			if settings {
				changes := names(0, 100_000)
				for i := range changes {
					changes[i].Op, changes[i].Settings = Alter, []SettingValue{set(RetentionMillis, fmt.Sprint(i%10))}
				}
				change(b, c, changes...)
			}
			order := rand.New(rand.NewPCG(1, 1)).Perm(100_000)
			b.ReportAllocs()
			i := 0
			for b.Loop() {
				if _, _, exists := c.Reader().Policy(uint32(order[i%len(order)])); !exists {
					b.Fatal("unknown")
				}
				i++
			}
		})
	}
}

// BenchmarkOversized looks at 100,000 partitions without finding one.
func BenchmarkOversized(b *testing.B) {
	c := withTopics(b, 100_000)
	c.topics.policies.defaults.RetentionBytes = 1000
	for b.Loop() {
		c.Reader().Oversized(retentionBytes)
	}
}

func BenchmarkBusiest(b *testing.B) {
	c := withTopics(b, 100_000)
	b.ReportAllocs()
	for b.Loop() {
		c.Reader().Busiest(10, c.topics.throughput.previousStart)
	}
}

func BenchmarkList(b *testing.B) {
	c := withTopics(b, 100_000)
	b.ReportAllocs()
	for b.Loop() {
		c.Reader().List("8", 1000)
	}
}
