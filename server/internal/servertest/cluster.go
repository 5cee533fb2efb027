package servertest

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/tests/harness"
)

// Cluster is a cluster in this process, on real files.
type Cluster struct {
	T     testing.TB
	conf  conf.Conf
	Nodes []*Node
	Tune  func(*server.MemberOptions)
}

// StartCluster starts a cluster of n nodes.
func StartCluster(t testing.TB, n int, tune ...func(*server.MemberOptions)) *Cluster {
	t.Helper()
	c := &Cluster{T: t, Tune: func(*server.MemberOptions) {}}
	if len(tune) > 0 {
		c.Tune = tune[0]
	}
	var lines strings.Builder
	var listeners []net.Listener
	for i := range n {
		l := harness.Listen(t)
		listeners = append(listeners, l)
		role := "follower"
		if i == 0 {
			role = "leader"
		}
		fmt.Fprintf(&lines, "node %d 127.0.0.1 %d %s\n", i+1, l.Addr().(*net.TCPAddr).Port, role)
	}
	lines.WriteString("election_timeout 2000\nheartbeat 300\nmax_lag 1000000\n")
	var err error
	c.conf, err = conf.Parse("cluster.conf", []byte(lines.String()))
	require.NoError(t, err)
	for i, l := range listeners {
		node := &Node{
			Cluster: c,
			ID:      core.NodeID(i + 1),
			Address: l.Addr().String(),
			Dir:     filepath.Join(t.TempDir(), "data"),
			Log:     &harness.Output{},
		}
		c.Nodes = append(c.Nodes, node)
		node.StartOn(l)
	}
	t.Cleanup(func() {
		for _, node := range c.Nodes {
			if node.Member != nil {
				node.Shutdown()
			}
			if t.Failed() {
				t.Logf("log of node %d:\n%s", node.ID, node.Log)
			}
		}
	})
	return c
}

// NewServers returns a test cluster whose first node is a single server with this data directory. The others are new
// nodes, which wait until they are added.
func NewServers(t *testing.T, dir string, n int) *Cluster {
	c := &Cluster{T: t, Tune: func(o *server.MemberOptions) { o.Conf, o.Join = conf.Conf{}, o.Self > 1 }}
	for i := range n {
		l := harness.Listen(t)
		node := &Node{
			Cluster: c,
			ID:      core.NodeID(i + 1),
			Address: l.Addr().String(),
			Dir:     filepath.Join(t.TempDir(), "data"),
			Log:     &harness.Output{},
		}
		if i == 0 {
			node.Dir = dir
		}
		c.Nodes = append(c.Nodes, node)
		node.StartOn(l)
	}
	t.Cleanup(func() {
		for _, node := range c.Nodes {
			if node.Member != nil {
				node.Shutdown()
			}
			if t.Failed() {
				t.Logf("log of node %d:\n%s", node.ID, node.Log)
			}
		}
	})
	return c
}

// ChangeOptions changes the options with which nodes start from now on.
func (c *Cluster) ChangeOptions(change func(*server.MemberOptions)) {
	before := c.Tune
	c.Tune = func(o *server.MemberOptions) {
		before(o)
		change(o)
	}
}

// Grow adds all other nodes to the first one, and waits until they are voters.
func (c *Cluster) Grow() {
	first := c.Nodes[0]
	for _, n := range c.Nodes[1:] {
		system := first.Instance().Broker.System()
		_, err := broker.Call(&system, api.AddNode,
			api.NewNode{Node: uint16(n.ID), Address: n.Address, Leader: first.Address, Force: true})
		require.NoError(c.T, err)
	}
	c.AwaitWhole(first.Status().EndOffset)
	c.AwaitPeersSeen()
}

// AwaitPeersSeen waits until each node has saved the addresses of all others.
func (c *Cluster) AwaitPeersSeen() {
	for _, n := range c.Nodes {
		c.Eventually("saved addresses", func() error {
			text, _ := os.ReadFile(filepath.Join(n.Dir, cluster.PeersFile))
			if strings.Count(string(text), "127.0.0.1") != len(c.Nodes)-1 {
				return fmt.Errorf("node %d has %q", n.ID, text)
			}
			return nil
		})
	}
}

