package storage

import (
	"bytes"
	"fmt"
	"math"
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

// part is a batch of a partition, for tests.
type part struct {
	partition uint32
	offset    uint64
	values    []string
}

// batchesBody returns the body of an entry of KindBatches.
func batchesBody(parts ...part) []byte {
	var rows []batch.Row
	var data []byte
	for _, p := range parts {
		records := make([]Record, len(p.values))
		for i, v := range p.values {
			records[i] = Record{Timestamp: int64(p.offset) + int64(i) + 1, Value: []byte(v)}
		}
		b := batch.Append(nil, records, 0)
		rows = append(rows, batch.Row{
			Partition: p.partition,
			Count:     uint32(len(records)),
			Offset:    p.offset,
			Length:    uint32(len(b)),
			Checksum:  batch.Checksum(b),
		})
		data = append(data, b...)
	}
	return append(batch.AppendTable(nil, rows), data...)
}

// appendParts appends an entry of KindBatches.
func appendParts(t testing.TB, l *Log, parts ...part) {
	t.Helper()
	p := l.LastPosition()
	require.NoError(t, l.WriteEntries(NewEntry(p.Index+1, max(p.Term, 1), KindBatches, batchesBody(parts...))))
}

func TestBatchesAreVerified(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem()})
	body := batchesBody(part{7, 100, []string{"a", "b"}}, part{3, 0, []string{"c"}})
	whole := NewEntry(1, 1, KindBatches, body)
	sum, err := layout.BodyChecksum(layout.KindBatches, body)
	require.NoError(t, err)
	require.Equal(t, batch.Checksum(body[:batch.TableBytes(2)]), sum)
	require.Equal(t, sum, whole.Checksum)
	for i := range body {
		e := whole
		e.Body = append([]byte(nil), body...)
		e.Body[i] ^= 4
		require.ErrorIs(t, l.WriteEntries(e), batch.ErrMalformed, "byte %d", i)
	}
	wrong := append([]byte(nil), body...)
	wrong[8]++ // the count of the first row
	require.ErrorIs(t, l.WriteEntries(NewEntry(1, 1, KindBatches, wrong)), batch.ErrMalformed)
	require.ErrorIs(t, l.WriteEntries(NewEntry(1, 1, KindBatches, body[:20])), batch.ErrMalformed)

	require.NoError(t, l.WriteEntries(whole))
	require.EqualValues(t, 3, l.EndOffset())
	e, lease, err := l.ReadEntry(1)
	require.NoError(t, err)
	require.Equal(t, body, e.Body)
	require.EqualValues(t, 3, e.OffsetCount)
	lease.Release()
	report, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	require.Empty(t, report.Damage)
	require.NoError(t, l.Close())
}

// TestBatchesEndData checks that no entry of KindData follows one of KindBatches, however the log came to its end.
func TestBatchesEndData(t *testing.T) {
	mem := vfs.NewMem()
	ex := executor.NewManual(time.Unix(1, 0))
	o := Options{FS: mem, SegmentBytes: MinSegmentBytes, Executor: ex}
	l := open(t, "d", o)
	appendValue(t, l, "plain")
	refused := func() {
		t.Helper()
		_, err := l.Append(Record{Value: []byte("x")})
		require.ErrorIs(t, err, ErrTopics)
		p := l.LastPosition()
		require.ErrorIs(t, l.WriteEntries(NewEntry(p.Index+1, p.Term, KindData, batch.Append(nil, []Record{{}}, 1))), ErrTopics)
	}
	reopen := func() {
		t.Helper()
		require.NoError(t, l.Close())
		l = open(t, "d", o)
	}
	for i := range 100 {
		appendParts(t, l, part{1, uint64(i), []string{fmt.Sprintf("%0500d", i)}})
		refused()
	}
	require.ErrorIs(t, l.AppendEntries(NewEntry(102, 1, KindBatches, batchesBody(part{1, 100, []string{"a"}})),
		NewEntry(103, 1, KindData, batch.Append(nil, []Record{{}}, 1))).Refused(), ErrTopics)
	reopen()
	refused()
	require.NoError(t, l.TruncateSuffix(50))
	refused()

	// Control entries remain when retention has removed all records. Then the state decides.
	require.NoError(t, l.SetState(State{HasTopics: true}))
	for range 40 {
		last := l.LastPosition()
		require.NoError(t, l.WriteEntries(NewEntry(last.Index+1, last.Term, KindControl, make([]byte, 1000))))
	}
	ex.Advance(0)
	require.NoError(t, l.TruncatePrefix(l.LastPosition().Index))
	require.Equal(t, l.FirstOffset(), l.EndOffset())
	reopen()
	_, err := l.Append(Record{})
	require.ErrorIs(t, err, ErrTopics)

	require.NoError(t, l.Reset(Position{Index: 9, Term: 1, Offset: 5}, State{}))
	appendValue(t, l, "plain")
	appendParts(t, l, part{1, 0, []string{"a"}})
	refused()
	require.NoError(t, l.TruncateSuffix(10))
	appendValue(t, l, "plain")
	require.NoError(t, l.Close())
}

