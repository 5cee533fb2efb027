package partition

import (
	"bytes"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// The partitions from 0 to 2 of a tieredLog are tiered. The next one has the markers of transactions.
const tieredPartitions, markers = 3, 3

// tieredLog is a log with a bucket.
type tieredLog struct {
	*modelLog
	options storage.Options
	bucket  *testBucket
}

// newTieredLog returns a log with plain entries, then interleaved partitions with some transactions, and then only
// markers.
func newTieredLog(t *testing.T, seed uint64) *tieredLog {
	background := executor.NewManual(time.Unix(1, 0))
	l := &tieredLog{
		options: storage.Options{FS: vfs.NewMem(), Executor: background, SegmentBytes: 16 << 10},
		bucket:  &testBucket{},
	}
	log, err := storage.Open("log", l.options)
	require.NoError(t, err)
	cache := NewCache(CacheOptions{Bucket: l.bucket, Bytes: 32 << 10, Logger: slog.New(slog.DiscardHandler)})
	topics := catalog.New(10, catalog.DefaultPolicy)
	l.modelLog = &modelLog{
		Reader: Reader{Log: log, Catalog: topics.Reader(), Cache: cache},
		writer: topics,
		t:      t,
		rng:    rand.New(rand.NewPCG(seed, 0)),
		term:   1,
	}
	t.Cleanup(func() {
		cache.Close()
		require.NoError(t, l.Log.Close())
	})
	for range 30 {
		l.appendBatch(0)
	}
	tiered := []catalog.SettingValue{{Setting: catalog.RemoteStorage, Value: "true"}}
	body, _ := l.writer.Change([]catalog.Change{
		{Op: catalog.Create, Name: "a", Partitions: 2, Settings: tiered}, {Op: catalog.Create, Name: "b", Partitions: 1},
		{Op: catalog.Alter, Name: catalog.Default, Settings: tiered},
	})
	l.append(storage.KindControl, body)
	for i := range int64(130) {
		if partition := l.rng.Uint32N(tieredPartitions); l.rng.IntN(6) == 0 {
			l.appendTransaction(partition, i, []catalog.MarkerKind{catalog.Abort, catalog.Abort, catalog.Commit}[i%3])
		} else {
			l.appendBatch(partition)
		}
	}
	for range 40 { // so that all other batches are in sealed segments
		l.appendBatch(markers)
	}
	background.Advance(0)
	return l
}

func (l *tieredLog) appendTransaction(partition uint32, producer int64, outcome catalog.MarkerKind) {
	add := func(partition uint32, body []byte) {
		u, _ := l.Catalog.Usage(partition)
		row := batch.Row{
			Partition: partition, Count: 1, Offset: u.End, Length: uint32(len(body)), Checksum: batch.Checksum(body),
		}
		l.append(storage.KindBatches, append(batch.AppendTable(nil, []batch.Row{row}), body...))
	}
	mark := func(kind catalog.MarkerKind) {
		body := batch.Append(nil, []batch.Record{{Headers: []batch.RecordHeader{catalog.Marker{Kind: kind, Producer: producer}.Header()}}}, 1)
		batch.MarkControl(body)
		add(markers, body)
	}
	body := batch.Append(nil, []batch.Record{{Timestamp: 1000 + l.rng.Int64N(150)}}, 1)
	require.NoError(l.t, batch.SetProducer(body, producer, 0, 0))
	batch.MarkTransactional(body)
	mark(catalog.Begin)
	add(partition, body)
	mark(outcome)
}

// upload writes an object with the batches of a partition from first to about end. It returns nil if all are aborted.
func (l *tieredLog) upload(partition uint32, first, end uint64) *catalog.Object {
	o, err := repository.WriteTiered(l.t.Context(), l.bucket, repository.TieredSource{
		TieredID: repository.TieredID{Partition: partition, First: first}, BlockBytes: 1500,
		Batches: l.With(ReadCommitted).BatchesForTiering(l.t.Context(), partition, first, end),
	}, repository.Transfer{})
	if err == repository.ErrNoBatch {
		return nil
	}
	require.NoError(l.t, err)
	return &catalog.Object{Tiered: o}
}

// tier moves about this many further offsets of a partition to the bucket, and returns the local log start offset.
func (l *tieredLog) tier(partition uint32, offsets uint64) uint64 {
	u, _ := l.Catalog.Usage(partition)
	objects, _ := l.Catalog.Objects().Live(partition)
	first := max(u.Start, objects.End())
	o := l.upload(partition, first, min(first+offsets, u.End))
	if o == nil {
		return first
	}
	body, err := l.writer.Encode(catalog.RecordObject(*o), catalog.Leader{Term: o.Term})
	require.NoError(l.t, err)
	l.append(storage.KindControl, body)
	return o.End
}

// remove removes the aborted batches from the log, and the batches before the local log start offsets.
func (l *tieredLog) remove(local [tieredPartitions + 1]uint64) {
	outcomes := l.Catalog.LogView().Outcomes
	for _, s := range l.Log.Sealed() {
		require.NoError(l.t, l.Log.Clean(s.StartLogPos.Index, s.EndLogPos.Index, func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
			if aborted, err := outcomes.Aborted(row.Partition, row.Offset, body); aborted || row.Offset < local[row.Partition] {
				return nil, err
			}
			return body, nil
		}))
	}
}

