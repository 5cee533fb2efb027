package storage

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// partitionModel has the expected batches of a log with entries of KindBatches.
type partitionModel struct {
	t       *testing.T
	rng     *rand.Rand
	batches []modelBatch // in the order of the log
	ends    map[uint32]uint64
}

type modelBatch struct {
	part
	index  uint64 // of the entry
	global uint64
}

// append appends an entry with random batches.
func (m *partitionModel) append(l *Log) error {
	p := l.LastPosition()
	var parts []part
	for range 1 + m.rng.IntN(6)*m.rng.IntN(6) {
		b := part{partition: uint32(m.rng.IntN(1 + m.rng.IntN(30)))}
		b.offset = m.ends[b.partition]
		for range 1 + m.rng.IntN(3) {
			b.values = append(b.values, fmt.Sprintf("%d/%d/%d %s", b.partition, m.ends[b.partition], m.rng.IntN(1000), strings.Repeat("v", m.rng.IntN(50)*m.rng.IntN(4))))
			m.ends[b.partition]++
		}
		if m.rng.IntN(100) == 0 {
			b.values[0] += strings.Repeat("long", 1500)
		}
		m.batches = append(m.batches, modelBatch{b, p.Index + 1, p.Offset})
		p.Offset += uint64(len(b.values))
		parts = append(parts, b)
	}
	return l.WriteEntries(NewEntry(p.Index+1, 1, KindBatches, batchesBody(parts...)))
}

// truncate removes the batches after the entry last.
func (m *partitionModel) truncate(last uint64) {
	for len(m.batches) > 0 && m.batches[len(m.batches)-1].index > last {
		b := m.batches[len(m.batches)-1]
		m.ends[b.partition] = b.offset
		m.batches = m.batches[:len(m.batches)-1]
	}
}

// of returns the batches of a partition that are in the log.
func (m *partitionModel) of(l *Log, partition uint32) (out []modelBatch) {
	first := l.CleanedEnd().Index
	for _, b := range m.batches {
		if b.partition == partition && b.index > first {
			out = append(out, b)
		}
	}
	return out
}

// check reads a partition from random offsets on, or completely.
func (m *partitionModel) check(l *Log, partition uint32) {
	m.t.Helper()
	want := m.of(l, partition)
	end := m.ends[partition]
	from := uint64(0)
	if end > 0 && m.rng.IntN(3) > 0 {
		from = m.rng.Uint64N(end)
	}
	for len(want) > 0 && want[0].offset+uint64(len(want[0].values)) <= from {
		want = want[1:]
	}
	first, global, found, err := l.Locate(partition, from)
	require.NoError(m.t, err)
	require.Equal(m.t, len(want) > 0, found)
	if found {
		require.Equal(m.t, []uint64{want[0].offset, want[0].global}, []uint64{first, global})
		for near := max(global, 5) - 5; near < global+10; near++ {
			_, rough, _, err := LocateNear(l, partition, from, near)
			require.NoError(m.t, err)
			for i := range uint64(len(want[0].values)) {
				require.Equal(m.t, global+i >= near, rough+i >= near)
			}
		}
	}
	for {
		got, lease, err := l.ReadPartition(nil, partition, from, end, Limit{Bytes: 1 + m.rng.IntN(2000)})
		require.NoError(m.t, err)
		if len(want) == 0 {
			require.Empty(m.t, got)
			return
		}
		require.NotEmpty(m.t, got, "partition %d from %d to %d", partition, from, end)
		for _, b := range got {
			require.Equal(m.t, want[0].part, decodePart(m.t, partition, b))
			from, want = b.Offset+uint64(len(want[0].values)), want[1:]
		}
		lease.Release()
	}
}

