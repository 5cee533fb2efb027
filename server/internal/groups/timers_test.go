package groups

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// subscriber returns the request of a new consumer, which need not confirm its id.
func subscriber(instance string, topics ...string) *joinRequest {
	r := request(instance, "")
	r.RequireKnownMemberID, r.Protocols[0].Metadata = false, (&kmsg.ConsumerMemberMetadata{Topics: topics}).AppendTo(nil)
	return r
}

// startJoin sends a request that must succeed, and returns a function that waits for the response.
func (c *coordinator) startJoin(r *joinRequest) (wait func() JoinResponse) {
	response := make(chan JoinResponse, 1)
	go func() {
		j, err := c.Join(c.t.Context(), r)
		assert.NoError(c.t, err)
		response <- j
	}()
	synctest.Wait()
	return func() JoinResponse { return <-response }
}

// form lets new members join an empty group in this order, and returns their responses.
func (c *coordinator) form(requests ...*joinRequest) (responses []JoinResponse) {
	var waits []func() JoinResponse
	for _, r := range requests {
		waits = append(waits, c.startJoin(r))
	}
	for _, wait := range waits {
		responses = append(responses, wait())
	}
	return responses
}

// sync syncs members, of which the first one leads.
func (c *coordinator) sync(members ...JoinResponse) {
	for _, j := range members {
		_, err := c.Sync(c.t.Context(), "g", j.Member, "", j.Generation, nil)
		require.NoError(c.t, err)
	}
}

// beat sends heartbeats of members for some time, and returns the errors of the last ones.
func (c *coordinator) beat(d time.Duration, members ...JoinResponse) (errs []error) {
	for range d / time.Second {
		time.Sleep(time.Second)
		errs = nil
		for _, j := range members {
			errs = append(errs, c.Heartbeat(j.Member, "", j.Generation))
		}
	}
	return errs
}

// A member that joins and then only sends heartbeats would keep partitions that no client reads.
func TestSyncTimeout(t *testing.T) {
	for name, c := range map[string]struct {
		synced int // members
		want   []error
	}{
		"no member syncs":      {0, []error{errcode.UnknownMember, errcode.UnknownMember}},
		"only the leader does": {1, []error{errcode.Rebalancing, errcode.UnknownMember}},
		"both do":              {2, []error{nil, nil}},
	} {
		synctest.Test(t, func(t *testing.T) {
			g := newCoordinator(t)
			members := g.form(subscriber("static"), subscriber(""))
			g.sync(members[:c.synced]...)
			require.Equal(t, []error{nil, nil}, g.beat(59*time.Second, members...), name)
			require.Equal(t, c.want, g.beat(2*time.Second, members...), name)
		})
	}
}

func TestForeignInstance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		members := c.form(subscriber("static"), subscriber(""))
		c.sync(members...)
		for _, j := range members {
			require.Equal(t, errcode.UnknownMember, c.Heartbeat(j.Member, "other", 1))
			require.Equal(t, errcode.UnknownMember, c.Commit(j.Member, "other", 1, 1))
			require.Equal(t, errcode.UnknownMember, c.Leave(j.Member, "other"))
			_, err := c.Sync(t.Context(), "g", j.Member, "other", 1, nil)
			require.Equal(t, errcode.UnknownMember, err)
			_, err = c.Join(t.Context(), request("other", j.Member))
			require.Equal(t, errcode.UnknownMember, err)
		}
		require.Equal(t, errcode.InstanceFenced, c.Heartbeat(members[1].Member, "static", 1))
	})
}

