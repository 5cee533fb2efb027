package partition

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// modelLog is a log with two partitions, and a list of the batches that it should have.
type modelLog struct {
	Reader
	writer  *catalog.Catalog
	t       *testing.T
	rng     *rand.Rand
	term    uint64
	batches []modelBatch
}

type modelBatch struct {
	partition                uint32
	offset, end, index, term uint64
	times                    []int64
	global                   uint64
}

func (m *modelLog) append(kind storage.Kind, body []byte) {
	last := m.Log.LastPosition()
	e := storage.NewEntry(last.Index+1, m.term, kind, body)
	require.NoError(m.t, m.writer.Add(&e, last.Offset))
	require.NoError(m.t, m.Log.WriteEntries(e))
	m.writer.Commit(e.Index)
}

// appendBatch appends a batch with random records, sometimes in a new term.
func (m *modelLog) appendBatch(partition uint32) {
	if m.rng.IntN(25) == 0 {
		m.term += 1 + m.rng.Uint64N(2)
	}
	u, _ := m.Catalog.Usage(partition)
	records := make([]batch.Record, 1+m.rng.IntN(4))
	b := modelBatch{
		partition, u.End, u.End + uint64(len(records)), m.writer.NextIndex(), m.term, nil, m.Log.EndOffset(),
	}
	for i := range records {
		b.times = append(b.times, 1000+int64(b.index/4)+m.rng.Int64N(50))
		records[i] = batch.Record{Value: make([]byte, 200), Timestamp: b.times[i]}
	}
	body := batch.Append(nil, records, time.Now().UnixMilli())
	row := batch.Row{
		Partition: partition,
		Count:     uint32(len(records)),
		Offset:    u.End,
		Length:    uint32(len(body)),
		Checksum:  batch.Checksum(body),
	}
	body = append(batch.AppendTable(nil, []batch.Row{row}), body...)
	m.append(storage.KindBatches, body)
	m.batches = append(m.batches, b)
}

// clean removes runs of batches from the sealed segments.
func (m *modelLog) clean() {
	for _, s := range m.Log.Sealed() {
		removed := func(index uint64) bool {
			return index > s.StartLogPos.Index && index <= s.EndLogPos.Index && index/15%2 == 0
		}
		require.NoError(m.t, m.Log.Clean(s.StartLogPos.Index, s.EndLogPos.Index, func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
			if removed(index) {
				return nil, nil
			}
			return body, nil
		}))
		m.batches = slices.DeleteFunc(m.batches, func(b modelBatch) bool { return removed(b.index) })
	}
}

func (m *modelLog) check(partition uint32) {
	u, _ := m.Catalog.Usage(partition)
	want := slices.DeleteFunc(slices.Clone(m.batches), func(b modelBatch) bool {
		return b.partition != partition || b.end <= u.Start
	})
	for term := range m.term + 2 {
		end := u.End
		if i := slices.IndexFunc(want, func(b modelBatch) bool { return b.term > term }); i >= 0 {
			end = max(want[i].offset, u.Start)
		}
		got, err := m.EndOfTerm(partition, term)
		require.NoError(m.t, err)
		require.Equal(m.t, end, got, "term %d", term)
	}
	latest, at, n := u.End, int64(NoTime), 0
	for b, err := range m.scan(m.t.Context(), partition, u.Start, u.End) {
		require.NoError(m.t, err)
		require.Equal(m.t, want[n].term, b.Term)
		for i, ms := range want[n].times {
			if offset := b.Offset + uint64(i); ms > at && offset >= u.Start {
				latest, at = offset, ms
			}
		}
		n++
	}
	require.Len(m.t, want, n)
	offset, ms, err := m.LatestRecord(m.t.Context(), partition, Unreserved)
	require.NoError(m.t, err)
	require.Equal(m.t, []any{latest, at}, []any{offset, ms})
	for range 20 {
		m.checkTime(partition, u, want, 990+m.rng.Int64N(200))
		m.checkGlobal(partition, u, want)
	}
}

