package core_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
)

// Appends of records are refused while fewer than a quorum have space on their disks. Reserved topics need less space.
// Old records can still be removed.
func TestFullDisks(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.create("a")
	led.create(reservedTopic)
	require.NoError(t, led.do(to(1)).Err)
	for n := range core.FreeSpace(27) {
		rooms := []core.FreeSpace{n % 3, n / 3 % 3, n / 9}
		for i, n := range s.nodes {
			n.core.ReportCleaning(core.CleanerReport{CleanerNeeds: core.CleanerNeeds{FreeSpace: rooms[i]}})
		}
		s.tick(nil, 5) // until the followers have reported it
		median := slices.Sorted(slices.Values(rooms))[1]
		change := func(op catalog.Op, name string) *core.Append {
			return core.NewChanges(catalog.Change{Op: op, Name: name, Partitions: 1})
		}
		essential := to(2)
		essential.Batches[0].Essential = true
		for a, needs := range map[*core.Append]core.FreeSpace{
			to(1): core.SpaceForAll, to(2): core.SpaceForReserved, to(2, 1): core.SpaceForAll, core.NewControl(catalog.IssueProducerID()): core.SpaceForAll,
			change(catalog.Create, fmt.Sprint("new", n)): core.SpaceForAll, change(catalog.Grow, "a"): core.SpaceForAll,
			change(catalog.Grow, reservedTopic): core.SpaceForReserved, change(catalog.Create, "a"): core.SpaceForNone,
			change(catalog.Alter, "a"): core.SpaceForNone, essential: core.SpaceForNone,
		} {
			var want error
			if median > needs {
				want = core.ErrDiskFull
			}
			require.Equal(t, want, led.do(a).Err, "rooms %v, append %+v", rooms, a)
		}
		require.Equal(t, max(median, rooms[0]) == core.SpaceForNone, led.core.Status().DiskFull, "rooms %v", rooms)
		require.NoError(t, led.do(core.NewControl(catalog.AdvanceLogStarts(0, catalog.Start{Partition: 1, Offset: led.end(1)}))).Err)
	}
}

// Records expire when they are old enough by the clocks of a majority. It does not matter that a node starts with a
// wrong clock after they were appended, even if it leads.
func TestOneWrongClock(t *testing.T) {
	const year = 365 * 24 * time.Hour
	for _, wrong := range []time.Duration{-2 * year, 2 * year} {
		for _, leads := range []bool{false, true} {
			s := startThree(t)
			led, n := s.nodes[0], s.nodes[1]
			retention := []catalog.SettingValue{{Setting: catalog.RetentionMillis, Value: "60000"}}
			topic := catalog.Change{Op: catalog.Create, Name: "a", Partitions: 1, Settings: retention}
			a := led.do(core.NewChanges(topic))
			require.NoError(t, errors.Join(a.Err, a.ChangeErrors[0]))
			require.NoError(t, led.do(to(1)).Err)
			s.tick(nil, 10)
			n.crash()
			n.wrong = wrong
			n.boot()
			s.tick(nil, 10)
			if leads {
				_, err := led.core.Transfer(n.id)
				require.NoError(t, err)
				led = n
			}
			expired := func() []catalog.Start {
				starts, err := led.cleaner.Expired(led.core.ReportCleaning(core.CleanerReport{}).NowMillis)
				require.NoError(t, err)
				return starts
			}
			s.tick(nil, 480)
			require.Equal(t, core.RoleLeader, led.core.Status().Role)
			require.Empty(t, expired(), "after 50 seconds; clock ahead by %v, leads: %t", wrong, leads)
			s.tick(nil, 150)
			require.Len(t, expired(), 1, "after 65 seconds; clock ahead by %v, leads: %t", wrong, leads)
		}
	}
}

// The leader learns of full disks without a tick.
func TestFullDiskIsReportedAtOnce(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.create("a")
	s.nodes[1].core.SetFreeSpace(core.SpaceForReserved)
	s.nodes[2].core.SetFreeSpace(core.SpaceForReserved)
	led.create("b") // delivers the reports
	require.ErrorIs(t, led.do(to(1)).Err, core.ErrDiskFull)
}
