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
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/server/internal/limit"
)

func newCoordinator() *Coordinator { return New(limit.NewQuota(16<<20, new(limit.Counter))) }

// client is a member that does what Kafka's clients do.
type client struct {
	c          *Coordinator
	request    JoinRequest
	heartbeat  time.Duration
	mu         sync.Mutex
	assignment string
	generation int32
	rebalances int
	failed     error
}

func newClient(c *Coordinator, name string) *client {
	return &client{c: c, heartbeat: 3 * time.Second, request: JoinRequest{
		Group: "g", ClientID: name, Type: "consumer", Session: 10 * time.Second, Rebalance: time.Minute, Confirm: true,
		Protocols: []Protocol{{Name: "range", Metadata: []byte(name)}},
	}}
}

// run takes part in the group until ctx ends.
func (m *client) run(ctx context.Context) {
	for ctx.Err() == nil {
		j, err := m.c.Join(&m.request).Wait(ctx)
		if m.request.Member = j.Member; err != nil {
			if err == kerr.UnknownMemberID {
				m.request.Member = ""
			} else if err != kerr.MemberIDRequired && err != kerr.RebalanceInProgress {
				m.failed = err
				return
			}
			continue
		}
		assignments := map[string][]byte{}
		if d, _ := m.c.Describe("g"); j.Assigns {
			for i, o := range d.Members {
				assignments[o.ID] = fmt.Appendf(nil, "%d of %d", i, len(d.Members))
			}
		}
		synced, err := m.c.Sync("g", j.Member, m.request.Instance, j.Generation, assignments).Wait(ctx)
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
			err = m.c.Heartbeat("g", j.Member, m.request.Instance, j.Generation)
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
		c := newCoordinator()
		defer c.Close()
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
		require.NoError(t, c.Leave("g", b.request.Member, ""))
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
		c := newCoordinator()
		defer c.Close()
		a, b := newClient(c, "a"), newClient(c, "b")
		a.request.Instance = "one"
		stopA, stopB := a.start(t), b.start(t)
		time.Sleep(time.Second)
		synctest.Wait()
		before := states(a, b)
		stopA()
		again := newClient(c, "a")
		again.request.Instance = "one"
		again.request.Protocols[0].Metadata = []byte("owns no partitions") // as after each restart of a real client
		stopA = again.start(t)
		time.Sleep(20 * time.Second)
		synctest.Wait()
		require.Equal(t, before, states(again, b))
		require.Equal(t, kerr.FencedInstanceID, c.Heartbeat("g", a.request.Member, "one", a.generation))
		stopA()
		stopB()
	})
}

func TestMayCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator()
		require.NoError(t, c.MayCommit("g", "", "", -1, nil), "a client without a group")
		a := newClient(c, "a")
		stop := a.start(t)
		time.Sleep(time.Second)
		synctest.Wait()
		require.NoError(t, c.MayCommit("g", a.request.Member, "", 1, nil))
		require.Equal(t, kerr.IllegalGeneration, c.MayCommit("g", a.request.Member, "", 0, nil))
		require.Equal(t, kerr.UnknownMemberID, c.MayCommit("g", "b", "", 1, nil))
		require.Equal(t, kerr.UnknownMemberID, c.MayCommit("g", "", "", -1, nil))
		d, err := c.Describe("g")
		require.NoError(t, err)
		require.Equal(t, Stable, d.State)
		require.Len(t, d.Members, 1)
		stop()
		time.Sleep(time.Minute)
		synctest.Wait()
		require.Empty(t, c.List(), "the member was removed")
		c.Close()
		require.Equal(t, kerr.NotCoordinator, c.MayCommit("g", "", "", -1, nil))
	})
}

// Members that cannot agree on a protocol cannot be in the same group.
func TestProtocols(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator()
		defer c.Close()
		a, b := newClient(c, "a"), newClient(c, "b")
		a.request.Protocols = []Protocol{{Name: "x"}, {Name: "y"}}
		b.request.Protocols = []Protocol{{Name: "y"}}
		stopA, stopB := a.start(t), b.start(t)
		time.Sleep(time.Second)
		synctest.Wait()
		d, err := c.Describe("g")
		require.NoError(t, err)
		require.Equal(t, "y", d.Protocol)
		other := newClient(c, "other")
		other.request.Protocols = []Protocol{{Name: "x"}}
		_, err = c.Join(&other.request).Wait(t.Context())
		require.Equal(t, kerr.InconsistentGroupProtocol, err)
		stopA()
		stopB()
	})
}

func request(instance, member string) *JoinRequest {
	r := newClient(nil, "c").request
	r.Instance, r.Member, r.Session = instance, member, 45*time.Second
	return &r
}

// A static member is busy for longer than the rebalance after another one has left. It can join again.
func TestBusyStaticMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator()
		defer c.Close()
		j, err := c.Join(request("s", "")).Wait(t.Context())
		require.NoError(t, err)
		all := map[string][]byte{j.Member: []byte("all")}
		_, err = c.Sync("g", j.Member, "s", j.Generation, all).Wait(t.Context())
		require.NoError(t, err)
		other, err := c.Join(request("", "")).Wait(t.Context())
		require.Equal(t, kerr.MemberIDRequired, err)
		go func() { _, _ = c.Join(request("", other.Member)).Wait(t.Context()) }()
		synctest.Wait()
		require.NoError(t, c.Leave("g", other.Member, ""))
		for range 7 {
			time.Sleep(10 * time.Second)
			require.Equal(t, kerr.RebalanceInProgress, c.Heartbeat("g", j.Member, "s", j.Generation))
		}
		j, err = c.Join(request("s", j.Member)).Wait(t.Context())
		require.NoError(t, err)
		require.Equal(t, j.Member, j.Leader)
		synced, err := c.Sync("g", j.Member, "s", j.Generation, all).Wait(t.Context())
		require.NoError(t, err)
		require.Equal(t, "all", string(synced.Assignment))
	})
}

