package groups

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// maxPrefix is the most bytes of a client id or an instance id that are used as the prefix of a new member id.
	maxPrefix = 255
	// maxUnconfirmed limits, per user or client address, the new members that have received MEMBER_ID_REQUIRED and have
	// not rejoined yet. Beyond the limit, the oldest is forgotten, and its client must start again.
	maxUnconfirmed = 1000
	// freshTimeout is how long a new member can wait for its first generation. Its client may have given up by then.
	freshTimeout = 5 * time.Minute
)

// member is a member of a classic group.
type member struct {
	Profile
	id         string
	assignment []byte

	group     *group
	charge    memoryCharge
	expires   time.Time // when its session times out; ignored while a request waits, unless fresh is set
	fresh     bool      // it is new, and waits for its first generation
	anonymous bool      // it first joined with neither a member id nor an instance id
	admitted  bool      // it has been part of a generation, so its client knows its id
	unsynced  bool      // it has not sent SyncGroup in this generation
	restored  bool      // it was loaded from the log, and has sent no request since

	// The callbacks that respond to its waiting JoinGroup and SyncGroup requests, or nil.
	waitingJoin func(JoinResponse, error)
	waitingSync func(SyncResponse, error)
}

// newID returns the id of a new member in Kafka's form: its instance id or client id, and a UUID.
func newID(p *Profile) string {
	prefix := *cmp.Or(p.Instance, &p.ClientID)
	var u [16]byte
	rand.Read(u[:])
	u[6], u[8] = u[6]&0x0f|0x40, u[8]&0x3f|0x80 // version 4
	// Clients would not send invalid UTF-8 back unchanged.
	prefix = strings.ToValidUTF8(prefix[:min(len(prefix), maxPrefix)], "")
	return fmt.Sprintf("%s-%x-%x-%x-%x-%x", prefix, u[:4], u[4:6], u[6:8], u[8:10], u[10:])
}

// restartSession restarts the member's session timeout.
func (m *member) restartSession() { m.expires = m.group.tickAfter(m.Session) }

// endJoin responds to the member's waiting JoinGroup request, if there is one. A nil err means success.
func (m *member) endJoin(err error) {
	g := m.group
	if m.waitingJoin != nil {
		a := g.joinResponse(m)
		if errors.Is(err, errcode.UnknownMember) {
			a.Member = "" // it must start again
		}
		reply(g.machine, m.waitingJoin, a, err)
		m.waitingJoin = nil
		g.joined--
	}
}

// endSync responds to the member's waiting SyncGroup request, if there is one. A nil err means success.
func (m *member) endSync(err error) {
	g := m.group
	if m.waitingSync != nil {
		reply(g.machine, m.waitingSync, SyncResponse{g.protocolType, g.protocol, m.assignment}, err)
		m.waitingSync = nil
		m.restartSession() // it could send no heartbeats while it waited
	}
}

// failRequests fails the member's waiting JoinGroup and SyncGroup requests with err.
func (m *member) failRequests(err error) {
	m.endJoin(err)
	m.endSync(err)
}

// metadata returns the metadata that the member sent for the named protocol, or nil.
func (m *member) metadata(protocol string) []byte {
	for _, p := range m.Protocols {
		if p.Name == protocol {
			return p.Metadata
		}
	}
	return nil
}

// instance returns the static member with an instance id, or nil.
func (g *group) instance(id *string) *member {
	if id == nil {
		return nil
	}
	return g.static[*id]
}

// find returns the classic member that sent a request, or an error if the sender is unknown, fenced or in another
// generation.
func (g *group) find(s Sender) (*member, error) {
	switch m, static := g.members[s.ID], g.instance(s.Instance); {
	// The instance id belongs to another member id, so fence the sender. But if that id was loaded from the log
	// (restored), it may be the outdated one. The sender then gets UnknownMember, so it rejoins instead of giving up.
	case static != nil && static != m && !static.restored:
		return nil, errcode.InstanceFenced
	case m == nil || s.Instance != nil && static != m:
		return nil, errcode.UnknownMember
	// The member knows a later generation, which the previous coordinator began but did not save.
	case s.Generation > g.generation && m.restored && g.state == Joining:
		return nil, errcode.Rebalancing
	case s.Generation != g.generation:
		return nil, errcode.IllegalGeneration
	default:
		// A valid request confirms a member that was loaded from the log.
		m.restored = false
		return m, nil
	}
}

