package admin

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

// canStop reports whether a node can be stopped safely, judging by the statuses of all nodes.
func (nd *Nodes) canStop(c *broker.Caller, m api.NodeID) (api.StopVerdict, error) {
	if err := c.CheckMonitor(); err != nil {
		return api.StopVerdict{}, err
	}
	nodes, err := nd.monitor.pollNodes(c)
	if err != nil {
		return api.StopVerdict{}, err
	}
	return nodes.CanStop(m.Node), nil
}

// checkMembership checks that the caller is an administrator, and that a membership change is safe. It passes the
// statuses of all nodes to objection, which returns a reason to refuse the change, or "".
func (nd *Nodes) checkMembership(c *broker.Caller, objection func(*health.Cluster) string) error {
	if err := c.CheckAdministrator(); err != nil {
		return err
	}
	nodes, err := nd.monitor.pollNodes(c)
	if err != nil {
		return err
	}
	for i, n := range nodes.Nodes {
		r := nodes.Replica(n.ID)
		isUp := r != nil && r.InSync && nodes.Leader.Cluster.Nodes[i].Connected
		if isUp && n.Status == nil { // its status could show a reason against the change
			return errcode.New(errcode.Overloaded,
				"node %d is running, but has not sent its status to the leader: retry", n.ID)
		}
	}
	if reason := objection(&nodes); reason != "" {
		return errcode.New(errcode.ChangeRefused, "%s", reason)
	}
	return nil
}

// changeCluster runs a change of the cluster, if the caller is an administrator and this node leads.
func (nd *Nodes) changeCluster(c *broker.Caller, events []audit.Event, do func(context.Context) error) error {
	if err := c.CheckAdministrator(); err != nil {
		return err
	}
	return c.Audited(audit.Rescue, events, func() error { return nd.cluster.Change(nd.broker.Limits.Stopping, do) })
}

// transfer moves the leadership to the given node, or to any suitable one for node 0, and returns the new leader.
func (nd *Nodes) transfer(c *broker.Caller, m api.NodeID) (api.NodeID, error) {
	var next core.NodeID
	events := audit.Events("leader changed", "to", m.Node)
	err := nd.changeCluster(c, events, func(ctx context.Context) (err error) {
		next, err = nd.cluster.Transfer(ctx, core.NodeID(m.Node))
		return err
	})
	nd.broker.LogChange(c.Requester(), err, "leader changed", "to", next)
	return api.NodeID{Node: uint16(next)}, err
}

// removeNodes removes nodes from the cluster, unless the statuses of all nodes show that this would be unsafe.
func (nd *Nodes) removeNodes(c *broker.Caller, m api.NodeIDs) (api.None, error) {
	objection := func(nodes *health.Cluster) string { return nodes.AgainstRemoving(m.Nodes) }
	if err := nd.checkMembership(c, objection); err != nil {
		return api.None{}, err
	}
	ids := nodeIDs(m)
	events := audit.Events("nodes removed", "nodes", m.Nodes)
	err := nd.changeCluster(c, events, func(ctx context.Context) error { return nd.cluster.Remove(ctx, ids) })
	nd.broker.LogChange(c.Requester(), err, "nodes removed", "nodes", m.Nodes)
	return api.None{}, err
}

func nodeIDs(m api.NodeIDs) []core.NodeID {
	ids := make([]core.NodeID, len(m.Nodes))
	for i, n := range m.Nodes {
		ids[i] = core.NodeID(n)
	}
	return ids
}

// switchSite makes nodes the voters, and all others standbys, unless the statuses of all nodes show that this would be
// unsafe.
func (nd *Nodes) switchSite(c *broker.Caller, m api.NodeIDs) (api.None, error) {
	objection := func(nodes *health.Cluster) string { return nodes.AgainstSwitching(m.Nodes) }
	if err := nd.checkMembership(c, objection); err != nil {
		return api.None{}, err
	}
	events := audit.Events("voters switched", "nodes", m.Nodes)
	err := nd.changeCluster(c, events, func(ctx context.Context) error { return nd.cluster.Switch(ctx, nodeIDs(m)) })
	nd.broker.LogChange(c.Requester(), err, "voters switched", "nodes", m.Nodes)
	return api.None{}, err
}

