package storage

import (
	"bytes"
	"fmt"
	"math"
	"path/filepath"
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

// repairTest is a log that tests damage, and the entries that another replica has.
type repairTest struct {
	t    *testing.T
	fs   vfs.FS
	mem  *vfs.Mem // fs if it is in memory, otherwise nil
	ex   *executor.Manual
	o    Options
	l    *Log
	peer []Entry // all entries as they were appended, undamaged
}

// repairEntries is the number of entries that newRepairTest appends.
const repairEntries = 110

// newRepairTest returns a log with 4 segments, the last of which is not sealed. It has records of all kinds, and
// control entries.
func newRepairTest(t *testing.T, fs vfs.FS, o Options) *repairTest {
	t.Helper()
	m := &repairTest{t: t, fs: fs, o: o, ex: executor.NewManual(time.Unix(1, 0))}
	m.mem, _ = fs.(*vfs.Mem)
	m.o.FS, m.o.Executor, m.o.SegmentBytes, m.o.IndexInterval = fs, m.ex, MinSegmentBytes, 256
	m.l = open(t, m.dir(), m.o)
	for i := range repairEntries {
		m.append(i)
	}
	m.ex.Advance(0) // seals segments
	segments := *m.l.segments.Load()
	require.Len(t, segments, 4)
	require.True(t, segments[2].sealed)
	return m
}

func (m *repairTest) dir() string {
	if m.mem != nil {
		return "d"
	}
	return filepath.Join(m.t.TempDir(), "d")
}

// append appends an entry, whose kind depends on i, to the log and to peer.
func (m *repairTest) append(i int) {
	m.t.Helper()
	index, term := uint64(len(m.peer)+1), uint64(i/10+1)
	var e Entry
	switch i % 5 {
	case 0:
		e = control(index, term, strings.Repeat("c", i))
	case 1:
		e = data(index, term, recordValue(i), "second", "third")
	case 2:
		body, err := batch.AppendCompressed(nil, []Record{{Timestamp: int64(1000 - i), Value: []byte(recordValue(i))}},
			5, batch.CodecSnappy)
		require.NoError(m.t, err)
		e = NewEntry(index, term, KindData, body)
	default:
		e = data(index, term, recordValue(i)+strings.Repeat("y", 300))
	}
	_, err := m.l.AppendEntries(e).Wait()
	require.NoError(m.t, err)
	p, err := m.l.PositionAfter(index - 1)
	require.NoError(m.t, err)
	e.Offset = p.Offset
	m.peer = append(m.peer, e)
}

// of returns the other replica's entries from index first to last.
func (m *repairTest) of(first, last uint64) []Entry { return slices.Clone(m.peer[first-1 : last]) }

// segment returns segment i of the log. Negative numbers count from the end.
func (mapping *repairTest) segment(i int) *segment {
	segments := *mapping.l.segments.Load()
	return segments[(i+len(segments))%len(segments)]
}

// flip flips a bit of an entry in the file, and therefore also in the mapping. at is the position in the entry, counted
// from its end if negative.
func (m *repairTest) flip(index uint64, at int64) {
	m.t.Helper()
	s := segmentByIndex(*m.l.segments.Load(), index)
	pos, h, err := s.findHeader(index, s.endFilePos.Load())
	require.NoError(m.t, err)
	if at < 0 {
		at += layout.EntryHeaderSize + int64(h.BodyLen)
	}
	flipByte(m.t, m.fs, s.path, pos+at)
}

// flipByte flips a bit of a file and syncs the file.
func flipByte(t *testing.T, fsys vfs.FS, path string, at int64) {
	t.Helper()
	f, err := fsys.Open(path, true)
	require.NoError(t, err)
	var b [1]byte
	_, err = f.ReadAt(b[:], at)
	require.NoError(t, err)
	b[0] ^= 4
	_, err = f.WriteAt(b[:], at)
	require.NoError(t, err)
	require.NoError(t, f.Sync())
	require.NoError(t, f.Close())
}

// contents returns the contents of all files of the log except the state, which the log saves from time to time.
func (m *repairTest) contents() map[string][]byte {
	m.t.Helper()
	names, err := m.fs.List(m.l.dir)
	require.NoError(m.t, err)
	files := map[string][]byte{}
	for _, name := range names {
		if name == layout.StateName || name == lockName || isTemp(name) && m.l.nextSegment.ready != nil {
			continue
		}
		f, err := m.fs.Open(filepath.Join(m.l.dir, name), false)
		require.NoError(m.t, err)
		size, err := f.Size()
		require.NoError(m.t, err)
		files[name] = make([]byte, size)
		_, err = f.ReadAt(files[name], 0)
		require.NoError(m.t, err)
		require.NoError(m.t, f.Close())
	}
	return files
}

// damaged checks that a read of entry index fails, and that Damaged returns the ranges want for the error.
func (m *repairTest) damaged(index uint64, want ...IndexRange) {
	m.t.Helper()
	_, _, err := m.l.ReadEntries(nil, index, index, MaxEntryBytes)
	var e *CorruptionError
	require.ErrorAs(m.t, err, &e)
	got, err := m.l.Damaged(e)
	require.NoError(m.t, err)
	require.Equal(m.t, want, got)
}

// bad returns the indexes of the entries that l cannot read. All others must be equal to the other replica's.
func (m *repairTest) bad(l *Log) (bad []uint64) {
	m.t.Helper()
	for _, want := range m.peer {
		got, lease, err := l.ReadEntries(nil, want.Index, want.Index, MaxEntryBytes)
		if err != nil {
			require.ErrorIs(m.t, err, ErrCorrupt)
			bad = append(bad, want.Index)
			continue
		}
		require.Equal(m.t, want.Body, got[0].Body)
		require.Equal(m.t, [4]uint64{want.Term, want.Offset, uint64(want.Checksum), uint64(want.OriginalChecksum)},
			[4]uint64{got[0].Term, got[0].Offset, uint64(got[0].Checksum), uint64(got[0].OriginalChecksum)})
		lease.Release()
	}
	return bad
}

// whole checks with all kinds of reads that l has all entries and no others.
func (m *repairTest) whole(l *Log) {
	m.t.Helper()
	require.Empty(m.t, m.bad(l))
	require.EqualValues(m.t, len(m.peer), l.LastPosition().Index)
	var want []string
	for i := range m.peer {
		if m.peer[i].Kind != KindData {
			continue
		}
		r, err := m.peer[i].Records()
		require.NoError(m.t, err)
		var rec Record
		for {
			ok, err := r.Next(&rec)
			require.NoError(m.t, err)
			if !ok {
				break
			}
			want = append(want, string(rec.Value))
		}
	}
	checkValues(m.t, l, want...)
	for offset := uint64(0); offset < l.EndOffset(); {
		raw, lease, err := l.ReadRaw(offset, math.MaxUint64, 3000)
		require.NoError(m.t, err)
		r, err := newEntryReader(raw)
		require.NoError(m.t, err)
		for n := 0; ; n++ {
			e, ok, err := r.Next()
			require.NoError(m.t, err)
			if !ok {
				require.Positive(m.t, n)
				break
			}
			require.Equal(m.t, m.peer[e.Index-1].Body, e.Body)
		}
		offset = raw.NextOffset
		lease.Release()
	}
	it, err := l.Iterate(0)
	require.NoError(m.t, err)
	for i := range want {
		require.True(m.t, it.Next(), "%v", it.Err())
		require.Equal(m.t, want[i], string(it.Record().Value))
	}
	it.Close()
	for _, ms := range []int64{-1, 5, 6, 900, 950, 998, 10_000} {
		offset, err := l.OffsetForTime(ms)
		require.NoError(m.t, err)
		require.Equal(m.t, m.since(ms), offset, ms)
	}
	r, err := l.Verify(m.t.Context(), nil)
	require.NoError(m.t, err)
	require.Empty(m.t, r.Damage)
	require.EqualValues(m.t, len(m.peer), r.Entries)
}

// since returns the result that OffsetForTime must have.
func (m *repairTest) since(ms int64) uint64 {
	end := uint64(0)
	for i := range m.peer {
		e := &m.peer[i]
		if e.Kind != KindData {
			continue
		}
		h, err := batch.ParseHeader(e.Body)
		require.NoError(m.t, err)
		if h.MaxTimestamp >= ms {
			return e.Offset
		}
		end = e.Offset + uint64(h.LastOffsetDelta) + 1
	}
	return end
}

// reopened closes the log, verifies its files, and opens it again.
func (m *repairTest) reopened() {
	m.t.Helper()
	require.NoError(m.t, m.l.Close())
	if m.mem != nil {
		require.Zero(m.t, m.mem.InUse())
	}
	r, badIndexes, err := VerifyFiles(m.t.Context(), m.fs, m.l.dir)
	require.NoError(m.t, err)
	require.Empty(m.t, r.Damage)
	require.Zero(m.t, badIndexes)
	m.l = open(m.t, m.l.dir, m.o)
	require.Zero(m.t, m.l.Recovery())
}

// sameBut checks that the files are as before, except the durable indexes of the entries from first to last, and the
// checksums that include these marks.
func (m *repairTest) sameBut(before map[string][]byte, first, last uint64) {
	m.t.Helper()
	after := m.contents()
	for name, b := range before {
		if filepath.Ext(name) == ".index" {
			continue
		}
		require.Len(m.t, after[name], len(b), name)
		sum := seedOf(b)
		for pos := layout.SegmentHeaderSize; pos+layout.EntryHeaderSize <= len(b); {
			h, err := layout.ParseEntryHeader(b[pos:], sum)
			if err != nil {
				break
			}
			if got, err := layout.ParseEntryHeader(after[name][pos:], sum); err == nil && first <= h.Index && h.Index <= last {
				require.Less(m.t, got.DurableIndex, h.Index)
				require.GreaterOrEqual(m.t, got.DurableIndex, h.DurableIndex,
					"a repair must not lower the durable index")
				got.DurableIndex = h.DurableIndex
				got.Put(after[name][pos:], sum)
			}
			pos += int(layout.EntrySize(h.BodyLen))
		}
		require.True(m.t, bytes.Equal(b, after[name]), "%s differs", name)
	}
	require.Len(m.t, after, len(before), "no temporary files remain")
}

// policies are the sync policies whose appends write entries in different ways.
var policies = []SyncPolicy{SyncAlways(), SyncNever()}

// TestRepair damages bodies and headers of entries everywhere in all kinds of segments, and repairs them.
func TestRepair(t *testing.T) {
	const body = layout.EntryHeaderSize
	for name, damage := range map[string]func(m *repairTest, s *segment) (first, last uint64){
		"body": func(m *repairTest, s *segment) (first, last uint64) {
			i := s.startLogPos.Index + 7
			m.flip(i, body)
			return i, i
		},
		"header": func(m *repairTest, s *segment) (first, last uint64) {
			i := s.startLogPos.Index + 7
			m.flip(i, 9)
			return i, i
		},
		"length": func(m *repairTest, s *segment) (first, last uint64) {
			i := s.startLogPos.Index + 8
			m.flip(i, 48)
			return i, i
		},
		"end of the body": func(m *repairTest, s *segment) (first, last uint64) {
			i := s.startLogPos.Index + 9
			m.flip(i, -1)
			return i, i
		},
		"several": func(m *repairTest, s *segment) (first, last uint64) {
			i := s.startLogPos.Index + 5
			for k, at := range []int64{1, body + 3, 60, 20, -3, 33} {
				m.flip(i+5-uint64(k), at) // last entry first, so that flip finds all of them
			}
			return i, i + 5
		},
		"first": func(m *repairTest, s *segment) (first, last uint64) {
			i := s.startLogPos.Index + 1
			m.flip(i, 30)
			return i, i
		},
		"last": func(m *repairTest, s *segment) (first, last uint64) {
			m.flip(s.endLogPos.Index, 50)
			return s.endLogPos.Index, s.endLogPos.Index
		},
		"last body": func(m *repairTest, s *segment) (first, last uint64) {
			m.flip(s.endLogPos.Index, -1)
			return s.endLogPos.Index, s.endLogPos.Index
		},
		"all": func(m *repairTest, s *segment) (first, last uint64) {
			for i := s.endLogPos.Index; i > s.startLogPos.Index; i-- {
				m.flip(i, 1)
			}
			return s.startLogPos.Index + 1, s.endLogPos.Index
		},
	} {
		for _, policy := range policies {
			for where, i := range map[string]int{"first": 0, "middle": 1, "active": -1} {
				t.Run(fmt.Sprintf("%s/%s/%s", name, policy, where), func(t *testing.T) {
					m := newRepairTest(t, vfs.NewMem(), Options{Sync: policy})
					before := m.contents()
					s := m.segment(i)
					sealed := s.sealed
					require.Equal(t, where != "active", sealed)
					first, last := damage(m, s)
					m.damaged(first, IndexRange{first, last})
					require.NoError(t, m.l.Repair(first, m.of(first, last)))
					m.sameBut(before, first, last)
					require.Equal(t, sealed, m.segment(i).sealed)
					m.whole(m.l)
					require.EqualValues(t, last-first+1, m.l.Metrics().Repaired)
					for i := range 60 { // continue into the next segment
						m.append(repairEntries + i)
					}
					m.whole(m.l)
					m.reopened()
					m.whole(m.l)
					require.NoError(t, m.l.Close())
				})
			}
		}
	}
}

// TestRepairOnDisk repairs a log in real files. One of its segments is not sealed although it is not the last one.
// After a truncation, the last segment is sealed.
func TestRepairOnDisk(t *testing.T) {
	for _, policy := range policies {
		m := newRepairTest(t, vfs.OS{}, Options{Sync: policy})
		for i := range 40 {
			m.append(repairEntries + i)
		}
		unsealed := m.segment(-2)
		require.False(t, unsealed.sealed)
		for _, i := range []uint64{5, unsealed.startLogPos.Index + 1, unsealed.endLogPos.Index, repairEntries + 40} {
			m.flip(i, 70)
			m.damaged(i, IndexRange{i, i})
			require.NoError(t, m.l.Repair(i, m.of(i, i)))
		}
		m.whole(m.l)
		m.ex.Advance(0)
		require.True(t, m.segment(-2).sealed)
		m.reopened()
		m.whole(m.l)
		last := m.segment(-2).endLogPos.Index
		require.NoError(t, m.l.TruncateSuffix(last))
		m.peer = m.peer[:last]
		require.True(t, m.l.active.sealed)
		for _, i := range []uint64{last - 3, last} {
			m.flip(i, 8)
			m.damaged(i, IndexRange{i, i})
			require.NoError(t, m.l.Repair(i, m.of(i, i)))
			require.Same(t, m.segment(-1), m.l.active)
		}
		for i := range 50 {
			m.append(200 + i)
		}
		m.whole(m.l)
		m.reopened()
		m.whole(m.l)
		require.NoError(t, m.l.Close())
	}
}

// TestRepairTwoRanges repairs one of two damaged ranges of a segment, and then the other one. The first repair must not
// make more entries unreadable.
func TestRepairTwoRanges(t *testing.T) {
	for _, at := range []int64{layout.EntryHeaderSize + 1, 12} { // in the body, in the header
		for _, which := range []int{1, -1} {
			for _, turn := range []bool{false, true} {
				m := newRepairTest(t, vfs.NewMem(), Options{})
				before := m.contents()
				s := m.segment(which)
				a, b := IndexRange{s.startLogPos.Index + 4, s.startLogPos.Index + 4}, IndexRange{s.startLogPos.Index + 9, s.startLogPos.Index + 10}
				for _, i := range []uint64{b.Last, b.First, a.First} {
					m.flip(i, at)
				}
				m.damaged(a.First, a, b)
				if turn {
					a, b = b, a
				}
				require.NoError(t, m.l.Repair(a.First, m.of(a.First, a.Last)))
				m.damaged(b.First, b)
				var left []uint64
				for i := b.First; i <= b.Last; i++ {
					left = append(left, i)
				}
				require.Subset(t, m.bad(m.l), left)
				r, err := m.l.Verify(t.Context(), nil)
				require.NoError(t, err)
				require.EqualValues(t, len(m.peer)-len(left), r.Entries)
				require.NoError(t, m.l.Repair(b.First, m.of(b.First, b.Last)))
				m.sameBut(before, min(a.First, b.First), max(a.Last, b.Last))
				m.whole(m.l)
				m.reopened()
				m.whole(m.l)
				require.NoError(t, m.l.Close())
			}
		}
	}
}

// TestRepairTimestamps repairs a segment while the record with the largest timestamp is still damaged. OffsetForTime
// must return an error then, and not another record.
func TestRepairTimestamps(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	require.Equal(t, m.peer[2].Offset, m.since(998))
	m.flip(3, 10)
	require.NoError(t, m.l.Repair(1, m.of(1, 1)))
	require.NoError(t, m.l.Repair(5, nil))
	_, err := m.l.OffsetForTime(998)
	require.ErrorIs(t, err, ErrCorrupt)
	require.NoError(t, m.l.Repair(3, m.of(3, 3)))
	m.whole(m.l)
}

// TestRepairIndex writes wrong points with valid checksums. Some undamaged records cannot be read until the index is
// rebuilt. Repair must change nothing else.
func TestRepairIndex(t *testing.T) {
	for _, policy := range policies {
		for _, which := range []int{0, 1, -1} {
			m := newRepairTest(t, vfs.NewMem(), Options{Sync: policy})
			before := m.contents()
			s := m.segment(which)
			for i := range int(s.index.pointCount.Load()) {
				p := s.index.point(i)
				p.EntryFilePos ^= 0x10
				p.Put(s.index.data[layout.IndexHeaderSize+i*layout.PointSize:])
			}
			bad := m.bad(m.l)
			require.NotEmpty(t, bad)
			m.damaged(bad[0])
			var touched []string
			m.mem.Inject(func(op vfs.Op, name string) error {
				if op == vfs.OpWrite || op == vfs.OpTruncate || op == vfs.OpRename && !isTemp(filepath.Base(name)) {
					touched = append(touched, fmt.Sprint(op, name))
				}
				return nil
			})
			require.NoError(t, m.l.Repair(bad[0], nil))
			m.mem.Inject(nil)
			require.Empty(t, touched)
			require.Equal(t, policy.never && which == -1, m.segment(which).writeMapping != nil, "mapped for stores")
			m.sameBut(before, 0, 0)
			m.whole(m.l)
			require.Zero(t, m.l.Metrics().Repaired)
			for i := range 60 {
				m.append(repairEntries + i)
			}
			m.whole(m.l)
			m.reopened()
			m.whole(m.l)
			require.NoError(t, m.l.Close())
		}
	}
}

// TestRepairIndexAmongDamage rebuilds the index of a segment with damaged entries, and then repairs these.
func TestRepairIndexAmongDamage(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	s := m.segment(1)
	i := s.startLogPos.Index + 6
	m.flip(i, 50)
	m.flip(s.endLogPos.Index, 1)
	s.index.data[layout.IndexHeaderSize+8] ^= 0x40
	require.NoError(t, m.l.Repair(i, nil))
	m.damaged(i, IndexRange{i, i}, IndexRange{s.endLogPos.Index, s.endLogPos.Index})
	require.NoError(t, m.l.Repair(s.endLogPos.Index, m.of(s.endLogPos.Index, s.endLogPos.Index)))
	require.NoError(t, m.l.Repair(i, m.of(i, i)))
	m.whole(m.l)
	m.reopened()
	m.whole(m.l)
}

// TestRepairHeader repairs an entry of a segment whose header and footer are damaged, too. The new file must have
// undamaged ones.
func TestRepairHeader(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	before := m.contents()
	flipByte(t, m.fs, m.segment(1).path, 58)
	flipByte(t, m.fs, m.segment(1).path, m.segment(1).fileSize()-layout.FooterSize+20)
	i := m.segment(1).endLogPos.Index
	m.flip(i, 50)
	m.damaged(i, IndexRange{i, i})
	require.NoError(t, m.l.Repair(i, m.of(i, i)))
	m.sameBut(before, i, i)
	m.whole(m.l)
	m.reopened()
}

// TestRepairNotProven passes Repair entries that the log did not have.
func TestRepairNotProven(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	s := m.segment(1)
	i, last := s.startLogPos.Index+4, s.endLogPos.Index
	for _, k := range []uint64{i, i + 1, last} {
		m.flip(k, 1)
	}
	same := func(e Entry) Entry { // another body of the same length
		b := bytes.Clone(e.Body)
		b[len(b)-1] ^= 1
		return NewEntry(e.Index, e.Term, e.Kind, b)
	}
	changed := func(change func(e *Entry)) []Entry {
		entries := m.of(i, i+1)
		change(&entries[0])
		return entries
	}
	before := m.contents()
	for name, c := range map[string]struct {
		first   uint64
		entries []Entry
	}{
		"other bytes":        {i, changed(func(e *Entry) { *e = same(*e) })},
		"other last":         {last, []Entry{same(m.peer[last-1])}},
		"other term":         {i, changed(func(e *Entry) { e.Term++ })},
		"other term of last": {last, []Entry{NewEntry(last, 1000, m.peer[last-1].Kind, m.peer[last-1].Body)}},
		"no term":            {i, changed(func(e *Entry) { e.Term = 0 })},
		"smaller term":       {i, changed(func(e *Entry) { e.Term = 1 })},
		"other kind":         {i, changed(func(e *Entry) { e.Kind = 3 - e.Kind })},
		"unknown kind":       {i, changed(func(e *Entry) { e.Kind = 7 })},
		"no kind":            {i, changed(func(e *Entry) { e.Kind = 0 })},
		"longer": {i, changed(func(e *Entry) {
			*e = control(e.Index, e.Term, strings.Repeat("x", 2000))
		})},
		"shorter":       {i, changed(func(e *Entry) { *e = control(e.Index, e.Term, "") })},
		"much too long": {i, changed(func(e *Entry) { e.Body = make([]byte, MaxEntryBytes+1) })},
		"checksum":      {i, changed(func(e *Entry) { e.Checksum++ })},
		"born":          {i, changed(func(e *Entry) { e.OriginalChecksum++ })},
		"born with another": {i, changed(func(e *Entry) {
			o := same(*e)
			o.OriginalChecksum = e.OriginalChecksum
			*e = o
		})},
		"index":                {i, changed(func(e *Entry) { e.Index++ })},
		"out of order":         {i, []Entry{m.peer[i], m.peer[i-1]}},
		"twice":                {i, []Entry{m.peer[i-1], m.peer[i-1]}},
		"a part of the range":  {i, m.of(i, i)},
		"one too many":         {last, m.of(last, last+1)},
		"much more":            {i, m.of(i, uint64(len(m.peer)))},
		"up to another damage": {i, m.of(i, last-1)},
		"of elsewhere":         {i, m.of(i+2, i+3)},
		"of no batch": {i, changed(func(e *Entry) {
			*e = NewEntry(e.Index, e.Term, KindData, []byte("no batch"))
		})},
	} {
		err := m.l.Repair(c.first, c.entries)
		require.ErrorIs(t, err, ErrNotProven, name)
		require.ErrorContains(t, err, fmt.Sprint("repair entries ", c.first), name)
		require.NotErrorIs(t, err, ErrFailed, name)
	}
	m.unchanged(before, IndexRange{i, i + 1}, IndexRange{last, last})
	// The entries may include undamaged ones, and several damaged ranges.
	require.NoError(t, m.l.Repair(i-2, m.of(i-2, last)))
	m.whole(m.l)
	require.NoError(t, m.l.Close())
}

// unchanged checks that a failed repair has changed neither the files nor the damage.
func (m *repairTest) unchanged(before map[string][]byte, damage ...IndexRange) {
	m.t.Helper()
	require.Equal(m.t, before, m.contents())
	m.damaged(damage[0].First, damage...)
	require.Zero(m.t, m.l.Metrics().Repaired)
}

// TestRepairCompacted repairs an entry whose body was compacted. Its current checksum can be proven only while the
// entry's header is undamaged.
func TestRepairCompacted(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	e := control(m.l.LastPosition().Index+1, 50, "body")
	e.OriginalChecksum = 77
	_, err := m.l.AppendEntries(e).Wait()
	require.NoError(t, err)
	m.peer = append(m.peer, e)
	m.peer[len(m.peer)-1].Offset = m.l.LastPosition().Offset
	m.flip(e.Index, -1)
	m.damaged(e.Index, IndexRange{e.Index, e.Index})
	other := e
	other.Body = []byte("Body")
	other.Checksum = batch.Checksum(other.Body)
	require.ErrorIs(t, m.l.Repair(e.Index, []Entry{other}), ErrNotProven)
	require.NoError(t, m.l.Repair(e.Index, []Entry{e}))
	m.whole(m.l)
	m.flip(e.Index, 1)
	require.ErrorIs(t, m.l.Repair(e.Index, []Entry{e}), ErrNotProven)
}

func TestRepairErrors(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	s := m.segment(1)
	i := s.startLogPos.Index + 4
	for _, index := range []uint64{0, repairEntries + 1, 1 << 62, 1<<64 - 1} {
		var missing *IndexError
		require.ErrorAs(t, m.l.Repair(index, nil), &missing)
		require.Equal(t, IndexError{Index: index, First: 1, Last: repairEntries}, *missing)
		require.ErrorIs(t, m.l.Repair(index, []Entry{control(max(index, 1), 1, "")}), ErrNoEntry)
	}
	m.flip(i, 10)
	before := m.contents()
	var e *CorruptionError
	err := m.l.Repair(i+1, m.of(i+1, i+1))
	require.ErrorAs(t, err, &e)
	require.Equal(t, s.path, e.Path)
	require.Equal(t, i, e.Index)
	pos, h, err2 := s.findHeader(i-1, s.endFilePos.Load())
	require.NoError(t, err2)
	require.Equal(t, pos+layout.EntrySize(h.BodyLen), e.Position)
	require.NotErrorIs(t, err, ErrNotProven)
	m.unchanged(before, IndexRange{i, i})

	require.NoError(t, m.l.TruncatePrefix(s.endLogPos.Index+1))
	require.ErrorIs(t, m.l.Repair(i, m.of(i, i)), ErrNoEntry)
	require.NoError(t, m.l.Close())
	require.ErrorIs(t, m.l.Repair(repairEntries, m.of(repairEntries, repairEntries)), ErrClosed)
	require.ErrorIs(t, m.l.Repair(repairEntries, nil), ErrClosed)
	_, err = m.l.Damaged(e)
	require.ErrorIs(t, err, ErrClosed)

	o := m.o
	o.ReadOnly = true
	l := open(t, "d", o)
	require.ErrorIs(t, l.Repair(repairEntries, m.of(repairEntries, repairEntries)), ErrReadOnly)
	got, err := l.Damaged(&CorruptionError{Index: repairEntries})
	require.NoError(t, err)
	require.Empty(t, got)
	require.NoError(t, l.Close())

	l = open(t, "d", m.o)
	l.mu.Lock()
	_ = l.fail(errPowerOff)
	l.mu.Unlock()
	require.ErrorIs(t, l.Repair(repairEntries, m.of(repairEntries, repairEntries)), ErrFailed)
}

// TestDamaged finds the damaged segment by path, by index and by offset.
func TestDamaged(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	s := m.segment(1)
	i := s.startLogPos.Index + 4
	m.flip(i, 10)
	want := []IndexRange{{i, i}}
	for _, c := range []struct {
		e    *CorruptionError
		want []IndexRange
	}{
		{nil, nil},
		{&CorruptionError{Path: s.path}, want},
		{&CorruptionError{Path: s.path, Index: 1, Offset: 1}, want},
		{&CorruptionError{Path: "gone", Index: s.endLogPos.Index}, want},
		{&CorruptionError{Path: "gone", Index: s.startLogPos.Index + 1, Offset: 1}, want},
		{&CorruptionError{Path: "gone", Index: s.startLogPos.Index}, nil},
		{&CorruptionError{Path: "gone", Index: s.endLogPos.Index + 1}, nil},
		{&CorruptionError{Path: "gone", Index: 1000, Offset: s.startLogPos.Offset}, nil},
		{&CorruptionError{Path: "gone", Offset: s.startLogPos.Offset}, want},
		{&CorruptionError{Path: "gone", Offset: s.endLogPos.Offset - 1}, want},
		{&CorruptionError{Path: "gone", Offset: s.endLogPos.Offset}, nil},
		{&CorruptionError{Path: "gone", Offset: 1 << 60}, nil},
	} {
		got, err := m.l.Damaged(c.e)
		require.NoError(t, err)
		require.Equal(t, c.want, got, "%v", c.e)
	}
	require.NoError(t, m.l.TruncatePrefix(s.endLogPos.Index+1))
	for _, e := range []*CorruptionError{
		{Path: s.path, Index: i, Offset: s.startLogPos.Offset}, {Path: s.path, Offset: 1},
	} {
		got, err := m.l.Damaged(e)
		require.NoError(t, err)
		require.Empty(t, got)
	}
	// Damage at the end of the active segment, with no entry after it.
	m.flip(repairEntries, 10)
	m.flip(repairEntries-1, 10)
	m.damaged(repairEntries, IndexRange{repairEntries - 1, repairEntries})
	for _, e := range []*CorruptionError{{Path: s.path, Index: repairEntries + 1}, {Path: s.path, Offset: 1 << 60}} {
		got, err := m.l.Damaged(e)
		require.NoError(t, err)
		require.Empty(t, got)
	}
}

// TestReadDuringRepair has a lease and iterators from before a repair. The lease must stay valid, and the iterators
// must read the repaired entries.
func TestReadDuringRepair(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	s := m.segment(1)
	i := s.startLogPos.Index + 4
	entries, lease, err := m.l.ReadEntries(nil, i-2, i-1, MaxEntryBytes)
	require.NoError(t, err)
	var its []*Iterator
	for _, offset := range []uint64{0, m.peer[i-3].Offset, s.startLogPos.Offset} {
		it, err := m.l.Iterate(offset)
		require.NoError(t, err)
		require.True(t, it.Next())
		its = append(its, it)
	}
	m.flip(i, 10)
	m.flip(i+1, 100)
	require.NoError(t, m.l.Repair(i, m.of(i, i+1)))
	require.NotSame(t, s, m.segment(1))
	require.Positive(t, s.refs.Load(), "leased, and iterated")
	require.Equal(t, m.peer[i-3].Body, entries[0].Body)
	lease.Release()
	for _, it := range its {
		n := it.Offset()
		for ; it.Next(); n++ {
			require.Equal(t, n, it.Record().Offset)
		}
		require.NoError(t, it.Err())
		require.Equal(t, m.l.EndOffset(), n)
		it.Close()
	}
	require.Zero(t, s.refs.Load())
	m.whole(m.l)
	require.NoError(t, m.l.Close())
	require.Zero(t, m.mem.InUse())
}

// TestRepairDurableIndex checks the durable indexes of repaired entries.
func TestRepairDurableIndex(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{Sync: SyncNever()})
	durableIndex := func(index uint64) uint64 {
		t.Helper()
		e, lease, err := m.l.ReadEntries(nil, index, index, MaxEntryBytes)
		require.NoError(t, err)
		lease.Release()
		return e[0].DurableIndex
	}
	durable := m.l.durableIndex.Load()
	require.Equal(t, m.segment(2).endLogPos.Index, durable)
	require.NoError(t, m.l.Repair(7, m.of(7, 8)))
	require.NoError(t, m.l.Repair(98, m.of(98, 99)))
	require.EqualValues(t, 6, durableIndex(7))
	require.EqualValues(t, 7, durableIndex(8))
	require.Equal(t, durable, durableIndex(98), "entries that are not synced are not durable")
	require.NoError(t, m.l.Sync())
	require.NoError(t, m.l.Repair(repairEntries, m.of(repairEntries, repairEntries)))
	require.EqualValues(t, repairEntries-1, durableIndex(repairEntries))
	require.Equal(t, durable, durableIndex(99))
}