// join handles a JoinGroup request. Unless it returns an error, respond will be called. When it returns
// MemberIDRequired, it has stored the new member's id in r.Member.
func (g *group) join(r *JoinRequest, respond func(JoinResponse, error)) error {
	switch {
	case g.consumers != nil:
		// The group has switched to KIP-848 since the request began. The client retries.
		return errInterrupted
	case !g.supports(r):
		return errcode.InconsistentProtocol
	}
	// A new member confirms the id that it got with MEMBER_ID_REQUIRED by joining again.
	confirms := g.expected[r.Member] != nil && r.Instance == nil
	isNew := r.Member == "" || confirms
	// An empty group of another type starts afresh as a classic group.
	if isNew && g.kind != Classic {
		g.groupMeta = groupMeta{}
	}
	switch {
	case r.Member == "":
		return g.joinNew(r, respond)
	case confirms:
		g.stopExpecting(r.Member)
		return g.add(r, r.Member, respond)
	}
	m, err := g.find(Sender{r.Member, r.Instance, g.generation})
	if err != nil {
		return err
	}
	same := slices.EqualFunc(m.Protocols, r.Protocols, func(a, b Protocol) bool {
		return a.Name == b.Name && bytes.Equal(a.Metadata, b.Metadata)
	})
	// An unchanged member gets the current generation again. Only the leader of a stable group forces a rebalance.
	missedResponse := same && (g.state == Syncing || g.state == Stable && m.id != g.leader)
	if missedResponse {
		m.restartSession()
		reply(g.machine, respond, g.joinResponse(m), nil)
		return nil
	}
	r.Instance, r.ClientID, r.ClientHost = m.Instance, m.ClientID, m.ClientHost // the member keeps them
	if !g.tryCharge(&m.charge, r.Owner, g.memory(m.id, r.Type, &r.Profile)) {
		return errcode.GroupFull
	}
	g.countProtocols(m.Protocols, -1)
	m.Profile = r.Profile
	g.countProtocols(m.Protocols, 1)
	g.holdJoin(m, respond)
	return nil
}

// joinNew handles a JoinGroup request without a member id. A restarted static member replaces its predecessor. A
// dynamic member that supports KIP-394 (r.Confirm) only gets its new id, in r.Member, and must join again with it. Any
// other member is added at once.
func (g *group) joinNew(r *JoinRequest, respond func(JoinResponse, error)) error {
	id := newID(&r.Profile)
	switch {
	case g.instance(r.Instance) != nil:
		return g.replace(r, id, respond)
	case len(g.members)+len(g.expected) >= maxMembers:
		return errcode.GroupFull
	case !r.Confirm || r.Instance != nil:
		return g.add(r, id, respond)
	case !g.expect(id, r.Owner, r.Session):
		return errcode.GroupFull
	}
	r.Member = id
	return errcode.MemberIDRequired
}

// add adds a new classic member, whose JoinGroup then waits for the next generation. The first member becomes the
// leader.
func (g *group) add(r *JoinRequest, id string, respond func(JoinResponse, error)) error {
	m := &member{id: id, Profile: r.Profile, fresh: true, anonymous: r.Member == "" && r.Instance == nil}
	if !g.tryCharge(&m.charge, r.Owner, g.memory(id, r.Type, &r.Profile)) {
		g.tryCompleteJoin() // the others may have waited only for this member
		return errcode.GroupFull
	}
	if len(g.members) == 0 {
		g.protocolType, g.leader = r.Type, id
	}
	// A new member extends the initial delay of the group's first rebalance.
	if g.forming != nil {
		g.forming.grown = true
	}
	g.insert(m)
	m.expires = g.tickAfter(freshTimeout)
	g.holdJoin(m, respond)
	return nil
}

// replace handles the JoinGroup of a static member that has restarted: it fences the old member id, and continues under
// the new one. A stable group rebalances only if it now prefers another protocol, if the member subscribes to other
// topics, or if the old member still had to give up partitions. Other differences in the metadata are ignored, because
// the metadata includes the owned partitions, which a restart changes.
func (g *group) replace(r *JoinRequest, id string, respond func(JoinResponse, error)) error {
	old, leader := g.instance(r.Instance), g.leader
	if !g.tryCharge(&old.charge, r.Owner, g.memory(id, r.Type, &r.Profile)) {
		return errcode.GroupFull
	}
	g.delete(old, errcode.InstanceFenced)
	m := &member{id: id, Profile: r.Profile, assignment: old.assignment, charge: old.charge, unsynced: old.unsynced}
	g.insert(m)
	if leader == old.id {
		g.leader = id
	}
	needsAssignment := g.state != Stable || g.selectProtocol() != g.protocol || !g.sameTopics(old, m)
	if needsAssignment || old.owesRebalance() {
		g.holdJoin(m, respond)
		return nil
	}
	// No rebalance is needed. Clearing g.saved forces a save with the new member id.
	g.saved, m.admitted = "", true
	a := g.joinResponse(m)
	// A restarted group leader must not compute a new assignment. A client that does not know SkipAssignment (KIP-814)
	// is told that its old id is still the leader.
	if r.CanSkip {
		a.Skip = g.leader == id
	} else {
		a.Leader = leader // the member must not assign partitions again
	}
	reply(g.machine, respond, a, nil)
	return nil
}

