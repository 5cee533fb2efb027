package storage

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// TestTruncateSuffix truncates active and sealed segments while a reader has a lease, and appends again.
func TestTruncateSuffix(t *testing.T) {
	for index := uint64(0); index <= 100; index += 7 {
		dir := t.TempDir()
		l := open(t, dir, small)
		for i := range 100 {
			appendValue(t, l, recordValue(i))
		}
		require.Greater(t, len(*l.segments.Load()), 2)
		rec, lease, err := l.Read(99)
		require.NoError(t, err)
		want, err := l.PositionAfter(index)
		require.NoError(t, err)
		require.NoError(t, l.TruncateSuffix(index))
		require.Equal(t, want, l.LastPosition())
		checkAll(t, l, int(index))
		_, _, err = l.Read(index)
		require.ErrorIs(t, err, ErrOutOfRange)
		for i := index; i < 120; i++ {
			require.Equal(t, i, appendValue(t, l, recordValue(int(i))))
		}
		checkAll(t, l, 120)
		require.Equal(t, recordValue(99), string(rec.Value), "under a lease")
		lease.Release()
		require.NoError(t, l.Close())
		l = open(t, dir, small)
		require.Zero(t, l.Recovery())
		checkAll(t, l, 120)
		require.NoError(t, l.Close())
	}
}

// TestTruncateSuffixCopiesNothing counts the disk operations of a truncation, since raft waits for each truncation.
func TestTruncateSuffixCopiesNothing(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: 1 << 20})
	for range 100 {
		appendValue(t, l, string(make([]byte, 5000)))
	}
	ex.Advance(2 * idleAfter) // saves the durable index
	ops := map[vfs.Op]int{}
	mem.Inject(func(op vfs.Op, _ string) error { ops[op]++; return nil })
	require.NoError(t, l.TruncateSuffix(98))
	require.Equal(t, map[vfs.Op]int{vfs.OpOpen: 2, vfs.OpMap: 2, vfs.OpWrite: 2, vfs.OpSync: 2}, ops)
	mem.Inject(nil)
	require.EqualValues(t, 98, appendValue(t, l, "new"))
	require.NoError(t, l.Close())
}

// A truncation is durable in a segment file even if SegmentBytes is not a multiple of the sector size.
func TestTruncateSuffixInSegmentOfAnySize(t *testing.T) {
	for name, size := range map[string]int64{"of the options": 20_000, "of its entries": MinSegmentBytes} {
		t.Run(name, func(t *testing.T) {
			mem := vfs.NewMem()
			o := Options{FS: mem, Executor: manual(), SegmentBytes: size}
			l := open(t, "d", o)
			entries := make([]Entry, 6) // 18 KB together
			for i := range entries {
				entries[i] = NewEntry(uint64(i+1), 1, KindControl, make([]byte, 3001))
			}
			require.NoError(t, l.WriteEntries(entries...))
			require.Len(t, l.SegmentStarts(), 1)
			require.NoError(t, l.TruncateSuffix(4))
			o.FS = mem.Crash(nil)
			l = open(t, "d", o)
			require.EqualValues(t, 4, l.LastPosition().Index)
			require.NoError(t, l.Close())
		})
	}
}

// cutLog returns the files of a log whose last entries were truncated. If appended is true, new entries were appended
// afterwards. If killed is true, the process was killed; otherwise the log was closed.
func cutLog(t *testing.T, appended, killed bool) (*vfs.Mem, Options) {
	t.Helper()
	mem, ex := vfs.NewMem(), manual()
	o := Options{FS: mem, Executor: ex, SegmentBytes: 1 << 20}
	l := open(t, "d", o)
	for i := range 100 {
		appendValue(t, l, recordValue(i))
	}
	require.NoError(t, l.TruncateSuffix(50))
	if appended {
		appendValue(t, l, "new")
		ex.Advance(0) // seals the first segment
	}
	if killed {
		mem.UnlockAll()
	} else {
		require.NoError(t, l.Close())
	}
	o.Executor = manual()
	return mem, o
}

