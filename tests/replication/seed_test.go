package replication

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

const (
	// fastElections elects a new leader soon after the old one has failed.
	fastElections = "heartbeat 200\ntimeout 2000\nmax_lag 50\nelection_timeout 500\n"
	// noElections keeps the leader even if the machine is busy or a disk is slow. A leader that is stopped gracefully
	// is still replaced at once.
	noElections = "heartbeat 200\ntimeout 20000\nmax_lag 50\nelection_timeout 2000\n"
)

// appendAll appends values through the whole cluster, one after the other.
func (c *cluster) appendAll(values ...string) (offsets []uint64) {
	c.t.Helper()
	cl := c.dial()
	for _, v := range values {
		ctx, cancel := context.WithTimeout(c.t.Context(), clusterTimeout) // for each append, so that the test judges no rate
		offset, err := cl.Append(ctx, nil, []byte(v))
		cancel()
		require.NoError(c.t, err)
		offsets = append(offsets, offset)
	}
	return offsets
}

func numbered(prefix string, n int) (values []string) {
	for i := range n {
		values = append(values, fmt.Sprintf("%s%d", prefix, i))
	}
	return values
}

// requireValues waits until all nodes are equal, and checks their values.
func (c *cluster) requireValues(want []string) {
	c.t.Helper()
	c.waitEqual()
	for _, n := range c.nodes {
		require.Equal(c.t, want, n.values(), "node %d", n.ID)
	}
}

// zue-client appends a record, and reads it from each node.
func TestBasic(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, noElections)
	leader := c.leader()
	require.Equal(t, 1, leader.ID, "the first leader is the one in cluster.conf")
	r := run(t, "append", "127.0.0.1", strconv.Itoa(leader.Port), "key", "value")
	require.Zero(t, r.Code, r.Stderr)
	require.Equal(t, "0", r.Stdout)
	c.waitEqual()
	for _, n := range c.nodes {
		r := run(t, "read", "127.0.0.1", strconv.Itoa(n.Port), "0")
		require.Zero(t, r.Code, r.Stderr)
		require.Equal(t, "value", r.Stdout)
	}
}

func TestOneFollowerDown(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, noElections)
	leader := c.leader()
	c.nodes[leader.ID%3].Kill()
	values := numbered("v", 100)
	for i, offset := range c.appendAll(values...) {
		require.EqualValues(t, i, offset)
	}
	for _, n := range c.running() {
		c.eventually("all records on the running nodes", func() error {
			if st, err := n.status(); err != nil || st.CommittedOffset != 100 {
				return fmt.Errorf("committed offset %d, %w", st.CommittedOffset, err)
			}
			return nil
		})
		require.Equal(t, values, n.values())
	}
}

// Without a quorum no append is acknowledged, and the error says whether the append may have been applied.
func TestQuorumFailure(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, fastElections)
	leader := c.leader()
	c.appendAll("before")
	for _, n := range c.nodes {
		if n != leader {
			n.Kill()
		}
	}
	alone := leader.client()
	seen := map[wire.Code]bool{}
	// At first the leader does not know that the others are down. It writes the append to its log, and the outcome
	// stays unknown. Later it rejects appends, or is no longer the leader.
	for deadline := time.Now().Add(clusterTimeout); !seen[wire.CodeInsufficientISR] && !seen[wire.CodeNotLeader]; {
		require.True(t, time.Now().Before(deadline), "%v", seen)
		_, err := alone.Append(t.Context(), nil, []byte("during"))
		require.Error(t, err)
		code := codeOf(err)
		require.Contains(t, []wire.Code{wire.CodeQuorumFailed, wire.CodeReplicationTimeout, wire.CodeInsufficientISR, wire.CodeNotLeader}, code, "%v", err)
		seen[code] = true
	}
	st, err := leader.status()
	require.NoError(t, err)
	require.EqualValues(t, 1, st.CommittedOffset, "readers see only committed records")
	for _, n := range c.nodes {
		n.Start()
	}
	c.leader()
	c.appendAll("after")
	c.waitEqual()
	values := c.nodes[0].values()
	require.Equal(t, "before", values[0])
	require.Equal(t, "after", values[len(values)-1])
}

func TestCatchUpAfterRestart(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, noElections)
	leader := c.leader()
	down := c.nodes[leader.ID%3]
	values := numbered("a", 50)
	c.appendAll(values...)
	down.Kill()
	more := numbered("b", 500)
	c.appendAll(more...)
	down.Start()
	c.requireValues(append(values, more...))
}

// An isolated leader has entries that no other node has. When it is connected again, it replaces them with the entries
// of the new leader.
func TestRecoveryOnOffsetMismatch(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, fastElections)
	old := c.leader()
	c.appendAll("common")
	c.waitEqual()
	c.network.Isolate(old.ID)
	var wg sync.WaitGroup
	for i := range 5 {
		cl := old.client()
		wg.Go(func() {
			_, err := cl.Append(t.Context(), nil, []byte(fmt.Sprint("lost ", i)))
			if err == nil {
				t.Errorf("an isolated leader acknowledged an append")
			}
		})
	}
	wg.Wait()
	var others []*node
	for _, n := range c.nodes {
		if n != old {
			others = append(others, n)
		}
	}
	leader := c.leader(others...)
	cl := leader.client()
	for i := range 10 {
		_, err := cl.Append(t.Context(), nil, []byte(fmt.Sprint("kept ", i)))
		require.NoError(t, err)
	}
	c.network.Heal()
	c.requireValues(append([]string{"common"}, numbered("kept ", 10)...))
}

