package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

// counted counts requests by node and type.
type counted struct {
	mu sync.Mutex
	n  map[int]map[wire.Type]int
}

func count(c *wiretest.Cluster) *counted {
	k := &counted{n: map[int]map[wire.Type]int{}}
	c.Hook(func(node int, f wire.Frame) *wiretest.Action {
		k.mu.Lock()
		defer k.mu.Unlock()
		if k.n[node] == nil {
			k.n[node] = map[wire.Type]int{}
		}
		k.n[node][f.Type]++
		return nil
	})
	return k
}

func (k *counted) of(node int, t wire.Type) int {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.n[node][t]
}

// Reads go to the given node, and appends to the leader.
func TestReadsStayAndAppendsGoToTheLeader(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 3)
	k := count(cluster)
	c := dialClient(t, quick, cluster.Addresses()[1])
	ctx := within(t, time.Minute)
	for i := range uint64(5) {
		offset, err := c.Append(ctx, nil, fmt.Append(nil, i))
		require.NoError(t, err)
		require.Equal(t, i, offset)
		rec, err := c.Read(ctx, i)
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(i), string(rec.Value))
	}
	require.Equal(t, cluster.Addresses()[1], c.Address())
	require.Equal(t, cluster.Addresses()[0], c.LeaderAddress())
	require.Equal(t, 5, k.of(2, wire.TypeReadRequest))
	require.Equal(t, 1, k.of(2, wire.TypeAppendRequest), "it has named the leader")
	require.Equal(t, 5, k.of(1, wire.TypeAppendRequest))

	cluster.Lead(3) // between two appends
	for range 3 {
		_, err := c.Append(ctx, nil, nil)
		require.NoError(t, err)
	}
	require.Equal(t, 6, k.of(1, wire.TypeAppendRequest), "it has named the new leader")
	require.Equal(t, 3, k.of(3, wire.TypeAppendRequest))
	require.Equal(t, cluster.Addresses()[1], c.Address())
	require.Len(t, cluster.Nodes[0].Records(), 8)
}

// If the client's server leads, all requests share one connection.
func TestOneConnectionToTheLeader(t *testing.T) {
	t.Parallel()
	var dials atomic.Int32
	s := startReal(t)
	opts := quick
	opts.Dial = func(ctx context.Context, address string) (net.Conn, error) {
		dials.Add(1)
		return dialTCP(ctx, address)
	}
	c := dialClient(t, opts, s.address)
	use := func() {
		_, err := c.Append(within(t, time.Minute), nil, nil)
		require.NoError(t, err)
		_, err = c.Read(within(t, time.Minute), 0)
		require.NoError(t, err)
	}
	use()
	require.EqualValues(t, 1, dials.Load())
	s.stop()
	s.start()
	require.Eventually(t, func() bool { return c.readLink.current() == nil }, time.Minute, time.Millisecond)
	use()
	require.EqualValues(t, 2, dials.Load(), "it has reconnected once")
}

// A client can read what it has appended, even if its server is a lagging follower.
func TestReadsWhatItHasAppended(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 2)
	cluster.Hook(func(node int, f wire.Frame) *wiretest.Action {
		if node == 2 && (f.Type == wire.TypeReadRequest || f.Type == wire.TypeFetchRequest) {
			return wiretest.Refuse(wire.CodeInvalidOffset, "beyond the end")
		}
		if f.Type == wire.TypeFetchRequest {
			return fetched(wire.FetchedPartition{End: 1})
		}
		return nil
	})
	c := dialClient(t, quick, cluster.Addresses()[1])
	ctx := within(t, time.Minute)
	_, err := c.Read(ctx, 0)
	require.ErrorContains(t, err, "from "+cluster.Addresses()[1]+": invalid_offset",
		"the client does not know that the record exists")
	_, err = c.Append(ctx, nil, []byte("mine"))
	require.NoError(t, err)
	rec, err := c.Read(ctx, 0)
	require.NoError(t, err)
	require.Equal(t, "mine", string(rec.Value))
	_, err = c.Fetch(ctx, 1, FetchOptions{Wait: time.Minute})
	require.NoError(t, err)
	_, err = c.Fetch(ctx, 2, FetchOptions{})
	require.ErrorContains(t, err, "from "+cluster.Addresses()[1])
}

// If a follower refuses a request because it does not lead, the client sends this request to the leader, and no others.
func TestEndOffsetThatNeedsTheLeader(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 2)
	cluster.Nodes[0].Append(nil, nil)
	cluster.Hook(func(node int, f wire.Frame) *wiretest.Action {
		if node == 2 && f.Type == wire.TypeReadIndexRequest {
			return wiretest.NotLeader(cluster.Nodes[0].Address())
		}
		return nil
	})
	c := dialClient(t, quick, cluster.Addresses()[1])
	end, err := c.EndOffset(within(t, time.Minute))
	require.NoError(t, err)
	require.EqualValues(t, 1, end)
	require.Equal(t, cluster.Addresses()[1], c.Address())
}

