package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// newServers returns a test cluster whose first node is a single server with this data directory. The others are new
// nodes, which wait until they are added.
func newServers(t *testing.T, dir string, n int) *testCluster {
	c := &testCluster{t: t, tune: func(o *MemberOptions) { o.Conf, o.Join = conf.Conf{}, o.Self > 1 }}
	for i := range n {
		l := harness.Listen(t)
		node := &testNode{
			testCluster: c,
			id:          core.NodeID(i + 1),
			addr:        l.Addr().String(),
			dir:         filepath.Join(t.TempDir(), "data"),
			log:         &harness.Output{},
		}
		if i == 0 {
			node.dir = dir
		}
		c.nodes = append(c.nodes, node)
		node.startOn(l)
	}
	t.Cleanup(func() {
		for _, node := range c.nodes {
			if node.Member != nil {
				node.stop()
			}
			if t.Failed() {
				t.Logf("log of node %d:\n%s", node.id, node.log)
			}
		}
	})
	return c
}

// add asks node to add another one.
func (n *testNode) add(other *testNode) {
	n.t.Helper()
	p := n.dial()
	p.send(callOf(api.AddNode, api.NewNode{Node: uint16(other.id), Address: other.addr, Leader: n.addr, Force: true}))
	f := p.frame()
	require.Equal(n.t, wire.TypeCallResponse, f.Type, "%q", f.Payload)
}

// A log of the storage library becomes that of a single server, which then becomes a cluster of three nodes without a
// restart. The nodes restart without a cluster.conf. In the end, one node is left.
func TestGrowAndShrink(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	log, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	_, err = log.Append(storage.Record{Value: []byte("from the library")})
	require.NoError(t, err)
	require.NoError(t, log.Close())

	c := newServers(t, dir, 3)
	first := c.nodes[0]
	p := first.dial()
	require.EqualValues(t, 1, p.append("alone"))
	st := first.Status()
	require.Equal(t, "standalone", st.Role)
	require.Equal(t, "an acknowledged record is on disk", st.SyncMeaning)
	require.Empty(t, st.Warnings)
	waiting := c.nodes[1].Status()
	require.Equal(t, "waiting", waiting.Role)
	require.Contains(t, waiting.Warnings[0], "waits until it is added to a cluster")

	first.add(c.nodes[1])
	require.EqualValues(t, 2, p.append("b"))
	c.eventually("a learner", func() error {
		if st := first.Status(); len(st.Cluster.Learners) != 1 || len(st.Cluster.Voters) != 1 || !st.Cluster.Replicas[0].InSync || st.Role != "leader" {
			return fmt.Errorf("%s, %+v", st.Role, st.Cluster)
		}
		return nil
	})
	first.add(c.nodes[2])
	require.EqualValues(t, 3, p.append("c"))
	c.whole(4)

	for _, n := range c.nodes {
		n.stop()
	}
	for _, n := range c.nodes {
		n.start()
	}
	led := c.leader()
	require.EqualValues(t, 4, led.dial().append("d"))
	c.whole(5)
	for _, n := range c.nodes {
		require.Equal(t, n.addr, n.Status().Cluster.Address)
		require.Len(t, n.Status().Cluster.Nodes, 3)
		require.Empty(t, n.Status().Warnings)
	}

	// The leader is among the nodes that leave.
	left := c.followers(led)[0]
	gone := c.followers(left)
	p = led.dial()
	p.send(callOf(api.RemoveNodes, api.NodeIDs{Nodes: []uint16{uint16(gone[0].id), uint16(gone[1].id)}}))
	f := p.frame()
	require.Equal(t, wire.TypeCallResponse, f.Type, "%q", f.Payload)
	c.eventually("one node", func() error {
		if st := left.Status(); st.Role != "standalone" {
			return fmt.Errorf("%s, %+v", st.Role, st.Cluster)
		}
		return nil
	})
	require.EqualValues(t, 5, left.dial().append("e"))
	for _, n := range gone {
		n.stop()
	}
	left.stop()
	left.start()
	require.EqualValues(t, 6, left.dial().append("f"))
}