// checkMerged reads some partitions in the order of the log, from random offsets on. Some ranges end early.
func (m *partitionModel) checkMerged(l *Log) {
	m.t.Helper()
	var ranges []PartitionRange
	var want []part
	for _, p := range m.rng.Perm(31)[:1+m.rng.IntN(31)] {
		end := m.ends[uint32(p)]
		r := PartitionRange{Partition: uint32(p), Offset: m.rng.Uint64N(end + 1), End: end}
		if m.rng.IntN(20) == 0 {
			r.End = m.rng.Uint64N(end + 1)
		}
		ranges = append(ranges, r)
	}
	for _, b := range m.batches {
		i := slices.IndexFunc(ranges, func(r PartitionRange) bool { return r.Partition == b.partition })
		if i < 0 || b.index <= l.CleanedEnd().Index || b.offset+uint64(len(b.values)) <= ranges[i].Offset {
			continue
		}
		if max(b.offset, ranges[i].Offset) >= ranges[i].End {
			break
		}
		want = append(want, b.part)
	}
	var got []part
	for {
		batches, lease, err := l.ReadMerged(ranges, Limit{Bytes: 1 + m.rng.IntN(20_000)})
		require.NoError(m.t, err)
		for _, b := range batches {
			r := &ranges[b.Range]
			require.False(m.t, r.Empty)
			p := decodePart(m.t, r.Partition, b.PartitionBatch)
			got, r.Offset = append(got, p), p.offset+uint64(len(p.values))
		}
		if lease.Release(); len(batches) == 0 {
			break
		}
	}
	require.Equal(m.t, want, got)
}

// decodePart decodes a batch of a partition.
func decodePart(tb testing.TB, partition uint32, b PartitionBatch) part {
	t := withoutHelper(tb)
	require.Equal(t, batch.Checksum(b.Body), b.Checksum)
	r, err := batch.NewReader(b.Body, b.Offset)
	require.NoError(t, err)
	out := part{partition: partition, offset: b.Offset}
	for rec := (Record{}); ; {
		ok, err := r.Next(&rec)
		require.NoError(t, err)
		if !ok {
			return out
		}
		out.values = append(out.values, string(rec.Value))
	}
}

// TestPartitions compares reads of partitions with a model, while the log is appended to, truncated at both ends,
// repaired, and opened again after a clean close, a kill or a crash.
func TestPartitions(t *testing.T) {
	for seed := range uint64(60) {
		rng := rand.New(rand.NewPCG(seed, 0))
		ex := executor.NewManual(time.Unix(1, 0))
		o := Options{
			FS:             vfs.NewMem(),
			Executor:       ex,
			SegmentBytes:   MinSegmentBytes,
			IndexInterval:  64 << rng.IntN(6),
			MappedSegments: int(seed % 3),
		}
		if seed%2 == 0 {
			o.summarySizes = tinySummaries
		}
		l := open(t, "d", o)
		m := &partitionModel{t: t, rng: rng, ends: map[uint32]uint64{}}
		if rng.IntN(2) == 0 {
			for range rng.IntN(50) {
				appendValue(t, l, strings.Repeat("plain", 100))
			}
			m.ends[0] = l.EndOffset()
		}
		plain := l.LastPosition().Index
		for range 400 {
			last := l.LastPosition().Index
			switch n := rng.IntN(200); {
			case n < 100:
				require.NoError(t, m.append(l))
			case n < 160:
				m.check(l, uint32(rng.IntN(31)))
			case n < 170:
				m.checkMerged(l)
			case n < 180:
				ex.Step()
				if rng.IntN(2) == 0 {
					require.NoError(t, l.summarize())
				}
			case n < 185 && last > plain:
				last -= rng.Uint64N(min(last-plain, 1+rng.Uint64N(60)) + 1)
				if last >= l.CleanedEnd().Index {
					require.NoError(t, l.TruncateSuffix(last))
					m.truncate(last)
				}
			case n < 187:
				require.NoError(t, l.TruncatePrefix(l.CleanedEnd().Index+rng.Uint64N(last-l.CleanedEnd().Index+1)))
			case n < 190 && last > l.CleanedEnd().Index:
				require.NoError(t, l.Repair(1+l.CleanedEnd().Index+rng.Uint64N(last-l.CleanedEnd().Index), nil))
			case n < 196:
				l = m.reopen(l, &o)
				ex = o.Executor.(*executor.Manual)
			}
		}
		for p := range uint32(31) {
			m.check(l, p)
		}
		require.NoError(t, l.Close())
		require.Zero(t, o.FS.(*vfs.Mem).InUse())
	}
}

