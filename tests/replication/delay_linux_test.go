//go:build faults

package replication

import (
	"bytes"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
)

const (
	// roundTrip is the round trip time between nodes in TestDelay.
	roundTrip = 10 * time.Millisecond
	// maxMedian is the highest median latency that passes: one round trip plus 3 ms.
	maxMedian = 13 * time.Millisecond
	// windows is the maximum number of measurements. One good one is enough, since other programs may need the
	// processors.
	windows = 5
)

// newDistantCluster is like newCluster, with each node on its own host. Clients connect from host 0.
func newDistantCluster(t testing.TB, n int, rtt time.Duration, lines string, flags ...string) (*cluster, *hosts) {
	t.Helper()
	hs := newHosts(t, n, rtt)
	c := &cluster{t: t, connect: hs.all[0].dial}
	for _, h := range hs.all[1:] {
		n := c.add(flags)
		n.Host, n.Port, n.Launch = h.address, 9001, h.start
	}
	c.startAll(lines)
	return c, hs
}

// An append takes one round trip between the nodes, even if a client has many appends in flight. Without -measure, the
// test checks only that these appends succeed, and that none is faster than the network.
func TestDelay(t *testing.T) {
	// Without syncs: the three nodes share a disk, so they would wait for each other's syncs. The long timeouts keep
	// the leader on a busy machine.
	c, hs := newDistantCluster(t, 3, roundTrip, "timeout 20000\nelection_timeout 10000\n", "--sync=never")
	leader := c.leader()
	c.waitHealthy()
	network := connectTime(t, hs.all[leader.ID], c.nodes[leader.ID%3].Address())
	require.GreaterOrEqual(t, network, roundTrip, "the network must delay packets")
	var medians []time.Duration
	for range windows {
		conn, err := hs.all[leader.ID].dial(t.Context(), leader.Address()) // not from host 0: the forwarder would be too busy
		require.NoError(t, err)
		took := pipeline(t, conn, time.Second)
		require.NoError(t, conn.Close())
		median := took[len(took)/2]
		t.Logf("%d appends in a second, median latency %v, p99 %v; the network's round trip takes %v",
			len(took), median, took[len(took)*99/100], network)
		require.GreaterOrEqual(t, took[0], roundTrip, "an append must wait for a follower")
		medians = append(medians, median)
		if !*harness.Measure || median <= maxMedian {
			return
		}
	}
	t.Errorf("median latencies %v: at least one must be at most %v", medians, maxMedian)
}

// pipeline appends records of 100 B for d, with 1,024 in flight. It returns their latencies in ascending order. It
// writes the frames itself, because a real client would need too much of the processors' time.
func pipeline(t testing.TB, conn net.Conn, d time.Duration) (took []time.Duration) {
	t.Helper()
	const inFlight = 1024
	frame, err := wire.AppendRequest{Value: make([]byte, 100)}.AppendTo(nil)
	require.NoError(t, err)
	responseSize := len(wire.AppendResponse{}.AppendTo(nil))
	sent := make([]time.Time, 0, inFlight) // when the appends in flight were sent, oldest first
	end, in, partial := time.Now().Add(d), make([]byte, inFlight*responseSize), 0
	for {
		now := time.Now()
		if more := inFlight - len(sent); more > 0 && now.Before(end) {
			_, err := conn.Write(bytes.Repeat(frame, more))
			require.NoError(t, err)
			sent = append(sent, slices.Repeat([]time.Time{now}, more)...)
		}
		if len(sent) == 0 {
			slices.Sort(took)
			return took
		}
		n, err := conn.Read(in[partial:])
		require.NoError(t, err)
		partial += n
		responses := partial / responseSize
		for i := range responses {
			require.EqualValues(t, wire.TypeAppendResponse, in[i*responseSize+wire.HeaderSize])
			took = append(took, time.Since(sent[i]))
		}
		sent = append(sent[:0], sent[responses:]...)
		partial = copy(in, in[responses*responseSize:partial])
	}
}

// connectTime returns the median time to connect from a host to an address. Connecting takes one round trip.
func connectTime(t testing.TB, from *host, address string) time.Duration {
	t.Helper()
	var took []time.Duration
	for range 9 {
		start := time.Now()
		conn, err := from.dial(t.Context(), address)
		require.NoError(t, err)
		took = append(took, time.Since(start))
		require.NoError(t, conn.Close())
	}
	slices.Sort(took)
	return took[len(took)/2]
}