func TestRepairEvent(t *testing.T) {
	var events []RepairEvent
	m := newRepairTest(t, vfs.NewMem(),
		Options{Events: Events{Repaired: func(e RepairEvent) { events = append(events, e) }}})
	require.NoError(t, m.l.Repair(3, m.of(3, 5)))
	require.NoError(t, m.l.Repair(repairEntries, m.of(repairEntries, repairEntries)))
	require.NoError(t, m.l.Repair(repairEntries, nil))
	require.ErrorIs(t, m.l.Repair(repairEntries, m.of(99, 99)), ErrNotProven)
	require.Equal(t, []RepairEvent{{m.segment(0).path, 3, 3}, {m.segment(-1).path, repairEntries, 1}, {m.segment(-1).path, repairEntries, 0}}, events)
	require.EqualValues(t, 4, m.l.Metrics().Repaired)
}

// TestEntriesAfterDamagedHeader checks that a damaged header hides only its own entry from reads by index.
func TestEntriesAfterDamagedHeader(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	damaged := func(index uint64) bool { return index%7 == 1 || index%21 == 2 }
	for index := uint64(repairEntries); index > 0; index-- {
		if damaged(index) {
			m.flip(index, 9)
		}
	}
	for _, want := range m.peer {
		entries, lease, err := m.l.ReadEntries(nil, want.Index, want.Index, 0)
		if damaged(want.Index) {
			require.ErrorIs(t, err, ErrCorrupt, "entry %d", want.Index)
			continue
		}
		require.NoError(t, err)
		require.Equal(t, want.Body, entries[0].Body, "entry %d", want.Index)
		lease.Release()
	}
}

// TestCommitDamagedEntry commits an entry whose header is damaged. Commit must fail and not change the end offset until
// the entry is repaired.
func TestCommitDamagedEntry(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{ManualCommit: true})
	const at = repairEntries - 3
	require.NoError(t, m.l.Commit(at-1))
	end := m.l.EndOffset()
	m.flip(at, 9)
	for range 2 {
		require.ErrorIs(t, m.l.Commit(at), ErrCorrupt)
		require.Equal(t, end, m.l.EndOffset())
	}
	require.NoError(t, m.l.Repair(at, m.of(at, at)))
	require.NoError(t, m.l.Commit(at))
	require.Equal(t, m.peer[at].Offset, m.l.EndOffset())
}