// reopen opens the log again after a clean close, a kill or a crash of the machine.
func (m *partitionModel) reopen(l *Log, o *Options) *Log {
	mem := o.FS.(*vfs.Mem)
	switch m.rng.IntN(3) {
	case 0:
		require.NoError(m.t, l.Close())
	case 1:
		require.NoError(m.t, l.release())
	default:
		o.FS = mem.Crash(m.rng)
	}
	if m.rng.IntN(3) == 0 {
		m.damageIndexes(o.FS.(*vfs.Mem))
	}
	o.Executor = executor.NewManual(o.Executor.Now().Add(time.Second))
	if m.rng.IntN(4) == 0 {
		only := *o
		only.ReadOnly = true
		l := open(m.t, "d", only)
		for p := range uint32(31) {
			m.check(l, p)
		}
		require.NoError(m.t, l.Close())
	}
	return open(m.t, "d", *o)
}

// damageIndexes changes or removes partition indexes and summaries.
func (m *partitionModel) damageIndexes(mem *vfs.Mem) {
	names, err := mem.List("d")
	require.NoError(m.t, err)
	for _, name := range names {
		if _, ext, ok := layout.ParseName(name); !ok || ext != ".partitions" && ext != ".summary" || m.rng.IntN(2) == 0 {
			continue
		}
		if m.rng.IntN(3) == 0 {
			require.NoError(m.t, mem.Remove("d/"+name))
			continue
		}
		f, err := mem.Open("d/"+name, true)
		require.NoError(m.t, err)
		size, err := f.Size()
		require.NoError(m.t, err)
		_, err = f.WriteAt([]byte{byte(m.rng.Uint32())}, m.rng.Int64N(size+1))
		require.NoError(m.t, err)
		require.NoError(m.t, f.Close())
	}
}

// TestLiveRows compares the rows of a segment that gets entries with a model, for partitions with the same hash and for
// long lists.
func TestLiveRows(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	x := newActiveBatchIndex(64 << 20)
	require.Empty(t, x.find(1, 0, 1))
	partitions := []uint32{7}
	for p := uint32(8); len(partitions) < 4; p++ {
		if x.bucketOf(p) == x.bucketOf(7) {
			partitions = append(partitions, p)
		}
	}
	want := map[uint32][]uint64{}
	pos := int64(64)
	for i := range 30_000 {
		p := partitions[min(rng.IntN(100), 3)]
		offset := uint64(i) * 2
		want[p] = append(want[p], offset)
		body := batch.AppendTable(nil, []batch.Row{{Partition: p, Count: 2, Offset: offset, Length: batch.HeaderSize}})
		body = append(body, make([]byte, batch.HeaderSize)...)
		table, err := batch.ParseTable(body)
		require.NoError(t, err)
		x.add(pos, 1, table, body, false)
		pos += layout.EntrySize(uint32(len(body)))
		if rng.IntN(300) > 0 {
			continue
		}
		p = partitions[rng.IntN(4)]
		from := rng.Uint64N(uint64(i)*2 + 2)
		if rng.IntN(2) == 0 {
			from = uint64(max(2*i-rng.IntN(100), 0))
		}
		rows := x.find(p, from, 1+int(from%2)*maxReadBatches)
		n, _ := slices.BinarySearch(want[p], from+1)
		n = max(n-1, 0)
		if len(want[p]) == 0 {
			require.Empty(t, rows)
			continue
		}
		require.NotEmpty(t, rows)
		for k := 0; k < rows.count() && rows.row(k).Partition == p; k++ {
			require.Equal(t, want[p][n+k], rows.row(k).BaseOffset)
		}
	}
}