// TestTruncatedSegmentFile: after a truncation, the file is truncated, too. If its footer is damaged, the removed
// entries do not come back.
func TestTruncatedSegmentFile(t *testing.T) {
	path := "d/" + layout.SegmentName(1)
	size := func(mem *vfs.Mem) int64 {
		f, err := mem.Open(path, false)
		require.NoError(t, err)
		n, err := f.Size()
		require.NoError(t, err)
		return n
	}
	for _, appended := range []bool{false, true} {
		for _, killed := range []bool{false, true} {
			mem, o := cutLog(t, appended, killed)
			check := func(o Options) {
				t.Helper()
				l := open(t, "d", o)
				want := 50
				if appended {
					require.Equal(t, "new", readValue(t, l, 50))
					want++
				}
				require.EqualValues(t, want, l.EndOffset())
				for i := range 50 {
					require.Equal(t, recordValue(i), readValue(t, l, uint64(i)))
				}
				require.NoError(t, l.Close())
			}
			check(o)
			require.Less(t, size(mem), int64(100_000))
			report, _, err := VerifyFiles(t.Context(), mem, "d")
			require.NoError(t, err)
			require.Empty(t, report.Damage)
			overwrite(t, mem, path, size(mem)-layout.FooterSize+20, 0x55)
			o.ReadOnly = true
			check(o)
			o.ReadOnly = false
			check(o)
			check(o)
			overwrite(t, mem, path, size(mem)-layout.FooterSize+20, 0x55)
			require.NoError(t, mem.Remove("d/"+layout.IndexName(1)))
			if appended {
				check(o) // the next segment tells where this one ends
			}
		}
	}
}

// If the last block of a segment is damaged, with the footer and truncated entries, these neither come back nor replace
// the entries that were appended after the truncation.
func TestDamagedEndOfTruncatedSegment(t *testing.T) {
	for _, killed := range []bool{false, true} {
		for _, fill := range []byte{0, 0x55} {
			mem, o := cutLog(t, true, killed)
			f, err := mem.Open("d/"+layout.SegmentName(1), true)
			require.NoError(t, err)
			size, err := f.Size()
			require.NoError(t, err)
			_, err = f.WriteAt(bytes.Repeat([]byte{fill}, layout.Block), size-layout.Block)
			require.NoError(t, err)
			require.NoError(t, f.Close())
			report, _, err := VerifyFiles(t.Context(), mem, "d")
			require.NoError(t, err)
			require.EqualValues(t, 51, report.Entries)
			require.Len(t, report.Damage, 1)
			require.Equal(t, size-layout.FooterSize, report.Damage[0].Position)
			for range 2 {
				l := open(t, "d", o)
				require.EqualValues(t, 51, l.EndOffset())
				require.Equal(t, "new", readValue(t, l, 50))
				require.Equal(t, recordValue(49), readValue(t, l, 49))
				require.NoError(t, l.Close())
			}
		}
	}
}

// A damaged body does not keep the entries after it from being truncated: a replica that must replace them would stop.
func TestTruncateSuffixAfterDamagedEntry(t *testing.T) {
	mem := vfs.NewMem()
	o := Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes}
	l := open(t, "d", o)
	for i := range 10 {
		appendValue(t, l, recordValue(i))
	}
	entries, lease, err := l.ReadEntries(nil, 5, 5, 0)
	require.NoError(t, err)
	entries[0].Body = bytes.Clone(entries[0].Body)
	lease.Release()
	s := (*l.segments.Load())[0]
	end, err := s.filePosAfter(5)
	require.NoError(t, err)
	overwrite(t, mem, s.path, end-100, 0x55)
	require.NoError(t, l.TruncateSuffix(5))
	_, _, err = l.Read(4)
	require.ErrorIs(t, err, ErrCorrupt)
	require.NoError(t, l.Repair(5, entries))
	checkAll(t, l, 5)
	require.EqualValues(t, 5, appendValue(t, l, recordValue(5)))
	require.NoError(t, l.Close())
	l = open(t, "d", o)
	checkAll(t, l, 6)
	require.NoError(t, l.Close())
	report, _, err := VerifyFiles(t.Context(), mem, "d")
	require.NoError(t, err)
	require.Empty(t, report.Damage)
}

