package storage

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// replicaDisks returns the files of a replica with a cleaned, a sealed and an active segment, after a kill and after
// Close. It also returns the entries after the cleaned segment.
func replicaDisks(t *testing.T) (disks map[string]*vfs.Mem, entries []Entry) {
	disk, ex := vfs.NewMem(), manual()
	l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: MinSegmentBytes})
	m := &cleanModel{t: t, rng: rand.New(rand.NewPCG(1, 2)), topics: true}
	fill := func(sealed int) {
		for len(l.Sealed()) < sealed {
			m.append(l)
			ex.Advance(0)
		}
	}
	fill(1)
	require.NoError(t, m.clean(l))
	fill(2)
	for range 5 {
		m.append(l)
	}
	require.NoError(t, l.SetState(State{Replicated: true}))
	ex.Advance(3 * idleAfter)
	for index := l.CleanedEnd().Index + 1; index <= l.LastPosition().Index; index++ {
		read, lease, err := l.ReadEntries(nil, index, index, math.MaxInt)
		require.NoError(t, err)
		read[0].Body = append([]byte(nil), read[0].Body...)
		entries = append(entries, read[0])
		lease.Release()
	}
	killed := disk.Crash(nil)
	require.NoError(t, l.Close())
	return map[string]*vfs.Mem{"killed": killed, "closed": disk}, entries
}

// One flipped bit in any file does not keep a replica's log from opening. The log loses no entry, and Repair heals it.
func TestReplicaOpensAfterAnyFlip(t *testing.T) {
	disks, entries := replicaDisks(t)
	first, last := entries[0].Index, entries[len(entries)-1].Index
	for how, original := range disks {
		names, err := original.Crash(nil).List("d")
		require.NoError(t, err)
		for _, name := range names {
			f, err := original.Crash(nil).Open("d/"+name, false)
			require.NoError(t, err)
			size, err := f.Size()
			require.NoError(t, errors.Join(err, f.Close()))
			for at := int64(0); at < size; at += nextFlip(at, size) {
				what, disk := fmt.Sprintf("%s: %s at %d", how, name, at), original.Crash(nil)
				flipped(t, disk, name, at)
				l, err := Open("d",
					Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes, ManualCommit: true})
				require.NoError(t, err, what)
				require.Equal(t, last, l.LastPosition().Index, what)
				for _, s := range *l.segments.Load() {
					_, err := layout.ParseSegmentHeader(s.data)
					require.NoError(t, err, what)
				}
				for index := first; how == "killed" && index <= last; index++ { // raft needs them before it can repair
					_, err := l.ReadHeaders(nil, index, index, 0)
					require.True(t, err == nil || entries[index-first].Kind == KindControl, "%s: %v", what, err)
				}
				ranges, err := l.Damaged(&CorruptionError{Path: l.active.path})
				require.NoError(t, err, what)
				for _, r := range ranges {
					require.NoError(t, l.Repair(r.First, entries[r.First-first:r.Last-first+1]), what)
				}
				_, lease, err := l.ReadEntries(nil, last, last, math.MaxInt)
				require.NoError(t, err, what)
				lease.Release()
				require.NoError(t, l.Close(), what)
			}
		}
	}
}

// nextFlip returns the distance to the next byte to flip: headers and footers get more flips than the rest of a file.
func nextFlip(at, size int64) int64 {
	switch {
	case at < 2*layout.SegmentHeaderSize:
		return 1
	case at < 2048, at >= size-2*layout.FooterSize:
		return 13
	}
	return 251
}

// A replica keeps a damaged entry only if it was durable. Otherwise the entry is a torn write.
func TestReplicaCutsTornBody(t *testing.T) {
	disk := vfs.NewMem()
	l := open(t, "d", Options{FS: disk, Executor: manual(), SegmentBytes: MinSegmentBytes})
	require.NoError(t, l.SetState(State{Replicated: true}))
	appendValue(t, l, "first")
	appendValue(t, l, "second")
	pos := l.active.endFilePos.Load()
	appendValue(t, l, "third")
	for at, want := range map[int64]uint64{layout.SegmentHeaderSize: 3, pos: 2} {
		crashed := disk.Crash(nil)
		flipped(t, crashed, layout.SegmentName(1), at+layout.EntryHeaderSize)
		l := open(t, "d", Options{FS: crashed, Executor: manual(), SegmentBytes: MinSegmentBytes, ManualCommit: true})
		require.Equal(t, want, l.LastPosition().Index)
		require.NoError(t, l.Close())
	}
}