// FuzzPartitionIndex reads arbitrary partition indexes, whose checksum is right.
func FuzzPartitionIndex(f *testing.F) {
	var rows []byte
	for i := range uint32(20) {
		r := layout.PartitionRow{Partition: i / 5, Length: 50, BaseOffset: uint64(i), FilePos: 64 + 50*i}
		rows = r.AppendTo(rows)
	}
	f.Add(rows, uint32(2), uint64(11))
	f.Fuzz(func(t *testing.T, rows []byte, partition uint32, offset uint64) {
		n := len(rows) / layout.PartitionRowSize
		rows = rows[:n*layout.PartitionRowSize]
		b := append(layout.PartitionsHeader{}.Encode([]layout.TermStart{{FilePos: 64, Term: 1}}, rows), rows...)
		x, disk := &sealedBatchIndex{mapping: &coldMapping{bytes: b}}, newDiskReads(executor.System{})
		s := &segment{
			mapping: &coldMapping{bytes: make([]byte, 1000)}, data: make([]byte, 1000), index: &index{data: make([]byte, 4096)},
		}
		if s.parsePartitionIndex(x) != nil {
			require.Zero(t, n)
			return
		}
		s.partitionIndex.sealed.Store(x)
		found, _ := x.find(partition, offset, maxReadBatches, disk) // fails if the rows are not sorted
		if len(found) > 0 {
			require.Equal(t, partition, found.row(0).Partition)
		}
		s.endFilePos.Store(1000)
		got, err := s.readRows(found, &partitionRead{partition: partition, endOffset: math.MaxUint64, limit: Limit{Bytes: 1000}}, disk)
		require.True(t, err != nil || len(got) > 0 || len(found) == 0 || found.row(0).BaseOffset == math.MaxUint64)
		b[len(b)-1]++
		_, err = x.all()
		require.Error(t, err)
	})
}

// With VerifyLater, damage to any byte of a batch must be found, either by the read or by Intact.
func TestVerifyLater(t *testing.T) {
	mem := vfs.NewMem()
	l := open(t, "d", Options{FS: mem, SegmentBytes: MinSegmentBytes})
	for i := range uint64(3) {
		appendParts(t, l, part{1, i, []string{fmt.Sprint("value ", i)}})
	}
	read := func() (unverified []bool, intact int) {
		got, lease, err := l.ReadPartition(nil, 1, 0, 3, Limit{Bytes: 1 << 20, VerifyLater: true})
		require.NoError(t, err)
		defer lease.Release()
		for _, b := range got {
			unverified = append(unverified, b.Unverified)
			require.True(t, !b.Unverified || batch.Ordinary(b.Body))
		}
		for intact < len(got) && Intact(&got[intact]) {
			intact++
		}
		return unverified, intact
	}
	unverified, intact := read()
	require.Equal(t, []bool{false, true, true}, unverified)
	require.Equal(t, 3, intact)

	name := "d/" + layout.SegmentName(1)
	second := batch.Append(nil, []Record{{Timestamp: 2, Value: []byte("value 1")}}, 0)
	start := strings.Index(string(memFile(t, mem, name)), string(second))
	require.Positive(t, start)
	for i, original := range second {
		for bit := range 8 {
			writeMem(t, mem, name, []byte{original ^ 1<<bit}, int64(start+i))
			_, intact := read()
			require.Equal(t, 1, intact, "bit %d of byte %d", bit, i)
		}
		writeMem(t, mem, name, []byte{original}, int64(start+i))
	}
}

