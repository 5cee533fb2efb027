package storage

import (
	"encoding/binary"
	"errors"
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

// thin returns a copy of a batch with only the records that keep accepts, or nil without any.
func thin(t testing.TB, body []byte, keep func(offset uint64) bool) []byte {
	t.Helper()
	out := slices.Clone(body[:batch.HeaderSize])
	r, err := batch.NewReader(body, 0)
	require.NoError(t, err)
	count := uint32(0)
	for {
		from := r.Position()
		offset, ok, err := r.Skip()
		require.NoError(t, err)
		if !ok {
			break
		}
		if keep(offset) {
			out = append(out, body[from:r.Position()]...)
			count++
		}
	}
	binary.BigEndian.PutUint32(out[36:], count)
	if count == 0 {
		return nil
	}
	return out
}

// cleanModel has the records that a log should have. Some were removed by Clean.
type cleanModel struct {
	t      *testing.T
	rng    *rand.Rand
	topics bool
	live   []cleanRecord // ascending
	ends   [5]uint64     // of the partitions, if topics is set
}

type cleanRecord struct {
	global    uint64
	partition uint32
	offset    uint64 // in the partition
	time      int64
	value     string
}

func compareGlobal(r cleanRecord, global uint64) int {
	switch {
	case r.global < global:
		return -1
	case r.global > global:
		return 1
	}
	return 0
}

// append appends an entry with random records.
func (m *cleanModel) append(l *Log) {
	p := l.LastPosition()
	if m.rng.IntN(5) == 0 {
		require.NoError(m.t, l.WriteEntries(control(p.Index+1, max(p.Term, 1)+m.rng.Uint64N(2), "control")))
		return
	}
	global := p.Offset
	value := func() string {
		n := m.rng.IntN(60)
		if m.rng.IntN(100) == 0 {
			n = 6000
		}
		return fmt.Sprintf("%d %s", m.rng.IntN(1000), strings.Repeat("v", n))
	}
	if !m.topics {
		records := make([]Record, 1+m.rng.IntN(5)*m.rng.IntN(5))
		for i := range records {
			records[i] = Record{Timestamp: 1 + m.rng.Int64N(1000), Value: []byte(value())}
			m.live = append(m.live, cleanRecord{global, 0, global, records[i].Timestamp, string(records[i].Value)})
			global++
		}
		_, err := l.Append(records...)
		require.NoError(m.t, err)
		return
	}
	var parts []part
	for range 1 + m.rng.IntN(5) {
		b := part{partition: uint32(m.rng.IntN(len(m.ends)))}
		b.offset = m.ends[b.partition]
		for range 1 + m.rng.IntN(4) {
			b.values = append(b.values, value())
			end := &m.ends[b.partition]
			m.live = append(m.live, cleanRecord{global, b.partition, *end, int64(*end) + 1, b.values[len(b.values)-1]})
			global, *end = global+1, *end+1
		}
		parts = append(parts, b)
	}
	appendParts(m.t, l, parts...)
}

// clean cleans a random range of segments, and removes random batches and records.
func (m *cleanModel) clean(l *Log) error {
	sealed := l.Sealed()
	if len(sealed) == 0 {
		return nil
	}
	i := m.rng.IntN(len(sealed))
	k := i + m.rng.IntN(min(len(sealed)-i, 4))
	from, to := sealed[i].StartLogPos, sealed[k].EndLogPos
	rare := m.rng.IntN(4) // how often something remains
	gone := map[[2]uint64]bool{}
	err := l.Clean(from.Index, to.Index, func(index uint64, r batch.Row, body []byte) ([]byte, error) {
		require.Greater(m.t, index, from.Index)
		require.LessOrEqual(m.t, index, to.Index)
		require.Equal(m.t, batch.Checksum(body), r.Checksum)
		remove := func(delta uint64) bool {
			gone[[2]uint64{uint64(r.Partition), r.Offset + delta}] = true
			return false
		}
		switch {
		case m.rng.IntN(4) < rare:
			return body, nil
		case m.rng.IntN(2) == 0:
			return thin(m.t, body, func(delta uint64) bool { return m.rng.IntN(2) == 0 || remove(delta) }), nil
		}
		return thin(m.t, body, remove), nil
	})
	if err == nil {
		m.live = slices.DeleteFunc(m.live, func(r cleanRecord) bool {
			return gone[[2]uint64{uint64(r.partition), r.offset}]
		})
	}
	return err
}

// from returns the records from a global offset on.
func (m *cleanModel) from(global uint64) []cleanRecord {
	i, _ := slices.BinarySearchFunc(m.live, global, compareGlobal)
	return m.live[i:]
}

// check compares all ways of reading with the model.
func (m *cleanModel) check(l *Log) {
	m.t.Helper()
	first, end := l.FirstOffset(), l.EndOffset()
	m.live = m.from(first)
	for range 20 {
		offset := first + m.rng.Uint64N(end-first+1)
		rec, lease, err := l.Read(offset)
		want := m.from(offset)
		switch {
		case offset == end:
			require.ErrorIs(m.t, err, ErrOutOfRange)
		case len(want) > 0 && want[0].global == offset:
			require.NoError(m.t, err)
			require.Equal(m.t, want[0].value, string(rec.Value))
		default:
			require.ErrorIs(m.t, err, ErrNoRecord, "offset %d", offset)
			require.NotErrorIs(m.t, err, ErrCorrupt)
		}
		lease.Release()
	}
	m.iterate(l, first+m.rng.Uint64N(end-first+1))
	m.raw(l, first+m.rng.Uint64N(end-first+1))
	ms := m.rng.Int64N(1000)
	i := slices.IndexFunc(m.live, func(r cleanRecord) bool { return r.time >= ms })
	offset, err := l.OffsetForTime(ms)
	require.NoError(m.t, err)
	if i < 0 {
		require.Equal(m.t, end, offset)
	} else {
		require.Equal(m.t, m.live[i].global, offset)
	}
	if m.topics {
		m.partition(l, uint32(m.rng.IntN(len(m.ends))))
	}
}

func (m *cleanModel) iterate(l *Log, from uint64) {
	m.t.Helper()
	it, err := l.Iterate(from)
	require.NoError(m.t, err)
	defer it.Close()
	for _, want := range m.from(from) {
		require.True(m.t, it.Next(), "%v", it.Err())
		require.Equal(m.t, want.global, it.Record().Offset)
		require.Equal(m.t, want.value, string(it.Record().Value))
	}
	require.False(m.t, it.Next())
	require.NoError(m.t, it.Err())
	require.Equal(m.t, l.EndOffset(), it.Offset())
}

// raw reads entries as a client on another machine does.
func (m *cleanModel) raw(l *Log, from uint64) {
	t := withoutHelper(m.t)
	want, endOffset := m.from(from), l.EndOffset()
	for offset := from; offset < endOffset; {
		raw, lease, err := l.ReadRaw(offset, math.MaxUint64, m.rng.IntN(2000))
		require.NoError(t, err)
		require.Greater(t, raw.NextOffset, offset)
		require.True(t, len(raw.Bytes) > 0 || raw.NextOffset == endOffset)
		entries, err := newEntryReader(raw)
		require.NoError(t, err)
		for {
			e, ok, err := entries.Next()
			require.NoError(t, err)
			if !ok {
				break
			}
			r, err := e.Records()
			require.NoError(t, err)
			for rec := (Record{}); ; {
				ok, err := r.Next(&rec)
				require.NoError(t, err)
				if !ok {
					break
				}
				if rec.Offset >= offset {
					require.Equal(t, want[0].global, rec.Offset)
					require.Equal(t, want[0].value, string(rec.Value))
					want = want[1:]
				}
			}
		}
		offset = raw.NextOffset
		lease.Release()
	}
	require.Empty(t, want)
}

// partition reads a partition from a random offset on.
func (m *cleanModel) partition(l *Log, number uint32) {
	m.t.Helper()
	end := m.ends[number]
	from := m.rng.Uint64N(end + 1)
	var want, got []cleanRecord
	for _, r := range m.live {
		if r.partition == number && r.offset >= from {
			want = append(want, cleanRecord{offset: r.offset, value: r.value})
		}
	}
	for at := from; ; {
		batches, lease, err := l.ReadPartition(nil, number, at, end, Limit{Bytes: m.rng.IntN(1000)})
		require.NoError(m.t, err)
		if len(batches) == 0 {
			break
		}
		for _, b := range batches {
			r, err := batch.NewReader(b.Body, b.Offset)
			require.NoError(m.t, err)
			for rec := (Record{}); ; {
				ok, err := r.Next(&rec)
				require.NoError(m.t, err)
				if !ok {
					break
				}
				if rec.Offset >= from {
					got = append(got, cleanRecord{offset: rec.Offset, value: string(rec.Value)})
				}
			}
			h := r.Header()
			at = b.Offset + uint64(h.LastOffsetDelta) + 1
		}
		lease.Release()
	}
	require.Equal(m.t, want, got, "partition %d from %d", number, from)
	if len(m.live) == 0 {
		return
	}
	ms := m.live[m.rng.IntN(len(m.live))].time
	offset, found, err := l.FindTimeInPartition(number, from, ms)
	require.NoError(m.t, err)
	if i := slices.IndexFunc(m.live, func(r cleanRecord) bool { return r.partition == number && r.offset >= from && r.time >= ms }); i >= 0 {
		require.True(m.t, found)
		require.LessOrEqual(m.t, offset, m.live[i].offset)
	}
}

// send reads stored entries from l, as another node would get them.
func (m *cleanModel) send(l *Log, after, last uint64) Stored {
	m.t.Helper()
	s, lease, err := l.ReadStored(after, last, m.rng.IntN(3000))
	require.NoError(m.t, err)
	require.Greater(m.t, s.ThroughIndex, after)
	require.LessOrEqual(m.t, s.ThroughIndex, last)
	require.LessOrEqual(m.t, s.LastKnownLogPos.Index, s.ThroughIndex)
	s.Bytes = slices.Clone(s.Bytes)
	lease.Release()
	return s
}

// copy returns a log with all that l has stored.
func (m *cleanModel) copy(l *Log) *Log {
	m.t.Helper()
	o := l.opts
	o.FS = vfs.NewMem()
	c := open(m.t, "d", o)
	for end := l.LastPosition(); c.LastPosition() != end; {
		w, err := c.Extend()
		require.NoError(m.t, err)
		at, upto := c.LastPosition().Index, Position{}
		for n := 1 + m.rng.IntN(10); (n > 0 || upto.Index == 0) && at < end.Index; n-- {
			s := m.send(l, at, end.Index)
			require.NoError(m.t, w.Add(&s))
			if at = s.ThroughIndex; s.LastKnownLogPos.Index > 0 {
				upto = s.LastKnownLogPos
			}
		}
		if m.rng.IntN(10) == 0 {
			require.NoError(m.t, w.Discard())
			continue
		}
		require.NoError(m.t, w.Finish(upto))
		require.Equal(m.t, upto, c.LastPosition())
		require.Equal(m.t, upto, c.CleanedEnd())
	}
	m.live = m.from(l.FirstOffset()) // the copy has a gap there
	m.check(c)
	return c
}

// replace replaces a segment before the cleaned end by a copy of what it stores.
func (m *cleanModel) replace(l *Log) {
	m.t.Helper()
	base := l.CleanedEnd().Index
	if len(l.Sealed()) == 0 || l.Sealed()[0].EndLogPos.Index > base {
		return
	}
	before := l.Sealed()[0].StartLogPos.Index
	w, s, err := l.Replace(before + 1 + m.rng.Uint64N(base-before))
	require.NoError(m.t, err)
	for at := s.StartLogPos.Index; at < s.EndLogPos.Index; {
		stored := m.send(l, at, s.EndLogPos.Index)
		require.NoError(m.t, w.Add(&stored))
		at = stored.ThroughIndex
	}
	require.NoError(m.t, w.Finish(s.EndLogPos))
}

// TestCleanModel compares a log with a model, while segments are cleaned, merged and truncated, and the log is opened
// again after a clean close, a kill or a crash.
func TestCleanModel(t *testing.T) {
	for seed := range uint64(30) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			rng := rand.New(rand.NewPCG(seed, 1))
			m := &cleanModel{t: t, rng: rng, topics: rng.IntN(2) == 0}
			disk, ex := vfs.NewMem(), executor.NewManual(time.Unix(1, 0))
			o := Options{
				FS:             disk,
				Executor:       ex,
				SegmentBytes:   MinSegmentBytes,
				IndexInterval:  64 << rng.IntN(6),
				MappedSegments: int(seed % 3),
			}
			o.summarySizes = tinySummaries
			l := open(t, "d", o)
			for range 400 {
				switch n := rng.IntN(100); {
				case n < 60:
					m.append(l)
				case n < 75:
					m.check(l)
				case n < 82:
					ex.Advance(time.Duration(rng.IntN(2)) * summarizeAfter)
				case n < 90:
					require.NoError(t, m.clean(l))
				case n < 92:
					base, last := l.CleanedEnd(), l.LastPosition()
					if p, err := l.PositionAfter(base.Index + rng.Uint64N(last.Index-base.Index+1)); !m.topics {
						require.NoError(t, err)
						require.NoError(t, l.TruncateSuffix(p.Index))
						m.live = m.live[:len(m.live)-len(m.from(p.Offset))]
					}
				case n < 94:
					require.NoError(t, l.TruncatePrefix(rng.Uint64N(l.LastPosition().Index+1)))
				case n < 96:
					report, err := l.Verify(t.Context(), nil)
					require.NoError(t, err)
					require.Empty(t, report.Damage)
				case n < 97 && rng.IntN(2) == 0:
					m.replace(l)
				case n < 97 && len(l.Sealed()) > 0:
					first := l.Sealed()[0].StartLogPos.Index
					require.NoError(t, l.Repair(first+1+rng.Uint64N(l.LastPosition().Index-first), nil))
				case n < 98:
					copied := m.copy(l)
					if rng.IntN(2) == 0 {
						l, copied = copied, l
						disk = l.opts.FS.(*vfs.Mem)
						o.FS = disk
					}
					require.NoError(t, copied.Close())
				default:
					was := l.LastPosition()
					switch rng.IntN(3) {
					case 0:
						require.NoError(t, l.Close())
						require.Zero(t, disk.InUse())
					case 1:
						require.NoError(t, l.release())
					default:
						disk = disk.Crash(rng)
					}
					o.FS = disk
					ex = executor.NewManual(ex.Now().Add(time.Second))
					o.Executor = ex
					if rng.IntN(2) == 0 {
						report, _, err := VerifyFiles(t.Context(), disk, "d")
						require.NoError(t, err)
						require.Empty(t, report.Damage)
					}
					l = open(t, "d", o)
					require.Equal(t, was, l.LastPosition())
				}
			}
			m.check(l)
			require.NoError(t, l.Close())
		})
	}
}

