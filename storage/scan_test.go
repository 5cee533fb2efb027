package storage

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// scanned is a batch that ReadBatches has visited.
type scanned struct {
	batch.Row
	index uint64
	size  int64 // that StartForSize counts
}

// scan returns the batches of each segment, after comparing them with the model.
func (m *partitionModel) scan(l *Log) (segments [][]scanned) {
	t := withoutHelper(m.t)
	want := m.batches
	for len(want) > 0 && want[0].index < (*l.segments.Load())[0].firstIndex() {
		want = want[1:]
	}
	for _, s := range *l.segments.Load() {
		var out []scanned
		err := l.ReadBatches(s.firstIndex(), func(index uint64, r batch.Row, body []byte) error {
			require.Equal(t, batch.Checksum(body), r.Checksum)
			require.Len(t, body, int(r.Length))
			b := want[0]
			require.Equal(t, b.index, index)
			require.Equal(t, b.part,
				decodePart(m.t, r.Partition, PartitionBatch{Offset: r.Offset, Checksum: r.Checksum, Body: body}))
			want = want[1:]
			out = append(out, scanned{r, index, int64(r.Length)})
			return nil
		})
		require.NoError(t, err)
		segments = append(segments, out)
	}
	require.Empty(t, want)
	return segments
}

// checkScans compares the results of the methods in scan.go with those of ReadBatches.
func (m *partitionModel) checkScans(l *Log) {
	m.t.Helper()
	segments := m.scan(l)
	var all []scanned
	for i, batches := range segments {
		all = append(all, batches...)
		m.checkRows(l, (*l.segments.Load())[i].firstIndex(), batches)
	}

	last := l.LastPosition().Index
	for range 10 {
		after, last := m.rng.Uint64N(last+1), m.rng.Uint64N(last+1)
		want, got := map[uint32]uint64{}, map[uint32]uint64{}
		for _, b := range all {
			if b.index > after && b.index <= last && b.Partition%4 != 1 {
				want[b.Partition] = b.Offset + uint64(b.Count)
			}
		}
		wanted := func(p uint32) bool { return p%4 != 1 }
		require.NoError(m.t, l.PartitionEnds(after, last, wanted, func(p uint32, end uint64) {
			require.Greater(m.t, end, got[p])
			got[p] = end
		}))
		require.Equal(m.t, want, got, "after %d to %d", after, last)
	}

	for range 10 {
		partition := uint32(m.rng.IntN(31) * m.rng.IntN(2))
		end := m.rng.Uint64N(m.ends[partition] + 1)
		limit := m.rng.Int64N(1 << m.rng.IntN(18))
		want, left := end, limit
		for _, b := range slices.Backward(all) {
			if b.Partition != partition || b.Offset >= end {
				continue
			}
			want, left = b.Offset, left-b.size
			if left <= 0 {
				break
			}
		}
		got, err := l.StartForSize(partition, end, limit)
		require.NoError(m.t, err)
		require.Equal(m.t, want, got, "%d bytes of partition %d before %d", limit, partition, end)
		for _, start := range []uint64{got, m.rng.Uint64N(end + 1)} { // the second one may be in a batch, or in a gap
			var size, count int64
			for _, b := range all {
				if b.Partition == partition && b.Offset >= start && b.Offset < end {
					size += b.size
					count++
				}
			}
			measured, batches, err := l.PartitionBytes(partition, start, end)
			require.NoError(m.t, err)
			require.Equal(m.t, count, batches)
			require.Equal(m.t, size, measured, "partition %d from %d to %d", partition, start, end)
		}
	}
}

// checkRows compares VisitBatchSizes with the batches of a segment.
func (m *partitionModel) checkRows(l *Log, index uint64, batches []scanned) {
	m.t.Helper()
	type row struct {
		partition uint32
		offset    uint64
		bytes     int
	}
	var want, got []row
	for _, b := range batches {
		want = append(want, row{b.Partition, b.Offset, int(b.Length)})
	}
	slices.SortFunc(want, func(a, b row) int {
		if a.partition != b.partition {
			return int(a.partition) - int(b.partition)
		}
		return int(a.offset) - int(b.offset)
	})
	require.NoError(m.t, l.VisitBatchSizes(index, func(partition uint32, offset uint64, bytes int) {
		got = append(got, row{partition, offset, bytes})
	}))
	require.Equal(m.t, want, got)
}

