package core

import (
	"runtime"
	"testing"
	"weak"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"
)

// Many small entries make the array of recent entries long. It must not keep the large entries that pass through it
// later.
func TestDroppedRecentEntriesAreFreed(t *testing.T) {
	r := &raftLog{maxRecent: 4 << 20}
	index := uint64(0)
	add := func(size int) weak.Pointer[pb.Entry] {
		index++
		e := &pb.Entry{Index: new(index), Data: make([]byte, size)}
		r.addRecent(e)
		return weak.Make(e)
	}
	for range 30_000 {
		add(10)
	}
	require.LessOrEqual(t, len(r.recent)*entryOverhead, r.maxRecent)
	var large []weak.Pointer[pb.Entry]
	for range 20 {
		large = append(large, add(1<<20))
	}
	handedOut := r.recentEntries(index, index+1, 0)
	add(5 << 20)
	require.Equal(t, index-1, handedOut[0].GetIndex())
	runtime.GC()
	for i, e := range large[:len(large)-1] {
		require.True(t, e.Value() == nil, "entry %d is still in memory", i)
	}
	runtime.KeepAlive(r)
}