// TestCleanRefuses checks which calls of Clean leave the log as it was, and with which errors.
func TestCleanRefuses(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem(), Executor: manual(), SegmentBytes: MinSegmentBytes, ManualCommit: true})
	for i := range 150 {
		appendValue(t, l, recordValue(i))
	}
	l.opts.Executor.(*executor.Manual).Advance(0)
	sealed := l.Sealed()
	require.Greater(t, len(sealed), 2)
	last := sealed[1].EndLogPos
	all := func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }
	require.ErrorContains(t, l.Clean(0, last.Index, all), "only entries up to 0 are committed")
	require.NoError(t, l.Commit(l.LastPosition().Index))
	require.NoError(t, l.SetState(State{KeepFromIndex: last.Index}))
	require.ErrorContains(t, l.Clean(0, last.Index, all), "replication needs")
	require.NoError(t, l.SetState(State{KeepFromIndex: last.Index + 1}))
	require.ErrorIs(t, l.Clean(1, last.Index, all), ErrNotSealed)
	require.ErrorIs(t, l.Clean(0, last.Index-1, all), ErrNotSealed)
	failed := errors.New("failed")
	require.ErrorIs(t, l.Clean(0, last.Index, func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
		if index == 30 {
			return nil, failed
		}
		return nil, nil
	}), failed)
	require.ErrorIs(t, l.Clean(0, last.Index, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) {
		return batch.Append(nil, make([]Record, 2), 1), nil // two offsets instead of one
	}), batch.ErrMalformed)
	require.Equal(t, sealed, l.Sealed())
	checkAll(t, l, 150)
	require.NoError(t, l.Clean(0, last.Index, all))
	checkAll(t, l, 150)
	require.Equal(t, last, l.CleanedEnd())
	require.Equal(t, last, l.SegmentStarts()[0])
	requireNoEntry(t, l, last.Index-1, IndexError{Index: last.Index - 1, First: last.Index + 1, Last: 150})
	require.ErrorIs(t, l.TruncateSuffix(last.Index-1), ErrCommitted)
	require.NoError(t, l.Close())
	require.ErrorIs(t, l.Clean(0, last.Index, all), ErrClosed)

	l = open(t, "d", Options{FS: l.fs, Executor: manual(), ManualCommit: true})
	require.Equal(t, last.Offset, l.EndOffset(), "cleaned entries are committed")
	require.NoError(t, l.Close())
}

