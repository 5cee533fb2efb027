package storage

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// TestRepairConcurrently changes the log while Repair copies a sealed segment. Appends must not wait. Repair must
// succeed if the segment still has the entry, and return ErrNoEntry otherwise.
func TestRepairConcurrently(t *testing.T) {
	for name, c := range map[string]struct {
		segment int
		do      func(m *repairTest)
		check   func(m *repairTest, err error)
	}{
		"append": {1, func(m *repairTest) {
			for i := range 60 {
				m.append(repairEntries + i) // starts new segments
			}
		}, func(m *repairTest, err error) {
			require.NoError(t, err)
			m.whole(m.l)
		}},
		"removal": {0, func(m *repairTest) { require.NoError(t, m.l.TruncatePrefix(m.segment(2).firstIndex())) },
			func(m *repairTest, err error) { require.ErrorIs(t, err, ErrNoEntry) }},
		"reset": {0, func(m *repairTest) {
			require.NoError(t, m.l.Reset(Position{Index: 1000, Term: 20, Offset: 5000}, State{}))
		},
			func(m *repairTest, err error) { require.ErrorIs(t, err, ErrNoEntry) }},
		"truncation before it": {2, func(m *repairTest) {
			m.peer = m.peer[:10]
			require.NoError(t, m.l.TruncateSuffix(10))
		}, func(m *repairTest, err error) {
			require.ErrorIs(t, err, ErrNoEntry)
			m.whole(m.l)
		}},
		"truncation after it": {1, func(m *repairTest) {
			last := m.segment(1).endLogPos.Index
			m.peer = m.peer[:last]
			require.NoError(t, m.l.TruncateSuffix(last))
		}, func(m *repairTest, err error) {
			require.NoError(t, err)
			require.Same(t, m.segment(-1), m.l.active)
			m.whole(m.l)
		}},
		"truncation in it": {1, func(m *repairTest) {
			last := m.segment(1).startLogPos.Index + 10
			m.peer = m.peer[:last]
			require.NoError(t, m.l.TruncateSuffix(last))
		}, func(m *repairTest, err error) {
			require.NoError(t, err)
			require.False(t, m.segment(-1).sealed)
			m.whole(m.l)
		}},
	} {
		for _, indexOnly := range []bool{false, true} {
			t.Run(fmt.Sprint(name, indexOnly), func(t *testing.T) {
				m := newRepairTest(t, vfs.NewMem(), Options{})
				i := m.segment(c.segment).startLogPos.Index + 4
				entries := m.of(i, i)
				if indexOnly {
					entries = nil
				}
				once := true
				m.mem.Inject(func(op vfs.Op, name string) error {
					if once && op == vfs.OpSync && isTemp(filepath.Base(name)) {
						once = false
						c.do(m)
					}
					return nil
				})
				c.check(m, m.l.Repair(i, entries))
				require.False(t, once)
				m.mem.Inject(nil)
				for m.ex.Step() {
				}
				require.NoError(t, m.l.Close())
				require.Zero(t, m.mem.InUse())
				require.False(t, slices.ContainsFunc(filesOf(t, m.mem), isTemp))
			})
		}
	}
}

// TestRepairDuringClose calls Close while Repair runs. Repair must return ErrClosed, and Close must wait for it.
func TestRepairDuringClose(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	closed := make(chan error, 1)
	m.mem.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpSync && isTemp(filepath.Base(name)) {
			m.mem.Inject(nil)
			go func() { closed <- m.l.Close() }()
			require.Eventually(t, m.l.closeCalled.Load, time.Minute, time.Millisecond, "Close has started")
			require.Empty(t, closed)
		}
		return nil
	})
	require.ErrorIs(t, m.l.Repair(3, m.of(3, 3)), ErrClosed)
	require.NoError(t, <-closed)
	require.Zero(t, m.mem.InUse())
	require.False(t, slices.ContainsFunc(filesOf(t, m.mem), isTemp))
	m.l = open(t, "d", m.o)
	m.whole(m.l)
}

// repairCase says what to repair in a segment.
type repairCase struct {
	segment  int
	index    bool // rebuild only the index
	other    bool // the segment also has other damage
	unsealed bool // the segment is not the last one, but not sealed yet
}

