package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// withLoad injects faults into a cluster of n nodes while clients use it. Afterwards it checks all responses that the
// clients got against the log of every node.
func withLoad(t *testing.T, n int, lines string, inject func(c *cluster, l *load), flags ...string) {
	t.Helper()
	c := newCluster(t, n, lines, flags...)
	c.leader()
	l := c.startLoad(8)
	l.waitAppends(200)
	inject(c, l)
	l.waitAppends(200)
	l.check()
}

// sizes runs a test with clusters of three and of five nodes.
func sizes(t *testing.T, do func(t *testing.T, n int)) {
	for _, n := range []int{3, 5} {
		t.Run(fmt.Sprintf("%d nodes", n), func(t *testing.T) { do(t, n) })
	}
}

func TestKillLeader(t *testing.T) {
	t.Parallel()
	sizes(t, func(t *testing.T, n int) {
		withLoad(t, n, fastElections, func(c *cluster, l *load) {
			for range 3 {
				leader := c.leader()
				leader.Kill()
				l.waitAppends(100)
				leader.Start()
				c.waitHealthy()
			}
		})
	})
}

// Clients soon continue at the new leader, whether the old leader closes their connections or not.
func TestFailover(t *testing.T) {
	for name, how := range map[string]struct{ fail, recover func(leader *node) }{
		"killed": {(*node).Kill, func(n *node) { n.Start() }},
		"isolated": {func(leader *node) { leader.network.Isolate(leader.ID) },
			func(leader *node) { leader.network.Heal() }},
	} {
		t.Run(name, func(t *testing.T) { newCluster(t, 3, "").failover(how.fail, how.recover) })
	}
}

func TestKillFollower(t *testing.T) {
	t.Parallel()
	sizes(t, func(t *testing.T, n int) {
		withLoad(t, n, fastElections, func(c *cluster, l *load) {
			for range 3 {
				down := c.nodes[c.leader().ID%n]
				down.Kill()
				l.waitAppends(200)
				down.Start()
				c.waitHealthy()
			}
		})
	})
}

func TestKillMajorityAndBack(t *testing.T) {
	t.Parallel()
	sizes(t, func(t *testing.T, n int) {
		withLoad(t, n, fastElections, func(c *cluster, l *load) {
			leader, probe := c.leader(), c.dial()
			for i := range n/2 + 1 {
				c.nodes[(leader.ID-1+i)%n].Kill()
			}
			before := l.acknowledged()
			// The probe retries for several election timeouts, and so does the load.
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			require.False(t, l.append(ctx, probe, -1, "without a majority"), "a minority has acknowledged an append")
			require.LessOrEqual(t, l.acknowledged()-before, 8, "only appends in flight may succeed")
			for _, n := range c.nodes {
				n.Start()
			}
			c.waitHealthy()
		})
	})
}

func TestKillAllAtOnce(t *testing.T) {
	t.Parallel()
	withLoad(t, 3, fastElections, func(c *cluster, l *load) {
		for range 3 {
			for _, n := range c.nodes {
				n.Kill()
			}
			for _, n := range c.nodes {
				n.Start()
			}
			l.waitAppends(100)
		}
	})
}

// The machine was not restarted, so the nodes have lost nothing, and must keep their votes whatever --sync says now.
func TestKillAllAndChangeSyncPolicy(t *testing.T) {
	t.Parallel()
	withLoad(t, 3, fastElections, func(c *cluster, _ *load) {
		for _, n := range c.nodes {
			n.Kill()
		}
		for _, n := range c.nodes {
			n.Flags = append(n.Flags, "--sync=always") // the last value counts
			n.Start()
		}
	}, "--sync=never")
}

// While the leader is paused, another node becomes leader. The old leader must acknowledge nothing when it continues.
func TestPauseLeader(t *testing.T) {
	t.Parallel()
	withLoad(t, 3, fastElections, func(c *cluster, l *load) {
		for range 3 {
			leader := c.leader()
			leader.Signal(syscall.SIGSTOP)
			var others []*node
			for _, n := range c.nodes {
				if n != leader {
					others = append(others, n)
				}
			}
			require.NotEqual(t, leader, c.leader(others...))
			l.waitAppends(100)
			leader.Signal(syscall.SIGCONT)
			c.waitHealthy()
		}
	})
}

