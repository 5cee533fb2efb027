package storage

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
)

// entryMaker makes entries of KindBatches, each with n batches of random partitions.
type entryMaker struct {
	rng  *rand.Rand
	ends []uint64 // of each partition
	body []byte   // a batch
	rows []batch.Row
	buf  []byte
}

// newEntryMaker returns an entryMaker for batches with the given number of records with values of size bytes.
func newEntryMaker(partitions, n, records, size int) *entryMaker {
	list := make([]Record, records)
	for i := range list {
		list[i] = Record{Timestamp: 1, Value: make([]byte, size)}
	}
	return &entryMaker{
		rng:  rand.New(rand.NewPCG(1, 1)),
		ends: make([]uint64, partitions),
		body: batch.Append(nil, list, 0),
		rows: make([]batch.Row, n),
	}
}

func (m *entryMaker) next(index uint64) Entry {
	count, sum := uint32(1), batch.Checksum(m.body)
	if h, err := batch.ParseHeader(m.body); err == nil {
		count = uint32(h.Count)
	}
	for i := range m.rows {
		p := m.rng.IntN(len(m.ends))
		m.rows[i] = batch.Row{
			Partition: uint32(p), Count: count, Offset: m.ends[p], Length: uint32(len(m.body)), Checksum: sum,
		}
		m.ends[p] += uint64(count)
	}
	m.buf = batch.AppendTable(m.buf[:0], m.rows)
	for range m.rows {
		m.buf = append(m.buf, m.body...)
	}
	return NewEntry(index, 1, KindBatches, m.buf)
}

// BenchmarkAppendPartitions appends entries with 64 batches of 100 bytes. ns/op is the time for a batch.
func BenchmarkAppendPartitions(b *testing.B) {
	for name, partitions := range map[string]int{"one": 1, "100000": 100_000} {
		b.Run("partitions="+name, func(b *testing.B) {
			l := benchmarkLog(b, Options{Sync: SyncNever()})
			m := newEntryMaker(partitions, 64, 1, 100)
			b.ResetTimer()
			for i := 0; i < b.N; i += 64 {
				require.NoError(b, l.WriteEntries(m.next(l.LastPosition().Index+1)))
			}
		})
	}
}

// BenchmarkLiveRows adds rows of random partitions to the index of a segment. ns/op is the time for a row.
func BenchmarkLiveRows(b *testing.B) {
	b.ReportAllocs()
	m := newEntryMaker(100_000, 64, 1, 100)
	tables, bodies := make([]batch.Table, 1<<10), make([][]byte, 1<<10)
	for i := range tables {
		e := m.next(1)
		t, err := batch.ParseTable(e.Body)
		require.NoError(b, err)
		tables[i], bodies[i] = slices.Clone(t), slices.Clone(e.Body)
	}
	b.ResetTimer()
	x := newActiveBatchIndex(64 << 20)
	for i := 0; i < b.N; i += 64 {
		k := i / 64 % len(tables)
		if k == 0 {
			x = newActiveBatchIndex(64 << 20)
		}
		x.add(int64(k*64), 1, tables[k], bodies[k], false)
	}
}

// BenchmarkReadPartition reads one of 1000 interleaved partitions in order, from the page cache. ns/op is the time for
// a record.
func BenchmarkReadPartition(b *testing.B) {
	for _, c := range []struct {
		name    string
		records int
	}{{"record", 1}, {"16KiB", 150}} {
		b.Run("batch="+c.name, func(b *testing.B) {
			l := benchmarkLog(b, Options{Sync: SyncNever()})
			m := newEntryMaker(1000, 64, c.records, 100)
			for l.Metrics().Bytes < 512<<20 {
				require.NoError(b, l.WriteEntries(m.next(l.LastPosition().Index+1)))
			}
			require.NoError(b, l.Sync())
			b.ResetTimer()
			var batches []PartitionBatch
			var next uint64
			partition := uint32(0)
			for i := 0; i < b.N; {
				if next == m.ends[partition] {
					partition, next = (partition+1)%1000, 0
				}
				got, lease, err := l.ReadPartition(batches[:0], partition, next, m.ends[partition],
					Limit{Bytes: 1 << 20})
				if err != nil || len(got) == 0 {
					b.Fatal(partition, next, err)
				}
				last := &got[len(got)-1]
				read := int(last.Offset-next) + c.records
				next += uint64(read)
				i += read
				batches = got
				lease.Release()
			}
		})
	}
}

// BenchmarkOpenPartitionsAfterKill opens a log of 1 GiB with 100,000 partitions, as a kill leaves it.
func BenchmarkOpenPartitionsAfterKill(b *testing.B) {
	dir := b.TempDir()
	o := Options{Sync: SyncNever(), Executor: executor.NewManual(time.Unix(1, 0))}
	l, err := Open(dir, o)
	require.NoError(b, err)
	m := newEntryMaker(100_000, 64, 1, 100)
	for l.Metrics().Bytes < 1<<30 {
		require.NoError(b, l.WriteEntries(m.next(l.LastPosition().Index+1)))
		o.Executor.(*executor.Manual).Advance(0) // seals segments
	}
	require.NoError(b, l.release()) // closes the files without writing anything, like a kill
	b.ReportAllocs()
	for b.Loop() {
		l, err := Open(dir, o)
		if err != nil {
			b.Fatal(err)
		}
		b.ReportMetric(float64(l.Recovery().Scanned>>20), "MiB-scanned")
		require.NoError(b, l.release())
	}
}