// responses returns what each method of the reader says about each offset, time and term.
func (l *tieredLog) responses() (lines []string) {
	r, ctx := l.With(ReadCommitted), l.t.Context()
	var question string
	ask := func(what ...any) func(...any) {
		question = fmt.Sprintln(what...)
		return func(response ...any) { lines = append(lines, question+fmt.Sprintln(response...)) }
	}
	var ranges []storage.PartitionRange
	for p := range uint32(tieredPartitions) {
		u, _ := l.Catalog.Usage(p)
		ranges = append(ranges, storage.PartitionRange{Partition: p, Offset: u.Start, End: u.End})
		for offset := u.Start; offset <= u.End; offset++ {
			end := min(offset+l.rng.Uint64N(20), u.End)
			ask("Visible", p, offset, end)(l.visible(p, offset, end, l.rng.IntN(3000)))
			ask("GlobalOffset", p, offset)(r.GlobalOffset(p, offset))
			ask("TermAt", p, offset, end)(r.TermAt(p, offset, end))
			ask("TermAt", p, offset, u.End)(r.TermAt(p, offset, u.End))
			rec, lease, err := r.Record(p, offset, Unreserved)
			ask("Record", p, offset)(rec.Offset, rec.Timestamp, len(rec.Value), err)
			lease.Release()
			for rec, err := range r.Records(ctx, p, offset, min(offset+3, u.End), Unreserved) {
				require.NoError(l.t, err)
				ask("Records", p, offset)(rec.Offset, rec.Timestamp)
			}
		}
		for global := range l.Log.EndOffset() + 2 {
			start := u.Start + l.rng.Uint64N(u.End-u.Start+1)
			end := start + l.rng.Uint64N(u.End-start+1)
			ask("OffsetAt", p, global)(r.OffsetAt(p, global, u.Start, u.End))
			ask("OffsetAt", p, global, start, end)(r.OffsetAt(p, global, start, end))
		}
		for ms := range int64(160) {
			ask("OffsetForTime", p, 999+ms)(r.OffsetForTime(ctx, p, 999+ms, Unreserved))
		}
		for term := range l.term + 2 {
			ask("EndOfTerm", p, term)(r.EndOfTerm(p, term))
		}
		ask("LatestRecord", p)(r.LatestRecord(ctx, p, Unreserved))
	}
	for more := true; more; {
		runs, lease, err := r.Merged(ranges, storage.Limit{Bytes: 2000})
		require.NoError(l.t, err)
		for _, run := range runs {
			ranges[run.RangeIndex].Offset = run.NextOffset
			for _, b := range run.Batches {
				ask("Merged")(run.RangeIndex, b.Offset, batch.Checksum(b.Body))
			}
		}
		lease.Release()
		more = len(runs) > 0
	}
	ask("Merged ends")(ranges[0].Offset, ranges[1].Offset, ranges[2].Offset)
	return lines
}