// TestReadPartitionDamage damages a batch, and the index.
func TestReadPartitionDamage(t *testing.T) {
	mem := vfs.NewMem()
	ex := executor.NewManual(time.Unix(1, 0))
	o := Options{FS: mem, SegmentBytes: MinSegmentBytes, Executor: ex}
	l := open(t, "d", o)
	for i := range uint64(40) {
		appendParts(t, l, part{1, i, []string{fmt.Sprintf("one %d", i)}},
			part{2, 2 * i, []string{fmt.Sprintf("two %d", i), strings.Repeat("x", 900)}})
	}
	ex.Advance(0)
	require.NoError(t, l.Close())
	name := "d/" + layout.SegmentName(1)
	b := memFile(t, mem, name)
	at := int64(strings.Index(string(b), "two 5"))
	require.Positive(t, at)
	writeMem(t, mem, name, []byte{'T'}, at)

	l = open(t, "d", o)
	read := func(partition uint32, offset uint64) (int, error) {
		got, lease, err := l.ReadPartition(nil, partition, offset, math.MaxUint64, Limit{Bytes: 1 << 20})
		lease.Release()
		return len(got), err
	}
	n, err := read(2, 0)
	require.NoError(t, err)
	require.Equal(t, 5, n)
	n, err = read(1, 5)
	require.NoError(t, err)
	require.Greater(t, n, 5, "the other batches of the entry are not damaged")
	_, err = read(2, 10)
	var damage *CorruptionError
	require.ErrorAs(t, err, &damage)
	require.EqualValues(t, 6, damage.Index)
	require.EqualValues(t, 15, damage.Offset)
	merged, lease, err := l.ReadMerged([]PartitionRange{{Partition: 2, End: 80}, {Partition: 1, End: 40}},
		Limit{Bytes: 1 << 20})
	lease.Release()
	require.NoError(t, err)
	require.Len(t, merged, 11, "all batches before the damaged one")
	both := []PartitionRange{{Partition: 1, Offset: 6, End: 40}, {Partition: 2, Offset: 10, End: 80}}
	_, _, err = l.ReadMerged(both, Limit{})
	require.True(t, both[1].Failed && !both[0].Failed)
	require.Equal(t, damage.Error(), errors.Unwrap(err).Error())
	ranges, err := l.Damaged(damage)
	require.NoError(t, err)
	require.Equal(t, []IndexRange{{6, 6}}, ranges)
	require.NoError(t, l.Repair(6, []Entry{NewEntry(6, 1, KindBatches, batchesBody(part{1, 5, []string{"one 5"}}, part{2, 10, []string{"two 5", strings.Repeat("x", 900)}}))}))
	n, err = read(2, 10)
	require.NoError(t, err)
	require.Positive(t, n)

	require.NoError(t, l.Close())
	_, err = read(1, 0)
	require.ErrorIs(t, err, ErrClosed)
	_, _, err = l.FindTimeInPartition(1, 0, 0)
	require.ErrorIs(t, err, ErrClosed)

	// A damaged table matters only for Locate, or if the index is missing, too.
	b = memFile(t, mem, name)
	writeMem(t, mem, name, []byte{b[layout.SegmentHeaderSize+layout.EntryHeaderSize+5] ^ 1},
		layout.SegmentHeaderSize+layout.EntryHeaderSize+5)
	l = open(t, "d", o)
	_, err = read(1, 1)
	require.NoError(t, err)
	_, _, _, err = l.Locate(2, 0)
	require.ErrorAs(t, err, &damage)
	require.EqualValues(t, 1, damage.Index)
	require.NoError(t, l.Close())
	require.NoError(t, mem.Remove("d/"+layout.PartitionsName(1)))
	l = open(t, "d", o)
	_, err = read(1, 1)
	require.ErrorAs(t, err, &damage)
	require.EqualValues(t, 1, damage.Index)
	_, _, err = l.FindTimeInPartition(1, 0, 0)
	require.True(t, errors.As(err, &damage))
	require.NoError(t, l.Close())
}

// memFile returns the contents of a file.
func memFile(t *testing.T, mem *vfs.Mem, name string) []byte {
	t.Helper()
	f, err := mem.Open(name, false)
	require.NoError(t, err)
	size, err := f.Size()
	require.NoError(t, err)
	b := make([]byte, size)
	_, err = f.ReadAt(b, 0)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	return b
}