// With NoRetry, the next append goes to the leader that the last refusal has named.
func TestNoRetryGoesToTheLeaderNextTime(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 2)
	c := dialClient(t, Options{NoRetry: true}, cluster.Addresses()[1])
	_, err := c.Append(t.Context(), nil, nil)
	requireOutcome(t, ErrNotApplied, err)
	require.ErrorIs(t, err, ErrElsewhere)
	_, err = c.Append(t.Context(), nil, nil)
	require.NoError(t, err)
}

// An append waits for an election, and continues soon after it, even if a node still names the old leader.
func TestAppendWaitsForAnElection(t *testing.T) {
	t.Parallel()
	for name, stale := range map[string]bool{"no leader is known": false, "the old one is named": true} {
		t.Run(name, func(t *testing.T) {
			cluster := wiretest.StartCluster(t, 3)
			addresses := cluster.Addresses()
			c := dialClient(t, Options{}, addresses...)
			_, err := c.Append(t.Context(), nil, nil)
			require.NoError(t, err)
			if cluster.Lead(0); stale {
				cluster.Lead(1)
			}
			cluster.Nodes[0].Close()
			var elected atomic.Int64
			time.AfterFunc(1500*time.Millisecond, func() {
				elected.Store(time.Now().UnixNano())
				cluster.Lead(3)
			})
			_, err = c.Append(within(t, time.Minute), nil, nil)
			if errors.Is(err, ErrMaybeApplied) { // the client had not noticed yet that the connection was closed
				_, err = c.Append(within(t, time.Minute), nil, nil)
			}
			require.NoError(t, err)
			late := time.Since(time.Unix(0, elected.Load()))
			t.Logf("%v after the election", late)
			if *harness.Measure {
				require.Less(t, late, 5*time.Second)
			}
			require.Equal(t, addresses[2], c.LeaderAddress())
		})
	}
}

// Pauses between retries stay short during an election.
func TestPausesDuringAnElection(t *testing.T) {
	inBubble(t, func(t *testing.T, m *server.Member) {
		c, _ := bubbled(t, m, wiretest.Options{}, Options{})
		since := time.Now()
		for time.Since(since) < 10*time.Second {
			began := time.Now()
			require.NoError(t, c.sleepBeforeRetry(t.Context(), since))
			most := max(50*time.Millisecond, began.Sub(since)/20)
			require.LessOrEqual(t, time.Since(began), most)
			require.GreaterOrEqual(t, time.Since(began), most/2)
		}
	})
}

// A node that does not respond at all does not delay the connection to the next one.
func TestUnresponsiveNodeDoesNotDelayConnecting(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 2)
	opts := Options{Dial: func(ctx context.Context, address string) (net.Conn, error) {
		if address == "dead:1" {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		return dialTCP(ctx, address)
	}, fallbackDelay: defaultFallbackDelay, DialTimeout: time.Hour} // longer than the test may take
	c := dialClient(t, opts, "dead:1", cluster.Addresses()[1])
	_, err := c.Append(within(t, time.Minute), nil, nil)
	require.NoError(t, err)
	require.Equal(t, cluster.Addresses()[1], c.Address())
}

// If two attempts to connect succeed, the slower connection is closed.
func TestSlowConnectionIsClosed(t *testing.T) {
	t.Parallel()
	slow, fast := wiretest.Start(t, wiretest.Options{}), wiretest.Start(t, wiretest.Options{})
	slowConn := make(chan net.Conn, 1)
	opts := Options{fallbackDelay: defaultFallbackDelay, Dial: func(ctx context.Context, address string) (net.Conn, error) {
		if address == fast.Address() {
			return dialTCP(ctx, address)
		}
		<-ctx.Done() // until the faster connection has won
		nc, err := dialTCP(context.Background(), address)
		slowConn <- nc
		return nc, err
	}}
	c := dialClient(t, opts, slow.Address(), fast.Address())
	require.Equal(t, fast.Address(), c.Address())
	nc := <-slowConn
	require.Eventually(t, func() bool { return nc.SetDeadline(time.Time{}) != nil }, time.Minute, time.Millisecond,
		"the slow connection is still open")
}

