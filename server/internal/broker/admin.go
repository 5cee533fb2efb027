package broker

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/storage"
)

// Users returns all users to an administrator, and its own to any other user.
func (c *Caller) Users() (users []wire.User, err error) {
	if !c.Administrator() {
		return []wire.User{c.User()}, c.Err
	}
	all, err := c.AllUsers()
	for _, u := range all {
		users = append(users, u.User)
	}
	return users, err
}

// AllUsers returns all users with their credentials, which the caller must neither modify nor reveal. It needs the right describe on
// the cluster.
func (c *Caller) AllUsers() ([]*auth.User, error) {
	if err := c.CheckCluster(wire.RightDescribe); err != nil {
		return nil, err
	}
	t, err := c.broker.Users.Table(c.broker.Limits.Stopping, auth.CatchUpWait)
	if err != nil {
		return nil, err
	}
	return t.List(), nil
}

// maxUserChanges is the number of changes of users that one request can make, as in Kafka.
const maxUserChanges = 10_000

// author returns the identity that makes a change of users. The server itself counts as a key.
func (c *Caller) author() *auth.Identity { return cmp.Or(c.id, &auth.Identity{Name: "@server"}) }

var commitUsers = api.Op[[]wire.UserChangeRequest, api.None]{Name: "user.commit", OnLeader: true}

// commitUsers leaves the permissions to [auth.Store.Change], which checks them in the table that it changes.
func (c *Caller) commitUsers(changes []wire.UserChangeRequest) (done api.None, err error) {
	b := c.broker
	// The leader checks this, because any host can pose as a node without a secret.
	if err := b.Keys.CheckStrong(); err != nil && !b.Cluster.Alone() {
		return done, err
	}
	err = b.Users.Change(b.Limits.Aborted, changes, *c.author())
	for _, m := range changes {
		b.LogChange(c.Origin(), err, userEvents[m.Op], userAttrs(m)...)
	}
	switch {
	case errors.Is(err, storage.ErrNotAtEnd):
		return done, fault.New(fault.Overloaded, "the users have changed in the meantime: retry")
	case err != nil:
		return done, err
	}
	_, _ = b.Users.Table(b.Limits.Stopping, auth.CatchUpWait) // writes the file that requires logins
	return done, b.syncNow()                                  // or a crash could bring back a revoked right
}

// ChangeUsers makes all changes, or none. [auth.Rights.CheckChange] has the rights that they need. Any node may be asked, and has
// the changes afterwards.
func (c *Caller) ChangeUsers(changes ...wire.UserChangeRequest) error {
	b, by := c.broker, c.author()
	for _, m := range changes {
		if err := cmp.Or(c.CheckChange(m, by), auth.Validate(m)); err != nil { // JSON would alter invalid text
			return err
		}
	}
	if len(changes) == 0 {
		return nil
	}
	if len(changes) > maxUserChanges {
		return fault.New(fault.InvalidUser, "%s of users and grants: a request can make at most %d", units.Count(len(changes), "change"), maxUserChanges)
	}
	leave, err := c.Meter.EnterChange()
	if err != nil {
		return err
	}
	defer leave()
	_, forwarded, err := attempt(c, commitUsers, changes)
	if err != nil {
		return err
	}
	if forwarded {
		_, _ = b.barrier(b.Limits.Stopping) // the change is committed even if this fails
		_, _ = b.Users.Table(b.Limits.Stopping, auth.CatchUpWait)
	}
	return nil
}

var userEvents = map[wire.UserOp]string{
	wire.UserAdd: "user added", wire.UserPassword: "password changed", wire.UserDelete: "user deleted", wire.UserGrant: "right granted",
	wire.UserRevoke: "right revoked", wire.UserSetCredentials: "credential set", wire.UserDeleteCredential: "credential deleted",
	wire.UserCreateToken: "token created", wire.UserRevokeToken: "token revoked",
}

// userAttrs returns the attributes of the log line for a change.
func userAttrs(m wire.UserChangeRequest) []any {
	switch m.Op {
	case wire.UserGrant, wire.UserRevoke:
		return []any{"user", m.Name, "right", m.Grant.Right.String(), "on", m.Grant.Pattern}
	case wire.UserCreateToken:
		return []any{"user", m.Name, "token", m.TokenHash.ID()}
	case wire.UserRevokeToken:
		return []any{"user", m.Name, "token", m.Token.ID}
	}
	return []any{"user", m.Name}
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
	c.broker.LogChange(c.Origin(), err, "leader changed", "to", next)
	return wire.TransferResponse{Node: uint16(next)}, err
}

// RemoveNodes removes nodes from the cluster.
func (c *Caller) RemoveNodes(m wire.RemoveRequest) (wire.RemoveResponse, error) {
	ids := make([]core.NodeID, len(m.Nodes))
	for i, n := range m.Nodes {
		ids[i] = core.NodeID(n)
	}
	err := c.changeCluster(func(ctx context.Context) error { return c.broker.Cluster.Remove(ctx, ids) })
	c.broker.LogChange(c.Origin(), err, "nodes removed", "nodes", m.Nodes)
	return wire.RemoveResponse{}, err
}

// AddNode lets a new node join, or changes the address of a node.
func (c *Caller) AddNode(m wire.AddNodeRequest) (wire.AddNodeResponse, error) {
	err := c.changeCluster(func(ctx context.Context) error {
		return c.broker.Cluster.Add(ctx, core.Node{ID: core.NodeID(m.Node), Address: m.Address}, m.Leader)
	})
	c.broker.LogChange(c.Origin(), err, "node added or replaced", "node", m.Node, "address", m.Address)
	return wire.AddNodeResponse{}, err
}

// claimTimeout limits ClaimBucket, which may have to list all objects of a slow bucket.
const claimTimeout = 10 * time.Minute

// ClaimBucket ends the leader's refusal of its bucket: see replication.Node.ClaimBucket.
func (c *Caller) ClaimBucket(m wire.ClaimBucketRequest) (wire.ClaimBucketResponse, error) {
	ctx, cancel := context.WithTimeout(c.broker.Limits.Stopping, claimTimeout)
	defer cancel()
	err := c.changeCluster(func(context.Context) error { return c.broker.Node.ClaimBucket(ctx, m.AcceptLoss) })
	c.broker.LogChange(c.Origin(), err, "bucket claimed", "accept_loss", m.AcceptLoss)
	return wire.ClaimBucketResponse{}, err
}

func (c *Caller) raiseLevel(m api.FormatLevel) (api.None, error) {
	err := c.changeCluster(func(ctx context.Context) error { return c.broker.Node.RaiseLevel(ctx, catalog.Level(m.Level)) })
	c.broker.LogChange(c.Origin(), err, "format level raised", "format_level", m.Level)
	return api.None{}, err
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
