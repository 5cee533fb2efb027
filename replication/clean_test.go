package replication

import (
	"bytes"
	"log/slog"
	"math/rand/v2"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// The cleaner can work for hours. In the meantime, the node continues looking for expired records and at the free
// space.
func TestExpiryDoesNotWaitForCleaner(t *testing.T) {
	log, err := storage.Open("log", storage.Options{ManualCommit: true, FS: vfs.NewMem()})
	require.NoError(t, err)
	cleaning, looked, release := make(chan struct{}, 1), make(chan struct{}, 1), make(chan struct{})
	signal := func(c chan struct{}) {
		select {
		case c <- struct{}{}:
		default:
		}
	}
	n, err := Start(Options{
		Tick: time.Millisecond, CleanInterval: time.Millisecond,
		Transport: port{&hub{nodes: map[core.NodeID]chan *core.Message{}}},
		Free: func() (free, size int64) {
			if bytes.Contains(debug.Stack(), []byte("(*Cleaner).Run(")) {
				signal(cleaning)
				<-release
			} else if bytes.Contains(debug.Stack(), []byte("(*Node).expire")) {
				signal(looked)
			}
			return 1 << 40, 1 << 41
		},
		Core: core.Config{
			Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, Quorum: 1, MaxLag: 10_000,
			ElectionTicks: 10, ReportTicks: 5, TimeoutTicks: 1000, Log: log, Rand: rand.New(rand.NewPCG(1, 1)),
		},
	})
	require.NoError(t, err)
	<-cleaning
	for range 3 {
		<-looked
	}
	close(release)
	n.Stop()
	require.NoError(t, log.Close())
}

// lateCleaner is a follower with a full disk, whose cleaner does not run yet. The other nodes have space.
type lateCleaner struct {
	*member
	full    atomic.Bool
	waits   atomic.Bool // the node has logged that a write waits
	release func()      // lets the cleaner run
	end     uint64      // of the leader's log
}

// Write takes the node's log messages.
func (l *lateCleaner) Write(line []byte) (int, error) {
	if bytes.Contains(line, []byte("waits for the cleaner")) {
		l.waits.Store(true)
	}
	return len(line), nil
}

// startLateCleaner appends more to the topic "default" than the follower has space for. It returns when the follower
// waits or has failed. The follower's disk refuses all allocations, but reports that left bytes are free.
func startLateCleaner(t *testing.T, left int64, reserved ...string) *lateCleaner {
	members := startThree(t)
	led := leader(t, members)
	released := make(chan struct{})
	l := &lateCleaner{member: members[led.id%3], release: sync.OnceFunc(func() { close(released) })}
	t.Cleanup(l.release)
	l.stop()
	l.configure = func(o *Options) {
		o.CleanInterval, o.Logger = time.Millisecond, slog.New(slog.NewTextHandler(l, nil))
		o.Core.ReservedTopics = reserved
		o.Free = func() (free, size int64) {
			if bytes.Contains(debug.Stack(), []byte("(*Cleaner).Run(")) {
				<-released
			}
			if l.full.Load() {
				return left, 1 << 30
			}
			return 1 << 30, 1 << 30
		}
	}
	l.start()
	require.NoError(t, led.Append(t.Context(), newAppend(nil))) // so that the follower has its first segment
	require.Eventually(t, func() bool { return l.log.EndOffset() == 1 }, time.Minute, time.Millisecond)
	l.full.Store(true)
	l.disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpAllocate && l.full.Load() {
			return syscall.ENOSPC
		}
		return nil
	})
	for range 50 {
		require.NoError(t, led.Append(t.Context(), newAppend(make([]byte, 50_000))))
	}
	l.end = led.log.EndOffset()
	require.Eventually(t, func() bool { return l.waits.Load() || l.Err() != nil }, time.Minute, time.Millisecond)
	return l
}