// TestScan compares the methods that read batches by segment with a model, in logs that retention has shortened or not.
func TestScan(t *testing.T) {
	for seed := range uint64(8) {
		rng := rand.New(rand.NewPCG(seed, 1))
		ex := executor.NewManual(time.Unix(1, 0))
		o := Options{FS: vfs.NewMem(), Executor: ex, SegmentBytes: MinSegmentBytes, IndexInterval: 64 << rng.IntN(6)}
		l := open(t, "d", o)
		m := &partitionModel{t: t, rng: rng, ends: map[uint32]uint64{}}
		m.checkScans(l)
		for range 10 {
			for range rng.IntN(40) {
				require.NoError(t, m.append(l))
			}
			switch rng.IntN(8) {
			case 0, 1:
				l = m.reopen(l, &o)
			case 2:
				require.NoError(t, l.TruncatePrefix(l.CleanedEnd().Index+rng.Uint64N(l.LastPosition().Index-l.CleanedEnd().Index+1)))
			case 3, 4, 5:
				o.Executor.(*executor.Manual).Step()
			}
			m.checkScans(l)
		}
		require.NoError(t, l.Close())
		require.Zero(t, o.FS.(*vfs.Mem).InUse())
	}
}

// TestScanCleaned is like TestScan, for a log from which batches and records are removed.
func TestScanCleaned(t *testing.T) {
	for seed := range uint64(8) {
		rng := rand.New(rand.NewPCG(seed, 2))
		ex := executor.NewManual(time.Unix(1, 0))
		l := open(t, "d",
			Options{FS: vfs.NewMem(), Executor: ex, SegmentBytes: MinSegmentBytes, IndexInterval: 64 << rng.IntN(6)})
		m := &partitionModel{t: t, rng: rng, ends: map[uint32]uint64{}}
		for range 20 {
			for range rng.IntN(60) {
				require.NoError(t, m.append(l))
			}
			ex.Advance(0)
			if sealed := l.Sealed(); len(sealed) > 0 {
				from := rng.IntN(len(sealed))
				to := from + rng.IntN(len(sealed)-from)
				m.clean(l, sealed[from].StartLogPos.Index, sealed[to].EndLogPos.Index)
			}
			m.checkScans(l)
		}
		require.NoError(t, l.Close())
	}
}

// clean removes random batches, and random records from others.
func (m *partitionModel) clean(l *Log, after, last uint64) {
	m.t.Helper()
	n := 0
	for n < len(m.batches) && m.batches[n].index <= after {
		n++
	}
	left := slices.Clone(m.batches[:n])
	share := m.rng.IntN(4)
	require.NoError(m.t, l.Clean(after, last, func(index uint64, r batch.Row, body []byte) ([]byte, error) {
		remove := m.rng.IntN(4) < share
		b := m.batches[n]
		n++
		require.Equal(m.t, b.index, index)
		if remove {
			return nil, nil
		}
		h, err := batch.ParseHeader(body)
		require.NoError(m.t, err)
		if h.Count > 1 && m.rng.IntN(2) == 0 {
			keep := make([]bool, h.Count)
			keep[m.rng.IntN(len(keep))] = true
			b.values = []string{b.values[slices.Index(keep, true)]}
			body, err = batch.Retain(nil, body, keep)
			require.NoError(m.t, err)
		}
		left = append(left, b)
		return body, nil
	}))
	m.batches = append(left, m.batches[n:]...)
}

// TestScanControl scans a log whose last segment has only control entries.
func TestScanControl(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem()})
	appendParts(t, l, part{0, 0, []string{"one"}})
	for i := range uint64(100) {
		require.NoError(t, l.WriteEntries(NewEntry(i+2, 1, KindControl, make([]byte, 100))))
	}
	start, err := l.StartForSize(0, 1, 0)
	require.NoError(t, err)
	require.Zero(t, start, "the last batch stays")
	all := func(uint32) bool { return true }
	require.NoError(t, l.PartitionEnds(1, 101, all, func(p uint32, end uint64) {
		t.Errorf("partition %d has a batch before %d", p, end)
	}))
	count := 0
	require.NoError(t, l.PartitionEnds(0, 101, all, func(p uint32, end uint64) {
		require.Equal(t, []uint64{0, 1}, []uint64{uint64(p), end})
		count++
	}))
	require.Equal(t, 1, count)
	require.NoError(t, l.Close())
}