// addNode adds a node to the cluster or changes its address, unless the statuses of all nodes show that this would be
// unsafe. m.Leader is the address at which the client has reached this server.
func (nd *Nodes) addNode(c *broker.Caller, m api.NewNode) (api.None, error) {
	if err := nd.checkMembership(c, func(nodes *health.Cluster) string { return nodes.AgainstAdding(m) }); err != nil {
		return api.None{}, err
	}
	attrs := []any{"node", m.Node, "address", m.Address}
	if m.Standby {
		attrs = append(attrs, "standby", true)
	}
	events := audit.Events("node added or replaced", attrs...)
	node := core.Node{ID: core.NodeID(m.Node), Address: m.Address, Standby: m.Standby}
	err := nd.changeCluster(c, events, func(ctx context.Context) error { return nd.cluster.Add(ctx, node, m.Leader) })
	nd.broker.LogChange(c.Requester(), err, "node added or replaced", attrs...)
	return api.None{}, err
}

// claimTimeout limits claimBucket, which may have to list all objects of a slow bucket.
const claimTimeout = 10 * time.Minute

// claimBucket declares this cluster to be the writer of its bucket, which holds backups and tiered records.
func (nd *Nodes) claimBucket(c *broker.Caller, m api.BucketClaim) (api.None, error) {
	ctx, cancel := context.WithTimeout(nd.broker.Limits.Stopping, claimTimeout)
	defer cancel()
	events := audit.Events("bucket claimed", "accept_loss", m.AcceptLoss)
	// Ignore the context of changeCluster, whose timeout is too short for listing a bucket.
	err := nd.changeCluster(c, events, func(context.Context) error { return nd.node.ClaimBucket(ctx, m.AcceptLoss) })
	nd.broker.LogChange(c.Requester(), err, "bucket claimed", "accept_loss", m.AcceptLoss)
	return api.None{}, err
}

// raiseLevel raises the cluster's format level, the equivalent of Kafka's metadata.version.
func (nd *Nodes) raiseLevel(c *broker.Caller, m api.FormatLevel) (api.None, error) {
	events := audit.Events("format level raised", "format_level", m.Level)
	err := nd.changeCluster(c, events, func(ctx context.Context) error {
		return nd.node.RaiseLevel(ctx, catalog.Level(m.Level))
	})
	nd.broker.LogChange(c.Requester(), err, "format level raised", "format_level", m.Level)
	return api.None{}, err
}

// getChainHash returns a hash of the log up to the entry that contains an offset, so that an administrator can compare
// replicas.
func (nd *Nodes) getChainHash(c *broker.Caller, m api.GlobalOffset) (api.LogHash, error) {
	if err := c.CheckAdministrator(); err != nil {
		return api.LogHash{}, err
	}
	hash, err := chainHashAt(nd.broker.Log, m.Offset)
	if c.ShouldRetryAfterRepair(err) {
		hash, err = chainHashAt(nd.broker.Log, m.Offset)
	}
	return hash, nd.broker.Error(err)
}

// chainHashAt describes the log entry that contains a global (log-wide) offset. The result includes the chain hash,
// which covers that entry and all earlier ones.
func chainHashAt(log *storage.Log, offset uint64) (api.LogHash, error) {
	index, err := log.FindEntry(offset)
	if err != nil {
		return api.LogHash{}, err
	}
	before, err := log.PositionAfter(index - 1)
	after, failed := log.PositionAfter(index)
	if err = cmp.Or(err, failed); errors.Is(err, storage.ErrNoEntry) { // compaction has removed entries around it
		err = &storage.OffsetError{Offset: offset, First: log.CleanedEnd().Offset, End: log.EndOffset()}
	}
	return api.LogHash{
		Index:     after.Index,
		Term:      after.Term,
		First:     before.Offset,
		Next:      after.Offset,
		ChainHash: api.Hash(after.ChainHash),
	}, err
}
