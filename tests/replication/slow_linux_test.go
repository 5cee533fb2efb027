//go:build faults

package replication

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// slowest is the longest sync, and the longest round trip, with which Zue promises to work on its default settings.
const slowest = 200 * time.Millisecond

// slowCluster is a cluster with slow disks and long links. The operator is as far away from the nodes as they are from
// each other.
type slowCluster struct {
	*cluster
	hosts *hosts
}

// slowHosts is the number of hosts for the nodes of a slowCluster. The operator's host follows them.
const slowHosts = 3

// newSlowCluster returns a cluster with three nodes that do not run yet.
func newSlowCluster(t *testing.T, flags ...string) *slowCluster {
	t.Helper()
	strace, err := exec.LookPath("strace")
	if err != nil {
		harness.Missing(t, "strace is not installed")
	}
	const syncs = "fsync,fdatasync,msync,pwritev2"
	// With --daemonize, the server is the child of this process, and receives its signals.
	delaySyncs := []string{
		strace, "--daemonize", "--follow-forks", "--seccomp-bpf", "--output", os.DevNull,
		"--trace", syncs, "--inject", fmt.Sprintf("%s:delay_enter=%v", syncs, slowest),
	}
	hs := newHosts(t, slowHosts+1, slowest)
	c := &slowCluster{&cluster{t: t, connect: hs.all[0].dial}, hs}
	for _, h := range hs.all[1 : slowHosts+1] {
		n := c.add(flags)
		n.Host, n.Port = h.address, 9001
		n.Launch = func(cmd *exec.Cmd) error {
			cmd.Path = strace
			cmd.Args = slices.Concat(delaySyncs, cmd.Args)
			return h.start(cmd)
		}
	}
	return c
}

// operate runs zue-client on the operator's host, and returns its output. Only with -measure does it keep its default
// timeout.
func (c *slowCluster) operate(stdin string, args ...string) string {
	c.t.Helper()
	args = append(args, "--nodes", c.running()[0].Address())
	if !*harness.Measure {
		args = append(args, "--timeout", harness.Timeout.String())
	}
	var out bytes.Buffer
	cmd := exec.Command(harness.Client, args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(stdin), &out, &out
	c.step(strings.Join(args[:2], " "), func() {
		require.NoError(c.t, c.hosts.all[slowHosts+1].start(cmd))
		require.NoError(c.t, cmd.Wait(), "%s", &out)
	})
	return out.String()
}

// step calls do, and logs how long it took.
func (c *slowCluster) step(name string, do func()) {
	c.t.Helper()
	began := time.Now()
	do()
	c.t.Logf("%s: %v", name, time.Since(began).Round(100*time.Millisecond))
}

func TestSlowClusterStartsAndFailsOver(t *testing.T) {
	t.Parallel()
	c := newSlowCluster(t)
	c.step("first start", func() {
		c.startAll("")
		c.waitHealthy()
	})
	l := c.startLoad(8)
	l.waitAppends(20)

	stopped := c.leader()
	c.step("graceful stop of the leader", stopped.Stop)
	l.waitAppends(20)
	if *harness.Measure {
		require.Contains(t, stopped.Log.String(), "leadership transferred")
		l.mu.Lock()
		assert.Empty(t, l.failures)
		l.mu.Unlock()
	}
	stopped.Start()
	c.waitHealthy()

	lost := c.leader()
	lost.Kill()
	c.step("failover", func() { l.appendAll("after the failover") })
	lost.Wipe()
	c.step("replacement of a lost disk", func() {
		lost.Start()
		c.waitHealthy()
	})
	l.check()
}

func TestSlowClusterGrowsAndRepairsItself(t *testing.T) {
	t.Parallel()
	c := newSlowCluster(t)
	for _, n := range c.nodes {
		n.Flags = []string{"--listen", n.Host}
		if n.ID > 1 {
			n.Flags = append(n.Flags, "--join", strconv.Itoa(n.ID))
		}
		n.Start()
	}
	for _, n := range c.nodes {
		c.eventually("a response of the new server", func() error {
			_, err := n.status()
			return err
		})
	}
	c.operate("", "topic", "create", "orders")
	c.operate("a precious record\n", "produce", "orders")
	c.operate("", "cluster", "add", "2", c.nodes[1].Address(), "--force")
	require.Contains(t, c.operate("", "cluster", "add", "3", c.nodes[2].Address(), "--force"), "voters: 1, 2, 3")
	c.waitEqual()

	damaged := c.nodes[1]
	damaged.Stop()
	damaged.flipLast("a precious record")
	c.step("restart and repair", func() {
		damaged.Start()
		damaged.Await("repaired")
		c.waitEqual()
	})
	require.Contains(t, c.operate("", "consume", "orders", "--group", "billing"), "a precious record")
}
