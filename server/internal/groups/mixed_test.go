package groups

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Kafka gives such a partition to the new member at once.
func TestUpgradeKeepsAPartitionThatIsBeingRevoked(t *testing.T) {
	s := newScene(t, 1<<20, 2)
	old, second := runClassic(s.classic(cooperative)), s.classic(cooperative)
	second.join()
	second.join()
	old.join()
	old.sync()
	second.leave()
	require.Len(t, old.assigned, 1)
	require.Len(t, old.reads, 2)

	next := s.reader("next")
	require.Empty(t, next.beat())
	s.failOver()
	require.Empty(t, next.beat())
	old.join()
	require.NotEmpty(t, next.beat())
}

func TestDowngradeWaitsForACommonEpoch(t *testing.T) {
	s := newScene(t, 1<<20, 6)
	fast, slow, next := s.classic(cooperative), s.classic(cooperative), s.reader("next")
	runClassic(fast, slow)
	next.beat()
	runClassic(fast)
	next.leave(LeaveEpoch)
	require.Equal(t, Consumer, s.Overview("g").Kind)
	require.NoError(t, slow.commitOffset(slow.reads[0]))

	runClassic(fast, slow)
	require.Equal(t, Classic, s.Overview("g").Kind)
	require.ElementsMatch(t, []int32{0, 1, 2, 3, 4, 5}, slices.Concat(fast.reads, slow.reads))
}

func TestExpiredConsumerReturnsAfterTheDowngrade(t *testing.T) {
	s := newScene(t, 1<<20, 2)
	old, next := runClassic(s.classic(eager)), s.reader("next")
	next.beat()
	runClassic(old)
	s.wait(time.Minute)
	require.Equal(t, Classic, s.Overview("g").Kind)
	require.NoError(t, old.commitOffset(old.reads[0]))
	_, err := next.send()
	require.ErrorIs(t, err, errcode.UnknownMember, "errcode.UnknownGroup would stop the client")
}

func TestStalledClassicMemberIsFenced(t *testing.T) {
	for name, beforeStall := range map[string]func(*classicClient){
		"join": (*classicClient).heartbeat, "sync": (*classicClient).join,
	} {
		t.Run("misses its "+name, func(t *testing.T) {
			s := newScene(t, 1<<20, 1)
			old, next := s.classic(cooperative), s.reader("next")
			old.Rebalance = 10 * time.Second
			runClassic(old)
			next.beat()
			beforeStall(old)
			s.wait(old.Rebalance - time.Second)
			old.heartbeat()
			require.Empty(t, next.beat())
			s.wait(time.Second)
			require.Equal(t, "t[0]", next.beat())
			require.ErrorIs(t, old.commitOffset(0), errcode.UnknownMember)
			old.join()
			require.ErrorIs(t, old.err, errcode.UnknownMember,
				"with a new epoch, it could commit for the partition that it has lost")
		})
	}
}

func TestUpgradeAndUserData(t *testing.T) {
	for _, test := range []struct {
		assignor, userData string
		want               error
	}{
		{"custom", "", nil},
		{"custom", "x", errcode.UnknownGroup},
		{"cooperative-sticky", "x", nil},
		{"stream", "", errcode.UnknownGroup},
	} {
		s := newScene(t, 1<<20, 1)
		old := s.classic(eager)
		old.Protocols[0].Name, old.userData = test.assignor, []byte(test.userData)
		runClassic(old)
		_, err := s.reader("next").send()
		require.ErrorIs(t, err, test.want, test)
	}
}

func TestRefusedUpgradeChangesNothing(t *testing.T) {
	for _, test := range []struct {
		memory     int64
		partitions int32
		want       error
	}{{100_000, 1000, errcode.GroupFull}, {1 << 30, maxConverted / partitionMemory, errcode.UnknownGroup}} {
		s := newScene(t, test.memory, test.partitions)
		old := runClassic(s.classic(eager))
		memory, records := s.config.Members.Taken(), len(s.log)
		_, err := s.reader("next").send()
		require.ErrorIs(t, err, test.want)
		require.Equal(t, memory, s.config.Members.Taken())
		require.Equal(t, records, len(s.log))
		old.heartbeat()
		require.NoError(t, old.err)
	}
}

