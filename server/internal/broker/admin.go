package broker

import (
	"cmp"
	"context"
	"errors"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/storage"
)

// Users returns all users to an administrator, and its own to any other user.
func (c *Caller) Users() ([]wire.User, error) {
	if !c.Administrator() {
		return []wire.User{c.User()}, c.Err
	}
	t, err := c.broker.Users.Table(c.broker.Limits.Stopping, auth.CatchUpWait)
	if err != nil {
		return nil, err
	}
	return t.List(), nil
}

// userChange is the argument of changeUser.
type userChange struct {
	Change wire.UserChangeRequest
	By     auth.Author
}

var changeUser = onLeader("change user", func(b *Broker, request userChange) (done struct{}, err error) {
	// The leader checks this, because any host can pose as a node without a secret.
	if err := b.Keys.CheckStrong(); err != nil && !b.Cluster.Alone() {
		return done, err
	}
	err = b.Users.Change(b.Limits.Aborted, request.Change, request.By)
	switch {
	case errors.Is(err, storage.ErrNotAtEnd):
		return done, fault.New(fault.Overloaded, "the users have changed in the meantime: retry")
	case err != nil:
		return done, err
	}
	_, _ = b.Users.Table(b.Limits.Stopping, auth.CatchUpWait) // writes the file that requires logins
	return done, b.syncNow()                                  // or a crash could bring back a revoked right
})

// ChangeUser changes a user. Administrators may make all changes, and users may change their own passwords. Any node may be
// asked, and has the change afterwards.
func (c *Caller) ChangeUser(m wire.UserChangeRequest) error {
	b := c.broker
	if err := c.CheckChange(m, c.id); err != nil {
		return err
	}
	leave, err := c.Meter.EnterChange()
	if err != nil {
		return err
	}
	defer leave()
	_, forwarded, err := changeUser(c, userChange{m, c.id.Author()})
	if err != nil {
		return err
	}
	if forwarded {
		_, _ = b.barrier(b.Limits.Stopping) // the change is committed even if this fails
		_, _ = b.Users.Table(b.Limits.Stopping, auth.CatchUpWait)
	}
	attrs := []any{"user", m.Name, "by", c.id.Name}
	if m.Grant.Right != 0 {
		attrs = append(attrs, "right", m.Grant.Right.String(), "on", m.Grant.Pattern)
	}
	b.Logger.Info([...]string{"user added", "password changed", "user deleted", "right granted", "right revoked"}[m.Op-1], attrs...)
	return nil
}

// changeCluster runs a change of the cluster, if the caller is an administrator and this node leads.
func (c *Caller) changeCluster(do func(context.Context) error) error {
	if err := c.CheckAdministrator(); err != nil {
		return err
	}
	return c.broker.Cluster.Change(c.broker.Limits.Stopping, do)
}

// Transfer makes another node the leader, and returns its number. If m.Node is 0, the leader chooses. Like all changes of the
// cluster, it is for administrators, and this node must lead.
func (c *Caller) Transfer(m wire.TransferRequest) (wire.TransferResponse, error) {
	var next core.NodeID
	err := c.changeCluster(func(ctx context.Context) (err error) {
		next, err = c.broker.Cluster.Transfer(ctx, core.NodeID(m.Node))
		return err
	})
	return wire.TransferResponse{Node: uint16(next)}, err
}

// RemoveNodes removes nodes from the cluster.
func (c *Caller) RemoveNodes(m wire.RemoveRequest) (wire.RemoveResponse, error) {
	ids := make([]core.NodeID, len(m.Nodes))
	for i, n := range m.Nodes {
		ids[i] = core.NodeID(n)
	}
	return wire.RemoveResponse{}, c.changeCluster(func(ctx context.Context) error { return c.broker.Cluster.Remove(ctx, ids) })
}

// AddNode lets a new node join, or changes the address of a node.
func (c *Caller) AddNode(m wire.AddNodeRequest) (wire.AddNodeResponse, error) {
	return wire.AddNodeResponse{}, c.changeCluster(func(ctx context.Context) error {
		return c.broker.Cluster.Add(ctx, core.Node{ID: core.NodeID(m.Node), Address: m.Address}, m.Leader)
	})
}

// RaiseLevel raises the cluster's format level.
func (c *Caller) RaiseLevel(m wire.RaiseLevelRequest) (wire.RaiseLevelResponse, error) {
	return wire.RaiseLevelResponse{}, c.changeCluster(func(ctx context.Context) error { return c.broker.Node.RaiseLevel(ctx, catalog.Level(m.Level)) })
}

// Chain describes the entry with the record at a global offset, in the log of this node. It is for administrators.
func (c *Caller) Chain(m wire.ChainRequest) (wire.ChainResponse, error) {
	if err := c.CheckAdministrator(); err != nil {
		return wire.ChainResponse{}, err
	}
	chain, err := c.broker.chain(m.Offset)
	if c.retry(err) {
		chain, err = c.broker.chain(m.Offset)
	}
	return chain, c.broker.Fault(err)
}

func (b *Broker) chain(offset uint64) (wire.ChainResponse, error) {
	index, err := b.Log.FindEntry(offset)
	if err != nil {
		return wire.ChainResponse{}, err
	}
	before, err := b.Log.PlaceAfter(index - 1)
	place, failed := b.Log.PlaceAfter(index)
	if err = cmp.Or(err, failed); errors.Is(err, storage.ErrNoEntry) { // compaction has removed entries around it
		err = &storage.OffsetError{Offset: offset, First: b.Log.FirstPlace().Offset, End: b.Log.EndOffset()}
	}
	return wire.ChainResponse{Index: place.Index, Term: place.Term, First: before.Offset, Next: place.Offset, Chain: place.Chain}, err
}