// visible describes the batches from offset to end. It reads them with a limit of bytes.
func (l *tieredLog) visible(partition uint32, offset, end uint64, bytes int) (found [][3]uint64) {
	for offset < end {
		batches, next, lease, err := l.With(ReadCommitted).Visible(nil, partition, offset, end,
			storage.Limit{Bytes: bytes})
		require.NoError(l.t, err)
		size := 0
		for _, b := range batches {
			require.Equal(l.t, batch.Checksum(b.Body), b.Checksum)
			found, size = append(found, [3]uint64{b.Offset, b.Term, uint64(b.Checksum)}), size+batch.FrameSize+len(b.Body)
		}
		require.True(l.t, size <= bytes || len(batches) == 1)
		lease.Release()
		offset = next
	}
	return found
}

// A log whose beginning is tiered gives the same results as a twin that has all batches.
func TestTieredResultsAreTheSame(t *testing.T) {
	for seed := range uint64(3) {
		twin, l, rng := newTieredLog(t, seed), newTieredLog(t, seed), rand.New(rand.NewPCG(seed, 1))
		var local [tieredPartitions + 1]uint64
		twin.remove(local)
		tier := func() {
			for range 8 {
				p := rng.Uint32N(tieredPartitions)
				local[p] = l.tier(p, 1+rng.Uint64N(40))
			}
			l.remove(local)
		}
		trim := func() {
			starts := catalog.EncodeStarts([]catalog.Start{
				{Offset: local[0] / 2}, {Partition: 1, Offset: local[1] * 3 / 4}, {Partition: 2, Offset: local[2] + 3},
			})
			l.append(storage.KindControl, starts)
			twin.append(storage.KindControl, starts)
		}
		tierAll := func() {
			for p := range uint32(tieredPartitions) {
				local[p] = l.tier(p, 1000)
			}
			l.remove(local)
		}
		for i, step := range []func(){tier, trim, tier, tierAll} {
			step()
			want, got := twin.responses(), l.responses()
			for k := range min(len(want), len(got)) {
				require.Equal(t, want[k], got[k], "seed %d, step %d, local starts %d", seed, i, local)
			}
			require.Len(t, got, len(want))
		}
	}
}

// A read of the whole log can begin and end in the middle of an entry.
func TestLogBatchesOfALongTable(t *testing.T) {
	l := newTieredLog(t, 1)
	u, err := l.Catalog.Usage(1)
	require.NoError(t, err)
	body, rows := batch.Append(nil, make([]batch.Record, 2), 1), make([]batch.Row, maxLogBatches+10)
	for i := range rows {
		rows[i] = batch.Row{
			Partition: 1,
			Count:     2,
			Offset:    u.End + uint64(2*i),
			Length:    uint32(len(body)),
			Checksum:  batch.Checksum(body),
		}
	}
	first := l.Log.EndOffset()
	l.append(storage.KindBatches, append(batch.AppendTable(nil, rows), bytes.Repeat(body, len(rows))...))
	offset, delta := first+3, uint64(2) // in the second batch
	for _, count := range []int{maxLogBatches, 9, 0} {
		batches, next, lease, err := l.LogBatches(l.Catalog.LogView(), offset, l.Log.EndOffset(), 1)
		require.NoError(t, err)
		require.Len(t, batches, count)
		for _, b := range batches {
			require.Equal(t, []uint64{1, u.End + delta, first + delta},
				[]uint64{uint64(b.Partition), b.Offset, b.GlobalOffset})
			delta += 2
		}
		lease.Release()
		require.Equal(t, first+delta, next)
		offset = next
	}
}

func TestLogBatchesRefuseTieredRecords(t *testing.T) {
	l := newTieredLog(t, 1)
	end, _, err := l.GlobalOffset(1, l.tier(1, 20)-1)
	require.NoError(t, err)
	for offset, want := range map[uint64]error{0: storage.ErrOutOfRange, end: storage.ErrOutOfRange, end + 1: nil} {
		_, _, lease, err := l.LogBatches(l.Catalog.LogView(), offset, l.Log.EndOffset(), 1000)
		require.ErrorIs(t, err, want)
		lease.Release()
	}
}

