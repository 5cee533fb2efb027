package replication

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/network"
)

// clusterTimeout is how long tests wait for a change of the cluster's state.
const clusterTimeout = harness.Timeout

// cluster is a cluster of zue-servers. Each node has a door, whose address it advertises, so that a test can cut each
// direction between two nodes.
type cluster struct {
	network network.Network
	t       testing.TB
	nodes   []*node                                                     // by number, from 1
	first   bool                                                        // clients get only the address of the first node
	connect func(ctx context.Context, address string) (net.Conn, error) // used by clients

	// secret is the cluster secret, with which Zue's clients authenticate. It is empty if the cluster has no users.
	secret string
}

// node is a zue-server.
type node struct {
	*cluster
	*harness.Node
}

// newCluster starts a cluster of n nodes. lines are added to cluster.conf.
func newCluster(t testing.TB, n int, lines string, flags ...string) *cluster {
	t.Helper()
	c := &cluster{t: t}
	c.connect = c.connectPastDoors
	for range n {
		c.add(flags)
	}
	c.network = network.New(t, c.harnessNodes())
	c.startAll(lines)
	return c
}

// add adds a node without starting it.
func (c *cluster) add(flags []string) *node {
	n := &node{c, harness.NewNode(c.t, len(c.nodes)+1, flags...)}
	c.nodes = append(c.nodes, n)
	return n
}

// startAll writes cluster.conf for each node and starts the nodes.
func (c *cluster) startAll(lines string) { c.network.Start(c.harnessNodes(), lines) }

func (c *cluster) harnessNodes() (nodes []*harness.Node) {
	for _, n := range c.nodes {
		nodes = append(nodes, n.Node)
	}
	return nodes
}

// connectPastDoors connects a client directly to a node, even if the client got the address of its door. A door would
// accept connections for a node that is down.
func (c *cluster) connectPastDoors(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", c.network.Direct(address))
}

// options adds to o what a client needs to reach the cluster and to authenticate.
func (c *cluster) options(o client.Options) client.Options {
	o.Dial = c.connect
	if c.secret != "" {
		o.User, o.Password = api.KeyUser(c.secret), c.secret
	}
	return o
}

// client returns a client that connects only to this node, and does not retry.
func (n *node) client() *client.Client {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(n.t.Context(), clusterTimeout)
	defer cancel()
	c, err := client.Dial(ctx, []string{n.Address()},
		n.options(client.Options{NoRetry: true, DialTimeout: 5 * time.Second}))
	require.NoError(n.t, err)
	n.t.Cleanup(func() { _ = c.Close() })
	return c
}

// dial returns a client of the whole cluster. If a server does not respond for 3 s, the client tries another one.
func (c *cluster) dial() *client.Client {
	c.t.Helper()
	var addresses []string
	for _, n := range c.nodes {
		addresses = append(addresses, n.Address())
	}
	if c.first {
		addresses = addresses[:1]
	}
	ctx, cancel := context.WithTimeout(c.t.Context(), clusterTimeout)
	defer cancel()
	all, err := client.Dial(ctx, addresses, c.options(client.Options{StallTimeout: 3 * time.Second}))
	require.NoError(c.t, err)
	c.t.Cleanup(func() { _ = all.Close() })
	return all
}

// status returns the status of the node.
func (n *node) status() (api.Status, error) {
	ctx, cancel := context.WithTimeout(n.t.Context(), 10*time.Second)
	defer cancel()
	c, err := client.Dial(ctx, []string{n.Address()}, n.options(client.Options{NoRetry: true}))
	if err != nil {
		return api.Status{}, err
	}
	defer c.Close()
	st, err := c.Status(ctx)
	if err == nil && st.Cluster == nil {
		err = errors.New("the server is not a node of a cluster")
	}
	return st.Status, err
}

// eventually waits until holds returns nil. what names the condition in the error.
func (c *cluster) eventually(what string, holds func() error) {
	c.t.Helper()
	harness.Eventually(c.t, what, holds)
}

// running returns the running nodes.
func (c *cluster) running() (running []*node) {
	for _, n := range c.nodes {
		if n.Process != nil {
			running = append(running, n)
		}
	}
	return running
}

