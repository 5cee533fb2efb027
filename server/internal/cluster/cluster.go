// Package cluster is a server's view of the other nodes: their addresses, the connections to them, their state for
// operators, and changes of membership. It also forwards requests to the leader. A single server is a cluster with one
// node.
package cluster

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// ElectionTicks is the number of Raft ticks in an election timeout.
	ElectionTicks = 10
	// nodeTimeout limits how long a request waits for the local Raft node to handle it.
	nodeTimeout = 5 * time.Second
)

// ErrUnavailable refuses a request because the node has stopped or is too busy.
var ErrUnavailable = errcode.New(errcode.NotLeader, "this node is stopping or too busy: try another node")

// Options configure a [Cluster]. All fields are required, except for Announcement.
type Options struct {
	Self core.NodeID
	Conf *conf.Conf
	// Dir is the data directory, whose lock the caller holds.
	Dir string
	// Announcement has the addresses and the rack of this node. The default of its Address is the one in the cluster's
	// list.
	Announcement transport.Announcement
	// Identity is what the node's log says about its cluster. Join says that a new node waits until a cluster adds it.
	Identity core.Identity
	Join     bool
	Keys     *auth.Keyring
	// Trust returns an error if other nodes cannot be trusted with the log. Admitted is called with the connection of
	// each node that has authenticated with the cluster secret.
	Trust    func() error
	Admitted func(net.Conn)
	// ServeForwarded handles a request that another node has sent with [Cluster.Forward]. It is called concurrently.
	ServeForwarded func(request []byte) (response []byte)
	// InSyncChanges counts how often a replica got in sync or fell out of sync.
	InSyncChanges *atomic.Uint64
	Logger        *slog.Logger
}

// Cluster connects a node with the others. It implements [replication.Transport]. Its methods may be called
// concurrently.
type Cluster struct {
	opts     Options
	peers    *transport.Transport
	node     *replication.Node
	started  chan struct{}   // closed when node is set
	ctx      context.Context // ends with Close
	cancel   context.CancelFunc
	tasks    sync.WaitGroup // the monitor, and the responses to forwarded requests
	forwards forwards       // the requests in progress that were forwarded to or from other nodes
	witness  witness        // detects in handshakes that a data directory was emptied or rolled back
	// bootstrapHold is why the node must not take part in the first start of a cluster; nil: it may.
	bootstrapHold atomic.Pointer[string]

	role  atomic.Pointer[core.BasicStatus] // as the node has last reported it; it reports nothing while it is alone
	alone atomic.Bool                      // this was the only node when the status was last read
	// readReplicas has the nodes that can serve consumers, as of the latest status.
	readReplicas atomic.Pointer[[]ReadReplica]

	mu        sync.Mutex
	id        uint64               // 0: the node is in no cluster yet
	nodes     []core.Node          // with an address, sorted by ID; never changed in place
	downSince map[uint16]time.Time // by node: since when the link to it is known to be down
	last      Observation          // the cached status of the local Raft node
}

