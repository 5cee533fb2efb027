package groups

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"
	"unique"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/limit"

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
		require.Equal(t, map[Partition]Offset{successor: {Next: 1}}, maps.Collect(c.next().machine.Offsets("g")))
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

// List describes all groups, without their members.
func (m *Machine) List() []Description {
	all := []Description{}
	for _, name := range m.Names() {
		all = append(all, m.Overview(name))
	}
	return all
}

// Lost keeps its result between calls, so compare it with a count from scratch after each random change.
func TestLostFollowsChanges(t *testing.T) {
	m := New(Config{Offsets: limit.NewQuota(1<<20, nil)})
	var starts [4]uint64
	startOf := func(partition uint32) uint64 { return starts[partition] }
	for range 5000 {
		group, number := fmt.Sprint(rand.N(2)), rand.N(uint32(len(starts)))
		p := Partition{"t", int32(number % 3), number}
		switch rand.N(5) {
		case 0:
			starts[number] = rand.N[uint64](4)
		case 1, 2:
			m.removeOffset(group, p.name())
		default:
			m.putOffset(group, p.name(), storedOffset{
				Offset: Offset{Next: rand.N[int64](6) - 1}, partitionNumber: number, quotaOwner: unique.Make(""),
			})
		}
		want := map[string]int{}
		for _, name := range m.Names() {
			for p, o := range m.Offsets(name) {
				if start := int64(starts[p.Number]); 0 <= o.Next && o.Next < start {
					want[name] += int(start - o.Next)
				}
			}
		}
		require.Equal(t, want, m.Lost(startOf))
	}
	m.Lost(startOf)
	require.Zero(t, testing.AllocsPerRun(1, func() { m.Lost(startOf) }), "nothing has changed")
}
