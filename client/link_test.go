package client

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/wiretest"
)

// dialNearFollower returns a client of a follower, in a synctest bubble. The follower names the leader "far:1", to which a connection
// takes connectTime, until elected makes the follower itself the leader.
func dialNearFollower(t *testing.T, m *server.Member, connectTime time.Duration, elected *atomic.Bool) *Client {
	servers := pipeNetwork{
		"far:1": wiretest.StartPiped(t, m, wiretest.Options{}),
		"near:1": wiretest.StartPiped(t, m, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
			if elected.Load() {
				return nil
			}
			return wiretest.NotLeader("far:1")
		}}),
	}
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		if address == "far:1" {
			select {
			case <-time.After(connectTime):
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
		return servers.dial(ctx, address)
	}
	c, err := Dial(t.Context(), []string{"near:1"}, Options{Dial: dial})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

// The connection to the follower is already open, so it must not win every race against a leader that is far away or busy.
func TestAppendReachesLeaderThatIsSlowToConnect(t *testing.T) {
	for _, connectTime := range []time.Duration{300 * time.Millisecond, 1500 * time.Millisecond, defaultDialTimeout - time.Millisecond} {
		inBubble(t, func(t *testing.T, m *server.Member) {
			c := dialNearFollower(t, m, connectTime, new(atomic.Bool))
			_, err := c.Append(within(t, 4*connectTime), nil, nil)
			require.NoError(t, err, "if a connection takes %v", connectTime)
			require.Equal(t, "far:1", c.LeaderAddress())
		})
	}
}

// Followers name a dead leader until the election. The client must not wait for that leader until DialTimeout.
func TestDeadLeaderDoesNotDelayAppendUntilDialTimeout(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		var elected atomic.Bool
		c := dialNearFollower(t, m, time.Hour, &elected)
		time.AfterFunc(time.Second, func() { elected.Store(true) })
		_, err := c.Append(within(t, 2*time.Second), nil, nil)
		require.NoError(t, err)
	})
}
