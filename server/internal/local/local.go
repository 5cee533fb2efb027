// Package local runs all nodes of a cluster in one process, for "zue-server dev" and for package zuetest.
package local

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
)

const (
	// MaxNodes is the maximum number of nodes of a new cluster.
	MaxNodes = 9
	// pollInterval is the time between two checks whether the cluster is ready.
	pollInterval = 5 * time.Millisecond
	loopback     = "127.0.0.1"
)

// Options configure a [Cluster].
type Options struct {
	// Dir gets cluster.conf, the secret, and a data directory for each node. It must exist.
	Dir string
	// Nodes, Port and Settings apply only if Dir has no cluster.conf yet. Port is that of the first node, and the
	// others use the next ones. With 0, the system chooses each port. Settings are further lines of cluster.conf.
	Nodes, Port int
	Settings    string
	// Listen is the address to listen on. Default: the host in cluster.conf, which is 127.0.0.1 in a new one.
	Listen string
	// Advertise is the host at which clients reach the nodes. Default: Listen, or the host in cluster.conf if Listen
	// means all addresses.
	Advertise string
}

// Cluster is a cluster in this process. It must not be used concurrently, and neither must its nodes.
type Cluster struct {
	Nodes []*Node
	// Secret is the cluster's secret, which is also the key of an administrator. SecretFile has it.
	Secret, SecretFile string
	// Routes maps the address of each node to the one at which this process reaches it. From inside a container, the
	// host of Options.Advertise may be out of reach.
	Routes map[string]string

	conf conf.Conf // with the hosts for clients
}

// Node is a node of a [Cluster]. It keeps its address and its data when it is started again.
type Node struct {
	ID core.NodeID
	// Dir is the data directory.
	Dir string
	// Address is the host:port for clients.
	Address string
	// Listener is the open port until Start passes it to the member, and nil from then on.
	Listener *net.TCPListener
	// Member is the latest run of the node, which may have ended. It is nil before the first Start.
	Member *server.Member

	cluster *Cluster
	listen  string // host:port
}

// New opens the ports of a cluster, and writes a new secret. It reads cluster.conf, or writes it if it does not exist.
// The caller starts each node, and must call Stop.
func New(o Options) (*Cluster, error) {
	c := &Cluster{
		Secret:     rand.Text() + rand.Text(),
		SecretFile: filepath.Join(o.Dir, "secret"),
		Routes:     map[string]string{},
	}
	err := c.configure(o)
	if err == nil {
		err = os.WriteFile(c.SecretFile, []byte(c.Secret+"\n"), 0o600)
	}
	if err != nil {
		return nil, errors.Join(err, c.Stop(context.Background()))
	}
	return c, nil
}

// configure reads cluster.conf, or creates it for a new cluster, and opens the port of each node.
func (c *Cluster) configure(o Options) error {
	path := filepath.Join(o.Dir, "cluster.conf")
	text, err := usertext.ReadFile(path)
	isNew := errors.Is(err, fs.ErrNotExist)
	if isNew {
		text, err = c.addNewNodes(o)
	}
	if err != nil {
		return err
	}
	if c.conf, err = conf.Parse(path, text); err != nil {
		return err
	}
	for i, n := range c.conf.Nodes {
		c.conf.Nodes[i].Host = cmp.Or(o.Advertise, o.localHost(n.Host))
		if isNew {
			continue
		}
		if _, err := c.addNode(o, n.ID, n.Host, int(n.Port)); err != nil {
			return err
		}
	}
	if isNew {
		return os.WriteFile(path, text, 0o666)
	}
	return nil
}

// addNewNodes adds the nodes of a new cluster, and returns its cluster.conf.
func (c *Cluster) addNewNodes(o Options) (text []byte, err error) {
	role := "leader"
	for i := range o.Nodes {
		port := 0
		if o.Port != 0 {
			port = o.Port + i
		}
		if port, err = c.addNode(o, core.NodeID(i+1), loopback, port); err != nil {
			return nil, err
		}
		text = fmt.Appendf(text, "node %d %s %d %s\n", i+1, loopback, port, role)
		role = "follower"
	}
	return append(text, o.Settings...), nil
}

// localHost returns the host at which this process reaches a node. confHost is the node's host in cluster.conf.
func (o *Options) localHost(confHost string) string {
	if o.Listen == "" || net.ParseIP(o.Listen).IsUnspecified() {
		return confHost
	}
	return o.Listen
}

