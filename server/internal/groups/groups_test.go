package groups

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// client is a member that does what Kafka's clients do.
type client struct {
	c          *coordinator
	request    joinRequest
	instance   string
	heartbeat  time.Duration
	mu         sync.Mutex
	assignment string
	generation int32
	rebalances int
	failed     error
}

func newClient(c *coordinator, name string) *client {
	return &client{c: c, heartbeat: 3 * time.Second, request: joinRequest{Group: "g", JoinRequest: JoinRequest{
		Type: "consumer", RequireKnownMemberID: true,
		Profile: Profile{
			ClientID:  name,
			Session:   10 * time.Second,
			Rebalance: time.Minute,
			Protocols: []Protocol{{Name: "range", Metadata: []byte(name)}},
		},
	}}}
}

// run takes part in the group until ctx ends.
func (m *client) run(ctx context.Context) {
	m.request.Instance = optional(m.instance)
	for ctx.Err() == nil {
		j, err := m.c.Join(ctx, &m.request)
		m.request.Member = j.Member
		if err != nil {
			if err == errcode.UnknownMember {
				m.request.Member = ""
			} else if err != errcode.MemberIDRequired && err != errcode.Rebalancing {
				m.failed = err
				return
			}
			continue
		}
		assignments := map[string][]byte{}
		if j.Member == j.Leader {
			d := m.c.Describe()
			for i, o := range d.Members {
				assignments[o.ID] = fmt.Appendf(nil, "%d of %d", i, len(d.Members))
			}
		}
		synced, err := m.c.Sync(ctx, "g", j.Member, m.instance, j.Generation, assignments)
		if err != nil {
			continue
		}
		m.mu.Lock()
		m.assignment, m.generation = string(synced.Assignment), j.Generation
		m.rebalances++
		m.mu.Unlock()
		for err == nil && ctx.Err() == nil {
			select {
			case <-time.After(m.heartbeat):
			case <-ctx.Done():
			}
			err = m.c.Heartbeat(j.Member, m.instance, j.Generation)
		}
	}
}

// state returns the assignment and the number of rebalances.
func (m *client) state() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return fmt.Sprintf("%s, %d", m.assignment, m.rebalances)
}

// start runs a client until the returned function is called, which waits for its end.
func (m *client) start(t *testing.T) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		m.run(ctx)
		close(done)
	}()
	return func() {
		cancel()
		<-done
	}
}

func states(clients ...*client) (all []string) {
	for _, c := range clients {
		all = append(all, c.state())
	}
	return all
}

// Three members start together, a fourth joins, one leaves, one dies, and one stalls.
func TestGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		a, b, d, e := newClient(c, "a"), newClient(c, "b"), newClient(c, "d"), newClient(c, "e")
		stopA, stopB, stopD := a.start(t), b.start(t), d.start(t)
		time.Sleep(time.Second)
		synctest.Wait()
		require.Equal(t, []string{"0 of 3, 1", "1 of 3, 1", "2 of 3, 1"}, states(a, b, d))

		stopE := e.start(t)
		time.Sleep(5 * time.Second)
		synctest.Wait()
		require.Equal(t, []string{"0 of 4, 2", "1 of 4, 2", "2 of 4, 2", "3 of 4, 1"}, states(a, b, d, e))

		stopB()
		require.NoError(t, c.Leave(b.request.Member, ""))
		time.Sleep(3*time.Second + 100*time.Millisecond)
		synctest.Wait()
		require.Equal(t, []string{"0 of 3, 3", "1 of 3, 3", "2 of 3, 2"}, states(a, d, e))

		stopA() // it was the leader, and says nothing
		time.Sleep(14 * time.Second)
		synctest.Wait()
		require.Equal(t, []string{"0 of 2, 4", "1 of 2, 3"}, states(d, e))
		stopD()
		stopE()
	})
}

// A static member restarts within its session: the other members notice nothing.
func TestStaticMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		a, b := newClient(c, "a"), newClient(c, "b")
		a.instance = "one"
		stopA, stopB := a.start(t), b.start(t)
		time.Sleep(time.Second)
		synctest.Wait()
		before := states(a, b)
		stopA()
		again := newClient(c, "a")
		again.instance = "one"
		again.request.Protocols[0].Metadata = []byte("owns no partitions") // as after each restart of a real client
		stopA = again.start(t)
		time.Sleep(20 * time.Second)
		synctest.Wait()
		require.Equal(t, before, states(again, b))
		require.Equal(t, errcode.InstanceFenced, c.Heartbeat(a.request.Member, "one", a.generation))
		stopA()
		stopB()
	})
}

func TestMayCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		require.NoError(t, c.Commit("", "", -1), "a client without a group")
		a := newClient(c, "a")
		stop := a.start(t)
		time.Sleep(time.Second)
		synctest.Wait()
		require.NoError(t, c.Commit(a.request.Member, "", 1))
		require.Equal(t, errcode.IllegalGeneration, c.Commit(a.request.Member, "", 0))
		require.Equal(t, errcode.UnknownMember, c.Commit("b", "", 1))
		require.Equal(t, errcode.UnknownMember, c.Commit("", "", -1))
		d := c.Describe()
		require.Equal(t, Stable, d.State)
		require.Len(t, d.Members, 1)
		stop()
		time.Sleep(time.Minute)
		synctest.Wait()
		require.Equal(t, Empty, c.Describe().State, "the member was removed")
	})
}

// Members that cannot agree on a protocol cannot be in the same group.
func TestProtocols(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		a, b := newClient(c, "a"), newClient(c, "b")
		a.request.Protocols = []Protocol{{Name: "x"}, {Name: "y"}}
		b.request.Protocols = []Protocol{{Name: "y"}}
		stopA, stopB := a.start(t), b.start(t)
		time.Sleep(time.Second)
		synctest.Wait()
		d := c.Describe()
		require.Equal(t, "y", d.Protocol)
		other := newClient(c, "other")
		other.request.Protocols = []Protocol{{Name: "x"}}
		_, err := c.Join(t.Context(), &other.request)
		require.Equal(t, errcode.InconsistentProtocol, err)
		stopA()
		stopB()
	})
}

func request(instance, member string) *joinRequest {
	r := newClient(nil, "c").request
	r.Instance, r.Member, r.Session = optional(instance), member, 45*time.Second
	return &r
}

// A static member is busy for longer than the rebalance after another one has left. It can join again.
func TestBusyStaticMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		j, err := c.Join(t.Context(), request("s", ""))
		require.NoError(t, err)
		all := map[string][]byte{j.Member: []byte("all")}
		_, err = c.Sync(t.Context(), "g", j.Member, "s", j.Generation, all)
		require.NoError(t, err)
		other, err := c.Join(t.Context(), request("", ""))
		require.Equal(t, errcode.MemberIDRequired, err)
		go func() { _, _ = c.Join(t.Context(), request("", other.Member)) }()
		synctest.Wait()
		require.NoError(t, c.Leave(other.Member, ""))
		for range 7 {
			time.Sleep(10 * time.Second)
			require.Equal(t, errcode.Rebalancing, c.Heartbeat(j.Member, "s", j.Generation))
		}
		j, err = c.Join(t.Context(), request("s", j.Member))
		require.NoError(t, err)
		require.Equal(t, j.Member, j.Leader)
		synced, err := c.Sync(t.Context(), "g", j.Member, "s", j.Generation, all)
		require.NoError(t, err)
		require.Equal(t, "all", string(synced.Assignment))
	})
}

// Members that join at the same time cause one rebalance, in whatever order they confirm their ids.
func TestOneRebalance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		a, _ := c.Join(t.Context(), request("", ""))
		j, err := c.Join(t.Context(), request("", a.Member))
		require.NoError(t, err)
		_, err = c.Sync(t.Context(), "g", a.Member, "", j.Generation, nil)
		require.NoError(t, err)
		b, _ := c.Join(t.Context(), request("", ""))
		d, _ := c.Join(t.Context(), request("", ""))
		generations := make(chan int32, 3)
		for _, m := range []string{b.Member, a.Member, d.Member} {
			go func() {
				j, _ := c.Join(t.Context(), request("", m))
				generations <- j.Generation
			}()
			synctest.Wait()
			time.Sleep(time.Second)
		}
		for range 3 {
			require.EqualValues(t, 2, <-generations)
		}
	})
}

// A rebalance does not extend the session of a dead member.
func TestDeadMemberInRebalance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		dead := request("dead", "")
		j, err := c.Join(t.Context(), dead)
		require.NoError(t, err)
		_, err = c.Sync(t.Context(), "g", j.Member, "dead", j.Generation, nil)
		require.NoError(t, err)
		died := time.Now()
		time.Sleep(dead.Session - time.Second)
		_, err = c.Join(t.Context(), request("new", ""))
		require.NoError(t, err)
		require.InDelta(t, dead.Session, time.Since(died), float64(statelog.TickInterval))
	})
}

