package client

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

// mute is a cluster whose leader, node 1, can stop responding.
type mute struct {
	*wiretest.Cluster
	silent atomic.Bool
	asked  [4]atomic.Int32 // number of status requests, by node
}

// dialMute returns such a cluster, and a client that was given only the leader's address and has learned the others.
func dialMute(t *testing.T) (*mute, *Client) {
	t.Helper()
	m := &mute{Cluster: wiretest.StartCluster(t, 3)}
	m.Hook(func(node int, f wire.Frame) *wiretest.Action {
		if wiretest.Calls(f, api.GetStatus) {
			m.asked[node].Add(1)
		}
		if node == 1 && m.silent.Load() {
			return &wiretest.Action{Ignore: true}
		}
		return nil
	})
	c := dialClient(t, Options{}, m.Addresses()[0])
	_, err := c.Append(within(t, time.Minute), nil, []byte("before"))
	require.NoError(t, err)
	require.Eventually(t, func() bool { return len(*c.addresses.Load()) == 3 }, time.Minute, time.Millisecond)
	return m, c
}

// A client that was given one address uses the other nodes when that node is down.
func TestOneAddress(t *testing.T) {
	t.Parallel()
	m, c := dialMute(t)
	m.Nodes[0].Close()
	m.Lead(3)
	ctx := within(t, time.Minute)
	rec, err := c.Read(ctx, 0)
	require.NoError(t, err)
	require.Equal(t, "before", string(rec.Value))
	_, err = c.Append(ctx, nil, nil)
	require.NoError(t, err)
	require.Equal(t, m.Addresses()[2], c.LeaderAddress())
}

// A client learns the addresses of nodes that are added while it is connected, and forgets the addresses of removed
// ones.
func TestClientFollowsTheNodes(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		var nodes atomic.Pointer[[]api.NodeStatus]
		s := wiretest.StartPiped(t, m, wiretest.Options{Status: func(wire.Frame) *wiretest.Action {
			st := api.Status{Role: "standalone", Cluster: &api.ClusterStatus{Node: 1, Nodes: *nodes.Load()}}
			return wiretest.Result(st)
		}})
		nodes.Store(&[]api.NodeStatus{{Node: 1}}) // a single server does not know its address
		c, err := Dial(t.Context(), []string{"first"}, Options{Dial: func(context.Context, string) (net.Conn, error) {
			client, server := net.Pipe()
			s.Serve(server)
			return client, nil
		}})
		require.NoError(t, err)
		defer c.Close()
		for _, others := range [][]string{nil, {"second", "third"}, {"third"}} {
			all := []api.NodeStatus{{Node: 1, Address: "its own"}}
			for i, address := range others {
				all = append(all, api.NodeStatus{Node: uint16(2 + i), Address: address})
			}
			nodes.Store(&all)
			<-time.After(2 * discoveryInterval)
			synctest.Wait()
			require.Equal(t, append([]string{"first"}, others...), *c.addresses.Load())
			require.Equal(t, "first", c.Address())
		}
	})
}

// If the leader has not responded for a while, and another node leads, the client closes the connection.
func TestSilentLeaderThatWasReplaced(t *testing.T) {
	t.Parallel()
	m, c := dialMute(t)
	m.silent.Store(true)
	m.Lead(3)
	began := time.Now()
	_, err := c.Append(within(t, time.Minute), nil, []byte("in flight"))
	requireOutcome(t, ErrMaybeApplied, err)
	require.ErrorContains(t, err, "node 3 is the new leader")
	if *harness.Measure {
		require.Less(t, time.Since(began), defaultStallTimeout/2)
	}
	_, err = c.Append(within(t, time.Minute), nil, []byte("after"))
	require.NoError(t, err)
	require.Equal(t, m.Addresses()[2], c.LeaderAddress())
	rec, err := c.Read(within(t, time.Minute), 1)
	require.NoError(t, err, "reads go to another node, too")
	require.Equal(t, "after", string(rec.Value))
}

// With TLS and authentication, it takes more than a second to ask a distant node for the new leader.
func TestDistantNodeNamesTheNewLeader(t *testing.T) {
	t.Parallel()
	m, c := dialMute(t)
	m.Hook(func(node int, f wire.Frame) *wiretest.Action {
		if node == 1 {
			return &wiretest.Action{Ignore: true}
		}
		<-time.After(1200 * time.Millisecond)
		return nil
	})
	m.Lead(3)
	_, err := c.Append(within(t, time.Minute), nil, []byte("in flight"))
	require.ErrorContains(t, err, "node 3 is the new leader")
}

func TestIdempotentProducerWithASilentLeader(t *testing.T) {
	t.Parallel()
	m, c := dialMute(t)
	p := newProducer(t, c, ProducerOptions{Idempotent: true})
	m.silent.Store(true)
	m.Lead(2)
	for range 10 {
		require.NoError(t, p.Send(t.Context(), Record{}, func(_ uint64, err error) {
			if err != nil {
				t.Error(err)
			}
		}))
	}
	require.NoError(t, p.Flush(within(t, time.Minute)))
	require.Len(t, m.Nodes[0].Records(), 11)
}

// A slow leader keeps its clients, even if another node has not heard of it yet.
func TestSlowLeaderKeepsItsClients(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(node int, s *api.Status){
		"all nodes name it":  nil,
		"nodes know of none": func(_ int, s *api.Status) { s.Cluster.Leader, s.Cluster.LeaderAddress = 0, "" },
		"nodes name the leader before": func(_ int, s *api.Status) {
			s.Cluster.Leader, s.Cluster.Term = 2, s.Cluster.Term-1
		},
	} {
		t.Run(name, func(t *testing.T) {
			m, c := dialMute(t)
			m.silent.Store(true)
			m.ChangeStatus(change)
			ctx, cancel := context.WithCancel(t.Context())
			failed := make(chan error)
			go func() {
				_, err := c.Append(ctx, nil, nil)
				failed <- err
			}()
			for node := 2; node <= 3; node++ {
				require.Eventually(t, func() bool { return m.asked[node].Load() >= 2 }, time.Minute, time.Millisecond)
			}
			cancel()
			require.ErrorIs(t, <-failed, context.Canceled, "the append has waited until now")
			require.True(t, c.leaderLink.current() != nil)
		})
	}
}
