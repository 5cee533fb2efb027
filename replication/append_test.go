package replication

import (
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

// An entry that is due is proposed as soon as the core is free. All appends are complete when the node has stopped.
func TestDueEntriesAreProposed(t *testing.T) {
	for seed := range uint64(3) {
		synctest.Test(t, func(t *testing.T) { dueEntriesAreProposed(t, rand.New(rand.NewPCG(seed, 1))) })
	}
}

func dueEntriesAreProposed(t *testing.T, rng *rand.Rand) {
	mem := vfs.NewMem()
	n := startSoloOn(t, mem, 100*time.Millisecond)
	var slow atomic.Int64
	mem.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpSync {
			<-time.After(time.Duration(slow.Load()) + 30*time.Microsecond)
		}
		return nil
	})
	var unanswered atomic.Int64
	var callers sync.WaitGroup
	for i := range 12 {
		think := rand.New(rand.NewPCG(rng.Uint64(), 1))
		callers.Go(func() {
			response := make(chan error, 1)
			for err := error(nil); err == nil; err = <-response {
				<-time.After(time.Duration(think.Int64N(int64(3 * time.Millisecond))))
				unanswered.Add(1)
				if i < 2 {
					n.AppendAsync(newAppend([]byte("x")), func(a *core.Append) {
						unanswered.Add(-1)
						response <- a.Err
					})
				} else {
					n.AppendRecords(0, []storage.Record{{Value: []byte("v")}}, gather.Next(i%3), func(_ uint64, _ core.NodeID, err error) {
						unanswered.Add(-1)
						response <- err
					})
				}
			}
		})
	}
	for range 700 {
		<-time.After(100 * time.Microsecond)
		synctest.Wait()
		n.mu.Lock()
		overdue := n.queue.Ready(time.Now().Add(-1))
		n.mu.Unlock()
		writing := len(n.coreLock) > 0 // a solo node may keep the core while it waits for its disk
		require.False(t, overdue && !writing)
		if rng.IntN(50) == 0 {
			slow.Store(rng.Int64N(2) * rng.Int64N(int64(20*time.Millisecond)))
		}
	}
	n.Stop()
	callers.Wait()
	require.Zero(t, unanswered.Load())
	require.Zero(t, n.queue.PendingEntries())
	require.Zero(t, n.queue.OpenEntryCalls())
}

// The appends of a server that leads alone wait as long as its disk needs. Their memory is not used for other records
// meanwhile.
func TestStalledRecordsAreWritten(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // so that sync.Pool returns the last entry
	synctest.Test(t, func(t *testing.T) {
		mem := vfs.NewMem()
		n := startSoloOn(t, mem, 100*time.Millisecond)
		stalled := make(chan struct{})
		mem.Inject(func(op vfs.Op, _ string) error {
			if op == vfs.OpSync {
				<-stalled
			}
			return nil
		})
		responses := make(chan error, 3)
		for _, value := range []string{"a", "b", "c"} {
			n.AppendRecords(0, []storage.Record{{Value: []byte(value)}}, gather.NextAtOnce,
				func(_ uint64, _ core.NodeID, err error) { responses <- err })
			<-time.After(20 * time.Minute) // longer than TimeoutTicks
			synctest.Wait()
		}
		close(stalled)
		for range 3 {
			require.NoError(t, <-responses)
		}
		_, err := n.ReadIndex(t.Context())
		require.NoError(t, err)
		synctest.Wait()
		for offset, want := range []string{"a", "b", "c"} {
			rec, lease, err := n.log.Read(uint64(offset))
			require.NoError(t, err)
			require.Equal(t, want, string(rec.Value))
			lease.Release()
		}
	})
}

// Records that depend on refused ones are refused, too. Records for a wrong end do not share the fate of their
// neighbours.
func TestAppendRecordsAt(t *testing.T) {
	members := startThree(t)
	led := leader(t, members)
	appendAt := func(term uint64, ends ...uint64) (errs []error) {
		errs = make([]error, len(ends))
		var done sync.WaitGroup
		done.Add(len(ends))
		led.coreLock <- struct{}{} // so that the records could share an entry
		for i, end := range ends {
			led.AppendRecordsAt(term, gather.Records{ExpectedEnd: end, Ordinary: []storage.Record{{}}}, gather.NextWhenDone, func(_ uint64, _ core.NodeID, err error) {
				errs[i] = err
				done.Done()
			})
		}
		<-led.coreLock
		done.Wait()
		return errs
	}
	_, err := led.ReadIndex(t.Context())
	require.NoError(t, err)
	errs := appendAt(led.Term(), 0, 1, 3, 4, 2)
	for i, want := range []error{nil, nil, storage.ErrNotAtEnd, storage.ErrNotAtEnd, nil} {
		require.ErrorIs(t, errs[i], want, "append %d", i)
	}
	require.ErrorIs(t, appendAt(led.Term()-1, 3)[0], core.ErrNotLeader)
}