// TestGapRowsAreRefused appends an entry from a cleaned segment like a new one.
func TestGapRowsAreRefused(t *testing.T) {
	b := batch.Append(nil, make([]Record, 1), 5)
	body := append(batch.AppendTable(nil, []batch.Row{{Partition: batch.GapPartition, Count: 2},
		{Partition: 1, Count: 1, Length: uint32(len(b)), Checksum: batch.Checksum(b)}}), b...)
	sum := batch.Checksum(body[:batch.TableBytes(2)])
	l := open(t, "d", Options{FS: vfs.NewMem()})
	e := Entry{Index: 1, Term: 1, Kind: KindBatches, Body: body, Checksum: sum, OriginalChecksum: sum}
	require.ErrorIs(t, l.WriteEntries(e), batch.ErrMalformed)
	require.Zero(t, l.LastPosition())
	require.NoError(t, l.Close())
}

// TestSegmentWriterMisuse checks the errors of writers that come too late, or get the wrong entries.
func TestSegmentWriterMisuse(t *testing.T) {
	source := logWith(t, vfs.NewMem(), 100)
	disk := vfs.NewMem()
	l := logWith(t, disk, 20)
	stored := func(after, last uint64) *Stored {
		s, lease, err := source.ReadStored(after, last, 1<<20)
		require.NoError(t, err)
		defer lease.Release()
		s.Bytes = slices.Clone(s.Bytes)
		return &s
	}
	w, err := l.Extend()
	require.NoError(t, err)
	require.ErrorIs(t, w.Add(stored(10, 25)), ErrCorrupt, "entries that the log has")
	bad := stored(20, 25)
	bad.Bytes[100]++
	require.ErrorIs(t, w.Add(bad), ErrCorrupt)
	require.EqualValues(t, layout.SegmentHeaderSize, w.Bytes())
	good := stored(20, 25)
	require.NoError(t, w.Add(good))
	require.ErrorIs(t, w.Add(good), ErrCorrupt, "twice")
	appendValue(t, l, "an append in the meantime")
	require.ErrorIs(t, w.Finish(good.LastKnownLogPos), ErrNotNext)
	require.ErrorIs(t, w.Add(good), errFinished)
	require.ErrorIs(t, w.Finish(good.LastKnownLogPos), errFinished)
	require.NoError(t, w.Discard())
	require.EqualValues(t, 21, l.LastPosition().Index)

	w, err = l.Extend()
	require.NoError(t, err)
	require.NoError(t, l.Close())
	require.ErrorIs(t, w.Add(stored(21, 25)), ErrClosed)
	require.ErrorIs(t, w.Finish(good.LastKnownLogPos), ErrClosed)
	require.Zero(t, disk.InUse())
	l = open(t, "d", Options{FS: disk, Executor: manual()})
	names, err := disk.List("d")
	require.NoError(t, err)
	require.False(t, slices.ContainsFunc(names, isTemp), "%v", names)
	require.NoError(t, l.Close())
}