// TestReadBatches reads a log with entries of all kinds by offsets in the log.
func TestReadBatches(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	l := open(t, "d", Options{FS: vfs.NewMem(), SegmentBytes: MinSegmentBytes, IndexInterval: 512})
	var want []Record
	record := func() Record {
		r := Record{
			Offset:    uint64(len(want)),
			Timestamp: int64(len(want)/10*10 + 1 + rng.IntN(5)),
			Value:     fmt.Appendf(nil, "%d %s", len(want), strings.Repeat("x", rng.IntN(300))),
		}
		want = append(want, r)
		return r
	}
	for range 50 {
		_, err := l.Append(record())
		require.NoError(t, err)
	}
	divide := uint64(len(want))
	for i := range 150 {
		p := l.LastPosition()
		if i%20 == 7 {
			require.NoError(t, l.WriteEntries(NewEntry(p.Index+1, 1, KindControl, batchesBody(part{1, 2, []string{"no record"}}))))
			continue
		}
		var rows []batch.Row
		var data []byte
		for range 1 + rng.IntN(20) {
			var records []Record
			for range 1 + rng.IntN(40)*rng.IntN(2) {
				records = append(records, record())
			}
			b, err := batch.AppendCompressed(nil, records, 0, batch.Codec(rng.IntN(2)*int(batch.CodecSnappy)))
			require.NoError(t, err)
			rows = append(rows, batch.Row{
				Partition: rng.Uint32(),
				Count:     uint32(len(records)),
				Offset:    rng.Uint64() >> 2,
				Length:    uint32(len(b)),
				Checksum:  batch.Checksum(b),
			})
			data = append(data, b...)
		}
		require.NoError(t, l.WriteEntries(NewEntry(p.Index+1, 1, KindBatches, append(batch.AppendTable(nil, rows), data...))))
	}
	require.EqualValues(t, len(want), l.EndOffset())
	report, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	require.EqualValues(t, len(want), report.Records)

	for _, i := range rng.Perm(len(want)) {
		rec, _, err := l.ReadInto(uint64(i), nil)
		require.NoError(t, err)
		require.Equal(t, want[i], rec)
	}
	for range 50 {
		from := rng.IntN(len(want))
		it, err := l.Iterate(uint64(from))
		require.NoError(t, err)
		for _, w := range want[from:min(len(want), from+rng.IntN(3000))] {
			require.True(t, it.Next(), "%v", it.Err())
			require.Equal(t, w, *it.Record())
		}
		it.Close()
	}
	for ms := int64(0); ms < int64(len(want))+10; ms += 3 {
		offset, err := l.OffsetForTime(ms)
		require.NoError(t, err)
		i := slices.IndexFunc(want, func(r Record) bool { return r.Timestamp >= ms })
		if i < 0 {
			i = len(want)
		}
		require.EqualValues(t, i, offset, "time %d", ms)
	}
	require.Equal(t, want[:divide], rawRecords(t, l, 0, divide))
	require.Equal(t, want, rawRecords(t, l, 0, math.MaxUint64))
	require.Empty(t, rawRecords(t, l, divide+5, divide))
	require.NoError(t, l.Close())
}

// rawRecords returns the records that ReadRaw returns from an offset up to limit.
func rawRecords(t *testing.T, l *Log, offset, limit uint64) (out []Record) {
	t.Helper()
	for {
		raw, lease, err := l.ReadRaw(offset, limit, 5000)
		require.NoError(t, err)
		if len(raw.Bytes) == 0 {
			return out
		}
		offset = raw.NextOffset
		entries, err := newEntryReader(raw)
		require.NoError(t, err)
		for {
			e, ok, err := entries.Next()
			require.NoError(t, err)
			if !ok {
				break
			}
			records, err := e.Records()
			require.NoError(t, err)
			count := 0
			for rec := (Record{}); ; count++ {
				ok, err := records.Next(&rec)
				require.NoError(t, err)
				if !ok {
					break
				}
				rec.Value = bytes.Clone(rec.Value)
				out = append(out, rec)
			}
			require.Equal(t, count, records.Count())
		}
		lease.Release()
	}
}

func TestKeep(t *testing.T) {
	ex := executor.NewManual(time.Unix(1, 0))
	l := open(t, "d",
		Options{FS: vfs.NewMem(), SegmentBytes: MinSegmentBytes, Executor: ex, RetentionBytes: 3 * MinSegmentBytes})
	require.NoError(t, l.SetState(State{HasTopics: true, KeepFromIndex: 60}))
	for range 100 {
		appendParts(t, l, part{values: []string{string(make([]byte, 1000))}})
	}
	ex.Advance(0)
	require.Zero(t, l.CleanedEnd().Index, "topics have their own retention")
	require.NoError(t, l.TruncatePrefix(90))
	first := l.CleanedEnd().Index + 1
	require.Greater(t, first, uint64(40))
	require.LessOrEqual(t, first, uint64(60))

	require.NoError(t, l.SetState(State{KeepFromIndex: 60}))
	require.NoError(t, l.TruncatePrefix(90))
	require.Greater(t, l.CleanedEnd().Index+1, uint64(60), "Keep has no effect without topics")
	require.NoError(t, l.Close())
}