// checkGlobal compares the translations of a random offset and a random global offset with the batches of a partition.
func (m *modelLog) checkGlobal(partition uint32, u catalog.Usage, batches []modelBatch) {
	offset, global := u.Start+m.rng.Uint64N(u.End-u.Start+1), m.rng.Uint64N(m.Log.EndOffset()+10)
	wantGlobal, wantStored := m.Log.EndOffset(), false
	if i := slices.IndexFunc(batches, func(b modelBatch) bool { return b.end > offset }); i >= 0 {
		b := batches[i]
		wantGlobal, wantStored = b.global+max(offset, b.offset)-b.offset, b.offset <= offset
	}
	got, stored, err := m.GlobalOffset(partition, offset)
	require.NoError(m.t, err)
	require.Equal(m.t, []any{wantGlobal, wantStored}, []any{got, stored}, "offset %d", offset)

	wantOffset := u.Start
	for _, b := range batches {
		if b.global < global {
			wantOffset = max(u.Start, min(b.end, b.offset+global-b.global))
		}
	}
	got, err = m.OffsetAt(partition, global, u.Start, u.End)
	require.NoError(m.t, err)
	require.Equal(m.t, wantOffset, got, "global offset %d", global)
}

// checkTime compares a search by time with the batches of a partition.
func (m *modelLog) checkTime(partition uint32, u catalog.Usage, batches []modelBatch, since int64) {
	first, at := u.End, int64(NoTime)
	for _, b := range slices.Backward(batches) {
		for i, ms := range slices.Backward(b.times) {
			if offset := b.offset + uint64(i); ms >= since && offset >= u.Start {
				first, at = offset, ms
			}
		}
	}
	offset, ms, err := m.OffsetForTime(m.t.Context(), partition, since, Unreserved)
	require.NoError(m.t, err)
	require.Equal(m.t, []any{first, at}, []any{offset, ms}, "since %d", since)
}

// TestSearchByTimeSkipsBatches counts the batches that searches decode, while one record is dated in the future.
func TestSearchByTimeSkipsBatches(t *testing.T) {
	log, err := storage.Open("log", storage.Options{FS: vfs.NewMem(), SegmentBytes: 64 << 10})
	require.NoError(t, err)
	defer log.Close()
	topics := catalog.New(10, catalog.DefaultPolicy)
	m := &modelLog{Reader: Reader{Log: log, Catalog: topics.Reader()}, writer: topics, t: t, term: 1}
	body, _ := m.writer.Change([]catalog.Change{{Op: catalog.Create, Name: "a", Partitions: 2}})
	m.append(storage.KindControl, body)
	add := func(partition uint32, ms int64) {
		u, _ := m.Catalog.Usage(partition)
		body := batch.Append(nil, []batch.Record{{Timestamp: ms}}, 0)
		row := batch.Row{
			Partition: partition, Count: 1, Offset: u.End, Length: uint32(len(body)), Checksum: batch.Checksum(body),
		}
		m.append(storage.KindBatches, append(batch.AppendTable(nil, []batch.Row{row}), body...))
	}
	add(2, 1<<50)
	for i := range int64(2000) {
		add(1, 1000+i)
	}
	add(1, 5) // the last record is not the latest
	decoded := 0
	count := func(int) error { decoded++; return nil }
	offset, at, err := m.OffsetForTime(t.Context(), 1, 2900, count)
	require.NoError(t, err)
	require.Equal(t, []any{uint64(1900), int64(2900), 1}, []any{offset, at, decoded})
	offset, at, err = m.LatestRecord(t.Context(), 1, count)
	require.NoError(t, err)
	require.Equal(t, []any{uint64(1999), int64(2999)}, []any{offset, at})
	require.Less(t, decoded, 30)
}

func TestSearchesOfPartitions(t *testing.T) {
	for seed := range uint64(20) {
		log, err := storage.Open("log", storage.Options{FS: vfs.NewMem(), SegmentBytes: 16 << 10})
		require.NoError(t, err)
		topics := catalog.New(10, catalog.DefaultPolicy)
		m := &modelLog{
			Reader: Reader{Log: log, Catalog: topics.Reader()},
			writer: topics,
			t:      t,
			rng:    rand.New(rand.NewPCG(seed, 0)),
			term:   1,
		}
		m.check(0)
		for range 100 {
			m.appendBatch(0)
		}
		body, _ := m.writer.Change([]catalog.Change{{Op: catalog.Create, Name: "a", Partitions: 1}})
		m.append(storage.KindControl, body)
		for range 300 {
			m.appendBatch(m.rng.Uint32N(2))
		}
		require.Equal(t, m.term, m.Catalog.Term())
		trim := func() {
			starts := []catalog.Start{{Partition: 0, Offset: 100 + seed}, {Partition: 1, Offset: 10 * seed}}
			m.append(storage.KindControl, catalog.EncodeStarts(starts))
		}
		for _, step := range []func(){func() {}, m.clean, trim} {
			step()
			m.check(0)
			m.check(1)
		}
		require.NoError(t, log.Close())
	}
}