// addNode opens the port of a node, and returns the port. If port is 0, the system chooses it.
func (c *Cluster) addNode(o Options, id core.NodeID, confHost string, port int) (int, error) {
	localHost := o.localHost(confHost)
	at := func(host string) string { return net.JoinHostPort(cmp.Or(host, localHost), strconv.Itoa(port)) }
	n := &Node{ID: id, Dir: filepath.Join(o.Dir, fmt.Sprint("node", id)), cluster: c, listen: at(o.Listen)}
	if err := n.open(); err != nil {
		return 0, err
	}
	port = n.Listener.Addr().(*net.TCPAddr).Port
	n.Address, n.listen = at(o.Advertise), at(o.Listen)
	c.Routes[n.Address] = at(localHost)
	c.Nodes = append(c.Nodes, n)
	return port, nil
}

// open opens the node's port, unless it is open.
func (n *Node) open() error {
	if n.Listener != nil {
		return nil
	}
	l, err := net.Listen("tcp", n.listen)
	if err != nil {
		return fmt.Errorf("start node %d: %w", n.ID, err)
	}
	n.Listener = l.(*net.TCPListener)
	return nil
}

// Start starts a node that is not running. It overrides the directory, cluster configuration, node id, routes, secret
// and listener in o.
func (n *Node) Start(o server.MemberOptions) error {
	if err := n.open(); err != nil {
		return err
	}
	o.Dir, o.Conf, o.Self, o.Routes, o.SecretFile = n.Dir, n.cluster.conf, n.ID, n.cluster.Routes, n.cluster.SecretFile
	o.Listener, n.Listener = n.Listener, nil
	m, err := server.StartMember(o)
	if err != nil {
		return fmt.Errorf("start node %d: %w", n.ID, err)
	}
	n.Member = m
	return nil
}

// Running reports whether the node was started, and has neither stopped nor failed since.
func (n *Node) Running() bool {
	if n.Member == nil {
		return false
	}
	select {
	case <-n.Member.Done():
		return false
	default:
		return true
	}
}

// Addresses returns the host:port of each node for clients, in the order of Nodes.
func (c *Cluster) Addresses() (addresses []string) {
	for _, n := range c.Nodes {
		addresses = append(addresses, n.Address)
	}
	return addresses
}

// Running returns the nodes that are running.
func (c *Cluster) Running() []*Node {
	return slices.DeleteFunc(slices.Clone(c.Nodes), func(n *Node) bool { return !n.Running() })
}

// AwaitReady waits until all running nodes follow the same leader, are in sync with it, and have all committed records.
// It returns that leader.
func (c *Cluster) AwaitReady(ctx context.Context) (core.NodeID, error) {
	for {
		leader, err := c.checkReady()
		if err == nil {
			return leader, nil
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return 0, fmt.Errorf("wait for the cluster: %w: %w", ctx.Err(), err)
		}
	}
}

// checkReady returns the leader, or the reason why the cluster is not ready.
func (c *Cluster) checkReady() (core.NodeID, error) {
	running := c.Running()
	i := slices.IndexFunc(running, (*Node).leads)
	if i < 0 {
		return 0, errors.New("no node leads")
	}
	leader := running[i]
	if inSync := leader.Member.Status().Cluster.InSync; len(c.Nodes) > 1 && inSync < len(running) {
		return 0, fmt.Errorf("in sync: %d of %s", inSync, units.Count(len(running), "running node"))
	}
	for _, n := range running {
		if n.leader() != leader.ID {
			return 0, fmt.Errorf("node %d does not follow node %d", n.ID, leader.ID)
		}
		if err := n.Member.Ready(); err != nil {
			return 0, fmt.Errorf("node %d: %w", n.ID, err)
		}
	}
	return leader.ID, nil
}

// leader returns the leader that a running node knows, or 0.
func (n *Node) leader() core.NodeID { return core.NodeID(n.Member.Status().Cluster.Leader) }

func (n *Node) leads() bool { return n.leader() == n.ID }

// Stop stops the running nodes, and closes all ports. It stops the followers first, so that the leader does not hand
// over to a node that is about to stop. ctx is that of [server.Member.Stop].
func (c *Cluster) Stop(ctx context.Context) (err error) {
	for _, n := range c.Nodes {
		if n.Listener != nil {
			err = errors.Join(err, n.Listener.Close())
			n.Listener = nil
		}
	}
	followers := slices.DeleteFunc(c.Running(), (*Node).leads)
	leaders := slices.DeleteFunc(c.Running(), func(n *Node) bool { return slices.Contains(followers, n) })
	for _, n := range slices.Concat(followers, leaders) {
		if stopErr := n.Member.Stop(ctx); stopErr != nil {
			err = errors.Join(err, fmt.Errorf("stop node %d: %w", n.ID, stopErr))
		}
	}
	return err
}