// TestTruncateSuffixAtEachStep makes the power fail at each operation of a truncation over several segments.
func TestTruncateSuffixAtEachStep(t *testing.T) {
	for step := 1; ; step++ {
		mem := vfs.NewMem()
		o := Options{FS: mem, SegmentBytes: MinSegmentBytes, Executor: executor.NewManual(time.Unix(1, 0))}
		l := open(t, "d", o)
		for i := range 100 {
			appendValue(t, l, recordValue(i))
		}
		o.Executor.(*executor.Manual).Advance(time.Minute) // seals segments, and saves the durable index
		left := step
		mem.Inject(func(op vfs.Op, _ string) error {
			if left--; left <= 0 {
				return errPowerOff
			}
			return nil
		})
		err := l.TruncateSuffix(10)
		mem.Inject(nil)
		unchanged := err != nil && !errors.Is(err, ErrFailed)
		if unchanged {
			checkAll(t, l, 100)
		}
		for seed := range uint64(4) {
			o.FS, o.Executor = mem.Crash(rand.New(rand.NewPCG(seed, uint64(step)))), executor.NewManual(time.Unix(2, 0))
			again := open(t, "d", o)
			end := int(again.EndOffset())
			switch {
			case err == nil:
				require.Equal(t, 10, end)
			case unchanged:
				require.Equal(t, 100, end)
			default:
				require.GreaterOrEqual(t, end, 10)
			}
			checkAll(t, again, end)
			require.NoError(t, again.Close())
		}
		if err == nil {
			require.Greater(t, step, 10)
			require.NoError(t, l.Close())
			return
		}
	}
}

func TestTruncatePrefix(t *testing.T) {
	dir := t.TempDir()
	l := open(t, dir, small)
	for i := range 100 {
		appendValue(t, l, recordValue(i))
	}
	rec, lease, err := l.Read(0)
	require.NoError(t, err)
	require.NoError(t, l.TruncatePrefix(51))
	first := l.FirstOffset()
	require.Positive(t, first)
	require.LessOrEqual(t, first, uint64(50))
	_, _, err = l.Read(first - 1)
	require.ErrorIs(t, err, ErrOutOfRange)
	require.Equal(t, recordValue(0), string(rec.Value), "under a lease")
	lease.Release()
	for i := first; i < 100; i++ {
		require.Equal(t, recordValue(int(i)), readValue(t, l, i))
	}
	logs, err := filepath.Glob(filepath.Join(dir, "*.log"))
	require.NoError(t, err)
	require.Equal(t, layout.SegmentName(first+1), filepath.Base(logs[0]))
	require.NoError(t, l.TruncatePrefix(1000), "the active segment stays")
	active := l.FirstOffset()
	require.Less(t, active, uint64(100))
	require.EqualValues(t, 100, appendValue(t, l, recordValue(100)))
	require.NoError(t, l.Close())
	l = open(t, dir, small)
	require.Equal(t, active, l.FirstOffset())
	require.Zero(t, l.Recovery())
	require.NoError(t, l.Close())

	// A missing segment is reported as corruption, not as removed.
	require.NoError(t, os.Remove(filepath.Join(dir, layout.SegmentName(active+1))))
	_, err = Open(dir, small)
	require.ErrorIs(t, err, ErrCorrupt)
}

// TestTruncatePrefixSeals: full segments go, although the task that seals them has not run yet.
func TestTruncatePrefixSeals(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem(), Executor: manual(), SegmentBytes: MinSegmentBytes})
	for l.Metrics().Segments < 3 {
		appendValue(t, l, recordValue(0))
	}
	require.Empty(t, l.Sealed())
	require.NoError(t, l.TruncatePrefix(l.LastPosition().Index))
	require.Equal(t, 1, l.Metrics().Segments)
}

