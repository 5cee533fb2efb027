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
	"container/list"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/server/internal/limit"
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
	maxName                = 1024 // bytes of a group, an instance, a protocol, and the type of the protocols
	maxProtocols           = 64
	// maxPrefix is the length, in bytes, at which the name of a client or an instance is cut in the id of a member.
	maxPrefix = 255
	// maxUnconfirmed is the number of new members of an owner that can wait to confirm their ids. A further one replaces the
	// oldest one, whose client then starts again.
	maxUnconfirmed = 1000
	// memberMemory is the memory, in bytes, for a member without its strings, including its group.
	memberMemory = 1024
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
	Owner                      string        // pays for the member: see [New]
	// Confirm makes a new member ask twice, so that a lost answer leaves no member behind.
	Confirm bool
}

// JoinResponse is the outcome for a member.
type JoinResponse struct {
	Generation             int32
	Type, Protocol, Leader string
	Member                 string
	// Assigns reports that the member must assign the partitions. It needs all members for that: see [Coordinator.Describe].
	Assigns bool
}

// SyncResponse is the outcome of a rebalance for a member.
type SyncResponse struct {
	Type, Protocol string
	Assignment     []byte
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

// Coordinator coordinates all groups. Its methods may be called concurrently, and those for different groups do not wait for
// each other. Their errors are [*kerr.Error]s.
type Coordinator struct {
	// Save receives the state of a group at least when a rebalance begins or ends; nil if no member is left. It is called
	// before MayCommit knows of the change. The group waits for it. It must not call the coordinator. Set it before the first request.
	Save func(group string, state []byte)

	memory *limit.Quota

	mu          sync.Mutex // its holder never waits for a group
	groups      map[string]*group
	unconfirmed map[string]*list.List // the timers of expected members by their owner, the oldest first
	closed      bool
}

// New returns a coordinator without groups. It takes the bytes that members need from memory. If that refuses, requests
// fail with kerr.GroupMaxSizeReached.
func New(memory *limit.Quota) *Coordinator {
	return &Coordinator{Save: func(string, []byte) {}, memory: memory, groups: map[string]*group{}, unconfirmed: map[string]*list.List{}}
}

// Close ends all requests that wait, and all groups. Later requests fail, too. The error is kerr.NotCoordinator.
func (c *Coordinator) Close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	for _, g := range c.all() {
		g.mu.Lock()
		g.end()
		g.mu.Unlock()
	}
}

// all returns the groups, some of which may have ended by the time that the caller locks them.
func (c *Coordinator) all() []*group {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Values(c.groups))
}

// locked calls do with the lock of a group. A group that does not exist is empty.
func (c *Coordinator) locked(name string, do func(g *group) error) error {
	for {
		c.mu.Lock()
		if c.closed {
			c.mu.Unlock()
			return kerr.NotCoordinator
		}
		g := c.groups[name]
		if g == nil {
			g = newGroup(c, name)
			c.groups[name] = g
		}
		c.mu.Unlock()
		var err error
		if g.locked(func() { err = do(g) }) {
			return err
		}
	}
}

// Answer is the answer to a request, which may not be there yet. It does not refer to the request.
type Answer[T any] struct {
	result[T]                  // if pending is nil; otherwise value is the answer after the end of the context
	pending   <-chan result[T] // has room for the result
}

// result is what a member waits for.
type result[T any] struct {
	value T
	err   error
}

// Wait returns the answer. If ctx ends first, the error is kerr.NotCoordinator, and the member is expected to try again.
func (a Answer[T]) Wait(ctx context.Context) (T, error) {
	if a.pending == nil {
		return a.value, a.err
	}
	select {
	case r := <-a.pending:
		return r.value, r.err
	case <-ctx.Done():
		return a.value, kerr.NotCoordinator
	}
}

// Join adds a member to a group, or lets it take part in the next generation. The answer follows when all members have
// joined. The group keeps r.Protocols.
func (c *Coordinator) Join(r *JoinRequest) (a Answer[JoinResponse]) {
	a.value = JoinResponse{Member: r.Member, Generation: -1}
	if a.err = r.check(); a.err != nil {
		return a
	}
	a.err = c.locked(r.Group, func(g *group) error {
		m, now, err := g.join(r)
		if m != nil {
			a.value.Member = m.ID // after an error, the client must ask again with it
		}
		switch {
		case now != nil:
			a.value = *now
		case err == nil:
			a.pending = m.joined // the member's next request replaces it
		}
		return err
	})
	return a
}

