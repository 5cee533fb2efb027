package groups

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/server/internal/limit"
)

// A flood of unconfirmed ids from one user does not replace the ids of another user.
func TestUnconfirmedIDs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator()
		defer c.Close()
		honest := request("", "")
		j, err := c.Join(honest).Wait(t.Context())
		require.Equal(t, kerr.MemberIDRequired, err)
		for i := range 30_000 {
			r := request("", "")
			r.Group, r.ClientID, r.Owner, r.Session = fmt.Sprint("flood", i), strings.Repeat("c", maxName), "flooder", maxSession
			_, err := c.Join(r).Wait(t.Context())
			require.Equal(t, kerr.MemberIDRequired, err)
			synctest.Wait()
		}
		require.Equal(t, maxUnconfirmed+1, c.Count())
		require.Less(t, c.memory.Taken(), int64(2<<20))
		honest.Member = j.Member
		_, err = c.Join(honest).Wait(t.Context())
		require.NoError(t, err)
		time.Sleep(maxSession)
		synctest.Wait()
		require.Zero(t, c.memory.Taken())
		require.Empty(t, c.unconfirmed)
	})
}

// An owner cannot take the memory of all members, also on the next coordinator.
func TestMemberQuota(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var refused limit.Counter
		c, next := New(limit.NewQuota(1<<20, &refused)), New(limit.NewQuota(1<<20, &refused))
		defer c.Close()
		var saved []byte
		c.Save = func(group string, state []byte) {
			if group == "large" {
				saved = state
			}
		}
		join := func(c *Coordinator, group, owner string, size int) (JoinResponse, error) {
			r := request("i", "")
			r.Group, r.Owner, r.Protocols[0].Metadata = group, owner, make([]byte, size)
			return c.Join(r).Wait(t.Context())
		}
		j, err := join(c, "large", "a", 300_000)
		require.NoError(t, err)
		_, err = c.Sync("large", j.Member, "i", j.Generation, map[string][]byte{j.Member: make([]byte, 100_000)}).Wait(t.Context())
		require.Equal(t, kerr.GroupMaxSizeReached, err)
		_, err = c.Sync("large", j.Member, "i", j.Generation, map[string][]byte{j.Member: make([]byte, 80_000)}).Wait(t.Context())
		require.NoError(t, err)
		require.NoError(t, next.Restore("large", saved))
		require.Equal(t, c.memory.Taken(), next.memory.Taken())
		for _, c := range []*Coordinator{c, next} {
			_, err = join(c, "second", "a", 50_000)
			require.Equal(t, kerr.GroupMaxSizeReached, err)
			_, err = join(c, "large", "a", 300_000)
			require.NoError(t, err, "a member that replaces another one needs no more memory")
			_, err = join(c, "second", "b", 50_000)
			require.NoError(t, err)
		}
		next.Close()
		require.Zero(t, next.memory.Taken())
		time.Sleep(time.Hour)
		synctest.Wait()
		require.Zero(t, c.memory.Taken())
	})
}

// A group that waits for its save does not delay another one.
func TestGroupsDoNotShareALock(t *testing.T) {
	c := newCoordinator()
	defer c.Close()
	saving, resume, done := make(chan struct{}), make(chan struct{}), make(chan error)
	c.Save = func(string, []byte) {
		close(saving)
		<-resume
	}
	go func() { done <- c.SaveAgain("slow") }()
	<-saving
	require.NoError(t, c.MayCommit("other", "", "", -1, nil))
	close(resume)
	require.NoError(t, <-done)
}

// The id of a member is short, and stays the same in the saved state, whatever its client is called.
func TestStringsSurviveASave(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, next := newCoordinator(), newCoordinator()
		defer c.Close()
		defer next.Close()
		var saved []byte
		c.Save = func(_ string, state []byte) { saved = state }
		r := request("", "")
		r.ClientID, r.Confirm = strings.Repeat("\xff", maxName), false
		r.Protocols = append(r.Protocols, r.Protocols[0])
		j, err := c.Join(r).Wait(t.Context())
		require.NoError(t, err)
		require.Equal(t, "range", j.Protocol, "a protocol that is named twice counts once")
		_, err = c.Sync("g", j.Member, "", j.Generation, nil).Wait(t.Context())
		require.NoError(t, err)
		require.NoError(t, next.Restore("g", saved))
		require.NoError(t, next.Heartbeat("g", j.Member, "", j.Generation))

		_, err = c.Join(request(strings.Repeat("i", maxName+1), "")).Wait(t.Context())
		require.Equal(t, kerr.InvalidRequest, err)
	})
}

// The saved states have no more bytes than the members pay for. Otherwise the next coordinator would load any amount.
func TestSavedStatesArePaid(t *testing.T) {
	escaped := make([]Protocol, maxProtocols)
	for i := range escaped {
		escaped[i].Name = strings.Repeat("\x01", maxName)
	}
	for name, joins := range map[string][][]Protocol{
		"metadata that shrinks in a rebalance": {{{Name: "p", Metadata: make([]byte, 1<<20)}}, {{Name: "p"}}},
		"names that JSON escapes":              {escaped},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCoordinator()
			defer c.Close()
			var saved []byte
			c.Save = func(_ string, state []byte) { saved = state }
			r := request("", "")
			for _, protocols := range joins {
				r.Confirm, r.Protocols = false, protocols
				j, err := c.Join(r).Wait(t.Context())
				require.NoError(t, err)
				r.Member = j.Member
			}
			synctest.Wait()
			require.NotEmpty(t, saved)
			require.LessOrEqual(t, int64(len(saved)), c.memory.Taken(), name)
		})
	}
}