func TestRetention(t *testing.T) {
	t.Run("by size", func(t *testing.T) {
		ex := executor.NewManual(time.Unix(1, 0))
		l := open(t, "d",
			Options{FS: vfs.NewMem(), Executor: ex, SegmentBytes: MinSegmentBytes, RetentionBytes: 3 * MinSegmentBytes})
		for i := range 200 {
			appendValue(t, l, recordValue(i))
			ex.Advance(0)
			require.LessOrEqual(t, l.Metrics().FileBytes, int64(4*MinSegmentBytes))
		}
		require.Greater(t, l.FirstOffset(), uint64(100))
		require.NoError(t, l.Close())
	})
	t.Run("by age", func(t *testing.T) {
		ex := executor.NewManual(time.Unix(1, 0))
		l := open(t, "d",
			Options{FS: vfs.NewMem(), Executor: ex, SegmentBytes: MinSegmentBytes, RetentionAge: time.Hour})
		for i := range 100 {
			appendValue(t, l, recordValue(i))
			ex.Advance(time.Minute)
		}
		first := l.FirstOffset()
		require.InDelta(t, 100-60, int(first), 40, "whole segments only")
		require.Positive(t, first)
		require.Equal(t, recordValue(99), readValue(t, l, 99))
		ex.Advance(2 * time.Hour)
		require.Greater(t, l.FirstOffset(), first, "without an append")
		require.NoError(t, l.Close())
	})
	t.Run("by age, without a record", func(t *testing.T) {
		ex := executor.NewManual(time.Unix(1, 0))
		l := open(t, "d",
			Options{FS: vfs.NewMem(), Executor: ex, SegmentBytes: MinSegmentBytes, RetentionAge: time.Hour})
		for range 100 {
			require.NoError(t, appendControl(l, 1000))
		}
		ex.Advance(30 * time.Minute)
		require.Zero(t, l.CleanedEnd().Index)
		ex.Advance(time.Hour)
		require.Greater(t, l.CleanedEnd().Index, uint64(50))
		require.NoError(t, l.Close())
	})
	t.Run("keeps uncommitted entries", func(t *testing.T) {
		ex := executor.NewManual(time.Unix(1, 0))
		l := open(t, "d", Options{
			FS: vfs.NewMem(), Executor: ex, SegmentBytes: MinSegmentBytes, RetentionBytes: 1, ManualCommit: true,
		})
		for i := range 100 {
			appendValue(t, l, recordValue(i))
			ex.Advance(0)
		}
		require.Zero(t, l.FirstOffset())
		require.NoError(t, l.TruncatePrefix(91))
		require.Zero(t, l.FirstOffset())
		require.NoError(t, l.Commit(50))
		require.NoError(t, l.TruncatePrefix(91))
		require.LessOrEqual(t, l.FirstOffset(), uint64(50))
		require.Positive(t, l.FirstOffset())
		require.NoError(t, l.Close())
	})
}

func TestReset(t *testing.T) {
	mem := vfs.NewMem()
	o := Options{FS: mem, SegmentBytes: MinSegmentBytes}
	l := open(t, "d", o)
	for i := range 100 {
		appendValue(t, l, recordValue(i))
	}
	rec, lease, err := l.Read(7)
	require.NoError(t, err)
	require.NoError(t, l.SetState(State{Data: []byte("old")}))
	for _, p := range []Position{
		{Index: 1000, Term: 9, Offset: 5000, ChainHash: 77}, {Index: 500, Term: 7, Offset: 20, ChainHash: 3},
	} {
		state := fmt.Sprint("of ", p.Index)
		require.NoError(t, l.Reset(p, State{Data: []byte(state)}))
		require.Equal(t, p, l.LastPosition())
		require.Equal(t, p, l.CleanedEnd())
		require.Equal(t, recordValue(7), string(rec.Value), "under a lease")
		_, _, err = l.Read(7)
		require.ErrorIs(t, err, ErrOutOfRange)
		require.NoError(t, l.Close())
		l = open(t, "d", o)
		require.Equal(t, p, l.LastPosition())
		require.Equal(t, state, string(l.State().Data))
		require.Equal(t, p.Offset, appendValue(t, l, "next"))
		require.Equal(t, p.Index+1, l.LastPosition().Index)
		require.NoError(t, l.Close())
		l = open(t, "d", o)
		require.Equal(t, "next", readValue(t, l, p.Offset))
	}
	lease.Release()
	require.NoError(t, l.Close())
	require.Zero(t, mem.InUse())
}

func TestRejectedTruncations(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem(), SegmentBytes: MinSegmentBytes})
	require.NoError(t, l.TruncateSuffix(5), "there are no such entries")
	require.NoError(t, l.TruncatePrefix(5))
	require.NoError(t, l.Reset(Position{Index: 10, Term: 2, Offset: 4}, State{}))
	appendValue(t, l, "a")
	require.ErrorIs(t, l.TruncateSuffix(9), ErrNoEntry)
	require.NoError(t, l.TruncateSuffix(10))
	require.Equal(t, l.CleanedEnd(), l.LastPosition())
	require.Error(t, l.SetState(State{Data: make([]byte, MaxStateBytes+1)}))
	require.NoError(t, l.SetState(State{Data: make([]byte, MaxStateBytes)}))
	require.ErrorIs(t, l.Reset(Position{}, State{Data: make([]byte, MaxStateBytes+1)}), ErrTooLarge)
	require.EqualValues(t, 10, l.LastPosition().Index)
	require.NoError(t, l.Close())
	for name, err := range map[string]error{
		"suffix": l.TruncateSuffix(0),
		"prefix": l.TruncatePrefix(0),
		"reset":  l.Reset(Position{}, State{}),
		"state":  l.SetState(State{}),
	} {
		require.ErrorIs(t, err, ErrClosed, name)
	}
}

