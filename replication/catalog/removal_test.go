package catalog

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
)

func removalOf(t *testing.T, c *Catalog, partition uint32) Removal {
	view, err := c.Reader().View(partition)
	require.NoError(t, err)
	return view.Removal
}

// Removals are written only from their format level on, take effect with their commit, and go with their topic.
func TestRemovals(t *testing.T) {
	c := tieredCatalog(t)
	trim := func(offset, globalEnd uint64) storage.Entry {
		body, err := c.Encode(AdvanceLogStarts(0, Start{Partition: 1, Offset: offset, GlobalEnd: globalEnd}), Leader{})
		require.NoError(t, err)
		e := storage.NewEntry(c.NextIndex(), 1, storage.KindControl, body)
		require.NoError(t, c.Add(&e, 30))
		return e
	}
	require.Equal(t, []byte{controlStarts, 1, 1}, trim(1, 2).Body)
	applyControl(t, c, EncodeLevel(SafeDefaultsLevel))
	require.Zero(t, removalOf(t, c, 1))

	first := trim(2, 5).Index
	c.Commit(first)
	undone := trim(3, 8).Index
	require.Equal(t, Removal{5, first}, removalOf(t, c, 1))
	c.Truncate(undone)
	c.Commit(trim(3, 0).Index) // it removes no readable record
	require.Equal(t, Removal{5, first}, removalOf(t, c, 1))
	unknown := trim(4, UnknownGlobalEnd).Index
	c.Commit(unknown)
	require.Equal(t, Removal{30, unknown}, removalOf(t, c, 1))

	change(t, c, Change{Op: Delete, Name: "a"})
	require.Empty(t, c.removals.byPartition)
}

// A catalog that begins at a checkpoint has the leader's removals, although trims are in flight at its first part, and
// continue between its parts.
func TestCheckpointBetweenRemovals(t *testing.T) {
	for seed := range uint64(50) {
		rng, led := rand.New(rand.NewPCG(seed, 0)), tieredCatalog(t)
		applyControl(t, led, EncodeLevel(SafeDefaultsLevel))
		var log []storage.Entry
		step := func() {
			if rng.IntN(2) == 0 {
				led.Commit(led.NextIndex() - 1)
				return
			}
			offset := 1 + rng.Uint64N(10)
			start := Start{Partition: rng.Uint32N(4), Offset: offset, GlobalEnd: 3 * offset}
			log = append(log, propose(t, led, EncodeStarts([]Start{start})))
		}
		for range 8 {
			step()
		}
		log = nil
		for first, last := true, false; !last; first = false {
			var body []byte
			body, last = led.CheckpointPart(first, 1+rng.IntN(40))
			log = append(log, propose(t, led, body))
			step()
		}
		late := New(10, DefaultPolicy)
		late.Reset(storage.Position{Index: log[0].Index - 1, Offset: 1})
		for _, e := range log {
			require.NoError(t, late.Add(&e, 0))
			late.Commit(e.Index)
		}
		led.Commit(led.NextIndex() - 1)
		for partition := range uint32(3) {
			require.Equal(t, removalOf(t, led, partition), removalOf(t, late, partition), "seed %d", seed)
			require.Equal(t, *led.topics.logStartOffset(partition), *late.topics.logStartOffset(partition))
		}
	}
}
