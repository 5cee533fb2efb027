package cleaner

import (
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// TestIdleLargeLog checks that idle runs do not visit all segments, and that sizes and deadlines still hold.
func TestIdleLargeLog(t *testing.T) {
	const segments = 3 * manySegments
	d := newTimed(t)
	partition := d.change(catalog.Create, "t", 1)[0]
	fill := func(n int) {
		for range n {
			d.put(0, "k", string(make([]byte, storage.MinSegmentBytes*3/4)))
			d.settle()
		}
	}
	fill(segments - 10)
	d.put(partition, "k", secret)
	d.put(partition, "k", "other")
	fill(10)
	d.allow(0)
	require.NoError(t, d.pass(time.Minute))

	allocated := func(do func() error) uint64 {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		require.NoError(t, do())
		runtime.ReadMemStats(&after)
		return after.TotalAlloc - before.TotalAlloc
	}
	require.Less(t, allocated(d.c.Run), allocated(d.c.run)/2)

	// The first runs after the trim do not reach the secret's segment.
	for d.c.sizes.counts != nil {
		require.NoError(t, d.c.Run())
	}
	d.trim(partition, 1)
	require.NoError(t, d.pass(time.Minute))
	require.Greater(t, d.c.idle.until, d.c.deadlines.clockMillis)
	require.Equal(t, uint64(1), (*d.c.sizes.measured.Load())[partition].Start)
	require.True(t, d.has(secret))
	require.NoError(t, d.pass(day-time.Hour))
	require.False(t, d.has(secret))
}
