package server_test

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
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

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

	c := servertest.NewServers(t, dir, 3)
	first := c.Nodes[0]
	p := first.Dial()
	require.EqualValues(t, 1, p.Append("alone"))
	st := first.Status()
	require.Equal(t, "standalone", st.Role)
	require.Equal(t, "an acknowledged record is on disk", st.SyncMeaning)
	require.Empty(t, st.Warnings)
	waiting := c.Nodes[1].Status()
	require.Equal(t, "waiting", waiting.Role)
	require.Contains(t, waiting.Warnings[0], "waits until it is added to a cluster")

	first.Add(c.Nodes[1])
	require.EqualValues(t, 2, p.Append("b"))
	c.Eventually("a learner", func() error {
		if st := first.Status(); len(st.Cluster.Learners) != 1 || len(st.Cluster.Voters) != 1 || !st.Cluster.Replicas[0].InSync || st.Role != "leader" {
			return fmt.Errorf("%s, %+v", st.Role, st.Cluster)
		}
		return nil
	})
	first.Add(c.Nodes[2])
	require.EqualValues(t, 3, p.Append("c"))
	c.AwaitWhole(4)

	for _, n := range c.Nodes {
		n.Shutdown()
	}
	for _, n := range c.Nodes {
		n.Start()
	}
	led := c.Leader()
	require.EqualValues(t, 4, led.Dial().Append("d"))
	c.AwaitWhole(5)
	for _, n := range c.Nodes {
		require.Equal(t, n.Address, n.Status().Cluster.Address)
		require.Len(t, n.Status().Cluster.Nodes, 3)
		require.Empty(t, n.Status().Warnings)
	}

	// The leader is among the nodes that leave.
	left := c.Followers(led)[0]
	gone := c.Followers(left)
	p = led.Dial()
	p.Send(servertest.CallOf(api.RemoveNodes, api.NodeIDs{Nodes: []uint16{uint16(gone[0].ID), uint16(gone[1].ID)}}))
	f := p.Frame()
	require.Equal(t, wire.TypeCallResponse, f.Type, "%q", f.Payload)
	c.Eventually("one node", func() error {
		if st := left.Status(); st.Role != "standalone" {
			return fmt.Errorf("%s, %+v", st.Role, st.Cluster)
		}
		return nil
	})
	require.EqualValues(t, 5, left.Dial().Append("e"))
	for _, n := range gone {
		n.Shutdown()
	}
	left.Shutdown()
	left.Start()
	require.EqualValues(t, 6, left.Dial().Append("f"))
}

// A single server that was not started with Join cannot be added, and the reason says what to do.
func TestAddServerOfAnotherCluster(t *testing.T) {
	t.Parallel()
	c := servertest.NewServers(t, t.TempDir(), 1)
	first := c.Nodes[0]
	stranger := servertest.NewServers(t, t.TempDir(), 1).Nodes[0]
	stranger.Dial().Append("its own")
	_, err := client.Call(t.Context(), first.AdminClient(), api.AddNode,
		api.NewNode{Node: 2, Address: stranger.Address, Leader: first.Address, Force: true})
	require.ErrorContains(t, err, "--join 2")
	require.Equal(t, api.RoleAlone, first.Status().Role)
}

// A removed node gets no new records, users or topics. So it sends its clients to the other nodes.
func TestRemovedNodeSendsClientsAway(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	led := c.Leader()
	gone := c.Followers(led)[0]
	ctx, cancel := context.WithTimeout(t.Context(), servertest.Patience)
	defer cancel()
	reader, err := client.Dial(ctx, []string{gone.Address, led.Address}, client.Options{})
	require.NoError(t, err)
	defer reader.Close()
	tail := reader.Tail(0, client.TailOptions{Wait: 100 * time.Millisecond})
	defer tail.Close()
	led.Dial().Append("before")
	require.True(t, tail.Next(ctx))
	kafka := servertest.Dial(t, gone.Address)
	servertest.AskKafka[*kmsg.MetadataResponse](t, kafka, &kmsg.MetadataRequest{})

	require.NoError(t, reader.Remove(ctx, uint16(gone.ID)))
	c.Eventually("the removal", func() error {
		if st := gone.Status(); st.Role != "removed" || st.Cluster.Leader != 0 {
			return fmt.Errorf("%s, with leader %d", st.Role, st.Cluster.Leader)
		}
		return nil
	})
	offset := led.Dial().Append("after")
	require.True(t, tail.Next(ctx), "%v", tail.Err())
	require.Equal(t, "after", string(tail.Record().Value))
	record, err := reader.Read(ctx, offset)
	require.NoError(t, err)
	require.Equal(t, "after", string(record.Value))
	require.NotEqual(t, gone.Address, reader.Address())
	require.NoError(t, kafka.SetDeadline(time.Now().Add(servertest.Patience)))
	servertest.SendKafka(t, kafka, &kmsg.MetadataRequest{})
	_, err = kafka.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
}

// A node that was down during its removal does not know of it. It has no leader, so it lets no reader wait for records.
func TestFetchDoesNotWaitWithoutLeader(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	c.Nodes[0].Shutdown()
	c.Nodes[1].Shutdown()
	reader, err := client.Dial(t.Context(), []string{c.Nodes[2].Address}, client.Options{NoRetry: true})
	require.NoError(t, err)
	defer reader.Close()
	c.Eventually("a refusal", func() error {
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
	// without cluster.conf, so they announce no addresses
	ctx, c := t.Context(), servertest.NewServers(t, t.TempDir(), 3)
	c.Nodes[0].Add(c.Nodes[1])
	c.Nodes[0].Add(c.Nodes[2])
	c.AwaitWhole(0)
	led := c.Leader()
	moved := core.Node{ID: led.ID, Address: strings.Replace(led.Address, "127.0.0.1", "localhost", 1)}
	added := core.Node{ID: 4, Address: "127.0.0.1:1"}
	require.NoError(t, led.Instance().Cluster.Add(ctx, moved, led.Address))
	for range 2 { // the repetition waits until the change is applied
		require.NoError(t, led.Instance().Cluster.Add(ctx, added, led.Address))
	}
	nodes, err := led.Instance().Node.Nodes(ctx)
	require.NoError(t, err)
	require.Subset(t, nodes, []core.Node{moved, added})
}
