package catalog

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
)

func at(partition uint32, offset uint64) Position {
	return Position{Partition: partition, Offset: offset}
}

func TestWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(10, DefaultPolicy)
		change(t, c, changeOf(Create, "a", 3, nil))
		grow := func(partition uint32) {
			e := appendTo(t, c, partition)
			c.Commit(e.Index)
		}
		ctx, cancel := context.WithCancel(t.Context())
		var mu sync.Mutex
		woken := map[string]bool{}
		wait := func(name string, positions ...Position) {
			go func() {
				err := c.Reader().Wait(ctx, positions...)
				mu.Lock()
				defer mu.Unlock()
				woken[name] = err == nil
			}()
		}
		expect := func(names ...string) {
			t.Helper()
			synctest.Wait()
			require.Len(t, woken, len(names))
			for _, name := range names {
				require.True(t, woken[name], name)
			}
			clear(woken)
		}
		wait("grown already", at(0, 0), at(7, 5)) // partition 7 does not exist
		expect("grown already")
		require.Empty(t, c.waiters.byPartition)

		wait("1", at(1, 0))
		wait("1 again", at(1, 0), at(1, 0))
		wait("1 from 1 on", at(1, 1))
		wait("1 and 2", at(1, 3), at(2, 0))
		wait("2", at(2, 0))
		wait("3", at(3, 0))
		expect()
		grow(1)
		expect("1", "1 again")
		grow(1)
		expect("1 from 1 on")
		grow(2)
		expect("1 and 2", "2")
		require.Len(t, c.waiters.byPartition, 1)
		change(t, c, Change{Op: Delete, Name: "a"})
		expect("3")

		wait("0", at(0, 0))
		wait("0 again", at(0, 0))
		synctest.Wait()
		cancel()
		synctest.Wait()
		require.Equal(t, map[string]bool{"0": false, "0 again": false}, woken)
		require.Empty(t, c.waiters.byPartition, "nothing remains")
	})
}

// A reader uses the same positions for each wait, and has more of them than Wait handles at once.
func TestWaitAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const n = 2*waitChunk + 1
		c := New(n+1, DefaultPolicy)
		change(t, c, changeOf(Create, "a", n, nil))
		readers := make([][]Position, 3)
		for i := range n * len(readers) {
			readers[i/n] = append(readers[i/n], at(uint32(1+i%n), 0))
		}
		for _, grown := range []uint32{1, waitChunk, waitChunk + 1, n} {
			woken := make(chan error, len(readers))
			for _, positions := range readers {
				go func() { woken <- c.Reader().Wait(t.Context(), positions...) }()
			}
			synctest.Wait()
			require.Empty(t, woken)
			c.Commit(appendTo(t, c, grown).Index)
			for range readers {
				require.NoError(t, <-woken)
			}
			for _, positions := range readers {
				require.NoError(t, c.Reader().Wait(t.Context(), positions...), "the record is there already")
				positions[grown-1].Offset++
			}
			require.Empty(t, c.waiters.byPartition)
		}
	})
}

// A catalog without its beginning waits for partitions that it does not know yet.
func TestWaitWhileIncomplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(10, DefaultPolicy)
		c.Reset(storage.Position{Index: 2, Offset: 1})
		woken := false
		go func() { woken = c.Reader().Wait(t.Context(), at(5, 0)) == nil }()
		synctest.Wait()
		require.False(t, woken)
		from := New(10, DefaultPolicy)
		for last := false; !last; {
			var body []byte
			body, last = from.CheckpointPart(from.NextIndex() == 1, 1000)
			e := storage.NewEntry(from.NextIndex(), 1, storage.KindControl, body)
			require.NoError(t, from.Add(&e, 0))
			e = storage.NewEntry(c.NextIndex(), 1, storage.KindControl, body)
			require.NoError(t, c.Add(&e, 1))
			c.Commit(e.Index)
		}
		synctest.Wait()
		require.True(t, woken)
	})
}

func BenchmarkWait(b *testing.B) {
	c := New(MaxPartitions+1, DefaultPolicy)
	change(b, c, changeOf(Create, "a", MaxPartitions, nil))
	positions := make([]Position, MaxPartitions)
	for i := range positions {
		positions[i].Partition = uint32(i + 1)
	}
	ctx, cancel := context.WithCancel(b.Context())
	cancel()
	b.ReportAllocs()
	for b.Loop() {
		_ = c.Reader().Wait(ctx, positions...)
	}
}

func TestWaitForAnyEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, done := New(20, DefaultPolicy), make(chan error, 1)
		go func() { done <- c.Reader().Wait(t.Context(), at(AnyEntry, 1)) }()
		for range 2 {
			synctest.Wait()
			require.Empty(t, done)
			applyControl(t, c, ClockEntry{}.Encode())
		}
		require.NoError(t, <-done)
	})
}