// All disks were full, and records were removed. Appends continue as soon as a quorum has cleaned, which must not make
// the last node fail.
func TestLateCleaner(t *testing.T) {
	t.Run("frees space", func(t *testing.T) {
		l := startLateCleaner(t, 0)
		require.NoError(t, l.Err())
		l.full.Store(false) // the cleaner is still blocked, so only the free space can end the wait
		require.Eventually(t, func() bool { return l.log.EndOffset() == l.end }, time.Minute, time.Millisecond)
	})
	t.Run("frees nothing", func(t *testing.T) {
		l := startLateCleaner(t, 0)
		l.release()
		<-l.Done()
		require.ErrorIs(t, l.Err(), syscall.ENOSPC)
	})
	t.Run("node stops", func(t *testing.T) {
		l := startLateCleaner(t, 0)
		l.once.Do(func() { close(l.Node.stop) })
		require.Eventually(t, func() bool { return l.Err() != nil }, time.Minute, time.Millisecond)
	})
}

// Records of reserved topics continue while all disks are full, so they wait only if they would fail.
func TestWhichRecordsWait(t *testing.T) {
	const oneSegment = storage.DefaultSegmentBytes * 3 / 2 // the cleaner's half of the reserve has two
	require.True(t, startLateCleaner(t, oneSegment).waits.Load())
	require.False(t, startLateCleaner(t, oneSegment, "default").waits.Load())
	require.True(t, startLateCleaner(t, 0, "default").waits.Load())
}

// Offset commits stop while the log still has the file for its next segment. A node whose segments end at other entries
// than the leader's needs that file, and the cleaner needs the free space that a further file would take.
func TestCommitsLeaveThePreparedFile(t *testing.T) {
	const segment = 1 << 20
	log, err := storage.Open("log", storage.Options{SegmentBytes: segment, FS: vfs.NewMem()})
	require.NoError(t, err)
	defer log.Close()
	for len(log.Sealed()) == 0 || log.Metrics().UnusedBytes > segment/4 {
		_, err := log.Append(storage.Record{Value: make([]byte, segment/16)})
		require.NoError(t, err)
		require.Eventually(t, func() bool { return log.Metrics().PreparedBytes > 0 }, time.Minute, time.Millisecond)
	}
	spaceWith := func(free int64) core.FreeSpace {
		n := &Node{log: log, opts: Options{
			Core: core.Config{SegmentBytes: segment}, Free: func() (int64, int64) { return free, 1 << 30 },
		}}
		space, _ := n.freeSpace()
		return space
	}
	require.Equal(t, core.SpaceForNone, spaceWith(segment*5/4))
	require.Equal(t, core.SpaceForNone, spaceWith(segment-8192), "the last segment has brought its index files")
	require.Equal(t, core.SpaceForReserved, spaceWith(segment*3/4), "another program has taken some of the reserve")
	require.Equal(t, core.SpaceForReserved, spaceWith(0), "another program has filled the disk")

	// The cleaner's copy of a segment takes free space for a while, which must not look like another program.
	sealed, copied := log.Sealed()[0], int64(0)
	require.NoError(t, log.Clean(sealed.StartLogPos.Index, sealed.EndLogPos.Index,
		func(_ uint64, _ batch.Row, body []byte) ([]byte, error) {
			require.Equal(t, core.SpaceForNone, spaceWith(segment*5/4-copied), "after %d bytes", copied)
			copied += int64(len(body))
			return body, nil
		}))
	require.Greater(t, copied, int64(segment*7/8))
	require.Eventually(t, func() bool { return spaceWith(0) == core.SpaceForReserved }, time.Minute, time.Millisecond)
}

func TestWhenTheCleanerHurries(t *testing.T) {
	hurries := func(free, size int64) bool {
		n := &Node{opts: Options{
			Core: core.Config{SegmentBytes: 10}, Free: func() (int64, int64) { return free, size },
		}}
		_, little := n.freeForCleaner()
		return little
	}
	require.False(t, hurries(100, 1000))
	require.True(t, hurries(99, 1000), "less than a tenth")
	require.False(t, hurries(80, 200))
	require.True(t, hurries(79, 200), "less than twice the reserve")
	require.False(t, hurries(0, 0), "unknown")
}