// leader waits until all running nodes, or all nodes in of, agree on a leader among them.
func (c *cluster) leader(of ...*node) (leader *node) {
	c.t.Helper()
	if len(of) == 0 {
		of = c.running()
	}
	c.eventually("a leader", func() error {
		leader = nil
		for _, n := range of {
			st, err := n.status()
			if err != nil {
				return err
			}
			if st.Cluster.Leader == 0 || leader != nil && int(st.Cluster.Leader) != leader.ID {
				return fmt.Errorf("node %d reports leader %d", n.ID, st.Cluster.Leader)
			}
			leader = c.nodes[st.Cluster.Leader-1]
		}
		for _, n := range of {
			if n == leader {
				return nil
			}
		}
		return fmt.Errorf("the leader is %d, which is none of these nodes", leader.ID)
	})
	return leader
}

// waitHealthy waits until the cluster has a leader, and all nodes are voters and in sync.
func (c *cluster) waitHealthy() {
	c.t.Helper()
	c.eventually("a healthy cluster", func() error {
		_, err := c.healthy()
		return err
	})
}

// waitEqual waits until the cluster is healthy and all nodes have the same committed records. No client may append in
// the meantime. It returns the end offset.
func (c *cluster) waitEqual() (end uint64) {
	c.t.Helper()
	c.eventually("equal logs", func() error {
		all, err := c.healthy()
		if err != nil {
			return err
		}
		end = all[0].EndOffset
		for i, st := range all {
			if st.CommittedOffset != end || st.EndOffset != end {
				return fmt.Errorf("node %d ends at %d, with %d committed; node 1 ends at %d", i+1, st.EndOffset,
					st.CommittedOffset, end)
			}
		}
		return nil
	})
	return end
}

// healthy returns the status of all nodes, or an error if the cluster is not healthy.
func (c *cluster) healthy() (all []api.Status, err error) {
	leaders := 0
	for _, n := range c.nodes {
		st, err := n.status()
		switch {
		case err != nil:
			return nil, fmt.Errorf("node %d: %w", n.ID, err)
		case len(st.Cluster.Voters) != len(c.nodes) || st.Cluster.Changing || len(st.Cluster.Learners) > 0:
			return nil, fmt.Errorf("node %d: the membership is %v, learners %v, changing %t", n.ID, st.Cluster.Voters,
				st.Cluster.Learners, st.Cluster.Changing)
		case st.Role == "leader", st.Role == "standalone":
			leaders++
			if st.Cluster.InSync != len(c.nodes) {
				return nil, fmt.Errorf("node %d leads, but only %d nodes are in sync", n.ID, st.Cluster.InSync)
			}
		case st.Role != "follower":
			return nil, fmt.Errorf("node %d is %s", n.ID, st.Role)
		}
		all = append(all, st)
	}
	if leaders != 1 {
		return nil, fmt.Errorf("there are %d leaders", leaders)
	}
	return all, nil
}

// values returns all records of the node. The first offset must be 0.
func (n *node) values() []string {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(n.t.Context(), clusterTimeout)
	defer cancel()
	st, err := n.client().Status(ctx)
	require.NoError(n.t, err)
	return n.valuesBelow(st.CommittedOffset)
}

// valuesBelow returns the records below offset end.
func (n *node) valuesBelow(end uint64) (values []string) {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(n.t.Context(), clusterTimeout)
	defer cancel()
	tail := n.client().Tail(0, client.TailOptions{})
	defer tail.Close()
	for uint64(len(values)) < end {
		require.True(n.t, tail.Next(ctx), "node %d, offset %d: %v", n.ID, len(values), tail.Err())
		rec := tail.Record()
		require.EqualValues(n.t, len(values), rec.Offset)
		values = append(values, string(rec.Value))
	}
	return values
}

// newDirectCluster starts three nodes without doors, which would distort measurements.
func newDirectCluster(t *testing.T, flags ...string) *cluster {
	t.Helper()
	c := &cluster{t: t}
	c.connect = c.connectPastDoors
	for range 3 {
		c.add(flags)
	}
	c.startAll("")
	return c
}

var anonymousMemory = regexp.MustCompile(`RssAnon:\s+(\d+) kB`)

// memory returns the anonymous memory of a node in bytes, or an error if it has died.
func (n *node) memory() (int64, error) {
	b, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.Cmd.Process.Pid))
	found := anonymousMemory.FindSubmatch(b)
	if found == nil {
		return 0, fmt.Errorf("node %d has died", n.ID)
	}
	kib, err := strconv.ParseInt(string(found[1]), 10, 64)
	return kib << 10, err
}

func errorUnless(ok bool, text string) error {
	if ok {
		return nil
	}
	return errors.New(text)
}
