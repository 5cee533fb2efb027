package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// newServers starts a single server, and n-1 new nodes that wait until they are added. Clients get only the address of
// the single server.
func newServers(t testing.TB, n int) *cluster {
	t.Helper()
	c := &cluster{t: t, first: true}
	c.connect = c.connectPastDoors
	for i := range n {
		c.nodes = append(c.nodes, c.newNode(i+1))
	}
	return c
}

// newNode starts a node without a cluster.conf.
func (c *cluster) newNode(id int) *node {
	c.t.Helper()
	n := &node{c, harness.NewNode(c.t, id)}
	if id > 1 {
		n.Flags = []string{"--join", strconv.Itoa(id)}
	}
	n.Start()
	c.eventually("a response from the new server", func() error {
		_, err := n.status()
		return err
	})
	return n
}

// change returns the arguments of a command that changes the nodes of the cluster.
func (c *cluster) change(command string, args ...string) []string {
	return append([]string{"cluster", command, "--nodes", "127.0.0.1:" + strconv.Itoa(c.nodes[0].Port)}, args...)
}

// must runs a command that changes the nodes of the cluster.
func (c *cluster) must(command string, args ...string) {
	c.t.Helper()
	r := run(c.t, c.change(command, args...)...)
	require.Zero(c.t, r.Code, r.Stderr)
	c.t.Log(r.Stdout)
}

func (c *cluster) addNode(id int) {
	c.must("add", strconv.Itoa(id), c.nodes[id-1].Address(), "--force") // node 1 has no --join
}

// checkOnly checks the load, for a cluster that has only these nodes.
func (l *load) checkOnly(nodes ...*node) {
	l.t.Helper()
	l.stop()
	l.tasks.Wait()
	l.nodes = nodes
	l.check()
}

// A single server grows to three nodes and to five, and shrinks back to one. No append fails.
func TestGrowAndShrink(t *testing.T) {
	t.Parallel()
	c := newServers(t, 5)
	l := c.startLoad(8)
	term := func() uint64 {
		st, err := c.nodes[0].status()
		require.NoError(t, err)
		return st.Cluster.Term
	}
	var first uint64 // the term in which the server leads a cluster
	for _, ids := range [][]int{{2, 3}, {4, 5}} {
		for _, id := range ids {
			l.waitAppends(100)
			c.addNode(id)
			first = cmp.Or(first, term())
		}
		st, err := c.nodes[0].status()
		require.NoError(t, err)
		require.Len(t, st.Cluster.Voters, ids[1])
	}
	l.waitAppends(100)
	c.must("remove", "2", "3", "4", "5")
	l.waitAppends(100)
	if term() == first { // otherwise this machine was so slow that another node was elected
		l.mu.Lock()
		require.Empty(t, l.failures)
		l.mu.Unlock()
	}
	l.checkOnly(c.nodes[0])
}

// A machine is gone for good. Another one takes its place, with the same number and another address.
func TestReplaceMachine(t *testing.T) {
	t.Parallel()
	c := newServers(t, 3)
	c.addNode(2)
	c.addNode(3)
	l := c.startLoad(4)
	l.waitAppends(100)
	c.nodes[1].Kill()
	fresh := c.newNode(2)
	c.must("replace", "2", fresh.Address())
	l.waitAppends(100)
	l.checkOnly(c.nodes[0], fresh, c.nodes[2])
}

// Nodes that have lost their disks join again without a command, the first server included.
func TestLostDisksAfterGrowth(t *testing.T) {
	t.Parallel()
	c := newServers(t, 3)
	c.addNode(2)
	c.addNode(3)
	l := c.startLoad(4)
	c.nodes[0].Flags = []string{"--join", "1"}
	for _, n := range []*node{c.nodes[0], c.nodes[2]} {
		l.waitAppends(100)
		n.Kill()
		n.Wipe()
		n.Start()
		c.waitHealthy()
	}
	l.checkOnly(c.nodes...)
}

// The first server loses its disk, and starts without --join. It stops, and names the command that brings it back.
func TestLostDiskWithUnchangedCommand(t *testing.T) {
	t.Parallel()
	c := newServers(t, 3)
	c.addNode(2)
	c.addNode(3)
	first := c.nodes[0]
	first.Kill()
	first.Wipe()
	for range 2 {
		ctx, cancel := context.WithTimeout(t.Context(), harness.Timeout)
		out, err := exec.CommandContext(ctx, harness.Server, strconv.Itoa(first.Port), first.Dir).CombinedOutput()
		cancel()
		require.Error(t, err)
		require.Contains(t, string(out), "zue-server rejoin "+first.Dir)
	}
	out, err := exec.Command(harness.Server, "rejoin", first.Dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	first.Start()
	c.waitHealthy()
}

// The leader or the new node is killed while the nodes change. Afterwards, the same command completes the change, and
// no acknowledged record is lost.
func TestKillWhileNodesChange(t *testing.T) {
	t.Parallel()
	for name, leader := range map[string]bool{"leader": true, "new node": false} {
		t.Run(name, func(t *testing.T) {
			c := newServers(t, 3)
			l := c.startLoad(4)
			change := func(other *node, command string, args ...string) {
				t.Helper()
				l.waitAppends(20)
				interrupted := harness.Start(t, exec.Command(harness.Client, c.change(command, args...)...))
				<-time.After(rand.N(time.Second))
				victim := other
				if leader {
					victim = c.leading()
				}
				victim.Kill()
				_ = interrupted.End(syscall.SIGTERM)
				victim.Start()
				c.eventually(command+" again", func() error {
					if r := run(t, c.change(command, args...)...); r.Code != 0 {
						return errors.New(r.Stderr)
					}
					return nil
				})
				l.waitAppends(20)
			}
			change(c.nodes[1], "add", "2", c.nodes[1].Address(), "--force")
			change(c.nodes[2], "add", "3", c.nodes[2].Address(), "--force")
			c.nodes[1].Kill()
			fresh := c.newNode(2)
			change(fresh, "replace", "2", fresh.Address())
			change(fresh, "remove", "2", "3")
			l.checkOnly(c.nodes[0])
		})
	}
}

// leading waits until a node leads.
func (c *cluster) leading() (leader *node) {
	c.t.Helper()
	c.eventually("a leader", func() error {
		for _, n := range c.running() {
			if st, err := n.status(); err == nil && (st.Role == "leader" || st.Role == "standalone") {
				leader = n
				return nil
			}
		}
		return fmt.Errorf("none of %d nodes leads", len(c.running()))
	})
	return leader
}