// openHook calls a function before it opens a file.
type openHook struct {
	vfs.FS
	before *func()
}

func (h openHook) Open(name string, writable bool) (vfs.File, error) {
	(*h.before)()
	return h.FS.Open(name, writable)
}

// A reader finds no object, and then a log without the batches. It must look for objects again.
func TestLocalLogStartOffsetMovesDuringRead(t *testing.T) {
	for name, read := range map[string]func(l *tieredLog) string{
		"Visible":      func(l *tieredLog) string { return fmt.Sprint(l.visible(1, 0, 50, 1000)) },
		"GlobalOffset": func(l *tieredLog) string { return fmt.Sprint(l.GlobalOffset(1, 5)) },
		"OffsetForTime": func(l *tieredLog) string {
			return fmt.Sprint(l.OffsetForTime(t.Context(), 1, 0, Unreserved))
		},
		"EndOfTerm": func(l *tieredLog) string { return fmt.Sprint(l.EndOfTerm(1, 0)) },
		"Merged": func(l *tieredLog) string {
			runs, lease, err := l.Merged([]storage.PartitionRange{{Partition: 1, End: 50}}, storage.Limit{})
			lease.Release()
			return fmt.Sprint(runs[0].NextOffset, err)
		},
	} {
		l := newTieredLog(t, 1)
		want, o := read(l), l.upload(1, 0, 30)
		body, err := l.writer.Encode(catalog.RecordObject(*o), catalog.Leader{Term: o.Term})
		require.NoError(t, err)
		e := storage.NewEntry(l.writer.NextIndex(), l.term, storage.KindControl, body)
		require.NoError(t, l.writer.Add(&e, l.Log.EndOffset()))
		l.remove([...]uint64{0, o.End, 0, 0})

		require.NoError(t, l.Log.Close())
		hook := func() {}
		l.options.FS, l.options.MappedSegments = openHook{l.options.FS, &hook}, 1
		l.Log, err = storage.Open("log", l.options)
		require.NoError(t, err)
		hook = func() { l.writer.Commit(e.Index) } // when the read maps a segment
		require.Equal(t, want, read(l), name)
	}
}

// Tiering adds no allocation to a read of the log.
func TestLocalReadDoesNotAllocate(t *testing.T) {
	l := newTieredLog(t, 1)
	start, dst := l.tier(1, 20), make([]storage.PartitionBatch, 0, 100)
	allocations := func(read func([]storage.PartitionBatch, uint32, uint64, uint64, storage.Limit) ([]storage.PartitionBatch, storage.Lease, error)) float64 {
		return testing.AllocsPerRun(100, func() {
			_, lease, _ := read(dst, 1, start, start+10, storage.Limit{Bytes: 1000})
			lease.Release()
		})
	}
	require.Equal(t, allocations(l.Log.ReadPartition), allocations(l.Batches))
}

func TestRecordReservesATieredBatch(t *testing.T) {
	l := newTieredLog(t, 1)
	u, _ := l.Catalog.Usage(1)
	body := batch.Append(nil, []batch.Record{{Value: make([]byte, unreservedBytes)}}, 1)
	row := batch.Row{Partition: 1, Count: 1, Offset: u.End, Length: uint32(len(body)), Checksum: batch.Checksum(body)}
	l.append(storage.KindBatches, append(batch.AppendTable(nil, []batch.Row{row}), body...))
	reserved := func() (bytes int) {
		rec, lease, err := l.Record(1, u.End, func(n int) error { bytes = n; return nil })
		defer lease.Release()
		require.NoError(t, err)
		require.Len(t, rec.Value, unreservedBytes)
		return bytes
	}
	require.Zero(t, reserved())
	l.tier(1, u.End+1)
	require.Equal(t, len(body), reserved())
}
