// Package zuetest runs Zue inside the process of a test:
//
//	func TestOrders(t *testing.T) {
//		zue := zuetest.Start(t, zuetest.Topic("orders", 4))
//		kafka, err := kgo.NewClient(kgo.SeedBrokers(zue.Addrs()...))
//		...
//	}
//
// The nodes run the code of zue-server, on free ports of 127.0.0.1, so all clients of Kafka and of Zue work with them.
// They differ in two ways: they do not wait for the disk, and their election timeout is 500 ms. If the test fails, it
// prints their log.
//
// Each cluster has its own ports and files, so tests can run in parallel.
package zuetest

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/local"
	"github.com/zue-log/zue/storage"
)

// timeout limits each wait for the cluster.
const timeout = time.Minute

// Option configures the cluster of [Start].
type Option func(*config)

type config struct {
	nodes  int
	topics []topic
	users  []user
}

type topic struct {
	name       string
	partitions int
}

type user struct {
	name, password string
	acls           []api.ACL
}

// Nodes sets the number of nodes, from 1 to 9. The default is 1.
func Nodes(n int) Option { return func(c *config) { c.nodes = n } }

// Topic makes [Start] create a topic.
func Topic(name string, partitions int) Option {
	return func(c *config) { c.topics = append(c.topics, topic{name, partitions}) }
}

// User makes [Start] add a user, after which all clients must authenticate. As in every cluster, the first user is an
// administrator, so it needs no ACLs. Further users have only the permissions in their ACLs.
func User(name, password string, acls ...api.ACL) Option {
	return func(c *config) { c.users = append(c.users, user{name, password, acls}) }
}

// Cluster is a running cluster. Its nodes have the numbers 1, 2, 3 and so on, which are also their broker ids in
// Kafka's protocol.
//
// Any goroutine may call Addrs and SchemaRegistryURL. The other methods report errors with [testing.TB.Fatal], so only
// the test's goroutine may call them.
type Cluster struct {
	t       testing.TB
	local   *local.Cluster
	running map[*local.Node]*disk // the nodes that the test has not stopped or crashed

	logger   *slog.Logger
	logLevel slog.LevelVar
	log      bytes.Buffer // logger guards it until all nodes have ended
}

// Start starts a cluster, and returns when all nodes serve its topics and know its users. When the test ends, the
// cluster ends its goroutines, closes its ports and removes its files.
func Start(t testing.TB, options ...Option) *Cluster {
	t.Helper()
	cfg := config{nodes: 1}
	for _, set := range options {
		set(&cfg)
	}
	if cfg.nodes < 1 || cfg.nodes > local.MaxNodes {
		t.Fatalf("zuetest: Nodes(%d): must be between 1 and %d", cfg.nodes, local.MaxNodes)
	}
	if len(cfg.users) > 0 && len(cfg.users[0].acls) > 0 {
		t.Fatalf("zuetest: User(%q): the first user has all permissions: add an administrator before it",
			cfg.users[0].name)
	}
	c := &Cluster{t: t, running: map[*local.Node]*disk{}}
	c.logger = slog.New(slog.NewTextHandler(&c.log, &slog.HandlerOptions{Level: &c.logLevel}))
	var err error
	c.local, err = local.New(local.Options{Dir: t.TempDir(), Nodes: cfg.nodes, Settings: "election_timeout 500\n"})
	c.check(err)
	t.Cleanup(c.close)
	for _, n := range c.local.Nodes {
		release, err := reservePort(n.Listener)
		c.check(err)
		t.Cleanup(release)
		c.start(n)
	}
	// Leader waits until there is a leader, and all nodes have caught up with it.
	c.Leader()
	if len(cfg.topics)+len(cfg.users) > 0 {
		c.check(c.populate(cfg))
		c.Leader()
	}
	return c
}

// start starts a node that is not running.
func (c *Cluster) start(n *local.Node) {
	c.t.Helper()
	d := &disk{}
	c.check(n.Start(server.MemberOptions{Storage: storage.Options{FS: d, Logger: c.logger.With("self", n.ID)}}))
	c.running[n] = d
}

