package storage

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// failSecondStateSync makes the second sync of the state file fail, so that only the first copy is durable.
func failSecondStateSync(mem *vfs.Mem) {
	n := 0
	mem.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpSync && strings.HasSuffix(name, layout.StateName) {
			if n++; n == 2 {
				return syscall.EIO
			}
		}
		return nil
	})
}

// tearNextState makes the power fail during the next write of the state.
func tearNextState(mem *vfs.Mem) {
	off := false
	mem.Inject(func(op vfs.Op, name string) error {
		if off || op == vfs.OpWrite && strings.HasSuffix(name, layout.StateName) {
			off = true
			return errPowerOff
		}
		return nil
	})
}

var errKilled = errors.New("killed")

// killFS kills the process before the sync of the state file that brings arm to 0.
type killFS struct {
	*vfs.Mem
	arm int
}

type killFile struct {
	vfs.File
	fs *killFS
}

func (f *killFS) Open(name string, w bool) (vfs.File, error) {
	g, err := f.Mem.Open(name, w)
	if err != nil || !strings.HasSuffix(name, layout.StateName) {
		return g, err
	}
	return killFile{g, f}, nil
}

func (f killFile) Sync() error {
	if f.fs.arm > 0 {
		if f.fs.arm--; f.fs.arm == 0 {
			return errKilled
		}
	}
	return f.File.Sync()
}

// TestStateSurvivesFailedSync: the second copy of the state is not durable, because its sync failed or the process was
// killed. The next process stores another state when the power fails. The log must then have one of the last two
// states.
func TestStateSurvivesFailedSync(t *testing.T) {
	state := func(s string) []byte { return []byte(s + strings.Repeat(s[:1], 1500)) }
	for _, how := range []string{"EIO", "killed"} {
		mem := vfs.NewMem()
		fsys := &killFS{Mem: mem}
		l := open(t, "d", Options{FS: fsys, Executor: manual(), SegmentBytes: MinSegmentBytes})
		require.NoError(t, l.SetState(State{Data: state("zero")}))
		require.NoError(t, l.Close())
		l = open(t, "d", Options{FS: fsys, Executor: manual(), SegmentBytes: MinSegmentBytes})
		if how == "EIO" {
			failSecondStateSync(mem)
		} else {
			fsys.arm = 2
		}
		require.Error(t, l.SetState(State{Data: state("one")}))
		mem.Inject(nil)
		fsys.arm = 0
		mem.UnlockAll()
		l = open(t, "d", Options{FS: fsys, Executor: manual(), SegmentBytes: MinSegmentBytes})
		require.Equal(t, string(state("one")), string(l.State().Data))
		tearNextState(mem)
		require.Error(t, l.SetState(State{Data: state("two")}))
		mem.Inject(nil)
		got := map[string]int{}
		for seed := range uint64(200) {
			disk := mem.Crash(rand.New(rand.NewPCG(seed, 0)))
			again, err := Open("d", Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes})
			if err != nil {
				got["refused"]++
				continue
			}
			got[string(again.State().Data)[:3]]++
			require.NoError(t, again.Close())
		}
		require.Zero(t, got["refused"]+got["zer"], "%s: %v", how, got)
	}
}

// TestOriginSurvivesFailedSync is the same for the log position at which the log begins. If it is lost, Open reports
// corruption.
func TestOriginSurvivesFailedSync(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	o := Options{FS: mem, Executor: ex, SegmentBytes: MinSegmentBytes}
	l := open(t, "d", o)
	for i := range 100 {
		appendValue(t, l, recordValue(i))
	}
	ex.Advance(2 * time.Second)
	state := func(s string) []byte { return []byte(s + strings.Repeat(s[:1], 1500)) }
	require.NoError(t, l.SetState(State{Data: state("zero")}))
	failSecondStateSync(mem)
	require.ErrorIs(t, l.TruncatePrefix(60), ErrFailed)
	mem.Inject(nil)
	_ = l.Close()
	mem.UnlockAll()
	l = open(t, "d", o) // removes the segments before the new origin, durably
	require.Positive(t, l.FirstOffset())
	tearNextState(mem)
	require.Error(t, l.SetState(State{Data: state("two")}))
	mem.Inject(nil)
	for seed := range uint64(50) {
		disk := mem.Crash(rand.New(rand.NewPCG(seed, 0)))
		again, err := Open("d", Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes})
		require.NoError(t, err, "seed %d: no byte is damaged", seed)
		require.NoError(t, again.Close())
	}
}

// fullFS is a full disk: only blocks that were allocated before can be written.
type fullFS struct {
	*vfs.Mem
	full bool
}

type fullFile struct {
	vfs.File
	fs   *fullFS
	name string
}

func (f *fullFS) Open(name string, w bool) (vfs.File, error) {
	g, err := f.Mem.Open(name, w)
	return fullFile{g, f, name}, err
}

func (f fullFile) WriteAt(p []byte, off int64) (int, error) {
	size, _ := f.File.Size()
	if f.fs.full && (off+int64(len(p))+4095)&^4095 > (size+4095)&^4095 {
		return 0, syscall.ENOSPC
	}
	return f.File.WriteAt(p, off)
}