// eachRepair runs test for each case. It repeats the case with the next step until test returns false.
func eachRepair(t *testing.T, test func(t *testing.T, c repairCase, step int) (more bool)) {
	for _, where := range []repairCase{{segment: 1}, {segment: -1}, {segment: -2, unsealed: true}} {
		for i := range 4 {
			c := where
			c.index, c.other = i&1 != 0, i&2 != 0
			t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
				t.Parallel()
				step := 1
				for test(t, c, step) {
					step++
				}
				require.Greater(t, step, 7)
			})
		}
	}
}

// begin creates the log of a case. It returns the arguments for Repair, and the range of the other damage.
func (c *repairCase) begin(t *testing.T) (m *repairTest, first uint64, entries []Entry, other IndexRange) {
	t.Helper()
	m = newRepairTest(t, vfs.NewMem(), Options{})
	if c.unsealed {
		for i := range 40 {
			m.append(repairEntries + i)
		}
	}
	s := m.segment(c.segment)
	require.Equal(t, c.segment == 1, s.sealed)
	first = s.startLogPos.Index + 4
	other = IndexRange{first + 8, first + 9}
	if c.other {
		m.flip(first+9, 10)
		m.flip(first+8, 10)
	}
	if !c.index {
		m.flip(first+1, 10)
		m.flip(first, 70)
		entries = m.of(first, first+1)
	}
	return m, first, entries, other
}

// ranges returns the damaged ranges of the segment that holds the entry with this index.
func (m *repairTest) ranges(l *Log, index uint64) []IndexRange {
	m.t.Helper()
	got, err := l.Damaged(&CorruptionError{Index: index})
	require.NoError(m.t, err)
	return got
}

// expect returns the damaged ranges before and after the repair.
func (c *repairCase) expect(first uint64, other IndexRange) (before, after []IndexRange) {
	if !c.index {
		before = append(before, IndexRange{first, first + 1})
	}
	if c.other {
		before, after = append(before, other), append(after, other)
	}
	return before, after
}

// TestPowerLossDuringRepair cuts the power before each operation of a repair. Afterwards the log must be in the state
// before or after the repair, with correct indexes.
func TestPowerLossDuringRepair(t *testing.T) {
	eachRepair(t, func(t *testing.T, c repairCase, step int) bool {
		m, first, entries, other := c.begin(t)
		before, after := c.expect(first, other)
		left := step
		m.mem.Inject(func(vfs.Op, string) error {
			if left--; left <= 0 {
				return errPowerOff
			}
			return nil
		})
		err := m.l.Repair(first, entries)
		m.mem.Inject(nil)
		unchanged := err != nil && !errors.Is(err, ErrFailed)
		for seed := range uint64(5) {
			var rng *rand.Rand // nil: all unsynced data is lost
			if seed > 0 {
				rng = rand.New(rand.NewPCG(seed, uint64(step)))
			}
			o := m.o
			o.FS, o.Executor = m.mem.Crash(rng), executor.NewManual(time.Unix(2, 0))
			r, _, e := VerifyFiles(t.Context(), o.FS, "d")
			require.NoError(t, e)
			for _, damage := range r.Damage {
				require.NotEqual(t, ".index", filepath.Ext(damage.Path))
			}
			l, e := Open("d", o)
			if e != nil {
				// Open may report damage that it already knew, in a segment that is not sealed.
				var damage *CorruptionError
				require.ErrorAs(t, e, &damage)
				require.NotEqual(t, 1, c.segment)
				require.False(t, err == nil && !c.index, "Open must not check entries that the new index covers")
				require.True(t, err != nil && damage.Index == before[0].First || c.other && damage.Index == other.First,
					"%v after %v", e, err)
				continue
			}
			got := m.ranges(l, first)
			switch {
			case err == nil:
				require.Equal(t, after, got)
			case unchanged:
				require.Equal(t, before, got)
			default:
				require.Contains(t, [][]IndexRange{before, after}, got)
			}
			if len(got) == 0 {
				m.whole(l)
			}
			require.NoError(t, l.Close())
		}
		if unchanged {
			require.Equal(t, before, m.ranges(m.l, first))
			require.NoError(t, m.l.Repair(first, entries))
		}
		return err != nil
	})
}