// Some calls of Kafka's clients need a response from each node in the metadata. So no node may keep listing a process
// that hangs.
func TestPausedNodeLeavesMetadata(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, fastElections)
	waitListed := func(want ...int32) {
		for _, id := range want {
			c.eventually(fmt.Sprintf("node %d to list nodes %v", id, want), func() error {
				k := dialAnonymous(c.nodes[id-1])
				defer k.close()
				var listed []int32
				for _, b := range k.ask(&kmsg.MetadataRequest{Version: 1}).(*kmsg.MetadataResponse).Brokers {
					listed = append(listed, b.NodeID)
				}
				if !slices.Equal(want, listed) {
					return errors.Join(k.err, fmt.Errorf("it lists %v", listed))
				}
				return nil
			})
		}
	}
	c.waitHealthy()
	waitListed(1, 2, 3)
	c.nodes[0].Signal(syscall.SIGSTOP)
	waitListed(2, 3)
	c.nodes[0].Signal(syscall.SIGCONT)
	waitListed(1, 2, 3)
}

func TestCutLinks(t *testing.T) {
	t.Parallel()
	for name, cut := range map[string]func(c *cluster, leader, other int){
		"leader isolated":         func(c *cluster, leader, other int) { c.network.Isolate(leader) },
		"follower isolated":       func(c *cluster, leader, other int) { c.network.Isolate(other) },
		"leader cannot send":      func(c *cluster, leader, other int) { c.network.OneWay(leader, true) },
		"leader cannot receive":   func(c *cluster, leader, other int) { c.network.OneWay(leader, false) },
		"follower cannot send":    func(c *cluster, leader, other int) { c.network.OneWay(other, true) },
		"follower cannot receive": func(c *cluster, leader, other int) { c.network.OneWay(other, false) },
		"leader and one follower": func(c *cluster, leader, other int) {
			c.network.Cut(leader, other, true)
			c.network.Cut(other, leader, true)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withLoad(t, 3, fastElections, func(c *cluster, l *load) {
				leader := c.leader()
				cut(c, leader.ID, leader.ID%3+1)
				l.waitAppends(200)
				c.network.Heal()
				c.waitHealthy()
			})
		})
	}
}

// Nodes are stopped gracefully and restarted, one after the other. No request of a client fails.
func TestRollingRestart(t *testing.T) {
	t.Parallel()
	sizes(t, func(t *testing.T, n int) {
		withLoad(t, n, noElections, func(c *cluster, l *load) {
			for _, n := range c.nodes {
				n.Stop()
				l.waitAppends(50)
				n.Start()
				c.waitHealthy()
			}
			require.Zero(t, l.maybeApplied, "a leader that is stopped must complete its appends: %v", l.failures)
		})
	})
}

func TestWipedNode(t *testing.T) {
	t.Parallel()
	sizes(t, func(t *testing.T, n int) {
		withLoad(t, n, fastElections, func(c *cluster, l *load) {
			for _, leads := range []bool{true, false} {
				leader := c.leader()
				lost := leader
				if !leads {
					lost = c.nodes[leader.ID%n]
				}
				before, err := lost.status()
				require.NoError(t, err)
				lost.Kill()
				lost.Wipe()
				lost.Start()
				l.waitAppends(100)
				c.waitHealthy()
				after, err := lost.status()
				require.NoError(t, err)
				require.NotEqual(t, before.Cluster.Incarnation, after.Cluster.Incarnation)
			}
		})
	})
}

// flipBit flips a bit of the entry with the given offset on a node's disk.
func (n *node) flipBit(offset uint64) {
	n.t.Helper()
	found := errors.New("found")
	err := inspect.Walk(vfs.OS{}, n.Dir, inspect.Options{}, func(item inspect.Item) error {
		e, ok := item.(*inspect.EntryItem)
		if !ok || e.Entry.Offset > offset || e.Entry.Offset+uint64(e.Entry.OffsetCount) <= offset {
			return nil
		}
		f, err := os.OpenFile(e.Path, os.O_RDWR, 0)
		require.NoError(n.t, err)
		defer f.Close()
		var b [1]byte
		at := e.Position + e.Size - 24
		_, err = f.ReadAt(b[:], at)
		require.NoError(n.t, err)
		b[0] ^= 0x10
		_, err = f.WriteAt(b[:], at)
		require.NoError(n.t, err)
		return found
	})
	require.ErrorIs(n.t, err, found)
}

