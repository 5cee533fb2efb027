package storage

import (
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// logWith returns a log with n records. Two such logs have the same entries.
func logWith(t *testing.T, disk *vfs.Mem, n int) *Log {
	ex := manual()
	l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: MinSegmentBytes, summarySizes: tinySummaries})
	for i := range n {
		appendValue(t, l, recordValue(i))
	}
	ex.Advance(summarizeAfter) // seals and summarizes segments
	require.NoError(t, disk.SyncDir("d"))
	return l
}

// contents returns the log position at the end of the log, and all its records.
func contents(t *testing.T, l *Log) string {
	t.Helper()
	out := fmt.Sprintf("%+v\n", l.LastPosition())
	it, err := l.Iterate(l.FirstOffset())
	require.NoError(t, err)
	defer it.Close()
	for it.Next() {
		out += fmt.Sprintf("%d %s\n", it.Record().Offset, it.Record().Value)
	}
	require.NoError(t, it.Err())
	return out
}

// TestCrashWhileCleaning lets each disk operation of Clean, SegmentWriter.Finish and the like fail in turn. The power
// fails, the disk is full, or there is an I/O error. Then the log has either all old contents or all new ones.
func TestCrashWhileCleaning(t *testing.T) {
	source := logWith(t, vfs.NewMem(), 200)
	// receive adds what source has stored between two entries.
	receive := func(w *SegmentWriter, after, last uint64) (err error) {
		for after < last && err == nil {
			s, lease, e := source.ReadStored(after, last, 10_000)
			require.NoError(t, e)
			err = w.Add(&s)
			lease.Release()
			after = s.ThroughIndex
		}
		return err
	}
	all := source.LastPosition()
	changes := map[string]func(l *Log) error{
		"clean": func(l *Log) error {
			s := l.Sealed()
			return l.Clean(s[0].StartLogPos.Index, s[2].EndLogPos.Index, func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
				if index%3 > 0 {
					return nil, nil
				}
				return body, nil
			})
		},
		"clean one": func(l *Log) error { // the names stay, so only the removal of the summary's file tells Open
			s := l.Sealed()[1]
			return l.Clean(s.StartLogPos.Index, s.EndLogPos.Index,
				func(uint64, batch.Row, []byte) ([]byte, error) { return nil, nil })
		},
		"extend": func(l *Log) error {
			w, err := l.Extend()
			if err != nil {
				return err
			}
			if err = receive(w, l.LastPosition().Index, all.Index); err == nil {
				return w.Finish(all)
			}
			require.NoError(t, w.Discard())
			return err
		},
		"replace": func(l *Log) error {
			w, s, err := l.Replace(7)
			if err != nil {
				return err
			}
			if err = receive(w, s.StartLogPos.Index, s.EndLogPos.Index-5); err == nil { // as if another node had removed the others
				return w.Finish(s.EndLogPos)
			}
			require.NoError(t, w.Discard())
			return err
		},
	}
	for name, change := range changes {
		for _, fault := range []error{errPowerOff, syscall.ENOSPC, syscall.EIO} {
			t.Run(fmt.Sprintf("%s/%v", name, fault), func(t *testing.T) {
				t.Parallel()
				for op := 1; crashAt(t, op, fault, name == "replace", change); op++ {
				}
			})
		}
	}
}

// crashAt makes a change to a log, and lets the disk operation number op fail. It returns false if there are fewer.
func crashAt(t *testing.T, op int, fault error, cleaned bool, change func(l *Log) error) (fired bool) {
	build := func() (*vfs.Mem, *Log) {
		disk := vfs.NewMem()
		l := logWith(t, disk, 150)
		if cleaned {
			s := l.Sealed()[0]
			require.NoError(t, l.Clean(0, s.EndLogPos.Index, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }))
		}
		return disk, l
	}
	disk, l := build()
	was := contents(t, l)
	left, last := op, ""
	disk.Inject(func(o vfs.Op, name string) error {
		if o == vfs.OpRead {
			return nil
		}
		if left--; left == 0 || left < 0 && fault == errPowerOff {
			if last == "" {
				last = fmt.Sprintf("%s %s", o, name)
			}
			fired = true
			return fault
		}
		return nil
	})
	err := change(l)
	disk.Inject(nil)
	if fired && fault == syscall.ENOSPC && err != nil {
		require.True(t, IsFull(err) || l.failed != nil, "%v after %s", err, last)
	}
	if l.failed == nil && fault != errPowerOff {
		if err != nil {
			require.Equal(t, was, contents(t, l), last)
		}
		appendValue(t, l, "the log is still usable")
		was, err = contents(t, l), nil
	}
	for _, rng := range []*rand.Rand{nil, rand.New(rand.NewPCG(uint64(op), 0)), rand.New(rand.NewPCG(uint64(op), 1))} {
		crashed := disk.Crash(rng)
		report, _, e := VerifyFiles(t.Context(), crashed, "d")
		require.NoError(t, e)
		require.Empty(t, report.Damage, last)
		again := open(t, "d", Options{FS: crashed, Executor: manual(), SegmentBytes: MinSegmentBytes})
		if got := contents(t, again); got != was {
			_, l := build()
			require.NoError(t, change(l))
			require.Equal(t, contents(t, l), got, last)
			require.True(t, err != nil || fault == errPowerOff)
			require.NoError(t, l.Close())
		} else {
			require.False(t, !fired && fault == errPowerOff, "the change was not durable")
		}
		appendValue(t, again, "more")
		require.NoError(t, again.Close())
		require.Zero(t, crashed.InUse())
	}
	_ = l.Close()
	if l.failed == nil && fault != errPowerOff {
		require.Zero(t, disk.InUse())
	}
	return fired
}
