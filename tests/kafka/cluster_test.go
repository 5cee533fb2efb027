package kafka

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/network"
)

// timeout limits each test, so that a client that hangs fails.
const timeout = 4 * time.Minute

// TestMain builds the programs and runs the tests, unless this process is a member of a group or a worker of a
// pipeline.
func TestMain(m *testing.M) {
	roles := map[string]func([]string) error{
		"member": runMember, "journal": runJournalMember, "share": runShareMember, "worker": runWorker,
	}
	if len(os.Args) < 2 || roles[os.Args[1]] == nil {
		os.Exit(harness.With(func() int {
			if err := buildDrivers(); err != nil {
				fmt.Fprintln(os.Stderr, err)
				return 1
			}
			syscall.Sync() // writing back what the builds have left could stall a leader's disk, and so change the leader
			return m.Run()
		}))
	}
	if err := roles[os.Args[1]](os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// cluster is a cluster of zue-servers. Numbers of nodes begin at 1, indexes at 0.
type cluster struct {
	t       *testing.T
	servers []string // their addresses
	nodes   []*harness.Node
	network network.Network
	auth    []kgo.Opt // for a cluster with users
	client  *kgo.Client
	admin   *kadm.Client
}

// newCluster starts a cluster of three nodes.
func newCluster(t *testing.T) *cluster { return newClusterOf(t, 3) }

// newClusterOf starts a cluster and waits until it has a leader. The servers are killed at the end of the test.
func newClusterOf(t *testing.T, n int, flags ...string) *cluster {
	return newStoppedCluster(t, n, flags...).start()
}

func newStoppedCluster(t *testing.T, n int, flags ...string) *cluster {
	c := &cluster{t: t}
	for i := range n {
		c.nodes = append(c.nodes, harness.NewNode(t, i+1, flags...))
		c.servers = append(c.servers, c.nodes[i].Address())
	}
	return c
}

func (c *cluster) start() *cluster {
	c.network.Start(c.nodes, "election_timeout 2000\nheartbeat 300\n") // so that a busy machine causes no elections
	c.client = c.newClient()
	c.admin = kadm.NewClient(c.client)
	c.leader()
	return c
}

// root is the administrator of a cluster with users.
var root = scram.Auth{User: "root", Pass: "a password"}

// newClusterWithUsers starts a cluster of three nodes, to which clients must authenticate. It has no TLS.
func newClusterWithUsers(t *testing.T) *cluster {
	secret := writeFile(t, rand.Text()+rand.Text())
	c := newClusterOf(t, 3, "--cluster-secret-file", secret)
	r := harness.RunClient(t, strings.NewReader(root.Pass), "user", "add", "--nodes",
		"127.0.0.1:"+fmt.Sprint(c.nodes[0].Port), root.User, "--key-file", secret)
	require.Zero(t, r.Code, r.Stderr)
	c.auth = []kgo.Opt{kgo.SASL(root.AsSha256Mechanism())}
	c.client = c.newClient()
	c.admin = kadm.NewClient(c.client)
	c.awaitUser(root)
	return c
}

// awaitUser waits until every node accepts a user. A follower learns of a new user later than the leader, and most
// clients give up when their authentication fails.
func (c *cluster) awaitUser(user scram.Auth) {
	client, err := kgo.NewClient(kgo.SeedBrokers(c.servers...), kgo.SASL(user.AsSha256Mechanism()))
	require.NoError(c.t, err)
	defer client.Close()
	for _, node := range c.nodes {
		c.eventually("authentication", func(ctx context.Context) error {
			_, err := client.Broker(node.ID).Request(ctx, kmsg.NewPtrApiVersionsRequest())
			return err
		})
	}
}

// newClient returns a client of franz-go, which is closed at the end of the test.
func (c *cluster) newClient(opts ...kgo.Opt) *kgo.Client {
	cl, err := kgo.NewClient(append(slices.Concat(opts, c.auth), kgo.SeedBrokers(c.servers...))...)
	require.NoError(c.t, err)
	c.t.Cleanup(cl.Close)
	return cl
}

// leader waits for a leader, and returns its index.
func (c *cluster) leader() (leader int) {
	c.eventually("a leader", func(ctx context.Context) error {
		noTopics := kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{}}
		m, err := noTopics.RequestWith(ctx, c.client) // the methods of admin would cache the response
		if err != nil {
			return err
		}
		if leader = int(m.ControllerID) - 1; leader < 0 || c.nodes[leader].Process == nil {
			return fmt.Errorf("node %d leads", leader+1)
		}
		return nil
	})
	return leader
}

// killLeader kills the leader. restart waits for the next leader, and starts the killed node again.
func (c *cluster) killLeader() (restart func()) {
	node := c.nodes[c.leader()]
	node.Kill()
	return func() {
		c.leader()
		node.Start()
	}
}

func (c *cluster) createTopic(name string, partitions int32) {
	_, err := c.admin.CreateTopic(c.t.Context(), partitions, -1, nil, name)
	require.NoError(c.t, err)
}

// eventually waits until holds returns nil.
func (c *cluster) eventually(what string, holds func(context.Context) error) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
	defer cancel()
	harness.Eventually(c.t, what, func() error { return holds(ctx) })
}

func dial(t *testing.T, addr string) net.Conn {
	conn, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(timeout)))
	return conn
}

var formatter = kmsg.NewRequestFormatter(kmsg.FormatterClientID("test"))

// ask sends a request, and reads the response. Unlike a client, it changes nothing and never tries again.
func ask(conn io.ReadWriter, r kmsg.Request) (kmsg.Response, error) {
	if _, err := conn.Write(formatter.AppendRequest(make([]byte, 0, 128), r, 1)); err != nil {
		return nil, err
	}
	b := make([]byte, 128)
	n, err := io.ReadAtLeast(conn, b, 4)
	if err != nil {
		return nil, err
	}
	size := 4 + int(binary.BigEndian.Uint32(b))
	b = slices.Grow(b[:n], size-n)[:size]
	if _, err := io.ReadFull(conn, b[n:]); err != nil {
		return nil, err
	}
	a := r.ResponseKind()
	if b = b[8:]; a.IsFlexible() {
		b = b[1:]
	}
	return a, a.ReadFrom(b)
}