// TestFailedStateSyncIsFinal: if it is unknown where the log begins, or which state it has, all appends must fail.
func TestFailedStateSyncIsFinal(t *testing.T) {
	bad := errors.New("bad disk")
	for name, do := range map[string]func(l *Log) error{
		"prefix": func(l *Log) error { return l.TruncatePrefix(50) },
		"state":  func(l *Log) error { return l.SetState(State{Data: []byte("x")}) },
	} {
		mem := vfs.NewMem()
		ex := executor.NewManual(time.Unix(1, 0))
		l := open(t, "d", Options{FS: mem, SegmentBytes: MinSegmentBytes, Executor: ex})
		for i := range 100 {
			appendValue(t, l, recordValue(i))
		}
		ex.Advance(0)
		mem.Inject(func(op vfs.Op, path string) error {
			if op == vfs.OpSync && filepath.Base(path) == layout.StateName {
				return bad
			}
			return nil
		})
		require.ErrorIs(t, do(l), ErrFailed, name)
		_, err := l.Append(Record{})
		require.ErrorIs(t, err, bad, name)
		mem.Inject(nil)
		require.Error(t, l.Close())
		l = open(t, "d", Options{FS: mem, SegmentBytes: MinSegmentBytes})
		require.EqualValues(t, 100, l.EndOffset())
		require.NoError(t, l.Close())
	}
}

// TestTruncateUnderLoad truncates at both ends while records are appended and read.
func TestTruncateUnderLoad(t *testing.T) {
	l := open(t, t.TempDir(), Options{SegmentBytes: MinSegmentBytes, Sync: SyncNever()})
	stop := make(chan struct{})
	done := make(chan error, 3)
	repeat := func(step func() error) {
		for {
			if err := step(); err != nil {
				done <- err
				return
			}
			select {
			case <-stop:
				done <- nil
				return
			default:
			}
		}
	}
	appended := 0
	go repeat(func() error {
		_, err := l.Append(Record{Value: fmt.Appendf(nil, "%d %s", appended, make([]byte, 400))})
		appended++
		return err
	})
	for range 2 {
		go repeat(func() error {
			first, end := l.FirstOffset(), l.EndOffset()
			for _, offset := range []uint64{first, (first + end) / 2, end - 1} {
				_, lease, err := l.Read(offset)
				lease.Release()
				if err != nil && !errors.Is(err, ErrOutOfRange) {
					return err
				}
			}
			return nil
		})
	}
	for i := range 60 {
		last := l.LastPosition()
		begin := l.CleanedEnd()
		if last.Index > begin.Index+20 {
			require.NoError(t, l.TruncateSuffix(last.Index-uint64(i%20)))
		}
		require.NoError(t, l.TruncatePrefix((l.CleanedEnd().Index+l.LastPosition().Index)/2))
	}
	close(stop)
	for range 3 {
		require.NoError(t, <-done)
	}
	require.NoError(t, l.Close())
}

// TestReadDuringReset reads an offset that the log never has, while Reset moves the log's beginning beyond it.
func TestReadDuringReset(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem(), Executor: manual(), SegmentBytes: MinSegmentBytes})
	appendValue(t, l, "x")
	stop, bad := make(chan struct{}), make(chan error, 1)
	go func() {
		defer close(bad)
		for {
			_, _, err := l.Read(1000)
			if !errors.Is(err, ErrOutOfRange) {
				bad <- err
				return
			}
			select {
			case <-stop:
				return
			default:
			}
		}
	}()
	for i := range uint64(200) {
		require.NoError(t, l.Reset(Position{Index: 50 + i, Term: 1, Offset: 2000 + i}, State{}))
		appendValue(t, l, "y")
	}
	close(stop)
	require.NoError(t, <-bad)
	require.NoError(t, l.Close())
}

// TestSyncWhileTruncatingPrefix checks that syncs and appends do not wait until the segments are removed.
func TestSyncWhileTruncatingPrefix(t *testing.T) {
	ex := manual()
	disk := &slowRemoveFS{Mem: vfs.NewMem()}
	l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: MinSegmentBytes, Sync: SyncNever()})
	for i := range 200 {
		appendValue(t, l, recordValue(i))
	}
	ex.Advance(0)
	removed := 0
	disk.remove = func() {
		removed++
		disk.syncs(t, l)
	}
	require.NoError(t, l.TruncatePrefix(l.Sealed()[1].EndLogPos.Index+1))
	require.Equal(t, 2, removed)
	disk.remove = nil
	require.NoError(t, l.Close())
	require.Zero(t, disk.InUse())
}