// TestRepairFaults makes each operation of a repair fail. Either nothing has changed and the log works, or the log has
// failed. Then the next Open must find the state before or after the repair.
func TestRepairFaults(t *testing.T) {
	eachRepair(t, func(t *testing.T, c repairCase, step int) bool {
		fired := false
		for _, fault := range []error{syscall.EIO, syscall.ENOSPC} {
			m, first, entries, other := c.begin(t)
			before, after := c.expect(first, other)
			files := m.contents()
			left := step
			fired = false
			m.mem.Inject(func(vfs.Op, string) error {
				if left--; left != 0 {
					return nil
				}
				fired = true
				return fault
			})
			err := m.l.Repair(first, entries)
			m.mem.Inject(nil)
			if !fired {
				require.NoError(t, err)
				break
			}
			require.ErrorIs(t, err, fault)
			if !errors.Is(err, ErrFailed) {
				require.Equal(t, fault == syscall.ENOSPC, IsFull(err))
				require.Equal(t, files, m.contents())
				require.Equal(t, before, m.ranges(m.l, first))
				m.append(200)
				require.NoError(t, m.l.Repair(first, entries))
				require.Equal(t, after, m.ranges(m.l, first))
				require.NoError(t, m.l.Close())
				require.Zero(t, m.mem.InUse())
				continue
			}
			require.False(t, IsFull(err))
			_, err = m.l.Append(Record{})
			require.ErrorIs(t, err, ErrFailed)
			require.Error(t, m.l.Close())
			require.Zero(t, m.mem.InUse())
			l, err := Open("d", m.o)
			if err != nil {
				require.ErrorIs(t, err, ErrCorrupt)
				require.NotEqual(t, 1, c.segment)
				continue
			}
			require.Contains(t, [][]IndexRange{before, after}, m.ranges(l, first))
			require.NoError(t, l.Close())
		}
		return fired
	})
}

// TestRepairedIndexIsDurable damages entries and also the index on the disk, so that the log could not be opened. After
// a repair it can, even if the power fails right after the repair.
func TestRepairedIndexIsDurable(t *testing.T) {
	for _, entries := range []bool{false, true} {
		m := newRepairTest(t, vfs.NewMem(), Options{})
		s := m.segment(1)
		i := s.startLogPos.Index + 4
		m.flip(i, 10)
		m.flip(i+5, 10)
		flipByte(t, m.fs, s.index.path, layout.IndexHeaderSize+8)
		o := m.o
		o.FS, o.Executor = m.mem.Crash(nil), manual()
		_, err := Open("d", o)
		require.ErrorIs(t, err, ErrCorrupt)
		var give []Entry
		want := []IndexRange{{i, i}, {i + 5, i + 5}}
		if entries {
			give, want = m.of(i, i), want[1:]
		}
		require.NoError(t, m.l.Repair(i, give))
		o.FS = m.mem.Crash(nil)
		l := open(t, "d", o)
		require.Equal(t, want, m.ranges(l, i))
		require.NoError(t, l.Close())
	}
}

// TestVerifyDuringRepair repairs a segment before a running Verify reaches it. Verify must read the new copy.
func TestVerifyDuringRepair(t *testing.T) {
	m := newRepairTest(t, vfs.NewMem(), Options{})
	i := m.segment(1).startLogPos.Index + 4
	m.flip(3, 70)
	m.flip(i, 10)
	m.flip(i+5, 10)
	r, err := m.l.Verify(t.Context(), func(e *CorruptionError) {
		if e.Index == 3 {
			require.NoError(t, m.l.Repair(i, m.of(i, i)))
		}
	})
	require.NoError(t, err)
	require.Len(t, r.Damage, 2)
	require.Equal(t, i+5, r.Damage[1].Index)
	require.EqualValues(t, repairEntries-2, r.Entries)
}

// TestRepairFullDisk has no disk space for the copy of a segment.
func TestRepairFullDisk(t *testing.T) {
	for _, i := range []uint64{3, 99} {
		m := newRepairTest(t, vfs.NewMem(), Options{})
		m.flip(i, 10)
		if m.l.nextSegment.ready != nil { // otherwise the copy of the last segment would use it
			require.NoError(t, m.l.discard(m.l.nextSegment.ready))
			m.l.nextSegment.ready = nil
		}
		before := m.contents()
		full(m.mem)
		for _, entries := range [][]Entry{m.of(i, i), nil} {
			err := m.l.Repair(i, entries)
			require.True(t, IsFull(err), "%v", err)
			m.unchanged(before, IndexRange{i, i})
		}
		m.append(100)
		m.mem.Inject(nil)
		require.NoError(t, m.l.Repair(i, m.of(i, i)))
		m.whole(m.l)
		m.reopened()
	}
}

