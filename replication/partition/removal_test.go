package partition

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
)

// A new log start offset is located at the last committed record before it, whether aborted batches are still there or
// not, and whether the record is local or tiered.
func TestLocateRemovals(t *testing.T) {
	l := newTieredLog(t, 1)
	usage, err := l.Catalog.Usage(1)
	require.NoError(t, err)
	want := make([]catalog.Start, usage.End+2)
	for offset := range want {
		want[offset] = catalog.Start{Partition: 1, Offset: uint64(offset)}
	}
	for rec, err := range l.With(ReadCommitted).Records(t.Context(), 1, 0, usage.End, Unreserved) {
		require.NoError(t, err)
		global, _, err := l.GlobalOffset(1, rec.Offset)
		require.NoError(t, err)
		for later := rec.Offset + 1; later <= usage.End; later++ {
			want[later].GlobalEnd = global + 1
		}
	}
	want[usage.End+1].GlobalEnd = catalog.UnknownGlobalEnd
	check := func() {
		got := make([]catalog.Start, len(want))
		for i := range got {
			got[i] = catalog.Start{Partition: 1, Offset: uint64(i)}
		}
		l.LocateRemovals(got)
		require.Equal(t, want, got)
	}
	check()
	var localStarts [tieredPartitions + 1]uint64
	l.remove(localStarts)
	check()
	l.tier(1, 20)
	localStarts[1] = l.tier(1, 20)
	l.remove(localStarts)
	check()
}
