package broker

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"sync"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

func (b *Broker) handleCluster() {
	Handle(b, api.GetStatus, getStatus)
	Handle(b, api.GetHash, getChain)
	Handle(b, api.CanStop, canStop)
	Handle(b, api.Transfer, transfer)
	Handle(b, api.AddNode, addNode)
	Handle(b, api.RemoveNodes, removeNodes)
	Handle(b, api.RaiseLevel, raiseLevel)
	Handle(b, api.ClaimBucket, claimBucket)
}

func getStatus(c *Caller, _ api.None) (api.Status, error) {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return api.Status{}, err
	}
	defer leave()
	st, err := c.Status()
	if err == nil && c.External {
		st.Cluster.UseExternal()
	}
	return st, err
}

// pollTimeout limits how long the leader waits for the statuses of the other nodes.
const pollTimeout = 3 * time.Second

var errNotCaughtUp = errors.New("it has not caught up with the leader")

// pollNodes returns the statuses of all nodes in the order of its own list, if this node leads.
func (c *Caller) pollNodes() (health.Cluster, error) {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return health.Cluster{}, err
	}
	defer leave()
	own, err := c.Status()
	if err != nil {
		return health.Cluster{}, err
	}
	self := health.NewCluster([]health.Node{{ID: own.Cluster.Node, Status: &own}})
	if self.Leader == nil {
		return self, c.broker.Cluster.NotLeader(core.NodeID(own.Cluster.Leader))
	}
	ctx, cancel := context.WithTimeout(c.broker.Limits.Stopping, pollTimeout)
	defer cancel()
	nodes := make([]health.Node, len(own.Cluster.Nodes))
	var polls sync.WaitGroup
	for i, listed := range own.Cluster.Nodes {
		n := &nodes[i]
		n.ID, n.Address = listed.Node, listed.Address
		switch r := self.Replica(n.ID); {
		case n.ID == own.Cluster.Node:
			n.Status = &own
		case r == nil || r.Kind != "voter" && !r.InSync: // it may not have the list of nodes yet, and would then close the connection
			n.Err = errNotCaughtUp
		default:
			polls.Go(func() { n.Status, n.Err = c.broker.statusOf(ctx, n.ID) })
		}
	}
	polls.Wait()
	return health.Cluster{Nodes: nodes, Leader: &own}, nil
}

var errNoStatus = errors.New("the leader has got no status from it")

// statusOf asks another node for its status. It ignores unknown members, because the node may run a newer version.
func (b *Broker) statusOf(ctx context.Context, node uint16) (*api.Status, error) {
	system := b.System()
	defer system.Meter.Close()
	var encoded json.RawMessage
	if err := system.forward(ctx, core.NodeID(node), api.GetStatus.Name, api.None{}, &encoded); err != nil {
		return nil, errNoStatus // the error's own text is about a request to the leader
	}
	var st api.Status
	if err := json.Unmarshal(encoded, &st); err != nil || st.Cluster == nil {
		return nil, errNoStatus
	}
	return &st, nil
}

func canStop(c *Caller, m api.NodeID) (api.StopVerdict, error) {
	nodes, err := c.pollNodes()
	if err != nil {
		return api.StopVerdict{}, err
	}
	return nodes.CanStop(m.Node), nil
}

// checkMembership refuses a change of the membership if the statuses of the nodes show a reason against it.
func (c *Caller) checkMembership(objection func(*health.Cluster) string) error {
	if err := c.CheckAdministrator(); err != nil {
		return err
	}
	nodes, err := c.pollNodes()
	if err != nil {
		return err
	}
	for i, n := range nodes.Nodes {
		r := nodes.Replica(n.ID)
		isUp := r != nil && r.InSync && nodes.Leader.Cluster.Nodes[i].Connected
		if isUp && n.Status == nil { // its status could show a reason against the change
			return errcode.New(errcode.Overloaded, "node %d is running, but has not sent its status to the leader: retry", n.ID)
		}
	}
	if reason := objection(&nodes); reason != "" {
		return errcode.New(errcode.ChangeRefused, "%s", reason)
	}
	return nil
}

