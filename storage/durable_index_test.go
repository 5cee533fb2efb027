package storage

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

func manual() *executor.Manual { return executor.NewManual(time.Unix(1, 0)) }

// overwrite damages one byte of a file.
func overwrite(t *testing.T, fsys vfs.FS, name string, at int64, b byte) {
	t.Helper()
	f, err := fsys.Open(name, true)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte{b}, at)
	require.NoError(t, err)
	require.NoError(t, f.Close())
}

// TestTruncateAfterFailedDurableIndexSave: if the sync of a saved durable index fails, the durable index is in the file
// anyway, and a truncation must lower it.
func TestTruncateAfterFailedDurableIndexSave(t *testing.T) {
	mem, ex := vfs.NewMem(), manual()
	l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: MinSegmentBytes})
	for i := range 10 {
		appendValue(t, l, fmt.Sprint(i))
	}
	mem.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpSync && strings.HasSuffix(name, layout.StateName) {
			return syscall.EIO
		}
		return nil
	})
	ex.Advance(2 * idleAfter)
	mem.Inject(nil)
	require.NoError(t, l.TruncateSuffix(5))
	appendValue(t, l, "a")
	appendValue(t, l, "b")
	mem.UnlockAll() // killed
	l = open(t, "d", Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes})
	require.EqualValues(t, 7, l.EndOffset())
}

// TestDurableIndexSurvivesPowerFailure damages a durable entry after a power failure. The durable index must have
// survived, so that recovery reports the damage.
func TestDurableIndexSurvivesPowerFailure(t *testing.T) {
	o := func(mem *vfs.Mem, ex *executor.Manual) Options {
		return Options{FS: mem, Executor: ex, Sync: SyncNever(), SegmentBytes: MinSegmentBytes}
	}
	for _, how := range []string{"idle", "requested", "closed", "recovered"} {
		t.Run(how, func(t *testing.T) {
			mem, ex := vfs.NewMem(), manual()
			l := open(t, "d", o(mem, ex))
			for i := range 10 {
				appendValue(t, l, fmt.Sprint(i))
			}
			end := l.tail.filePos
			switch how {
			case "idle":
				require.NoError(t, l.Sync())
				ex.Advance(2 * idleAfter)
			case "requested":
				require.NoError(t, l.SyncDurableIndex())
			case "closed":
				require.NoError(t, l.Sync())
				require.NoError(t, l.Close())
			case "recovered":
				mem.UnlockAll() // killed
				l = open(t, "d", o(mem, ex))
				require.EqualValues(t, 10, l.EndOffset())
				ex.Advance(2 * idleAfter)
			}
			disk := mem.Crash(nil)
			require.NoError(t, disk.Remove("d/"+layout.IndexName(1))) // otherwise the entry would not be checked
			overwrite(t, disk, "d/"+layout.SegmentName(1), end-16, 0x55)
			_, err := Open("d", o(disk, manual()))
			require.ErrorIs(t, err, ErrCorrupt)
		})
	}
}

// TestCloseDuringSetState: Close must wait for a SetState in progress, which could otherwise write to the file when
// another process has opened the log.
func TestCloseDuringSetState(t *testing.T) {
	mem := vfs.NewMem()
	o := Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes}
	l := open(t, "d", o)
	appendValue(t, l, "x")
	entered, proceed := make(chan struct{}), make(chan struct{})
	first := true
	mem.Inject(func(op vfs.Op, name string) error {
		if first && op == vfs.OpWrite && strings.HasSuffix(name, layout.StateName) {
			first = false
			close(entered)
			<-proceed
		}
		return nil
	})
	set, closed := make(chan error, 1), make(chan error, 1)
	go func() { set <- l.SetState(State{Data: []byte("vote")}) }()
	<-entered
	go func() { closed <- l.Close() }()
	require.Eventually(t, l.closeCalled.Load, time.Minute, time.Millisecond, "Close was called")
	select {
	case err := <-closed:
		t.Errorf("Close returned (%v) while SetState was writing", err)
	default:
	}
	close(proceed)
	require.NoError(t, <-set)
	require.NoError(t, <-closed)
	require.ErrorIs(t, l.SetState(State{Data: []byte("late")}), ErrClosed)
	l = open(t, "d", o)
	require.Equal(t, "vote", string(l.State().Data))
	require.NoError(t, l.SetState(State{Data: []byte{}}))
	require.Nil(t, l.State().Data)
}

// TestLoweredDurableIndexIsSavedAgain kills a process while it lowers the durable index. The next process reads the
// lower durable index from the page cache, but a power failure would undo it. So it must save the durable index again
// before new entries replace the truncated ones.
func TestLoweredDurableIndexIsSavedAgain(t *testing.T) {
	for _, half := range []bool{false, true} {
		mem, ex := vfs.NewMem(), manual()
		l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: MinSegmentBytes})
		for i := range 10 {
			appendValue(t, l, fmt.Sprint(i))
		}
		ex.Advance(2 * idleAfter) // the durable index is durable
		mem.Inject(func(op vfs.Op, name string) error {
			if strings.HasSuffix(name, layout.StateName) && (op == vfs.OpSync || half && op == vfs.OpWrite) {
				return errPowerOff
			}
			return nil
		})
		require.ErrorIs(t, l.TruncateSuffix(5), ErrFailed)
		mem.Inject(nil)
		mem.UnlockAll() // killed
		l = open(t, "d", Options{FS: mem, Executor: manual(), SegmentBytes: MinSegmentBytes})
		require.NoError(t, l.TruncateSuffix(6))
		disk := mem.Crash(nil)
		l = open(t, "d", Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes})
		require.EqualValues(t, 6, l.EndOffset())
		require.NoError(t, l.Close())
	}
}