// writeMem changes a part of a file.
func writeMem(t *testing.T, mem *vfs.Mem, name string, b []byte, at int64) {
	t.Helper()
	f, err := mem.Open(name, true)
	require.NoError(t, err)
	_, err = f.WriteAt(b, at)
	require.NoError(t, err)
	require.NoError(t, f.Close())
}

// TestReadPartitionWhileAppending has readers follow partitions while the log is appended to and truncated.
func TestReadPartitionWhileAppending(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem(), SegmentBytes: MinSegmentBytes, Sync: SyncNever()})
	const partitions, entries = 20, 3000
	var end atomic.Uint64 // of each partition
	var group sync.WaitGroup
	for p := range uint32(partitions) {
		group.Go(func() {
			for next := uint64(0); next < entries; {
				got, lease, err := l.ReadPartition(nil, p, next, end.Load(), Limit{Bytes: 1 + int(p)*100})
				if err != nil {
					t.Error(err)
					return
				}
				for _, b := range got {
					if v := string(b.Body[len(b.Body)-8 : len(b.Body)-1]); b.Offset != next || v != fmt.Sprintf("%7d", next) {
						t.Errorf("partition %d has %q at offset %d, not %d", p, v, b.Offset, next)
						return
					}
					next++
				}
				lease.Release()
				if len(got) == 0 {
					runtime.Gosched()
				}
			}
		})
	}
	for i := range uint64(entries) {
		parts := make([]part, partitions)
		for p := range parts {
			parts[p] = part{uint32(p), i, []string{fmt.Sprintf("%7d", i)}}
		}
		appendParts(t, l, parts...)
		if i%50 == 1 {
			p := l.LastPosition()
			appendParts(t, l, part{uint32(i) % partitions, i + 1, []string{"truncated"}})
			require.NoError(t, l.TruncateSuffix(p.Index))
		}
		end.Store(i + 1)
	}
	group.Wait()
	require.NoError(t, l.Close())
}

// The sorted rows of the active segment may not include the newest batches of a partition.
func TestReadMergedAcrossSortedRows(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem()})
	defer l.Close()
	end := uint64(0)
	grow := func(batches int) {
		var parts []part
		for range batches {
			parts, end = append(parts, part{1, end, []string{"x"}}, part{2, end, []string{"y"}}), end+1
		}
		appendParts(t, l, parts...)
	}
	for end <= maxRowWalk {
		grow(100)
	}
	_, lease, err := l.ReadPartition(nil, 1, 0, 1, Limit{}) // sorts the rows
	require.NoError(t, err)
	lease.Release()
	grow(3)
	got, lease, err := l.ReadMerged([]PartitionRange{{Partition: 1, Offset: end - 6, End: end}, {Partition: 2, Offset: end - 6, End: end}}, Limit{Bytes: 1 << 20})
	require.NoError(t, err)
	defer lease.Release()
	require.Len(t, got, 12)
	for i, b := range got {
		require.Equal(t, i%2, b.Range)
	}
}

// A search sorts the rows of a live segment. Later rows of a partition do not follow the sorted ones.
func TestRowsAfterTheSortedOnes(t *testing.T) {
	l := open(t, "log", Options{FS: vfs.NewMem(), ManualCommit: true})
	defer l.Close()
	add := func(offset uint64) {
		body := batchesBody(part{1, offset, []string{"one"}}, part{2, offset, []string{"two"}})
		require.NoError(t, l.WriteEntries(NewEntry(offset+1, 1, KindBatches, body)))
	}
	add(0)
	add(1)
	segments := *l.segments.Load()
	segments[len(segments)-1].partitionIndex.active.Load().sort()
	add(2)
	start, err := l.StartForSize(1, 3, 1)
	require.NoError(t, err)
	require.EqualValues(t, 2, start)
}