// TestExtendBeyondGap copies a log that starts more than 2^32 offsets after the end of the copy.
func TestExtendBeyondGap(t *testing.T) {
	source := open(t, "d", Options{FS: vfs.NewMem(), Executor: manual()})
	origin := Position{Index: 1 << 40, Term: 3, Offset: 1 << 41, ChainHash: 5}
	require.NoError(t, source.Reset(origin, State{}))
	appendValue(t, source, "a")
	disk := vfs.NewMem()
	l := logWith(t, disk, 5)
	w, err := l.Extend()
	require.NoError(t, err)
	s, _, err := source.ReadStored(5, 1<<41, 1<<20)
	require.NoError(t, err)
	require.Equal(t, Stored{ThroughIndex: origin.Index, LastKnownLogPos: origin}, s)
	require.NoError(t, w.Add(&s))
	s, lease, err := source.ReadStored(s.ThroughIndex, 1<<41, 1<<20)
	require.NoError(t, err)
	require.ErrorIs(t, w.Add(&s), ErrTooLarge)
	require.NoError(t, w.Finish(origin))
	w, err = l.Extend()
	require.NoError(t, err)
	require.NoError(t, w.Add(&s))
	require.NoError(t, w.Finish(s.LastKnownLogPos))
	lease.Release()
	for range 2 {
		require.Equal(t, source.LastPosition(), l.LastPosition())
		require.Equal(t, "a", readValue(t, l, origin.Offset))
		_, _, err = l.Read(1 << 40)
		require.ErrorIs(t, err, ErrNoRecord)
		require.Equal(t, recordValue(4), readValue(t, l, 4))
		require.NoError(t, l.Close())
		l = open(t, "d", Options{FS: disk, Executor: manual()})
	}
	require.NoError(t, l.Close())
}