// insert adds a classic member to the group and starts its session timeout. Its memory must have been charged.
func (g *group) insert(m *member) {
	m.group, g.members[m.id] = g, m
	if m.Instance != nil {
		g.static[*m.Instance] = m
	}
	g.countProtocols(m.Protocols, 1)
	m.restartSession()
}

// delete removes a classic member from the group and fails its waiting requests with err. It does not refund its
// memory.
func (g *group) delete(m *member, err error) {
	m.failRequests(err)
	delete(g.members, m.id)
	if m.Instance != nil {
		delete(g.static, *m.Instance)
	}
	g.countProtocols(m.Protocols, -1)
}

// drop removes a classic member and refunds its memory. The caller must then call rebalance.
func (g *group) drop(m *member) {
	g.delete(m, errcode.UnknownMember)
	g.refund(&m.charge)
	// The group's record in the log may list the member, so the next coordinator would wait for it. Clearing g.saved
	// forces a new record. A large group skips this, because each record contains all members.
	if m.admitted && len(g.members) < smallGroup {
		g.saved = ""
	}
}

// leave removes one classic member for LeaveGroup. If it succeeds, the caller must call rebalance.
func (g *group) leave(s Sender) error {
	if static := g.instance(s.Instance); static != nil && s.ID == "" {
		s.ID = static.id
	}
	// The member may have been given its id, but not have joined with it yet.
	if g.expected[s.ID] != nil {
		g.stopExpecting(s.ID)
		return nil
	}
	m, err := g.find(Sender{s.ID, s.Instance, g.generation})
	if err != nil {
		return err
	}
	g.drop(m)
	return nil
}

// expectedMember is a new member that was given its id with MEMBER_ID_REQUIRED, and has not repeated its JoinGroup yet.
// Kafka calls it a pending member.
type expectedMember struct {
	group, id string
	charge    memoryCharge
	expires   time.Time
}

// expect registers a new member that gets its id with MEMBER_ID_REQUIRED. A rebalance waits for at most d until the
// member joins again with that id. expect returns false if the memory quota of owner, the member's user, is exhausted.
func (g *group) expect(id, owner string, d time.Duration) bool {
	e := &expectedMember{group: g.name, id: id, expires: g.tickAfter(d)}
	if !g.tryCharge(&e.charge, owner, g.memory(id, "", &Profile{})) {
		return false
	}
	g.expected[id] = e
	all := append(g.machine.unconfirmed[owner], e)
	g.machine.unconfirmed[owner] = all
	// Limit such members per user, across all groups, by forgetting the oldest.
	if len(all) > maxUnconfirmed {
		oldest := all[0]
		g.machine.update(oldest.group, func(g *group) { g.forget(oldest.id) })
	}
	return true
}

// stopExpecting stops waiting for a new member to repeat its JoinGroup after MEMBER_ID_REQUIRED, and refunds its
// memory.
func (g *group) stopExpecting(id string) {
	e, unconfirmed := g.expected[id], g.machine.unconfirmed
	delete(g.expected, id)
	g.refund(&e.charge)
	owner := e.charge.owner
	unconfirmed[owner] = slices.DeleteFunc(unconfirmed[owner], func(o *expectedMember) bool { return o == e })
	if len(unconfirmed[owner]) == 0 {
		delete(unconfirmed, owner)
	}
}

// forgetExpired stops waiting for new members that were given an id but have not repeated their JoinGroup in time.
func (g *group) forgetExpired() {
	for id, e := range g.expected {
		if g.passed(e.expires) {
			g.forget(id)
		}
	}
}

// forget stops waiting for a new member to repeat its JoinGroup, and lets the rebalance continue without it.
func (g *group) forget(id string) {
	g.stopExpecting(id)
	g.tryCompleteJoin()
}