// populate creates the topics and the users.
func (c *Cluster) populate(cfg config) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	var options client.Options
	if len(cfg.users) > 0 { // authentication takes a few milliseconds, so skip it if possible
		options.User, options.Password = api.KeyUser(c.local.Secret), c.local.Secret
	}
	admin, err := client.Dial(ctx, c.Addrs(), options)
	if err != nil {
		return err
	}
	defer admin.Close()
	for _, t := range cfg.topics {
		if err := admin.CreateTopics(ctx, t.partitions, t.name); err != nil {
			return fmt.Errorf("Topic(%q, %d): %w", t.name, t.partitions, err)
		}
	}
	for _, u := range cfg.users {
		if err := admin.AddUser(ctx, u.name, u.password); err != nil {
			return fmt.Errorf("User(%q): %w", u.name, err)
		}
		if err := admin.Grant(ctx, api.UserPrincipal+u.name, u.acls...); err != nil {
			return fmt.Errorf("User(%q): %w", u.name, err)
		}
	}
	return nil
}

// Addrs returns the host:port of each node, first that of node 1. They stay the same until the test ends.
func (c *Cluster) Addrs() []string { return c.local.Addresses() }

// SchemaRegistryURL returns the URL of the schema registry on node 1, which is the value for a serializer's
// schema.registry.url. All nodes serve the same registry, so a test that stops node 1 can give its client "http://"
// followed by each of [Cluster.Addrs] instead.
func (c *Cluster) SchemaRegistryURL() string { return "http://" + c.Addrs()[0] }

// Leader waits until the running nodes have a leader and have caught up with it, and returns its number. A majority of
// the nodes must be running. The leader leads all partitions. On a busy machine, it can change at any time.
func (c *Cluster) Leader() int {
	c.t.Helper()
	if !c.hasMajority() {
		c.t.Fatalf("zuetest: there is no leader, because only %d of %s %s running",
			len(c.running), units.Count(len(c.local.Nodes), "node"), units.Verb(len(c.running), "is", "are"))
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	leader, err := c.local.AwaitReady(ctx)
	c.check(err)
	return int(leader)
}

func (c *Cluster) hasMajority() bool { return 2*len(c.running) > len(c.local.Nodes) }

// Stop stops a running node as SIGTERM does: the node transfers its leadership, answers the requests that have arrived,
// and closes its log.
func (c *Cluster) Stop(node int) {
	c.t.Helper()
	n := c.runningNode(node)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	delete(c.running, n)
	c.check(n.Member.Stop(ctx))
}

// Crash ends a running node as SIGKILL does: its connections break without responses, the other nodes must notice that
// it is gone, and its files stay as they are, so that it must recover its log when it restarts.
func (c *Cluster) Crash(node int) {
	c.t.Helper()
	c.check(c.crash(c.runningNode(node)))
}

// crash crashes a node. It returns an error if the node had already failed.
func (c *Cluster) crash(n *local.Node) error {
	d := c.running[n]
	delete(c.running, n)
	// Abort calls the function only if the node is still running. The flag makes its disk, d, fail from then on.
	err := n.Member.Abort(func() { d.crashed.Store(true) })
	if d.crashed.Load() {
		return nil // err says that the log could not be closed
	}
	return fmt.Errorf("node %d has ended by itself: %w", n.ID, err)
}

// Restart starts a node that was stopped or has crashed, with its address and its data. If a majority of the nodes is
// running then, it waits like [Cluster.Leader].
func (c *Cluster) Restart(node int) {
	c.t.Helper()
	n := c.node(node)
	if c.running[n] != nil {
		c.t.Fatalf("zuetest: node %d is running: call Stop or Crash first", node)
	}
	c.start(n)
	if c.hasMajority() {
		c.Leader()
	}
}

func (c *Cluster) node(node int) *local.Node {
	c.t.Helper()
	if node < 1 || node > len(c.local.Nodes) {
		c.t.Fatalf("zuetest: node %d: must be between 1 and %d", node, len(c.local.Nodes))
	}
	return c.local.Nodes[node-1]
}

func (c *Cluster) runningNode(node int) *local.Node {
	c.t.Helper()
	n := c.node(node)
	if c.running[n] == nil {
		c.t.Fatalf("zuetest: node %d is not running: call Restart first", node)
	}
	return n
}

// close ends the cluster. It crashes the nodes, because a stop would wait for clients that the test has left open.
func (c *Cluster) close() {
	c.logLevel.Set(slog.LevelError + 1) // the lines about these crashes would mislead
	for n := range c.running {
		if err := c.crash(n); err != nil {
			c.t.Errorf("zuetest: %v", err)
		}
	}
	if err := c.local.Stop(context.Background()); err != nil { // closes the ports of nodes that never started
		c.t.Errorf("zuetest: %v", err)
	}
	if c.t.Failed() {
		c.t.Logf("zuetest: the log of the nodes:\n%s", &c.log)
	}
}

func (c *Cluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatalf("zuetest: %v", err)
	}
}