// New returns a cluster that connects to no node until SetNodes is called. The caller must close it.
func New(o Options) (_ *Cluster, err error) {
	c := &Cluster{opts: o, started: make(chan struct{}), downSince: map[uint16]time.Time{}}
	c.readReplicas.Store(new([]ReadReplica))
	bootstrapsAlone := !o.Identity.Member && !o.Join && len(o.Conf.Nodes) == 1
	c.alone.Store(o.Identity.Alone || bootstrapsAlone)
	if o.Identity.Member {
		c.id = o.Identity.Cluster
	}
	o.Keys.SetLevel(catalog.FirstLevel, !o.Identity.Member) // until the log is loaded
	c.witness = witness{
		seen:            ReadSeen(o.Dir),
		memberListIndex: o.Identity.ListIndex(),
		superseded:      make(chan error, 1),
	}
	c.peers, err = transport.New(transport.Options{
		Self: uint16(o.Self), Logger: o.Logger, Dial: o.Keys.DialNode, Secrets: o.Keys.Secrets,
		Admit: c.admit, FillHello: c.fillHello, CheckHello: c.checkHello, Replaced: c.receiveNotice,
		Receive: c.receive, Unreachable: c.unreachable,
	})
	if err != nil {
		return nil, fmt.Errorf("connect to other nodes: %w", err)
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c, nil
}

// Start attaches the local Raft node, and starts monitoring it. Before Start, only Close and the methods that the node
// itself calls may be used.
func (c *Cluster) Start(node *replication.Node) {
	c.node = node
	c.shareLevel()
	// Start the clock that measures how long the node has been without a leader.
	c.last.At, c.last.LastHadLeader = time.Now(), time.Now() // nothing reads them yet
	close(c.started)
	c.tasks.Go(c.monitor)
}

// shareLevel passes the format level on to the keyring.
func (c *Cluster) shareLevel() {
	c.opts.Keys.SetLevel(c.node.Catalog().Level(), !c.opts.Identity.Member)
}

// Close closes the connections to other nodes, and waits for all goroutines. The node must have stopped.
func (c *Cluster) Close() {
	c.cancel()
	c.peers.Close()
	c.tasks.Wait()
}

// HangUp closes the connections to other nodes for good, while the node still runs. Close must follow.
func (c *Cluster) HangUp() { c.peers.Close() }

// HoldBootstrap prevents this node from forming a new cluster. The node's status shows reason after the word "because".
func (c *Cluster) HoldBootstrap(reason string) { c.bootstrapHold.Store(&reason) }

// AllowBootstrap lets this node form a new cluster again, after HoldBootstrap.
func (c *Cluster) AllowBootstrap() { c.bootstrapHold.Store(nil) }

// MayBootstrap reports whether this node may take part in forming a new cluster. It implements
// core.Config.MayBootstrap.
func (c *Cluster) MayBootstrap() bool { return c.bootstrapHold.Load() == nil }

// Tick returns the interval of the node's Raft clock.
func (c *Cluster) Tick() time.Duration {
	return max(c.opts.Conf.ElectionTimeout/ElectionTicks, time.Millisecond)
}

// SetRole caches the node's role and leader. It must be called with each status that the node reports.
func (c *Cluster) SetRole(st core.BasicStatus) { c.role.Store(&st) }

// Status returns the status of the node, or ErrUnavailable.
func (c *Cluster) Status() (core.Status, error) {
	ctx, cancel := context.WithTimeout(c.ctx, nodeTimeout)
	defer cancel()
	st, err := c.node.Status(ctx)
	if err != nil {
		return core.Status{}, ErrUnavailable
	}
	return st, nil
}

// ID returns the id of the cluster, or 0 while this node does not know it. A restored cluster has a new one.
func (c *Cluster) ID() uint64 {
	if id := c.Observation().Cluster; id != 0 {
		return id
	}
	st, _ := c.Status() // it is zero after an error
	return st.Cluster
}

// CheckLeader returns nil if this node leads, and otherwise an error of kind NotLeader.
func (c *Cluster) CheckLeader() error {
	st, err := c.Status()
	switch {
	case err != nil && c.Alone():
		return nil // a single server leads; if it has failed, the request gets the reason
	case err != nil:
		return err
	case st.Role != core.RoleLeader:
		return c.NotLeader(st.Leader.Node())
	}
	return nil
}

// Leader returns the leader that the node has last reported, or 0. It does not wait for the Raft node.
func (c *Cluster) Leader() core.NodeID {
	if st := c.role.Load(); st != nil {
		return st.Leader.Node()
	}
	return 0
}

// SetNodes updates the member list and the connections. The Raft node passes every node that it exchanges messages
// with. A node without an address is not a member, so SetNodes leaves it out, unless it is this node.
func (c *Cluster) SetNodes(nodes []core.Node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	unlisted := func(n core.Node) bool { return n.Address == "" && n.ID != c.opts.Self }
	c.nodes = slices.DeleteFunc(slices.Clone(nodes), unlisted)
	if len(c.nodes) > 1 {
		c.alone.Store(false)
	}
	c.connect()
}

// observe updates what c caches from the node's status: whether the node is alone, the read replicas, and the
// cluster id.
func (c *Cluster) observe(st *core.Status) {
	c.alone.Store(st.Alone)
	c.shareLevel()
	c.readReplicas.Store(new(c.findReadReplicas(st)))
	c.mu.Lock()
	defer c.mu.Unlock()
	if st.Role != core.RoleWaiting && st.Cluster != c.id {
		c.id = st.Cluster
		c.connect()
	}
}

// connect gives the transport the cluster id and the addresses of the other nodes, so that it connects to them. A
// node's address in cluster.conf is added if it differs from the one in the member list. The caller holds c.mu.
func (c *Cluster) connect() {
	view := transport.Cluster{ID: c.id, Announcement: c.announcementLocked(c.opts.Self), Peers: map[uint16][]string{}}
	for _, n := range c.nodes {
		if n.ID == c.opts.Self {
			continue
		}
		addresses := []string{n.Address}
		if there, ok := c.opts.Conf.Node(n.ID); ok && there.Address() != n.Address {
			addresses = append(addresses, there.Address())
		}
		view.Peers[uint16(n.ID)] = addresses
	}
	if err := c.peers.SetCluster(view); err != nil {
		// This cannot happen, because no address is empty.
		c.opts.Logger.Error("cannot connect to the nodes of the cluster", "err", err)
	}
}

// Alone reports whether this was the only node of its cluster when its status was last read.
func (c *Cluster) Alone() bool { return c.alone.Load() }

var errRemoved = errcode.New(errcode.NotLeader, "this node was removed from the cluster: use another node")

// CheckMember returns an error if this node knows that it was removed from the cluster. Its records, topics and users
// no longer change then.
func (c *Cluster) CheckMember() error {
	if st := c.role.Load(); st != nil && st.Role == core.RoleRemoved {
		return errRemoved
	}
	return nil
}

// memberList returns the nodes of the cluster. The caller must not change it.
func (c *Cluster) memberList() []core.Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nodes
}

// isListed reports whether a node is in the list of the cluster.
func (c *Cluster) isListed(id core.NodeID) bool {
	return slices.ContainsFunc(c.memberList(), func(n core.Node) bool { return n.ID == id })
}

// NotLeader returns the error that redirects a client to the leader. leader is 0 if no leader is known.
func (c *Cluster) NotLeader(leader core.NodeID) *errcode.Error {
	e := &errcode.Error{Kind: errcode.NotLeader}
	switch n := c.announcement(leader); {
	case leader == 0:
		e.Message = "this node is not the leader, and knows no leader: retry, or try another node"
	case leader == c.opts.Self:
		e.Message = "this node is transferring leadership: retry"
	case n.Address == "":
		e.Message = fmt.Sprintf(
			"this node is not the leader: send the request to node %d, whose address this node does not know", leader)
	default:
		e.Leader, e.ExternalLeader = n.Address, n.External
		e.Message = fmt.Sprintf("this node is not the leader: send the request to node %d", leader)
	}
	return e
}

// formatNodes returns the numbers and addresses of nodes, for messages.
func (c *Cluster) formatNodes(ids []core.NodeID) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = fmt.Sprintf("node %d", id)
		if addr := c.address(id); addr != "" {
			names[i] += " at " + addr
		}
	}
	return strings.Join(names, ", ")
}