// A member repeats its join request on other connections. Each request gets a response.
func TestRepeatedJoin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		j, _ := c.Join(t.Context(), request("", ""))
		var joins sync.WaitGroup
		for range 100 {
			joins.Go(func() { _, _ = c.Join(t.Context(), request("", j.Member)) })
		}
		joins.Wait()
	})
}

// The next coordinator continues a stable group.
func TestRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		j, err := c.Join(t.Context(), request("s", ""))
		require.NoError(t, err)
		_, err = c.Sync(t.Context(), "g", j.Member, "s", j.Generation, map[string][]byte{j.Member: []byte("all")})
		require.NoError(t, err)
		next := c.next()
		require.Equal(t, c.Describe(), next.Describe())

		restarted, err := c.Join(t.Context(), request("s", ""))
		require.NoError(t, err)
		require.NoError(t, c.next().Heartbeat(restarted.Member, "s", j.Generation))
		require.Equal(t, errcode.UnknownMember, next.Heartbeat(restarted.Member, "s", j.Generation),
			"its new id was not stored in time")
		require.NoError(t, next.Commit(j.Member, "s", j.Generation))
		require.Equal(t, errcode.InstanceFenced, next.Heartbeat(restarted.Member, "s", j.Generation))

		silent := c.next()
		j, err = c.Join(t.Context(), request("other", ""))
		require.NoError(t, err)
		synctest.Wait()
		require.True(t, c.saved().decode().rebalancing)
		require.Empty(t, silent.Describe().Members, "the session of the restored member has ended")
		_, err = c.Sync(t.Context(), "g", j.Member, "other", j.Generation, nil)
		require.NoError(t, err)
		require.NotEmpty(t, c.saved())
		require.NoError(t, c.Leave(j.Member, "other"))
		require.Empty(t, c.saved(), "without members")
	})
}

// failOverInRebalance lets a new member join a stable group of members, and returns the next coordinator.
func failOverInRebalance(t *testing.T, members ...*client) (next *coordinator) {
	c := newCoordinator(t)
	for _, m := range members {
		m.c = c
		defer func() { m.c = next }()
		defer m.start(t)()
	}
	time.Sleep(time.Second)
	defer newClient(c, "new").start(t)()
	synctest.Wait()
	return c.next()
}

// A failover during a rebalance costs no further one, in whatever order the members find the next coordinator.
func TestFailoverInRebalance(t *testing.T) {
	for _, seconds := range [][3]time.Duration{{0, 0, 0}, {0, 0, 2}, {0, 9, 5}, {9, 5, 0}} {
		synctest.Test(t, func(t *testing.T) {
			a, b := newClient(nil, "a"), newClient(nil, "b")
			next := failOverInRebalance(t, a, b)
			all := []*client{a, b, newClient(next, "new")}
			for i, m := range all {
				time.AfterFunc(seconds[i]*time.Second, func() { m.run(t.Context()) })
			}
			time.Sleep(time.Minute)
			require.Equal(t, []string{"0 of 3, 2", "1 of 3, 2", "2 of 3, 1"}, states(all...), "after %d s", seconds)
		})
	}
}

// The last coordinator may have begun generation 2 without saving it. That generation must never count again.
func TestCommitsAfterFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newClient(nil, "a")
		next := failOverInRebalance(t, a)
		id := a.request.Member
		assert.Equal(t, errcode.Rebalancing, next.Commit(id, "", 2), "after this error, clients keep their ids")
		require.NoError(t, next.Commit(id, "", 1))
		defer a.start(t)()
		time.Sleep(time.Minute)
		require.Equal(t, "0 of 1, 2", a.state())
		require.Equal(t, errcode.IllegalGeneration, next.Commit(id, "", 2))
	})
}

// The next coordinator must not wait for a member that has left during the rebalance.
func TestLeaveIsSaved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b := newClient(nil, "a"), newClient(nil, "b")
		c := failOverInRebalance(t, a, b)
		require.NoError(t, c.Leave(b.request.Member, ""))
		members := c.saved().decode().members
		require.Len(t, members, 1)
		require.Equal(t, a.request.Member, members[0].id)
	})
}

// A machine that is closed responds to the joins that wait, with the ids of their members.
func TestClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		time.AfterFunc(initialDelay/2, func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.machine.Close()
		})
		j, err := c.Join(t.Context(), request("s", ""))
		require.Equal(t, errcode.NotCoordinator, err)
		require.Equal(t, c.Describe().Members[0].ID, j.Member)
	})
}