// A node is removed from the membership and joins again as a new member, while clients use the cluster.
func TestRemoveAndAdd(t *testing.T) {
	t.Parallel()
	withLoad(t, 3, fastElections, func(c *cluster, l *load) {
		leader := c.leader()
		out := c.nodes[leader.ID%3]
		port, id := strconv.Itoa(leader.Port), strconv.Itoa(out.ID)
		r := run(t, "cluster", "remove", "--nodes", "127.0.0.1:"+port, id)
		require.Zero(t, r.Code, r.Stderr)
		st, err := leader.status()
		require.NoError(t, err)
		require.Len(t, st.Cluster.Voters, 2)
		l.waitAppends(100)
		out.Stop()
		out.Wipe()
		out.Start()
		c.eventually("the start of the empty node", func() error {
			_, err := out.status()
			return err
		})
		l.waitAppends(100)
		r = run(t, "cluster", "add", "--nodes", "127.0.0.1:"+port, id, c.network.Advertised(out.Node))
		require.Zero(t, r.Code, r.Stderr)
		c.waitHealthy()
	})
}

// A bit flips in a committed entry on one node after the other. The node never returns the damaged record, and repairs
// it while it runs, without an operator.
func TestBitFlipInACommittedSegment(t *testing.T) {
	t.Parallel()
	withLoad(t, 3, noElections, func(c *cluster, l *load) {
		big := strings.Repeat("x", 1000)
		l.appendAll(numbered(big, 100)...)
		c.waitHealthy()
		leaderStatus, err := c.leader().status()
		require.NoError(t, err)
		for _, n := range c.nodes {
			before, err := n.status()
			require.NoError(t, err)
			at := leaderStatus.CommittedOffset - 100
			want, err := c.nodes[n.ID%3].client().Read(t.Context(), at)
			require.NoError(t, err)
			n.flipBit(at)
			cl := n.client()
			c.eventually("the repair of the record", func() error {
				rec, err := cl.Read(t.Context(), at)
				if err == nil {
					require.Equal(t, string(want.Value), string(rec.Value))
				}
				return err
			})
			after, err := n.status()
			require.NoError(t, err)
			require.Equal(t, before.Cluster.Incarnation, after.Cluster.Incarnation)
		}
	}, "--segment-size", "64KiB")
}

// A node finds damage that it cannot correct when it starts. It moves its data directory aside and joins again with an
// empty log.
func TestDamageThatIsFoundAtStart(t *testing.T) {
	t.Parallel()
	withLoad(t, 3, fastElections, func(c *cluster, l *load) {
		damaged := c.nodes[c.leader().ID%3]
		damaged.Kill()
		segments, err := filepath.Glob(filepath.Join(damaged.Dir, "*.log"))
		require.NoError(t, err)
		f, err := os.OpenFile(slices.Min(segments), os.O_WRONLY, 0)
		require.NoError(t, err)
		_, err = f.WriteAt([]byte("garbage"), 0) // the node would correct a single flipped bit
		require.NoError(t, err)
		require.NoError(t, f.Close())
		damaged.Start()
		l.waitAppends(100)
		c.waitHealthy()
		aside, err := filepath.Glob(damaged.Dir + "/old/damaged-*")
		require.NoError(t, err)
		require.Len(t, aside, 1, "%s", damaged.Log)
	})
}

// Retention removes records while a follower is down. The other nodes keep their entries for the follower, which then
// sees the same first offset.
func TestFollowerBehindRetention(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, noElections, "--segment-size", "64KiB", "--retention-size", "256KiB")
	leader := c.leader()
	away := c.nodes[leader.ID%3]
	c.appendAll("a", "b", "c")
	c.waitHealthy()
	away.Kill()
	c.appendAll(numbered(strings.Repeat("z", 10_000), 100)...)
	first := func(n *node) (uint64, error) {
		topic, err := n.client().Topic(t.Context(), "default")
		if err != nil {
			return 0, err
		}
		usage, err := topic.Usage(t.Context())
		if err != nil {
			return 0, err
		}
		return usage[0].First, nil
	}
	c.eventually("retention", func() error {
		if offset, err := first(leader); err != nil || offset <= 3 {
			return fmt.Errorf("the first offset is %d, %v", offset, err)
		}
		return nil
	})
	away.Start()
	end := c.waitEqual()
	c.eventually("the same first offset", func() error {
		want, err := first(leader)
		got, failed := first(away)
		if err = errors.Join(err, failed); err == nil && got != want {
			err = fmt.Errorf("it is %d, but %d at the leader", got, want)
		}
		return err
	})
	rec, err := away.client().Read(t.Context(), end-1)
	require.NoError(t, err)
	require.True(t, strings.HasSuffix(string(rec.Value), "z99"))
}