// The leader reports a silent follower as not in sync.
func TestHeartbeatAndInSyncStatus(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, fastElections)
	leader := c.leader()
	c.waitEqual()
	silent := c.nodes[leader.ID%3]
	replica := func() (r api.ReplicaStatus) {
		st, err := leader.status()
		require.NoError(t, err)
		for _, r := range st.Cluster.Replicas {
			if int(r.Node) == silent.ID {
				return r
			}
		}
		t.Fatalf("node %d is not among the replicas: %+v", silent.ID, st.Cluster)
		return r
	}
	require.True(t, replica().InSync)
	silent.Signal(syscall.SIGSTOP)
	c.eventually("the silent node to be out of sync", func() error {
		if r := replica(); r.InSync || r.LastContactMillis < 200 {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
	st, err := leader.status()
	require.NoError(t, err)
	require.Equal(t, 2, st.Cluster.InSync)
	require.NotZero(t, st.Cluster.InSyncChanges)
	silent.Signal(syscall.SIGCONT)
	c.waitEqual()
	c.eventually("a recent contact", func() error {
		if r := replica(); r.LastContactMillis >= 1000 {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
}

// A follower that lags by more than max_lag records is not in sync, even if it sends heartbeats.
func TestLagDetection(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, noElections)
	leader := c.leader()
	c.waitEqual()
	slow := c.nodes[leader.ID%3]
	// Drop what the leader sends to the follower, but not the follower's heartbeats.
	c.network.Cut(leader.ID, slow.ID, true)
	c.appendAll(numbered("v", 200)...)
	c.eventually("the lagging follower to be out of sync", func() error {
		st, err := leader.status()
		if err != nil {
			return err
		}
		for _, r := range st.Cluster.Replicas {
			if int(r.Node) == slow.ID && !r.InSync && r.Lag != nil && *r.Lag >= 50 {
				return nil
			}
		}
		return fmt.Errorf("%+v", st.Cluster.Replicas)
	})
	c.network.Heal()
	c.requireValues(numbered("v", 200))
}

func TestConcurrentWriters(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, noElections)
	c.leader()
	var mu sync.Mutex
	at := map[uint64]string{}
	var wg sync.WaitGroup
	for w := range 16 {
		cl := c.dial()
		wg.Go(func() {
			for i := range 50 {
				value := fmt.Sprintf("%d/%d", w, i)
				offset, err := cl.Append(t.Context(), nil, []byte(value))
				mu.Lock()
				if was, ok := at[offset]; err != nil || ok {
					t.Errorf("%s got offset %d, which %q has, too: %v", value, offset, was, err)
				}
				at[offset] = value
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	want := make([]string, 16*50)
	for offset, value := range at {
		require.Less(t, offset, uint64(len(want)))
		want[offset] = value
	}
	c.requireValues(want)
}

func TestNotLeader(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, noElections)
	leader := c.leader()
	for _, n := range c.nodes {
		if n == leader {
			continue
		}
		_, err := n.client().Append(t.Context(), nil, []byte("x"))
		require.Equal(t, wire.CodeNotLeader, codeOf(err), "%v", err)
		// The error has the leader's address from this node's cluster.conf.
		_, port, splitErr := net.SplitHostPort(c.network.Advertised(leader.Node))
		require.NoError(t, splitErr)
		require.Contains(t, err.Error(), "127.0.0.1:"+port)
		// zue-client follows it.
		r := run(t, "append", "127.0.0.1", strconv.Itoa(n.Port), "k", fmt.Sprint("through node ", n.ID))
		require.Zero(t, r.Code, r.Stderr)
	}
	require.EqualValues(t, 2, c.waitEqual())
}

// An isolated leader acknowledges nothing, but serves committed records. The majority continues. Afterwards all nodes
// are equal.
func TestPartitionAndHealing(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, fastElections)
	for round := range 3 {
		leader := c.leader()
		name := fmt.Sprint("round ", round, " ")
		c.appendAll(name + "before")
		end := c.waitEqual()
		c.network.Isolate(leader.ID)
		var others []*node
		for _, n := range c.nodes {
			if n != leader {
				others = append(others, n)
			}
		}
		next := c.leader(others...)
		require.NotEqual(t, leader, next)
		_, err := next.client().Append(t.Context(), nil, []byte(name+"during"))
		require.NoError(t, err)
		_, err = leader.client().Append(t.Context(), nil, []byte(name+"never"))
		require.Error(t, err)
		rec, err := leader.client().Read(t.Context(), end-1)
		require.NoError(t, err)
		require.Equal(t, name+"before", string(rec.Value))
		c.network.Heal()
		c.waitEqual()
		values := c.nodes[0].values()
		require.Equal(t, name+"during", values[len(values)-1])
	}
}