// The leader dies with an append in flight. The append fails as maybe applied, and the next one goes to the new leader.
func TestLeaderDies(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 3)
	c := dialClient(t, quick, cluster.Addresses()[0], cluster.Addresses()[1])
	cluster.Hook(func(node int, f wire.Frame) *wiretest.Action {
		if node == 1 && f.Type == wire.TypeAppendRequest {
			return &wiretest.Action{ApplyAndHang: true}
		}
		return nil
	})
	_, err := c.Append(t.Context(), nil, []byte("last words"))
	requireOutcome(t, ErrMaybeApplied, err)
	cluster.Nodes[0].Close()
	cluster.Lead(3)
	offset, err := c.Append(within(t, time.Minute), nil, nil)
	require.NoError(t, err)
	require.EqualValues(t, 1, offset)
}

// When leaders fail, an idempotent producer neither loses, duplicates nor reorders records.
func TestIdempotentProducerThroughFailovers(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 3)
	var batches atomic.Int32
	cluster.Hook(func(node int, f wire.Frame) *wiretest.Action {
		if f.Type != wire.TypeBatchAppendRequest {
			return nil
		}
		switch n := batches.Add(1); {
		case n%40 == 0:
			return &wiretest.Action{ApplyAndHang: true}
		case n%40 == 20:
			return &wiretest.Action{Hang: true}
		case n%40 == 10:
			return wiretest.Refuse(wire.CodeQuorumFailed, "leadership went")
		case n%40 == 30:
			return wiretest.Refuse(wire.CodeReplicationTimeout, "5s")
		}
		return nil
	})
	c := dialClient(t, quick, cluster.Addresses()[1], cluster.Addresses()[2])
	// The small buffer makes Send keep pace with the appends. So the failovers are spread over the whole run, and a
	// record reaches the producer's timeout only if progress stops.
	p := newProducer(t, c, ProducerOptions{MaxBytes: 200, MaxBuffered: 2000, Idempotent: true})
	const records = 3000
	for i := range records {
		if i%500 == 250 {
			cluster.Lead(0)
			time.AfterFunc(20*time.Millisecond, func() { cluster.Lead(1 + i/500%3) })
		}
		require.NoError(t, p.Send(t.Context(), Record{Value: fmt.Append(nil, i)}, func(offset uint64, err error) {
			if err != nil || offset != uint64(i) {
				t.Errorf("%d: offset %d, %v", i, offset, err)
			}
		}))
	}
	require.NoError(t, p.Flush(t.Context()))
	for i, r := range cluster.Nodes[0].Records() {
		require.Equal(t, fmt.Sprint(i), string(r.Value))
	}
	require.Len(t, cluster.Nodes[0].Records(), records)
}

func TestClusterRequests(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 3)
	for i := range 10 {
		cluster.Nodes[0].Append(nil, fmt.Append(nil, i))
	}
	c := dialClient(t, quick, cluster.Addresses()[1])
	ctx := within(t, time.Minute)
	to, err := c.Transfer(ctx, 3)
	require.NoError(t, err)
	require.EqualValues(t, 3, to)
	to, err = c.Transfer(ctx, 0)
	require.NoError(t, err)
	require.EqualValues(t, 1, to)
	_, err = c.Transfer(ctx, 9)
	require.ErrorContains(t, err, "transfer leadership via "+cluster.Addresses()[0]+": change_refused: node 9")
	require.NotErrorIs(t, err, ErrNotApplied, "only appends have an outcome")
	require.NoError(t, c.Remove(ctx, 3))
	require.NoError(t, c.AddNode(ctx, api.NewNode{Node: 4, Address: "127.0.0.1:1"}))

	at, err := c.HashAt(ctx, 5)
	require.NoError(t, err)
	require.Equal(t, api.LogHash{Index: 8, Term: 2, First: 5, Next: 6, ChainHash: at.ChainHash}, at,
		"the log begins with the format level and the first entry of the leader")
	_, err = c.HashAt(ctx, 10)
	require.ErrorContains(t, err, "get chain hash at offset 10 from "+cluster.Addresses()[1]+": invalid_offset")
}

// A removed node may still name the former leader, which knows no leader. The client does not go back and forth between
// these two.
func TestClientLeavesRemovedNodes(t *testing.T) {
	t.Parallel()
	for name, named := range map[string]map[int]int{"3 names 2": {3: 2}, "2 names 3": {2: 3}} {
		t.Run(name, func(t *testing.T) {
			cluster := wiretest.StartCluster(t, 3)
			addresses := cluster.Addresses()
			cluster.Hook(func(node int, _ wire.Frame) *wiretest.Action {
				switch {
				case node == 1:
					return nil
				case named[node] > 0:
					return wiretest.NotLeader(addresses[named[node]-1])
				}
				return wiretest.NotLeader("")
			})
			c := dialClient(t, quick, addresses[1], addresses[2], addresses[0])
			_, err := c.Append(within(t, time.Minute), nil, nil)
			require.NoError(t, err)
		})
	}
}
