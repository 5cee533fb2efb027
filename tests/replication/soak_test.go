//go:build faults

package replication

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

var partition = flag.Duration("partition", 0, "minimum time that TestLongPartition isolates a minority")

// A minority that was isolated for long, with or without the leader, catches up with the leader.
func TestLongPartition(t *testing.T) {
	t.Parallel()
	for _, n := range []int{3, 5} {
		for first, name := range []string{"the leader", "followers"} {
			t.Run(fmt.Sprintf("%d nodes, %s", n, name), func(t *testing.T) {
				withLoad(t, n, fastElections, func(c *cluster, l *load) {
					leader := c.leader()
					var away []*node
					for i := range (n - 1) / 2 {
						away = append(away, c.nodes[(leader.ID-1+first+i)%n])
						c.network.Isolate(away[i].ID)
					}
					start := time.Now()
					// Until an isolated leader notices, it accepts appends whose outcome stays unknown, and isolated
					// followers send clients to it. So wait.
					for _, a := range away {
						c.eventually(fmt.Sprintf("node %d without a leader", a.ID), func() error {
							if st, err := a.status(); err != nil || st.Cluster.Leader != 0 {
								return fmt.Errorf("status %+v, %v", st, err)
							}
							return nil
						})
					}
					big := strings.Repeat("y", 10_000)
					l.appendAll(numbered(big, 1000)...)
					l.waitAppends(500)
					for time.Since(start) < *partition {
						l.waitAppends(100)
					}
					c.network.Heal()
					c.waitHealthy()
				}, "--segment-size", "1MiB")
			})
		}
	}
}

var soak = flag.Duration("soak", 0, "duration of TestRandomFaults; 0: 20 s")

// TestRandomFaults injects random faults into a cluster under load.
func TestRandomFaults(t *testing.T) {
	t.Parallel()
	length := *soak
	if length == 0 {
		length = 20 * time.Second
	}
	seed := uint64(time.Now().UnixNano())
	t.Logf("seed %d", seed)
	rng := rand.New(rand.NewPCG(seed, 1))
	c := newCluster(t, 3+2*rng.IntN(2), fastElections, "--segment-size", "256KiB")
	c.leader()
	l := c.startLoad(8)
	counts := map[string]int{}
	for end := time.Now().Add(length); time.Now().Before(end); {
		counts[c.fault(rng, l)]++
		c.network.Heal()
		for _, n := range c.nodes {
			n.Start()
			n.Signal(syscall.SIGCONT)
		}
		c.waitHealthy()
		l.waitAppends(50)
	}
	l.check()
	var kinds []string
	for k, n := range counts {
		kinds = append(kinds, fmt.Sprintf("%s %d", k, n))
	}
	slices.Sort(kinds)
	t.Logf("faults: %s", strings.Join(kinds, ", "))
}

// fault injects a random fault for up to 2 s, and returns its name.
func (c *cluster) fault(rng *rand.Rand, l *load) string {
	pause := func() { <-time.After(time.Duration(rng.IntN(2000)) * time.Millisecond) }
	n := c.nodes[rng.IntN(len(c.nodes))]
	switch rng.IntN(9) {
	case 0:
		n.Kill()
		pause()
		return "killed"
	case 1:
		c.leader().Kill()
		pause()
		return "leader killed"
	case 2:
		for _, n := range c.nodes {
			if rng.IntN(2) == 0 {
				n.Kill()
			}
		}
		pause()
		return "several killed"
	case 3:
		n.Signal(syscall.SIGSTOP)
		pause()
		n.Signal(syscall.SIGCONT)
		return "paused"
	case 4:
		c.network.Isolate(n.ID)
		pause()
		return "isolated"
	case 5:
		c.network.OneWay(n.ID, rng.IntN(2) == 0)
		pause()
		return "isolated in one direction"
	case 6:
		n.Kill()
		n.Wipe()
		return "wiped"
	case 7:
		n.Stop()
		pause()
		return "stopped"
	}
	if end := uint64(l.acknowledged()); end > 10 {
		n.Kill()
		n.flipBit(rng.Uint64N(end / 2))
		return "bit flipped"
	}
	return "nothing"
}
