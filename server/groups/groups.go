// Package groups coordinates consumer groups with Kafka's classic protocol: it knows their members, and lets them agree on
// which member reads which partitions. What members tell each other about partitions is opaque to it.
//
// A group goes through these states:
//
//	Empty --join--> Joining --all have joined--> Syncing --the leader has assigned--> Stable
//	                   ^------- a member joins, leaves, or is silent for too long --------|
//
// The next coordinator continues the groups: see [Coordinator.Restore].
package groups

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/kerr"
)

const (
	// firstDelay is how long an empty group waits for further members after the first one has joined. Otherwise each of them
	// would cause a rebalance.
	firstDelay = 300 * time.Millisecond
	// returnDelay is how long a restored rebalance waits for new members. The saved state does not list them.
	returnDelay = 3 * time.Second
	// lostGenerations is how many generations a restored group skips. The last coordinator may not have saved its latest ones.
	lostGenerations = 1000
	// smallGroup is the number of members up to which each leave is saved. A save writes all members.
	smallGroup = 100
	// Bounds for what members ask for.
	minSession, maxSession = 100 * time.Millisecond, 30 * time.Minute
	maxMembers             = 10_000
	maxName                = 1024 // bytes
)

// State is the state of a group.
type State string

// States, as Kafka's tools know them.
const (
	Empty   State = "Empty"
	Joining State = "PreparingRebalance"
	Syncing State = "CompletingRebalance"
	Stable  State = "Stable"
	Dead    State = "Dead" // the group does not exist
)

// Protocol is a way to assign partitions that a member supports. Metadata is for the leader.
type Protocol struct {
	Name     string `json:"name"`
	Metadata []byte `json:"metadata"`
}

// JoinRequest is a member's request to take part in the next generation.
type JoinRequest struct {
	Group, Member, Instance    string // Member is "" for a new one; Instance is "" for a dynamic one
	ClientID, ClientHost, Type string
	Session, Rebalance         time.Duration // how long the member may be silent, and how long it may take to join again
	Protocols                  []Protocol    // the preferred one comes first
	// Confirm makes a new member ask twice, so that a lost answer leaves no member behind.
	Confirm bool
}

// JoinResponse is the outcome for a member. Members is empty unless the member leads.
type JoinResponse struct {
	Generation             int32
	Type, Protocol, Leader string
	Member                 string
	Members                []Member
}

// Member describes a member.
type Member struct {
	ID, Instance, ClientID, ClientHost string
	Metadata, Assignment               []byte
}

// Description describes a group.
type Description struct {
	Name           string
	State          State
	Type, Protocol string
	Members        []Member
}

// Coordinator coordinates all groups. Its methods may be called concurrently. Their errors are [*kerr.Error]s.
type Coordinator struct {
	// Save receives the state of a group at least when a rebalance begins or ends; nil if no member is left. It is called
	// before MayCommit knows of the change. It must not wait, or call the coordinator. Set it before the first request.
	Save func(group string, state []byte)

	mu     sync.Mutex
	groups map[string]*group
	closed bool
}

// New returns a coordinator without groups.
func New() *Coordinator {
	return &Coordinator{Save: func(string, []byte) {}, groups: map[string]*group{}}
}

// Close ends all requests that wait, and all groups. Later requests fail, too. The error is kerr.NotCoordinator.
func (c *Coordinator) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for _, g := range c.groups {
		for _, m := range g.members {
			m.end(kerr.NotCoordinator)
		}
		g.timer.Stop()
	}
	clear(c.groups)
}

// locked calls do with a group, or with nil if it does not exist.
func (c *Coordinator) locked(name string, do func(g *group) error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return kerr.NotCoordinator
	}
	err := do(c.groups[name])
	g := c.groups[name]
	if g != nil && g.saved != g.phase() {
		g.saved = g.phase()
		c.Save(name, g.encode())
	}
	if g != nil && len(g.members)+len(g.expected) == 0 {
		g.timer.Stop()
		delete(c.groups, name)
	}
	return err
}

// Join adds a member to a group, or lets it take part in the next generation. It waits until all members have joined, or
// ctx ends; then the member is still expected to try again.
func (c *Coordinator) Join(ctx context.Context, r *JoinRequest) (JoinResponse, error) {
	var m *member
	var now *JoinResponse
	var joined chan result[JoinResponse]
	err := c.locked(r.Group, func(g *group) (err error) {
		if !validName(r.Group) {
			return kerr.InvalidGroupID
		}
		if r.Session < minSession || r.Session > maxSession {
			return kerr.InvalidSessionTimeout
		}
		if len(r.Protocols) == 0 {
			return kerr.InconsistentGroupProtocol
		}
		if g == nil {
			if r.Member != "" {
				return kerr.UnknownMemberID
			}
			g = newGroup(c, r.Group)
			c.groups[r.Group] = g
		}
		if m, now, err = g.join(r); err == nil {
			joined = m.joined // the member's next request replaces it
		}
		return err
	})
	if err != nil {
		id := r.Member
		if m != nil {
			id = m.ID // the client must ask again with it
		}
		return JoinResponse{Member: id, Generation: -1}, err
	}
	if now != nil {
		return *now, nil
	}
	a, err := wait(ctx, joined)
	if err != nil {
		return JoinResponse{Member: m.ID, Generation: -1}, err
	}
	return a, nil
}