// TestRepairUnderLoad damages and repairs entries in real files, while other goroutines append, read and verify, and
// the oldest segments are removed.
func TestRepairUnderLoad(t *testing.T) {
	l := open(t, t.TempDir(), Options{SegmentBytes: 8 * MinSegmentBytes, IndexInterval: 256, Sync: SyncNever()})
	stop := make(chan struct{})
	var group sync.WaitGroup
	repeat := func(step func() error) {
		group.Go(func() {
			for {
				err := step()
				if err != nil && !errors.Is(err, ErrCorrupt) && !errors.Is(err, ErrOutOfRange) {
					t.Error(err)
					return
				}
				select {
				case <-stop:
					return
				default:
				}
			}
		})
	}
	n := 0
	for ; n < 100; n++ {
		appendValue(t, l, recordValue(n))
	}
	repeat(func() error {
		_, err := l.Append(Record{Value: []byte(recordValue(n))})
		n++
		return err
	})
	for range 2 {
		repeat(func() error {
			first, end := l.FirstOffset(), l.EndOffset()
			for _, offset := range []uint64{first, (first + end) / 2, end - 1} {
				rec, lease, err := l.Read(offset)
				if err == nil && string(rec.Value) != recordValue(int(offset)) {
					return fmt.Errorf("offset %d: %q", offset, rec.Value)
				}
				lease.Release()
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	repeat(func() error {
		it, err := l.Iterate(l.FirstOffset())
		if err != nil {
			return err
		}
		defer it.Close()
		for it.Next() {
			if rec := it.Record(); string(rec.Value) != recordValue(int(rec.Offset)) {
				return fmt.Errorf("offset %d: %q", rec.Offset, rec.Value)
			}
		}
		return it.Err()
	})
	repeat(func() error {
		_, err := l.Verify(t.Context(), nil)
		return err
	})
	const rounds = 40
	rng := rand.New(rand.NewPCG(1, 2))
	for i := range rounds {
		repairOne(t, l, rng)
		if i%10 == 9 {
			require.NoError(t, l.TruncatePrefix((l.CleanedEnd().Index+l.LastPosition().Index)/2))
		}
	}
	close(stop)
	group.Wait()
	r, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	require.Empty(t, r.Damage)
	require.EqualValues(t, rounds, l.Metrics().Repaired)
	require.Greater(t, l.FirstOffset(), uint64(50))
	require.NoError(t, l.Close())
}

// repairOne damages a random entry and repairs it.
func repairOne(t *testing.T, l *Log, rng *rand.Rand) {
	t.Helper()
	first, last := l.CleanedEnd().Index+1, l.LastPosition().Index
	if last < first {
		return
	}
	index := first + rng.Uint64N(last-first+1)
	entries, lease, err := l.ReadEntries(nil, index, index, MaxEntryBytes)
	require.NoError(t, err)
	entries[0].Body = bytes.Clone(entries[0].Body)
	pos, _, err := lease.s.findHeader(index, lease.s.endFilePos.Load())
	require.NoError(t, err)
	lease.Release()
	flipByte(t, vfs.OS{}, lease.s.path, pos+rng.Int64N(layout.EntryHeaderSize+50))
	e := &CorruptionError{Path: lease.s.path, Index: index}
	ranges, err := l.Damaged(e)
	require.NoError(t, err)
	require.Equal(t, []IndexRange{{index, index}}, ranges)
	require.NoError(t, l.Repair(index, entries))
	ranges, err = l.Damaged(e)
	require.NoError(t, err)
	require.Empty(t, ranges)
}

// A full disk can also refuse a rename. If that is the first rename of a repair, nothing has changed, so the log must
// keep working.
func TestRepairCannotRename(t *testing.T) {
	for _, i := range []uint64{3, 99} {
		m := newRepairTest(t, vfs.NewMem(), Options{})
		m.flip(i, 10)
		m.mem.Inject(func(op vfs.Op, _ string) error {
			if op == vfs.OpRename {
				return syscall.ENOSPC
			}
			return nil
		})
		for _, entries := range [][]Entry{m.of(i, i), nil} {
			err := m.l.Repair(i, entries)
			require.True(t, IsFull(err), "%v", err)
		}
		m.mem.Inject(nil)
		m.append(100)
		require.NoError(t, m.l.Repair(i, m.of(i, i)))
		m.whole(m.l)
		m.reopened()
	}
}
