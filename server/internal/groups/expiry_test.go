package groups

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
)

// A new leader must not charge stale offsets to their owner, even before it knows the clocks of the other nodes.
func TestLoadedStaleOffsetsAreNotCharged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		c.expired(time.Duration(time.Now().UnixNano())) // sets the clock
		require.NoError(t, c.Commit("", "", -1, 1, 3))
		quota := limit.NewQuota(1<<20, new(limit.Counter))
		m := New(Config{Members: quota, Offsets: quota, Retention: func() (time.Duration, bool) { return time.Hour, true }})
		for _, r := range peek(c, func(*Machine) []storage.Record { return c.log.Records }) {
			require.NoError(t, m.Apply(&r))
		}
		all := quota.Taken()
		now := time.Now().Add(2 * time.Hour)
		m.Tick(now)
		require.Zero(t, quota.Taken())
		require.Equal(t, all, m.StaleMemory())
		require.Equal(t, []string{"g"}, m.StaleGroups())

		// A commit makes its offset and its group count again.
		m.SetClock(now, now.UnixMilli(), now.UnixMilli())
		change, err := m.Commit(now, "g",
			&CommitRequest{Sender: Sender{Generation: -1}, Offsets: map[Partition]Offset{partition(1): {Next: 2}}})
		require.NoError(t, err)
		require.NoError(t, m.Apply(&change.Records[0]))
		require.Equal(t, Offset{}.memory("t3"), m.StaleMemory())
		require.Equal(t, all, quota.Taken()+m.StaleMemory())
		deleted := func(uint32) bool { return false }
		require.Empty(t, m.Expired(now, "g", deleted, false))
		require.Equal(t, []Partition{partition(3)}, m.Expired(now, "g", deleted, true))
	})
}