// TestStateWithoutBlocks: the power failed after the state file was created, before its blocks were durable. Open must
// allocate them again, since operations that need no space must succeed on a full disk.
func TestStateWithoutBlocks(t *testing.T) {
	mem := vfs.NewMem()
	require.NoError(t, mem.MkdirAll("d"))
	f, err := mem.Create("d/" + layout.StateName)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	fsys := &fullFS{Mem: mem}
	l := open(t, "d", Options{FS: fsys, Executor: manual(), SegmentBytes: MinSegmentBytes})
	for i := range 5 {
		appendValue(t, l, fmt.Sprint(i))
	}
	fsys.full = true
	last := l.LastPosition()
	require.NoError(t, l.TruncateSuffix(last.Index-1))
	require.NoError(t, l.Close())
}

// TestSharedLogIsRefused opens a copy of a replica's log without ManualCommit. Open must not change anything, although
// there is much to recover: a damaged copy of the state, torn bytes, no index, a temporary file, no lock file.
func TestSharedLogIsRefused(t *testing.T) {
	dir := t.TempDir()
	l := open(t, dir, Options{ManualCommit: true, SegmentBytes: MinSegmentBytes})
	require.NoError(t, l.SetState(State{Data: []byte("vote"), Replicated: true}))
	require.NoError(t, l.WriteEntries(control(1, 3, "leader")))
	require.NoError(t, l.Close())
	overwrite(t, vfs.OS{}, filepath.Join(dir, layout.StateName), 30, 0xff)
	overwrite(t, vfs.OS{}, filepath.Join(dir, layout.SegmentName(1)), 1000, 0xff)
	require.NoError(t, os.Remove(filepath.Join(dir, layout.IndexName(1))))
	require.NoError(t, os.Remove(filepath.Join(dir, lockName)))
	require.NoError(t, os.WriteFile(filepath.Join(dir, tempPrefix+"7"+tempSuffix), []byte("x"), 0o644))

	before := snapshot(t, dir)
	for _, readOnly := range []bool{false, true} {
		_, err := Open(dir, Options{ReadOnly: readOnly})
		require.ErrorIs(t, err, ErrShared)
		require.ErrorContains(t, err, "open log in "+dir+": ")
		require.Equal(t, before, snapshot(t, dir))
		require.NoFileExists(t, filepath.Join(dir, lockName))
	}

	l = open(t, dir, Options{ManualCommit: true, SegmentBytes: MinSegmentBytes})
	require.Positive(t, l.Recovery().Torn)
	require.Equal(t, State{Data: []byte("vote"), Replicated: true}, l.State())
	require.NoError(t, l.SetState(State{Data: []byte("alone")}))
	require.NoError(t, l.Close())
	require.NoError(t, open(t, dir, Options{}).Close())
}

// lockFS calls before when Open is about to lock the log.
type lockFS struct {
	*vfs.Mem
	before func()
}

func (f lockFS) Lock(name string, shared bool) (io.Closer, error) {
	f.before()
	return f.Mem.Lock(name, shared)
}

// TestLogBecomesSharedDuringOpen: a replica sets State.Replicated after Open has read the state, and before it has the
// lock.
func TestLogBecomesSharedDuringOpen(t *testing.T) {
	mem := vfs.NewMem()
	require.NoError(t, open(t, "d", Options{FS: mem, Executor: manual()}).Close())
	_, err := Open("d", Options{Executor: manual(), FS: lockFS{mem, func() {
		l := open(t, "d", Options{FS: mem, Executor: manual(), ManualCommit: true})
		require.NoError(t, l.SetState(State{Replicated: true}))
		require.NoError(t, l.Close())
	}}})
	require.ErrorIs(t, err, ErrShared)
	require.Zero(t, mem.InUse())
}

// termsOf returns the terms of all entries.
func termsOf(t *testing.T, l *Log) (terms []uint64) {
	t.Helper()
	for index := l.CleanedEnd().Index + 1; index <= l.LastPosition().Index; index++ {
		p, err := l.PositionAfter(index)
		require.NoError(t, err)
		terms = append(terms, p.Term)
	}
	return terms
}

// TestTermsWithoutReplication appends without replication to a new log, and to the log of a replica.
func TestTermsWithoutReplication(t *testing.T) {
	for _, replica := range []bool{false, true} {
		mem := vfs.NewMem()
		o := Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes}
		want := []uint64{1, 1, 1, 1, 1, 1, 1, 1}
		if replica {
			o.ManualCommit = true
			l := open(t, "d", o)
			require.NoError(t, l.SetState(State{Data: []byte("vote")}))
			require.NoError(t, l.WriteEntries(control(1, 3, "leader"), control(2, 5, "leader")))
			appendValue(t, l, "in the term of the entry before")
			require.NoError(t, l.Close())
			o.ManualCommit = false
			want = []uint64{3, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5}
		}
		for range 2 {
			require.NoError(t, open(t, "d", o).Close(), "must not raise the term")
			l := open(t, "d", o)
			body := batch.Append(nil, []Record{{Value: []byte("batch")}}, 5)
			appendValue(t, l, strings.Repeat("x", MinSegmentBytes)) // fills a segment
			for _, p := range []Pending{
				l.AppendAsync(Record{}), l.AppendBatch(body, batch.Checksum(body)), l.AppendControl(nil),
			} {
				_, err := p.Wait()
				require.NoError(t, err)
			}
			require.NoError(t, l.Close())
		}
		l := open(t, "d", o)
		require.Equal(t, want, termsOf(t, l))
		last := l.LastPosition()
		require.NoError(t, l.WriteEntries(control(last.Index+1, last.Term, "the caller decides")))
		require.NoError(t, l.Close())
		report, _, err := VerifyFiles(t.Context(), mem, "d")
		require.NoError(t, err)
		require.Empty(t, report.Damage)
		require.EqualValues(t, len(want)+1, report.Entries)
	}
}