// check refuses a request that no group accepts. The bounds ensure that each string fits into an answer, also after JSON has
// replaced invalid bytes in it.
func (r *JoinRequest) check() error {
	switch {
	case !validName(r.Group):
		return kerr.InvalidGroupID
	case r.Session < minSession || r.Session > maxSession:
		return kerr.InvalidSessionTimeout
	case len(r.Protocols) == 0 || len(r.Protocols) > maxProtocols || len(r.Type) > maxName:
		return kerr.InconsistentGroupProtocol
	case slices.ContainsFunc(r.Protocols, func(p Protocol) bool { return len(p.Name) > maxName }):
		return kerr.InconsistentGroupProtocol
	case len(r.Instance) > maxName || len(r.ClientID) > maxName:
		return kerr.InvalidRequest
	}
	return nil
}

// memory returns the bytes that a member needs. Its strings count twice, because a save copies them.
func (r *JoinRequest) memory(id string) int64 {
	const protocolMemory = 40
	n := len(r.Group) + savedLength(id, r.Instance, r.ClientID, r.ClientHost, r.Type)
	for _, p := range r.Protocols {
		n += protocolMemory + savedLength(p.Name) + len(p.Metadata)
	}
	return int64(memberMemory + 2*n)
}

// Sync answers with the member's assignment. The leader passes the assignments of all members, which the group keeps. The
// others wait for it.
func (c *Coordinator) Sync(name, id, instance string, generation int32, assignments map[string][]byte) (a Answer[SyncResponse]) {
	a.err = c.locked(name, func(g *group) error {
		m, err := g.find(id, instance, generation)
		if err != nil {
			return err
		}
		m.alive()
		switch g.state {
		case Stable:
			a.value = g.synced(m)
			return nil
		case Syncing:
			if id == g.leader && !g.payAssignments(m.paid.owner, assignments) {
				return kerr.GroupMaxSizeReached
			}
			a.pending = m.awaitSync()
			if id == g.leader {
				g.assign(assignments)
			}
			return nil
		}
		return kerr.RebalanceInProgress
	})
	return a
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
		if id == "" {
			id = g.static[instance]
		}
		if g.expected[id] != nil {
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

// MayCommit returns nil if a member may commit offsets. Without a member, only a group without members accepts them. If the
// member may commit and then is not nil, MayCommit calls it before the group can change. It must not call the coordinator.
func (c *Coordinator) MayCommit(name, id, instance string, generation int32, then func()) error {
	if !validName(name) {
		return kerr.InvalidGroupID
	}
	return c.locked(name, func(g *group) error {
		err := g.mayCommit(id, instance, generation)
		if err == nil && then != nil {
			then()
		}
		return err
	})
}

func (g *group) mayCommit(id, instance string, generation int32) error {
	if id == "" && generation < 0 {
		if len(g.members) > 0 {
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
}

// Describe returns the state of a group. A group without members is Dead.
func (c *Coordinator) Describe(name string) (d Description, err error) {
	err = c.locked(name, func(g *group) error {
		d = g.describe()
		return nil
	})
	return d, err
}

// Size returns the number of a group's members, and about the bytes that their descriptions have.
func (c *Coordinator) Size(name string) (members int, bytes int64) {
	_ = c.locked(name, func(g *group) error { // after Close, groups are empty
		members, bytes = len(g.members), g.paid/2
		return nil
	})
	return members, bytes
}

// Count returns about the number of groups that [Coordinator.List] returns.
func (c *Coordinator) Count() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.groups)
}

// List returns all groups with members, sorted by name, without their members.
func (c *Coordinator) List() (all []Description) {
	for _, g := range c.all() {
		g.locked(func() {
			if !g.unused() {
				all = append(all, Description{Name: g.name, State: g.state, Type: g.protocolType, Protocol: g.protocol})
			}
		})
	}
	slices.SortFunc(all, func(a, b Description) int { return cmp.Compare(a.Name, b.Name) })
	return all
}

func (g *group) describe() Description {
	if g.unused() {
		return Description{Name: g.name, State: Dead}
	}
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
	prefix := cmp.Or(r.Instance, r.ClientID, "member")
	prefix = strings.ToValidUTF8(prefix[:min(len(prefix), maxPrefix)], "") // or JSON would change the id
	return fmt.Sprintf("%s-%016x%016x", prefix, rand.Uint64(), rand.Uint64())
}