// result is what a member waits for.
type result[T any] struct {
	value T
	err   error
}

func wait[T any](ctx context.Context, c <-chan result[T]) (value T, err error) {
	select {
	case r := <-c:
		return r.value, r.err
	case <-ctx.Done():
		return value, kerr.NotCoordinator
	}
}

// Sync returns the member's assignment. The leader passes the assignments of all members. The others wait for it.
func (c *Coordinator) Sync(ctx context.Context, name, id, instance string, generation int32, assignments map[string][]byte) (protocolType, protocol string, assignment []byte, err error) {
	var synced chan result[[]byte]
	err = c.locked(name, func(g *group) error {
		m, err := g.find(id, instance, generation)
		if err != nil {
			return err
		}
		protocolType, protocol = g.protocolType, g.protocol
		m.alive()
		switch g.state {
		case Stable:
			assignment = m.Assignment
			return nil
		case Syncing:
			synced = m.awaitSync()
			if id == g.leader {
				g.assign(assignments)
			}
			return nil
		}
		return kerr.RebalanceInProgress
	})
	if err == nil && synced != nil {
		assignment, err = wait(ctx, synced)
	}
	return protocolType, protocol, assignment, err
}

// Heartbeat keeps a member in its group. kerr.RebalanceInProgress tells it to join again.
func (c *Coordinator) Heartbeat(name, id, instance string, generation int32) error {
	return c.locked(name, func(g *group) error {
		m, err := g.find(id, instance, generation)
		if err != nil {
			return err
		}
		if m.alive(); g.state == Joining {
			return kerr.RebalanceInProgress
		}
		return nil
	})
}

// Leave removes a member. If id is "", it removes the static member instance.
func (c *Coordinator) Leave(name, id, instance string) error {
	return c.locked(name, func(g *group) error {
		if g != nil && id == "" {
			id = g.static[instance]
		}
		if g != nil && g.expected[id] != nil {
			g.forget(id)
			return nil
		}
		m, err := g.find(id, instance, anyGeneration)
		if err == nil {
			g.remove(m)
		}
		return err
	})
}

// MayCommit reports whether a member may commit offsets. Without a member, only a group without members accepts them.
func (c *Coordinator) MayCommit(name, id, instance string, generation int32) error {
	if !validName(name) {
		return kerr.InvalidGroupID
	}
	return c.locked(name, func(g *group) error {
		if id == "" && generation < 0 {
			if g != nil && len(g.members) > 0 {
				return kerr.UnknownMemberID
			}
			return nil
		}
		m, err := g.find(id, instance, generation)
		if err != nil {
			return err
		}
		if m.alive(); g.state == Syncing {
			return kerr.RebalanceInProgress
		}
		return nil
	})
}

// Describe returns the state of a group. A group without members is Dead.
func (c *Coordinator) Describe(name string) (d Description, err error) {
	err = c.locked(name, func(g *group) error {
		d = Description{Name: name, State: Dead}
		if g != nil {
			d = g.describe()
		}
		return nil
	})
	return d, err
}

// List returns all groups with members, sorted by name, without their members.
func (c *Coordinator) List() (all []Description) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(c.groups)) {
		g := c.groups[name]
		all = append(all, Description{Name: name, State: g.state, Type: g.protocolType, Protocol: g.protocol})
	}
	return all
}

func (g *group) describe() Description {
	d := Description{Name: g.name, State: g.state, Type: g.protocolType, Protocol: g.protocol}
	for _, id := range slices.Sorted(maps.Keys(g.members)) {
		m := *g.members[id]
		m.Metadata = m.metadata(g.protocol)
		d.Members = append(d.Members, m.Member)
	}
	return d
}

// validName reports whether a group can have this name, which metrics show: 1 to 1024 bytes of UTF-8.
func validName(name string) bool { return name != "" && len(name) <= maxName && utf8.ValidString(name) }

// newID returns the id of a new member.
func newID(r *JoinRequest) string {
	return fmt.Sprintf("%s-%016x%016x", cmp.Or(r.Instance, r.ClientID, "member"), rand.Uint64(), rand.Uint64())
}
