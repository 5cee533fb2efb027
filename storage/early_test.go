package storage

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// stalledSync is a log whose committer is stuck in the sync of one record, while more appends are queued.
type stalledSync struct {
	mem       *vfs.Mem
	log       *Log
	values    []string // the first is durable, the second is being synced, and the rest is queued
	pending   []Pending
	finish    chan error  // ends the sync with this result
	failWrite atomic.Bool // the next write fails
}

// stallSync starts the sync of a record of the given size.
func stallSync(t *testing.T, size int) *stalledSync {
	s := &stalledSync{mem: vfs.NewMem(), values: []string{"durable"}, finish: make(chan error)}
	s.log = open(t, "d", Options{FS: s.mem})
	appendValue(t, s.log, s.values[0])
	var stalled atomic.Bool
	s.mem.Inject(func(op vfs.Op, name string) error {
		switch {
		case name != "d/"+layout.SegmentName(1) && !isTemp(strings.TrimPrefix(name, "d/")):
		case op == vfs.OpSync && !stalled.Swap(true):
			return <-s.finish
		case op == vfs.OpWrite && s.failWrite.Swap(false):
			return syscall.EIO
		}
		return nil
	})
	s.queue(size)
	return s
}

// queue appends a record for each size, and waits until the log can do nothing more.
func (s *stalledSync) queue(sizes ...int) {
	for _, size := range sizes {
		value := fmt.Sprintf("record %d %s", len(s.values), strings.Repeat("v", size))
		s.values = append(s.values, value)
		s.pending = append(s.pending, s.log.AppendAsync(Record{Value: []byte(value)}))
		synctest.Wait()
	}
}

// inFile reports for each record whether the segment has it.
func (s *stalledSync) inFile(t *testing.T) (found []bool) {
	file := string(memFile(t, s.mem, "d/"+layout.SegmentName(1)))
	for _, value := range s.values {
		found = append(found, strings.Contains(file, value))
	}
	return found
}

// complete lets the sync succeed, and checks that all records survive a power failure afterwards.
func (s *stalledSync) complete(t *testing.T) {
	s.finish <- nil
	for _, p := range s.pending {
		require.NoError(t, errorOf(p.Wait()))
	}
	checkValues(t, s.log, s.values...)
	checkValues(t, open(t, "d", Options{FS: s.mem.Crash(nil)}), s.values...)
}

const largeValue = smallGroupBytes + 1000

func TestNextGroupIsWrittenDuringASync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := stallSync(t, largeValue)
		s.queue(largeValue, largeValue, 10)
		require.Equal(t, []bool{true, true, true, true, false}, s.inFile(t))
		require.EqualValues(t, 1, s.log.EndOffset(), "readers must not see them yet")

		for seed := range uint64(10) {
			l := open(t, "d", Options{FS: s.mem.Crash(rand.New(rand.NewPCG(seed, 0)))})
			require.Positive(t, l.EndOffset())
			survivors := s.values[:l.EndOffset():l.EndOffset()]
			appendValue(t, l, "new")
			checkValues(t, l, append(survivors, "new")...)
		}
		s.complete(t)
	})
}

// Zeros may follow a small group, and would overwrite the next one.
func TestNothingIsWrittenDuringASmallSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := stallSync(t, 10)
		s.queue(largeValue, largeValue)
		require.Equal(t, []bool{true, true, false, false}, s.inFile(t))
		s.complete(t)
	})
}

func TestEarlyWriteStaysInItsSegment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := stallSync(t, firstSegmentBytes-largeValue)
		s.queue(largeValue, largeValue)
		require.Equal(t, []bool{true, true, false, false}, s.inFile(t))
		s.complete(t)
	})
}

func TestFailedEarlyWriteIsRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := stallSync(t, largeValue)
		s.failWrite.Store(true)
		s.queue(largeValue, largeValue)
		require.False(t, s.failWrite.Load())
		s.complete(t)
	})
}

func TestFailedSyncFailsTheGroupThatWasWrittenEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := stallSync(t, largeValue)
		s.queue(largeValue, largeValue)
		s.finish <- syscall.EIO
		for _, p := range s.pending {
			require.ErrorIs(t, errorOf(p.Wait()), ErrFailed)
		}
		require.EqualValues(t, 1, s.log.EndOffset())
	})
}