// TestCleanReleasesOldSegments checks that the background task, the next Clean and Close each release the old files.
func TestCleanReleasesOldSegments(t *testing.T) {
	disk, ex := vfs.NewMem(), manual()
	l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: MinSegmentBytes})
	for len(l.Sealed()) == 0 {
		appendValue(t, l, strings.Repeat("v", 1000))
		ex.Advance(0)
	}
	var old *segment
	clean := func() {
		current := (*l.segments.Load())[0]
		require.NoError(t, l.Clean(0, current.endLogPos.Index, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) {
			require.True(t, old == nil || old.refs.Load() == 0)
			return body, nil
		}))
		old = current
	}
	clean()
	ex.Advance(0)
	require.Zero(t, old.refs.Load())
	clean()
	clean()
	require.NoError(t, l.Close())
	require.Zero(t, disk.InUse())
}

// A read of removed entries continues in the next segment.
func TestReadRawAfterRemovedEntries(t *testing.T) {
	l, err := Open(t.TempDir(), Options{SegmentBytes: MinSegmentBytes})
	require.NoError(t, err)
	defer l.Close()
	add := func() {
		_, err := l.Append(Record{Value: []byte("a")})
		require.NoError(t, err)
	}
	add()
	add()
	w, err := l.Extend() // seals the segment
	require.NoError(t, err)
	require.NoError(t, w.Discard())
	add()
	require.NoError(t, l.Clean(0, 2, func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
		if index == 1 {
			return body, nil
		}
		return nil, nil
	}))
	raw, lease, err := l.ReadRaw(1, l.EndOffset(), 1)
	require.NoError(t, err)
	defer lease.Release()
	require.Equal(t, l.EndOffset(), raw.NextOffset)
	require.NotEmpty(t, raw.Bytes)
}