// TestScanDamage damages a batch, which is an error for the methods that read it.
func TestScanDamage(t *testing.T) {
	mem := vfs.NewMem()
	o := Options{FS: mem, Executor: executor.NewManual(time.Unix(1, 0))}
	l := open(t, "d", o)
	for i := range uint64(10) {
		appendParts(t, l, part{1, i, []string{fmt.Sprintf("one %d", i)}},
			part{2, i, []string{fmt.Sprintf("two %d", i)}})
	}
	require.NoError(t, l.Close())
	name := "d/" + layout.SegmentName(1)
	b := memFile(t, mem, name)
	writeMem(t, mem, name, []byte{'T'}, int64(strings.Index(string(b), "two 5")))

	l = open(t, "d", o)
	var damage *CorruptionError
	n := 0
	err := l.ReadBatches(1, func(uint64, batch.Row, []byte) error { n++; return nil })
	require.ErrorAs(t, err, &damage)
	require.EqualValues(t, 6, damage.Index)
	require.Equal(t, 10, n)
	all := func(uint32) bool { return true }
	damage = nil
	require.ErrorAs(t, l.PartitionEnds(0, 6, all, func(uint32, uint64) {}), &damage)
	require.EqualValues(t, 6, damage.Index)
	require.NoError(t, l.PartitionEnds(0, 7, all, func(uint32, uint64) {}))
	require.NoError(t, l.VisitBatchSizes(1, func(uint32, uint64, int) {}))

	stop := errors.New("stop")
	require.ErrorIs(t, l.ReadBatches(1, func(uint64, batch.Row, []byte) error { return stop }), stop)
	require.ErrorIs(t, l.ReadBatches(0, nil), ErrNoEntry)
	require.ErrorIs(t, l.VisitBatchSizes(0, nil), ErrNoEntry)
	require.NoError(t, l.Close())
	require.ErrorIs(t, l.ReadBatches(1, nil), ErrClosed)
	require.ErrorIs(t, l.VisitBatchSizes(1, nil), ErrClosed)
	require.ErrorIs(t, l.PartitionEnds(0, 1, all, nil), ErrClosed)
	_, err = l.StartForSize(1, 5, 0)
	require.ErrorIs(t, err, ErrClosed)
	require.Zero(t, mem.InUse())
}

// TestScanDamagedPartitionIndex damages a partition index while it is in use. Retention would otherwise remove records
// that are too young.
func TestScanDamagedPartitionIndex(t *testing.T) {
	mem := vfs.NewMem()
	o := Options{FS: mem, Executor: executor.NewManual(time.Unix(1, 0)), SegmentBytes: MinSegmentBytes}
	l := open(t, "d", o)
	for i := range uint64(40) {
		appendParts(t, l, part{1, i, []string{strings.Repeat("v", 1000)}})
	}
	require.NoError(t, l.Close())
	o.Executor = executor.NewManual(time.Unix(1, 0))
	l = open(t, "d", o)
	ends := func() (ends []uint64) {
		require.NoError(t, l.PartitionEnds(0, 10, func(uint32) bool { return true }, func(_ uint32, end uint64) { ends = append(ends, end) }))
		return ends
	}
	start, err := l.StartForSize(1, 40, 35_000)
	require.NoError(t, err)
	require.Equal(t, []uint64{10}, ends())
	files, err := mem.List("d")
	require.NoError(t, err)
	at := slices.IndexFunc(files, func(name string) bool { return strings.HasSuffix(name, ".partitions") })
	b := memFile(t, mem, "d/"+files[at])
	for i := layout.PartitionsHeaderSize; i < len(b); i++ {
		writeMem(t, mem, "d/"+files[at], []byte{b[i] ^ 0x40}, int64(i))
		require.Equal(t, []uint64{10}, ends(), "byte %d", i)
		again, err := l.StartForSize(1, 40, 35_000)
		require.NoError(t, err)
		require.Equal(t, start, again, "byte %d", i)
	}
	require.NoError(t, l.Close())
	require.Zero(t, mem.InUse())
}

// BenchmarkScan scans a log of 512 MiB with batches of 1,000 records of 100 bytes. ns/op is the time for the whole log.
func BenchmarkScan(b *testing.B) {
	l := benchmarkLog(b, Options{Sync: SyncNever()})
	m := newEntryMaker(1000, 8, 1000, 80)
	for l.Metrics().Bytes < 512<<20 {
		require.NoError(b, l.WriteEntries(m.next(l.LastPosition().Index+1)))
	}
	require.NoError(b, l.Sync())
	b.Run("ReadBatches", func(b *testing.B) {
		b.SetBytes(512 << 20)
		for b.Loop() {
			for _, p := range l.SegmentStarts() {
				require.NoError(b, l.ReadBatches(p.Index+1, func(uint64, batch.Row, []byte) error { return nil }))
			}
		}
	})
	b.Run("VisitRows", func(b *testing.B) {
		for b.Loop() {
			for _, p := range l.SegmentStarts() {
				require.NoError(b, l.VisitBatchSizes(p.Index+1, func(uint32, uint64, int) {}))
			}
		}
	})
	b.Run("PartitionEnds", func(b *testing.B) {
		for b.Loop() {
			require.NoError(b, l.PartitionEnds(0, l.LastPosition().Index, func(uint32) bool { return true }, func(uint32, uint64) {}))
		}
	})
	b.Run("StartForSize", func(b *testing.B) {
		for i := 0; b.Loop(); i++ {
			_, err := l.StartForSize(uint32(i%1000), m.ends[i%1000], 200<<10)
			require.NoError(b, err)
		}
	})
}
