package server

import (
	"cmp"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/users"
)

// audience says which clients may send a type of request.
type audience uint8

const (
	// administrators is the zero value, so that a request is not open by mistake.
	administrators audience = iota
	// writers may append to some topic.
	writers
	// observers are all users. Until a node has seen any users, they are all clients.
	observers
	// perTopic means that the handler checks the rights on each topic or user that the request names.
	perTopic
	// everyone includes guests.
	everyone
)

var (
	errNoLogin = &wire.Error{Code: wire.CodeUnauthenticated, Message: "this server requires a login"}
	noUsers    = &userTable{Table: new(users.Table), partition: noPartition}
)

// user returns the session's user with its current rights, and the table that they are from. A session that needs a login
// becomes a guest.
func (c *session) user() (*users.User, *userTable, error) {
	s, id := c.server, &c.identity
	if id.name == "" && s.accounts.loginRequired.Load() {
		c.restrict()
		return nil, nil, errNoLogin
	}
	t, err := s.users(catchUpWait)
	switch {
	case id.isKey() && s.keys.secrets.Load().keys[id.name] != nil:
		return users.Root, cmp.Or(t, noUsers), nil // keys work even if the table is damaged
	case err != nil:
		return nil, nil, err
	case !s.accounts.loginRequired.Load() && !id.isKey():
		return users.Root, t, nil
	}
	if u := t.Lookup(id.name); u != nil && u.Credential == id.credential {
		return u, t, nil
	}
	if c.restrict(); id.name == "" {
		return nil, nil, errNoLogin
	}
	return nil, nil, users.ErrLoginEnded
}

// sender returns the owner of the session's producer ids. All keys are one owner, together with clients that have not logged in.
func (c *session) sender() catalog.Owner {
	if c.identity.isKey() {
		return catalog.OwnerOf("")
	}
	return catalog.OwnerOf(c.identity.name)
}

// permit returns an error unless the session belongs to an audience.
func (c *session) permit(a audience) error {
	if a == everyone || a == perTopic && c.guest == nil {
		return nil
	}
	if a == observers && c.server.withoutUsers() {
		return nil
	}
	u, _, err := c.user()
	switch {
	case err != nil:
		return err
	case a == administrators:
		return u.CheckAdministrator()
	case a == writers && !u.Writer():
		return &wire.Error{Code: wire.CodeForbidden, Message: "user " + u.Name + " has the right write on no topic"}
	}
	return nil
}

// permitPartition returns an error unless a partition exists, and the session has a right on its topic.
func (c *session) permitPartition(right wire.Right, partition uint32) error {
	if partition == wire.WholeLog {
		return c.permit(administrators)
	}
	// Look up the partition before the users. Otherwise users.Topic could be created in between, and pass as an ordinary topic.
	topics := c.server.node.Catalog()
	_, unknown := topics.Usage(partition)
	u, t, err := c.user()
	switch {
	case err != nil || unknown != nil:
		return cmp.Or(err, unknown)
	case u.Administrator() && partition != t.partition && t != noUsers:
		return nil
	}
	name, exists := c.server.topicNames.lookup(topics, partition)
	if !exists {
		return catalog.ErrUnknown
	}
	return u.Check(right, name)
}

// permitChange returns an error unless the session may append to a partition or trim it, with this right. It refuses an unknown
// partition only after a barrier, because a new leader may not have applied all changes of topics yet.
func (c *session) permitChange(right wire.Right, partition uint32) error {
	err := c.permitPartition(right, partition)
	if errors.Is(err, catalog.ErrUnknown) || errors.Is(err, catalog.ErrIncomplete) {
		if err := c.server.checkLeader(); err != nil {
			return err
		}
		if _, err := c.server.node.Barrier(c.server.aborted); err != nil {
			return errUnavailable
		}
		err = c.permitPartition(right, partition)
	}
	if err != nil {
		return err
	}
	if t, exists := c.server.node.Catalog().Lookup(offsetsTopic); exists && t.Partitions[0] == partition {
		return errInternal
	}
	return nil
}

// topicNames caches the topic of each partition. Numbers are never used again, so the names never become wrong.
type topicNames struct {
	names    atomic.Pointer[map[uint32]string]
	building sync.Mutex
}

// lookup returns the topic of a partition. If the cache lacks the partition, lookup reads the whole catalog.
func (n *topicNames) lookup(topics *catalog.Catalog, partition uint32) (name string, exists bool) {
	cached := func() bool {
		if names := n.names.Load(); names != nil {
			name, exists = (*names)[partition]
		}
		return exists
	}
	if cached() {
		return name, true
	}
	n.building.Lock()
	defer n.building.Unlock()
	if !cached() {
		names := map[uint32]string{}
		for t := range allTopics(topics, "") {
			for _, p := range t.Partitions {
				names[p] = t.Name
			}
		}
		n.names.Store(&names)
		cached()
	}
	return name, exists
}