// changeCluster runs a change of the cluster, if the caller is an administrator and this node leads.
func (c *Caller) changeCluster(do func(context.Context) error) error {
	if err := c.CheckAdministrator(); err != nil {
		return err
	}
	return c.broker.Cluster.Change(c.broker.Limits.Stopping, do)
}

func transfer(c *Caller, m api.NodeID) (api.NodeID, error) {
	var next core.NodeID
	err := c.changeCluster(func(ctx context.Context) (err error) {
		next, err = c.broker.Cluster.Transfer(ctx, core.NodeID(m.Node))
		return err
	})
	c.broker.LogChange(c.Origin(), err, "leader changed", "to", next)
	return api.NodeID{Node: uint16(next)}, err
}

func removeNodes(c *Caller, m api.NodeIDs) (api.None, error) {
	if err := c.checkMembership(func(nodes *health.Cluster) string { return nodes.AgainstRemoving(m.Nodes) }); err != nil {
		return api.None{}, err
	}
	ids := make([]core.NodeID, len(m.Nodes))
	for i, n := range m.Nodes {
		ids[i] = core.NodeID(n)
	}
	err := c.changeCluster(func(ctx context.Context) error { return c.broker.Cluster.Remove(ctx, ids) })
	c.broker.LogChange(c.Origin(), err, "nodes removed", "nodes", m.Nodes)
	return api.None{}, err
}

func addNode(c *Caller, m api.NewNode) (api.None, error) {
	if err := c.checkMembership(func(nodes *health.Cluster) string { return nodes.AgainstAdding(m) }); err != nil {
		return api.None{}, err
	}
	err := c.changeCluster(func(ctx context.Context) error {
		return c.broker.Cluster.Add(ctx, core.Node{ID: core.NodeID(m.Node), Address: m.Address}, m.Leader)
	})
	c.broker.LogChange(c.Origin(), err, "node added or replaced", "node", m.Node, "address", m.Address)
	return api.None{}, err
}

// claimTimeout limits claimBucket, which may have to list all objects of a slow bucket.
const claimTimeout = 10 * time.Minute

func claimBucket(c *Caller, m api.BucketClaim) (api.None, error) {
	ctx, cancel := context.WithTimeout(c.broker.Limits.Stopping, claimTimeout)
	defer cancel()
	err := c.changeCluster(func(context.Context) error { return c.broker.Node.ClaimBucket(ctx, m.AcceptLoss) })
	c.broker.LogChange(c.Origin(), err, "bucket claimed", "accept_loss", m.AcceptLoss)
	return api.None{}, err
}

func raiseLevel(c *Caller, m api.FormatLevel) (api.None, error) {
	err := c.changeCluster(func(ctx context.Context) error { return c.broker.Node.RaiseLevel(ctx, catalog.Level(m.Level)) })
	c.broker.LogChange(c.Origin(), err, "format level raised", "format_level", m.Level)
	return api.None{}, err
}

func getChain(c *Caller, m api.GlobalOffset) (api.LogHash, error) {
	if err := c.CheckAdministrator(); err != nil {
		return api.LogHash{}, err
	}
	chain, err := c.broker.chain(m.Offset)
	if c.retry(err) {
		chain, err = c.broker.chain(m.Offset)
	}
	return chain, c.broker.Error(err)
}

func (b *Broker) chain(offset uint64) (api.LogHash, error) {
	index, err := b.Log.FindEntry(offset)
	if err != nil {
		return api.LogHash{}, err
	}
	before, err := b.Log.PositionAfter(index - 1)
	place, failed := b.Log.PositionAfter(index)
	if err = cmp.Or(err, failed); errors.Is(err, storage.ErrNoEntry) { // compaction has removed entries around it
		err = &storage.OffsetError{Offset: offset, First: b.Log.FirstPosition().Offset, End: b.Log.EndOffset()}
	}
	return api.LogHash{Index: place.Index, Term: place.Term, First: before.Offset, Next: place.Offset, ChainHash: api.Hash(place.ChainHash)}, err
}
