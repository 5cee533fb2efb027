package groups

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
)

func liveHeap() int64 {
	var s runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&s)
	return int64(s.HeapAlloc)
}

// Members need no more heap than they pay for, also while they are loaded.
func TestConsumersPayForTheirHeap(t *testing.T) {
	var long []string
	for i := range 2000 {
		long = append(long, fmt.Sprintf("t%0248d", i))
	}
	for name, c := range map[string]struct {
		members int
		join    func(i int, r *ConsumerRequest) (group string)
	}{
		"groups of one member": {5000, func(i int, _ *ConsumerRequest) string { return fmt.Sprint(i) }},
		"a shared subscription": {100, func(_ int, r *ConsumerRequest) string {
			r.Topics = slices.Clone(long)
			return "g"
		}},
		"repeated topics": {20, func(i int, r *ConsumerRequest) string {
			r.Topics = slices.Repeat([]string{"t"}, 200_000)
			return fmt.Sprint(i)
		}},
		"patterns": {20, func(i int, r *ConsumerRequest) string {
			r.Pattern, r.User = new("t"), fmt.Sprint(i)
			return "g"
		}},
	} {
		t.Run(name, func(t *testing.T) {
			const slack = 512 << 10
			s := newScene(t, 1<<30, 1)
			for _, name := range long {
				s.setTopic(name, 1)
			}
			for i := range c.members {
				member := s.reader(fmt.Sprint(i))
				member.group = c.join(i, &member.ConsumerRequest)
				require.NoError(t, member.Check(member.group))
				member.beat()
			}
			charge, with := s.config.Members.Taken(), liveHeap()
			s.Machine = newMachine()
			without := liveHeap()
			require.Less(t, with-without, charge+slack)
			for i := range s.log {
				require.NoError(t, s.Apply(&s.log[i]))
			}
			require.Less(t, liveHeap()-without, charge+slack)
			runtime.KeepAlive(s)
		})
	}
}

func TestChangeOfAProfileWritesLittle(t *testing.T) {
	s := newScene(t, 4<<20, 1)
	a := s.reader("a", func(r *ConsumerRequest) { r.Topics = []string{strings.Repeat("t", 30_000)} })
	settle(a)
	written := len(s.log)
	a.Rack = new("north")
	a.beat()
	require.InDelta(t, 200, batch.Size(s.log[written:], 0), 100)
}

// crowd lets other owners take what they can get, until the members of the scene have more than their share.
func (s *scene) crowd() {
	for owner := 0; s.config.Members.Take("", 1); owner++ {
		s.config.Members.Add("", -1)
		for i := 0; s.joinElsewhere(fmt.Sprint("other", owner), i) == nil; i++ {
		}
	}
}

func (s *scene) joinElsewhere(owner string, i int) error {
	return s.commit(s.Register(s.now, owner, &s.reader(fmt.Sprint(i), func(r *ConsumerRequest) { r.Owner = owner }).ConsumerRequest))
}

func TestPatternSurvivesFailoverWithFullMemory(t *testing.T) {
	s := newScene(t, 1<<20, 1000)
	a := s.reader("a", func(r *ConsumerRequest) { r.Topics, r.Pattern = nil, new("t") })
	settle(a)
	s.crowd()
	settle(a)
	s.failOver()
	settle(a)
	require.Len(t, a.Owned, 1000)
}

// The group needs less memory than before.
func TestConsumerLeavesWithFullMemory(t *testing.T) {
	s := newScene(t, 1<<20, 1000)
	var all []*reader
	for i := range 20 {
		all = append(all, s.reader(fmt.Sprint(i)))
	}
	settle(all...)
	s.crowd()
	settle(all...)
	all[0].leave(LeaveEpoch)
	settle(all[1:]...)
}

// While the cluster cannot store changes, only Listen runs: Reconcile and ticks are refused.
func TestReportDuringAnOutageCounts(t *testing.T) {
	s := newScene(t, 1<<20, 2)
	a, b := s.reader("a"), s.reader("b")
	settle(a)
	require.Equal(t, []string{"", "t[0]"}, []string{b.beat(), a.beat()})
	for range 5 {
		s.BeginHeartbeat(s.now, "g", &a.ConsumerRequest) // it has given up t[1]
		s.BeginHeartbeat(s.now, "g", &b.ConsumerRequest)
		s.now = s.now.Add(overrides{}.duration(heartbeatInterval))
	}
	s.wait(0)
	require.Equal(t, "t[0]", a.beat())
}

// OffsetFetch needs only the right describe.
func TestFetchOfOffsetsFencesNoMember(t *testing.T) {
	s := newScene(t, 1<<20, 1)
	a, b := s.reader("a"), s.reader("b")
	settle(a)
	b.beat()
	s.failOver()
	_ = s.CheckFetch("g", &Sender{ID: "a", Generation: b.Epoch})
	require.Equal(t, "t[0]", a.beat())
}

// If the first tick writes, its append fails on a full disk, and each new machine is dropped at once.
func TestNewLeaderWritesNothingWithoutRebalanceTimeout(t *testing.T) {
	s := newScene(t, 1<<20, 2)
	a, b := s.reader("a"), s.reader("b")
	settle(a)
	a.slow = true
	require.Equal(t, []string{"", "t[0]"}, []string{b.beat(), a.beat()})
	a.Rebalance = new(time.Duration(0))
	a.beat()
	s.wait(time.Second)
	s.failOver()
}