// Members that join at the same time cause one rebalance, in whatever order they confirm their ids.
func TestOneRebalance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator()
		defer c.Close()
		a, _ := c.Join(request("", "")).Wait(t.Context())
		j, err := c.Join(request("", a.Member)).Wait(t.Context())
		require.NoError(t, err)
		_, err = c.Sync("g", a.Member, "", j.Generation, nil).Wait(t.Context())
		require.NoError(t, err)
		b, _ := c.Join(request("", "")).Wait(t.Context())
		d, _ := c.Join(request("", "")).Wait(t.Context())
		generations := make(chan int32, 3)
		for _, m := range []string{b.Member, a.Member, d.Member} {
			go func() {
				j, _ := c.Join(request("", m)).Wait(t.Context())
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
		c := newCoordinator()
		defer c.Close()
		dead := request("dead", "")
		j, err := c.Join(dead).Wait(t.Context())
		require.NoError(t, err)
		_, err = c.Sync("g", j.Member, "dead", j.Generation, nil).Wait(t.Context())
		require.NoError(t, err)
		died := time.Now()
		time.Sleep(dead.Session - time.Second)
		_, err = c.Join(request("new", "")).Wait(t.Context())
		require.NoError(t, err)
		require.Equal(t, dead.Session, time.Since(died))
	})
}

// A member repeats its join request on other connections. Each request gets an answer.
func TestRepeatedJoin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator()
		defer c.Close()
		j, _ := c.Join(request("", "")).Wait(t.Context())
		var joins sync.WaitGroup
		for range 100 {
			joins.Go(func() { _, _ = c.Join(request("", j.Member)).Wait(t.Context()) })
		}
		joins.Wait()
	})
}

// The next coordinator continues a stable group.
func TestRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator()
		defer c.Close()
		var saved []byte
		c.Save = func(_ string, state []byte) { saved = state }
		restore := func() *Coordinator {
			next := newCoordinator()
			t.Cleanup(next.Close)
			require.NoError(t, next.Restore("g", saved))
			return next
		}
		j, err := c.Join(request("s", "")).Wait(t.Context())
		require.NoError(t, err)
		_, err = c.Sync("g", j.Member, "s", j.Generation, map[string][]byte{j.Member: []byte("all")}).Wait(t.Context())
		require.NoError(t, err)
		next := restore()
		want, _ := c.Describe("g")
		got, _ := next.Describe("g")
		require.Equal(t, want, got)

		restarted, err := c.Join(request("s", "")).Wait(t.Context())
		require.NoError(t, err)
		require.NoError(t, restore().Heartbeat("g", restarted.Member, "s", j.Generation))
		require.Equal(t, kerr.UnknownMemberID, next.Heartbeat("g", restarted.Member, "s", j.Generation), "its new id was not stored in time")
		require.NoError(t, next.MayCommit("g", j.Member, "s", j.Generation, nil))
		require.Equal(t, kerr.FencedInstanceID, next.Heartbeat("g", restarted.Member, "s", j.Generation))

		silent := restore()
		j, err = c.Join(request("other", "")).Wait(t.Context())
		require.NoError(t, err)
		synctest.Wait()
		require.Contains(t, string(saved), `"rebalancing":true`)
		require.Empty(t, silent.List(), "the session of the restored member has ended")
		_, err = c.Sync("g", j.Member, "other", j.Generation, nil).Wait(t.Context())
		require.NoError(t, err)
		require.NotNil(t, saved)
		require.NoError(t, c.Leave("g", j.Member, "other"))
		require.Nil(t, saved, "without members")
	})
}

// failOverInRebalance lets a new member join a stable group of members, and returns the next coordinator.
func failOverInRebalance(t *testing.T, members ...*client) *Coordinator {
	c, next := newCoordinator(), newCoordinator()
	t.Cleanup(next.Close)
	var saved []byte
	c.Save = func(_ string, state []byte) { saved = state }
	for _, m := range members {
		m.c = c
		defer func() { m.c = next }()
		defer m.start(t)()
	}
	time.Sleep(time.Second)
	defer newClient(c, "new").start(t)()
	synctest.Wait()
	c.Close()
	require.NoError(t, next.Restore("g", saved))
	return next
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
		assert.Equal(t, kerr.RebalanceInProgress, next.MayCommit("g", id, "", 2, nil), "after this error, clients keep their ids")
		require.NoError(t, next.MayCommit("g", id, "", 1, nil))
		defer a.start(t)()
		time.Sleep(time.Minute)
		require.Equal(t, "0 of 1, 2", a.state())
		require.Equal(t, kerr.IllegalGeneration, next.MayCommit("g", id, "", 2, nil))
	})
}

// The next coordinator must not wait for a member that has left during the rebalance.
func TestLeaveIsSaved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b := newClient(nil, "a"), newClient(nil, "b")
		c := failOverInRebalance(t, a, b)
		var saved string
		c.Save = func(_ string, state []byte) { saved = string(state) }
		require.NoError(t, c.Leave("g", b.request.Member, ""))
		require.Contains(t, saved, `"id":"a-`)
		require.NotContains(t, saved, `"id":"b-`)
	})
}
