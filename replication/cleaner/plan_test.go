package cleaner

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
)

// TestChoose simulates a log whose records live for very different times. It checks the limits that choose promises:
// for the size of the log, for the bytes that are written, and for the number of segments.
func TestChoose(t *testing.T) {
	const size = 1000
	type group struct{ bytes, end int64 } // of records, and when they expire
	for seed := range uint64(10) {
		rng := rand.New(rand.NewPCG(seed, 0))
		lifetimes := []int64{1, 10, 100, 1000, 5000}[:1+rng.IntN(5)]
		groups := [][]group{} // of each segment
		index, appended, written, freed := uint64(0), int64(0), int64(0), int64(0)
		indexes := []uint64{} // last index of each segment
		for now := range int64(3_000) {
			var s []group
			for left := int64(size); left > 0; {
				g := group{min(1+rng.Int64N(size/2), left), now + lifetimes[rng.IntN(len(lifetimes))]*(1+rng.Int64N(3))}
				left -= g.bytes
				s = append(s, g)
			}
			groups, index, appended = append(groups, s), index+10, appended+size
			indexes = append(indexes, index)
			if now%5 > 0 {
				continue
			}
			var total, live int64
			for {
				total, live = 0, 0
				segments := make([]segment, len(groups))
				before := uint64(0)
				for i := range groups {
					c := &segments[i]
					for _, g := range groups[i] {
						c.Bytes += g.bytes
						if g.end > now {
							c.liveBytes += g.bytes
						}
					}
					c.removableBytes = c.Bytes - c.liveBytes
					c.StartLogPos, c.EndLogPos = storage.Position{Index: before, Offset: before}, storage.Position{Index: indexes[i], Offset: indexes[i]}
					before = indexes[i]
					total, live = total+c.Bytes, live+c.liveBytes
				}
				from, to := chooseSegments(segments, size, false)
				if from == to {
					break
				}
				var merged []group
				for _, s := range groups[from:to] {
					for _, g := range s {
						if g.end > now {
							merged = append(merged, g)
							written += g.bytes
						} else {
							freed += g.bytes
						}
					}
				}
				groups[to-1] = merged
				groups = append(groups[:from], groups[to-1:]...)
				indexes = append(indexes[:from], indexes[to-1:]...)
			}
			require.LessOrEqual(t, total, live*3/2+3*size)
			require.LessOrEqual(t, int64(len(groups)), 6+3*live/size, "%d live bytes", live)
		}
		t.Logf("lifetimes %v: %.2f bytes written for each one appended, %.2f for each one freed, %d segments for %d", lifetimes,
			float64(written)/float64(appended), float64(written)/float64(freed), len(groups), size)
		require.Less(t, written, 3*appended)
	}
}

func TestChooseUrgent(t *testing.T) {
	segments := make([]segment, 3)
	for i := range segments {
		segments[i].StartLogPos.Index, segments[i].EndLogPos.Index = uint64(i), uint64(i+1)
		segments[i].Bytes, segments[i].liveBytes = 1000, 1000
	}
	segments[1].liveBytes, segments[1].removableBytes = 900, 100
	from, to := chooseSegments(segments, 1000, false)
	require.Equal(t, from, to)
	from, to = chooseSegments(segments, 1000, true)
	require.Equal(t, []int{1, 2}, []int{from, to})
	segments[1].failed = true
	from, to = chooseSegments(segments, 1000, true)
	require.Equal(t, from, to)
}