// A single server that was not started with Join cannot be added, and the reason says what to do.
func TestAddServerOfAnotherCluster(t *testing.T) {
	t.Parallel()
	c := newServers(t, t.TempDir(), 1)
	first := c.nodes[0]
	stranger := newServers(t, t.TempDir(), 1).nodes[0]
	stranger.dial().append("its own")
	stranger.id = 2
	first.add(stranger)
	c.eventually("an explanation", func() error {
		for _, n := range first.Status().Cluster.Nodes {
			if n.Node == 2 && n.LastError != "" {
				require.Contains(t, n.LastError, "--join 2")
				return nil
			}
		}
		return errors.New("none")
	})
}

// A removed node gets no new records, users or topics. So it sends its clients to the other nodes.
func TestRemovedNodeSendsClientsAway(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	led := c.leader()
	gone := c.followers(led)[0]
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	reader, err := client.Dial(ctx, []string{gone.addr, led.addr}, client.Options{})
	require.NoError(t, err)
	defer reader.Close()
	tail := reader.Tail(0, client.TailOptions{Wait: 100 * time.Millisecond})
	defer tail.Close()
	led.dial().append("before")
	require.True(t, tail.Next(ctx))
	kafka := dial(t, gone.addr)
	askKafka[*kmsg.MetadataResponse](t, kafka, &kmsg.MetadataRequest{})

	require.NoError(t, reader.Remove(ctx, uint16(gone.id)))
	c.eventually("the removal", func() error {
		if st := gone.Status(); st.Role != "removed" || st.Cluster.Leader != 0 {
			return fmt.Errorf("%s, with leader %d", st.Role, st.Cluster.Leader)
		}
		return nil
	})
	offset := led.dial().append("after")
	require.True(t, tail.Next(ctx), "%v", tail.Err())
	require.Equal(t, "after", string(tail.Record().Value))
	record, err := reader.Read(ctx, offset)
	require.NoError(t, err)
	require.Equal(t, "after", string(record.Value))
	require.NotEqual(t, gone.addr, reader.Address())
	require.NoError(t, kafka.SetDeadline(time.Now().Add(patience)))
	sendKafka(t, kafka, &kmsg.MetadataRequest{})
	_, err = kafka.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
}

// A node that was down during its removal does not know of it. It has no leader, so it lets no reader wait for records.
func TestFetchDoesNotWaitWithoutLeader(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	c.nodes[0].stop()
	c.nodes[1].stop()
	reader, err := client.Dial(t.Context(), []string{c.nodes[2].addr}, client.Options{NoRetry: true})
	require.NoError(t, err)
	defer reader.Close()
	c.eventually("a refusal", func() error {
		_, err := reader.Fetch(t.Context(), 0, client.FetchOptions{Wait: 10 * time.Millisecond})
		if refusal := (*wire.Error)(nil); errors.As(err, &refusal) && refusal.Code == wire.CodeNotLeader {
			return nil
		}
		return fmt.Errorf("the fetch has returned %v", err)
	})
}

// The leader answers before a change of the list is committed. The next change must not bring back the leader's old
// address.
func TestAddKeepsNewAddressOfLeader(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), newServers(t, t.TempDir(), 3) // without cluster.conf, so they announce no addresses
	c.nodes[0].add(c.nodes[1])
	c.nodes[0].add(c.nodes[2])
	c.whole(0)
	led := c.leader()
	moved := core.Node{ID: led.id, Address: strings.Replace(led.addr, "127.0.0.1", "localhost", 1)}
	added := core.Node{ID: 4, Address: "127.0.0.1:1"}
	require.NoError(t, led.current.cluster.Add(ctx, moved, led.addr))
	for range 2 { // the repetition waits until the change is applied
		require.NoError(t, led.current.cluster.Add(ctx, added, led.addr))
	}
	nodes, err := led.current.node.Nodes(ctx)
	require.NoError(t, err)
	require.Subset(t, nodes, []core.Node{moved, added})
}