// A static member that restarts causes a rebalance if, and only if, it has other topics. That also holds after a
// failover.
func TestStaticMemberWithOtherTopics(t *testing.T) {
	for _, c := range []struct {
		topics     []string
		rebalances bool
	}{
		{[]string{"a", "b"}, false},
		{[]string{"b", "a"}, false},
		{[]string{"a", "b", "c"}, true},
		{[]string{"a"}, true},
		{[]string{"a", "c"}, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			first := newCoordinator(t)
			first.sync(first.form(subscriber("s", "a", "b"))...)
			for _, g := range []*coordinator{first.next(), first} {
				r := subscriber("s", c.topics...)
				r.CanSkip = true
				j := g.startJoin(r)()
				require.Equal(t, c.rebalances, j.Generation > 1, c.topics)
				require.Equal(t, !c.rebalances, j.Skip, c.topics)
				require.Equal(t, j.Member, j.Leader)
			}
		})
	}
}

// An empty group waits again while further members come, but not beyond the rebalance timeout. The first member leads.
func TestFirstDelay(t *testing.T) {
	for members, want := range map[int]time.Duration{
		1: initialDelay, 2: 2 * initialDelay, 3: 3 * initialDelay, 4: time.Second,
	} {
		synctest.Test(t, func(t *testing.T) {
			c, start, r := newCoordinator(t), time.Now(), subscriber("z")
			r.Rebalance = time.Second
			first := c.startJoin(r)
			for range members - 1 {
				time.Sleep(initialDelay * 9 / 10)
				defer c.startJoin(subscriber(""))()
			}
			j := first()
			require.InDelta(t, want, time.Since(start), float64(statelog.TickInterval), members)
			require.Equal(t, j.Member, j.Leader)
			require.Len(t, c.Describe().Members, members)
		})
	}
}

// A new member waits for 5 minutes at most. An old one waits until the rebalance ends.
func TestNewMemberTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, slow := newCoordinator(t), subscriber("")
		slow.Session, slow.Rebalance = maxSession, 10*time.Minute
		members := c.form(subscriber(""), slow)
		c.sync(members...)
		start, old := time.Now(), c.startJoin(request("", members[0].Member))
		j, err := c.Join(t.Context(), subscriber(""))
		require.Equal(t, errcode.UnknownMember, err)
		require.Empty(t, j.Member)
		require.InDelta(t, newMemberTimeout, time.Since(start), float64(statelog.TickInterval))
		require.EqualValues(t, 2, old().Generation)
		require.InDelta(t, slow.Rebalance, time.Since(start), float64(statelog.TickInterval))
	})
}

// A rebalance waits for a member that has got its id, until its session ends.
func TestExpectedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newCoordinator(t), request("", "")
		members := c.form(subscriber(""))
		start := time.Now()
		_, err := c.Join(t.Context(), r)
		require.Equal(t, errcode.MemberIDRequired, err)
		require.EqualValues(t, 2, c.startJoin(request("", members[0].Member))().Generation)
		require.InDelta(t, r.Session, time.Since(start), float64(statelog.TickInterval))
	})
}

// An empty group keeps its type and generation: while it has offsets, and otherwise for 10 minutes.
func TestEmptyGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, empty := newCoordinator(t), []Description{{
			Name: "g", State: Empty, Type: "consumer", Epoch: 2, AssignedEpoch: 2,
		}}
		visit := func(c *coordinator) int32 {
			j := c.form(subscriber(""))[0]
			require.NoError(t, c.Leave(j.Member, ""))
			return j.Generation
		}
		require.EqualValues(t, 1, visit(c))
		time.Sleep(idleTime - time.Second)
		require.Equal(t, empty, c.List())
		require.EqualValues(t, 3, visit(c))
		time.Sleep(idleTime + time.Second)
		require.Empty(t, c.List())

		require.EqualValues(t, 1, visit(c))
		require.NoError(t, c.Commit("", "", -1, 1))
		time.Sleep(2 * idleTime)
		c = c.next()
		require.Equal(t, empty, c.List())
		require.EqualValues(t, 3, visit(c))
		c.Delete(true, partition(1))
		empty[0].Epoch, empty[0].AssignedEpoch = 4, 4
		require.Equal(t, empty, c.List())
		require.Empty(t, c.saved())
		c.Delete(false)
		require.Empty(t, c.List())
		require.Empty(t, c.machine.idle)
	})
}