// Eventually waits until holds returns nil.
func (c *Cluster) Eventually(what string, holds func() error) {
	c.T.Helper()
	for deadline := time.Now().Add(Patience); ; <-time.After(5 * time.Millisecond) {
		err := holds()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			c.T.Fatalf("%s: not within %v: %v", what, Patience, err)
		}
	}
}

// Leader waits until all nodes that are up agree on a leader.
func (c *Cluster) Leader() (led *Node) {
	c.T.Helper()
	c.Eventually("a leader", func() error {
		led = nil
		for _, n := range c.Nodes {
			if n.Member == nil {
				continue
			}
			st := n.Status()
			if id := st.Cluster.Leader; id == 0 || led != nil && core.NodeID(id) != led.ID {
				return fmt.Errorf("node %d says that %d leads", n.ID, id)
			}
			led = c.Nodes[st.Cluster.Leader-1]
		}
		if led.Member == nil || led.Status().Role != "leader" && len(c.Nodes) > 1 {
			return errors.New("the node no longer leads")
		}
		return nil
	})
	return led
}

// MakeLeader waits until n leads, and transfers the leadership to it if another node has been elected.
func (c *Cluster) MakeLeader(n *Node) {
	c.T.Helper()
	c.Eventually(fmt.Sprintf("node %d as the leader", n.ID), func() error {
		led := c.Leader()
		if led == n {
			return nil
		}
		if _, err := led.Instance().Node.Transfer(c.T.Context(), n.ID); err != nil {
			return err
		}
		return fmt.Errorf("node %d still leads", led.ID)
	})
}

// Followers returns the other nodes.
func (c *Cluster) Followers(led *Node) (f []*Node) {
	for _, n := range c.Nodes {
		if n != led {
			f = append(f, n)
		}
	}
	return f
}

// AwaitWhole waits until all nodes are voters and in sync, and have committed all records before end.
func (c *Cluster) AwaitWhole(end uint64) {
	c.T.Helper()
	c.Eventually("all nodes up to date", func() error {
		leaders := 0
		for _, n := range c.Nodes {
			st := n.Status()
			if st.CommittedOffset != end || len(st.Cluster.Voters) != len(c.Nodes) || st.Cluster.Changing ||
				len(st.Cluster.Learners) > 0 {
				return fmt.Errorf("node %d: %s, committed %d, not %d; voters %v", n.ID, st.Role, st.CommittedOffset,
					end, st.Cluster.Voters)
			}
			if st.Role == "leader" || st.Role == "standalone" {
				leaders++
				if st.Cluster.InSync != len(c.Nodes) {
					return fmt.Errorf("%d are in sync", st.Cluster.InSync)
				}
			}
		}
		if leaders != 1 {
			return fmt.Errorf("%d lead", leaders)
		}
		return nil
	})
}

// AwaitWarning waits until the status of a node has a warning that contains want.
func (c *Cluster) AwaitWarning(n *Node, want string) {
	c.T.Helper()
	c.Eventually("a warning", func() error {
		if all := strings.Join(n.Status().Warnings, "\n"); !strings.Contains(all, want) {
			return fmt.Errorf("%q lacks %q", all, want)
		}
		return nil
	})
}

// Logged returns the lines of all nodes that have a text.
func (c *Cluster) Logged(text string) (lines []string) {
	for _, n := range c.Nodes {
		for line := range strings.Lines(n.Log.String()) {
			if strings.Contains(line, text) {
				lines = append(lines, line)
			}
		}
	}
	return lines
}

// ErrorUnless turns a condition into a result for [Cluster.Eventually].
func ErrorUnless(holds bool) error {
	if holds {
		return nil
	}
	return io.ErrNoProgress
}
