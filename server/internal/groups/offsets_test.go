package groups

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/statelog"
)

// Offsets expire by the clock of a majority, and the next machine knows when the last member has gone.
func TestExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, deleted := newCoordinator(t), []Partition{partition(2)}
		require.NoError(t, c.Commit("", "", -1, 1, 2))
		require.Equal(t, deleted, c.expired(0), "without a clock")
		require.Equal(t, deleted, c.expired(10*time.Hour), "the time of the commit was unknown")
		require.Len(t, c.expired(12*time.Hour), 2)
		j := c.form(subscriber("s", "t1"))[0]
		require.Equal(t, deleted, c.expired(20*time.Hour), "with a member")
		c.sync(j)
		require.NoError(t, c.Commit(j.Member, "s", j.Generation, 1, 2))
		require.Equal(t, deleted, c.expired(30*time.Hour))
		require.NoError(t, c.Leave("", "s"))
		c = c.next()
		require.Equal(t, deleted, c.expired(30*time.Hour+59*time.Minute))
		c.Delete(false, c.expired(31*time.Hour+time.Minute)...)
		require.Empty(t, c.saved())
		require.Empty(t, c.List())
		require.Empty(t, c.next().List())
		require.Zero(t, c.machine.config.Offsets.Taken())
	})
}

// A stable group of consumers loses its old offsets in topics to which no member subscribes.
func TestExpiryWithMembers(t *testing.T) {
	workers, unreadable := subscriber("", "t1"), subscriber("")
	workers.Type, unreadable.Protocols[0].Metadata = "connect", []byte{0}
	for r, want := range map[*joinRequest][]Partition{
		subscriber("", "t1"): {partition(3)}, workers: nil, unreadable: nil,
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCoordinator(t)
			c.expired(time.Hour)
			require.NoError(t, c.Commit("", "", -1, 1, 3))
			j := c.form(r)[0]
			require.Empty(t, c.expired(3*time.Hour), "during a rebalance")
			c.sync(j)
			require.NoError(t, c.Commit(j.Member, "", j.Generation, 4))
			require.Equal(t, want, c.expired(3*time.Hour+time.Minute))
		})
	}
}

// Without members, each offset has its own time. A commit can have its own retention.
func TestExpiryOfEachOffset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		c.expired(time.Hour)
		require.NoError(t, c.Commit("", "", -1, 1))
		week := &CommitRequest{
			Sender:    Sender{Generation: -1},
			Offsets:   map[Partition]Offset{partition(4): {}},
			Retention: new(int64(168 * 3600_000)),
		}
		require.NoError(t, c.commit(week))
		c.expired(90 * time.Minute)
		require.NoError(t, c.Commit("", "", -1, 3))
		c = c.next()
		require.Equal(t, []Partition{partition(1)}, c.expired(121*time.Minute))
		require.Len(t, c.expired(168*time.Hour), 2)
		require.Len(t, c.expired(170*time.Hour), 3)
	})
}

// The records of a deleted topic and of its successor have the same key. Nothing that concerns the first may harm the
// second.
func TestTopicCreatedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, old, successor := newCoordinator(t), Partition{"t", 0, 2}, Partition{"t", 0, 3}
		commit := func(p Partition, next int64) {
			require.NoError(t, c.commit(&CommitRequest{
				Sender: Sender{Generation: -1}, Offsets: map[Partition]Offset{p: {Next: next}},
			}))
		}
		commit(old, 7)
		_, inherited := c.machine.Offset("g", successor)
		require.False(t, inherited)
		commit(successor, 1)
		commit(old, 8) // it was delayed
		c.Delete(false, old)
		require.Empty(t, c.expired(0))
		require.Equal(t, map[Partition]Offset{successor: {Next: 1}}, c.next().machine.Offsets("g"))
	})
}

// The order of the records in the log must not depend on the order of a map, or a simulation could not be repeated.
func TestOffsetsAreCommittedAndExpiredInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		c.expired(time.Hour)
		r := &CommitRequest{Sender: Sender{Generation: -1}, Offsets: map[Partition]Offset{}}
		var want []Partition
		for number := uint32(10); number < 50; number++ {
			want = append(want, partition(number))
			r.Offsets[partition(number)] = Offset{Next: 1}
		}
		c.write(func(m *Machine, now time.Time) statelog.Change {
			change, err := m.Commit(now, "g", r)
			assert.NoError(t, err)
			for i, p := range want {
				assert.Equal(t, OffsetKey("g", p), change.Records[i].Key)
			}
			return change
		})
		require.Equal(t, want, c.expired(10*time.Hour))
	})
}
