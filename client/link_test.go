package client

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/wiretest"
)

// distantCluster is a cluster in a synctest bubble. Connections to its leader, "far:1", take a long time, those to
// "dead:1" never succeed, and those to the followers take no time.
type distantCluster struct {
	connectTime time.Duration     // of "far:1"
	followers   map[string]string // the leader that each follower names
	elected     atomic.Bool       // the followers accept appends
}

// dial returns a client with the default options.
func (d *distantCluster) dial(t *testing.T, m *server.Member, addresses ...string) *Client {
	servers := pipeNetwork{"far:1": wiretest.StartPiped(t, m, wiretest.Options{})}
	for address, leader := range d.followers {
		servers[address] = wiretest.StartPiped(t, m, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
			if d.elected.Load() {
				return nil
			}
			return wiretest.NotLeader(leader)
		}})
	}
	connectTimes := map[string]time.Duration{"far:1": d.connectTime, "dead:1": time.Hour}
	c, err := Dial(t.Context(), addresses, Options{Dial: func(ctx context.Context, address string) (net.Conn, error) {
		select {
		case <-time.After(connectTimes[address]):
			return servers.dial(ctx, address)
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

// The connection to a follower is already open, but it must not win every race against a leader that is far away or
// busy.
func TestAppendReachesLeaderThatIsSlowToConnect(t *testing.T) {
	for name, test := range map[string]struct {
		addresses []string
		followers map[string]string
	}{
		"named":                 {[]string{"near:1"}, map[string]string{"near:1": "far:1"}},
		"not named":             {[]string{"near:1", "far:1"}, map[string]string{"near:1": ""}},
		"named address refuses": {[]string{"near:1", "far:1"}, map[string]string{"near:1": "nowhere:1"}},
		"named address is dead": {[]string{"near:1", "far:1"}, map[string]string{"near:1": "dead:1"}},
		"followers disagree": {[]string{"near:1", "near:2"},
			map[string]string{"near:1": "far:1", "near:2": "dead:1"}},
	} {
		for _, connectTime := range []time.Duration{300 * time.Millisecond, defaultDialTimeout - time.Millisecond} {
			t.Run(fmt.Sprint(name, ",", connectTime), func(t *testing.T) {
				inBubble(t, func(t *testing.T, m *server.Member) {
					cluster := distantCluster{connectTime: connectTime, followers: test.followers}
					c := cluster.dial(t, m, test.addresses...)
					_, err := c.Append(within(t, connectTime+2*time.Second), nil, nil)
					require.NoError(t, err)
					require.Equal(t, "far:1", c.LeaderAddress())
				})
			})
		}
	}
}

func TestProducerReachesLeaderThatIsSlowToConnect(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		cluster := distantCluster{connectTime: time.Second, followers: map[string]string{"near:1": "far:1"}}
		p := newProducer(t, cluster.dial(t, m, "near:1"), ProducerOptions{})
		result := make(chan error, 1)
		require.NoError(t, p.Send(t.Context(), Record{}, func(_ uint64, err error) { result <- err }))
		require.NoError(t, <-result)
	})
}

// Followers name a dead leader until the election. The attempts to connect to that leader must not delay the append.
func TestAppendContinuesSoonAfterLeaderHasDied(t *testing.T) {
	for _, election := range []time.Duration{time.Second, 2 * time.Second, 4200 * time.Millisecond} {
		inBubble(t, func(t *testing.T, m *server.Member) {
			cluster := distantCluster{followers: map[string]string{"near:1": "dead:1"}}
			c := cluster.dial(t, m, "near:1")
			time.AfterFunc(election, func() { cluster.elected.Store(true) })
			_, err := c.Append(within(t, election+500*time.Millisecond), nil, nil)
			require.NoError(t, err, "election after %v", election)
		})
	}
}

func TestUnusedSpareConnectionIsClosed(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		cluster := distantCluster{connectTime: time.Second, followers: map[string]string{"near:1": "far:1"}}
		c := cluster.dial(t, m, "far:1", "near:1")
		connectedTo := func() (addresses []string) {
			c.mu.Lock()
			defer c.mu.Unlock()
			for _, cn := range c.conns {
				if cn.usable() {
					require.NotNil(t, cn.cluster.Load(), "the client could not notice that %s was replaced", cn.address)
					addresses = append(addresses, cn.address)
				}
			}
			return addresses
		}
		time.Sleep(2 * time.Second)
		require.Equal(t, []string{"near:1", "far:1"}, connectedTo())
		time.Sleep(spareLifetime)
		require.Equal(t, []string{"near:1"}, connectedTo())

		c.dialSpare("far:1")
		time.Sleep(2 * time.Second)
		began := time.Now()
		require.NoError(t, c.Close())
		require.Zero(t, time.Since(began), "Close must not wait until the spare connection expires")
	})
}

func TestAppendEscapesFollowersThatNameEachOther(t *testing.T) {
	for _, addresses := range [][]string{
		{"near:1", "near:2", "far:1"}, {"near:1", "far:1", "near:2"}, {"near:1", "far:1"},
	} {
		for _, connectTime := range []time.Duration{0, time.Second} {
			inBubble(t, func(t *testing.T, m *server.Member) {
				cluster := distantCluster{
					connectTime: connectTime, followers: map[string]string{"near:1": "near:2", "near:2": "near:1"},
				}
				_, err := cluster.dial(t, m, addresses...).Append(within(t, 5*time.Second), nil, nil)
				require.NoError(t, err, "%v, %v", addresses, connectTime)
			})
		}
	}
}
