package groups

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

// A flood of unconfirmed ids from one user does not replace the ids of another user.
func TestUnconfirmedIDs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		honest := request("", "")
		j, err := c.Join(t.Context(), honest)
		require.Equal(t, errcode.MemberIDRequired, err)
		for i := range 3000 {
			r := request("", "")
			r.Group, r.ClientID, r.Owner, r.Session = fmt.Sprint("flood", i), strings.Repeat("c", maxName), "flooder", time.Minute
			_, err := c.Join(t.Context(), r)
			require.Equal(t, errcode.MemberIDRequired, err)
		}
		require.Len(t, c.List(), 1+maxPendingMembers+maxIdle)
		require.Less(t, c.members.Taken(), int64(2<<20))
		honest.Member = j.Member
		_, err = c.Join(t.Context(), honest)
		require.NoError(t, err)
		time.Sleep(2 * time.Minute)
		synctest.Wait()
		require.Zero(t, c.members.Taken())
		require.Empty(t, c.machine.pendingByOwner)
		require.Len(t, c.List(), maxIdle)
	})
}

// An owner cannot take the memory of all members, also on the next coordinator.
func TestMemberQuota(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := load(t, 1<<20, statelog.Change{})
		join := func(c *coordinator, group, owner string, size int) (JoinResponse, error) {
			r := request("i", "")
			r.Group, r.Owner, r.Protocols[0].Metadata = group, owner, make([]byte, size)
			return c.Join(t.Context(), r)
		}
		j, err := join(c, "large", "a", 300_000)
		require.NoError(t, err)
		_, err = c.Sync(t.Context(), "large", j.Member, "i", j.Generation,
			map[string][]byte{j.Member: make([]byte, 100_000)})
		require.Equal(t, errcode.GroupFull, err)
		_, err = c.Sync(t.Context(), "large", j.Member, "i", j.Generation,
			map[string][]byte{j.Member: make([]byte, 80_000)})
		require.NoError(t, err)
		synctest.Wait()
		next := load(t, 1<<20, c.log)
		require.Equal(t, c.members.Taken(), next.members.Taken())
		for _, c := range []*coordinator{c, next} {
			_, err = join(c, "second", "a", 50_000)
			require.Equal(t, errcode.GroupFull, err)
			_, err = join(c, "large", "a", 300_000)
			require.NoError(t, err, "a member that replaces another one needs no more memory")
			_, err = join(c, "second", "b", 50_000)
			require.NoError(t, err)
		}
		time.Sleep(2 * time.Minute)
		synctest.Wait()
		require.Zero(t, c.members.Taken())
		require.Zero(t, next.members.Taken())
	})
}

// The id of a member is short, and stays the same in the saved state, whatever its client is called.
func TestStringsSurviveASave(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		r := request("", "")
		r.ClientID, r.RequireKnownMemberID = strings.Repeat("\xff", maxName), false
		r.Protocols = append(r.Protocols, r.Protocols[0])
		j, err := c.Join(t.Context(), r)
		require.NoError(t, err)
		require.Equal(t, "range", j.Protocol, "a protocol that is named twice counts once")
		_, err = c.Sync(t.Context(), "g", j.Member, "", j.Generation, nil)
		require.NoError(t, err)
		require.NoError(t, c.next().Heartbeat(j.Member, "", j.Generation))

		_, err = c.Join(t.Context(), request(strings.Repeat("i", maxName+1), ""))
		require.Equal(t, errcode.InvalidRequest, err)
	})
}

// The saved states have no more bytes than the members pay for. Otherwise the next coordinator would load any amount.
func TestSavedStatesArePaid(t *testing.T) {
	named := make([]Protocol, maxProtocols)
	for i := range named {
		named[i].Name = fmt.Sprintf("%0*d", maxName, i)
	}
	for name, joins := range map[string][][]Protocol{
		"metadata that shrinks in a rebalance": {{{Name: "p", Metadata: make([]byte, 1<<20)}}, {{Name: "p"}}},
		"long names":                           {named},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCoordinator(t)
			r := request("", "")
			for _, protocols := range joins {
				r.RequireKnownMemberID, r.Protocols = false, protocols
				j, err := c.Join(t.Context(), r)
				require.NoError(t, err)
				r.Member = j.Member
			}
			synctest.Wait()
			require.NotEmpty(t, c.saved())
			require.LessOrEqual(t, int64(len(c.saved().value)+len(c.saved().header)), c.members.Taken(), name)
		})
	}
}

// Groups that must be saved at the same time are spread over several changes, so that each change fits into an entry.
func TestLargeTick(t *testing.T) {
	m, now := New(Config{Members: limit.NewQuota(1<<30, new(limit.Counter))}), time.Now()
	m.Tick(now)
	for i, size := range []int{maxChangeBytes, maxChangeBytes, maxSaved} {
		r := request("s", "")
		r.Protocols[0].Metadata = make([]byte, size)
		m.Join(now, fmt.Sprint(i), r.JoinRequest, func(JoinResponse, error) {})
	}
	for _, members := range []bool{true, true, false} {
		c := m.Tick(now.Add(initialDelay))
		require.Len(t, c.Records, 1)
		require.Equal(t, members, len(c.Records[0].Value) > maxChangeBytes)
	}
}

// The first tick also runs while the disk is full. If it wrote a record, each load would fail, and no group could send
// heartbeats.
func TestLoadWritesNothing(t *testing.T) {
	first, now, r := New(Config{Members: limit.NewQuota(1<<30, new(limit.Counter))}), time.Now(), request("s", "")
	first.Tick(now)
	r.Protocols[0].Metadata = make([]byte, maxSaved) // so the record has no members
	first.Join(now, "g", r.JoinRequest, func(JoinResponse, error) {})
	next := newMachine()
	require.NoError(t, next.Apply(&first.Tick(now.Add(initialDelay)).Records[0]))
	require.Empty(t, next.Tick(now).Records)
	require.Equal(t, []batch.Record{{Key: groupKey("g")}}, next.Tick(now.Add(statelog.TickInterval)).Records)
}