func TestClassicMemberPaysForItsSubscription(t *testing.T) {
	for memory, userData := range map[int64]int{100_000: 50_000, 1 << 30: maxClassicProtocols} {
		s := newScene(t, memory, 1)
		settle(s.reader("first"))
		taken, c := s.config.Members.Taken(), s.classic(eager)
		c.userData = make([]byte, userData)
		require.ErrorIs(t, runClassic(c).err, errcode.GroupFull)
		require.Equal(t, taken, s.config.Members.Taken())
	}
}

func TestLargeLeaveFitsIntoAnEntry(t *testing.T) {
	s, group := newScene(t, 1<<30, 1), strings.Repeat("g", maxName)
	var members []Sender
	for i := range 3000 {
		c := s.reader(fmt.Sprintf("%01000d", i))
		_, err := s.Register(s.now, group, &c.ConsumerRequest)
		require.NoError(t, err)
		members = append(members, Sender{ID: c.Member})
	}
	change, refused, err := s.Leave(s.now, group, members)
	require.NoError(t, err)
	require.Less(t, batch.Size(change.Control, 0), storage.MaxEntryBytes-maxConverted)
	require.NoError(t, refused[0])
	require.ErrorIs(t, refused[len(refused)-1], errcode.CoordinatorUnavailable)
}

// No subscription and no assignment makes a conversion panic, or keep memory.
func FuzzConversion(f *testing.F) {
	const partitions = "\x00\x00\x00\x01\x00\x01t\x00\x00\x00\x01\x00\x00\x00\x00"
	f.Add([]byte("\x00\x01\x00\x00\x00\x01\x00\x01t\xff\xff\xff\xff"+partitions),
		[]byte("\x00\x00"+partitions+"\xff\xff\xff\xff"))
	f.Fuzz(func(t *testing.T, subscription, assignment []byte) {
		s := newScene(t, 1<<20, 2)
		old := runClassic(s.classic(eager))
		m := s.groups["g"].members[old.Member]
		m.Protocols[0].Metadata, m.assignment = subscription, assignment
		next := s.reader("next")
		if _, err := next.send(); err == nil {
			s.failOver()
			old.heartbeat()
			next.leave(LeaveEpoch)
		}
		s.wait(time.Hour)
		require.Zero(t, s.config.Members.Taken())
	})
}

// After UNKNOWN_MEMBER_ID, franz-go asks for a new id, but still lists its former partitions as owned.
func TestNewClassicMemberWithAStaleClaim(t *testing.T) {
	s := newScene(t, 1<<20, 1)
	settle(s.reader("first"))
	c := s.classic(cooperative)
	c.assigned = []int32{0}
	c.join()
	require.ErrorIs(t, c.err, errcode.MemberIDRequired)
	c.join()
	require.NoError(t, c.err)
	c.sync()
	require.Empty(t, c.assigned)
}

// Before JoinGroup 4, a new member learns its id only when its first join succeeds.
func TestUpgradeDropsAMemberWithoutAnID(t *testing.T) {
	s := newScene(t, 1<<20, 2)
	old := s.classic(eager)
	old.RequireKnownMemberID = false
	old.join()
	s.reader("next").beat()
	require.ErrorIs(t, old.err, errcode.Rebalancing)
	old.join()
	require.Len(t, s.Describe("g").Members, 2)
}

// The predecessor would have joined again after it had given up the partition. Without that rebalance, no member reads
// it.
func TestStaticMemberRestartsDuringARevocation(t *testing.T) {
	s := newScene(t, 1<<20, 2)
	old, successor, other := s.classic(cooperative), s.classic(cooperative), s.classic(cooperative)
	old.Instance, successor.Instance = new("i"), new("i")
	runClassic(old)
	other.join()
	other.join()
	old.join()
	old.sync()
	runClassic(successor, other)
	require.ElementsMatch(t, []int32{0, 1}, slices.Concat(successor.reads, other.reads))
}
