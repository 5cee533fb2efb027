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
	// maxPendingMembers limits, per user or client address, the new members that have received MEMBER_ID_REQUIRED and
	// have not rejoined yet. Beyond the limit, the oldest is forgotten, and its client must start again.
	maxPendingMembers = 1000
	// newMemberTimeout is how long a new member can wait for its first generation. Its client may have given up by
	// then.
	newMemberTimeout = 5 * time.Minute
)

// member is a member of a classic group.
type member struct {
	Profile
	id         string
	assignment []byte

	group           *group
	charge          memoryCharge
	expires         time.Time // when its session times out; ignored while a request waits, unless isNew is set
	isNew           bool      // it is new, and waits for its first generation
	joinedWithoutID bool      // it first joined with neither a member id nor an instance id
	admitted        bool      // it has been part of a generation, so its client knows its id
	owesSync        bool      // it has not sent SyncGroup in this generation
	loadedFromLog   bool      // it was loaded from the log, and has sent no request since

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

// respondToJoin responds to the member's waiting JoinGroup request, if there is one. A nil err means success.
func (m *member) respondToJoin(err error) {
	g := m.group
	if m.waitingJoin != nil {
		a := g.joinResponse(m)
		if errors.Is(err, errcode.UnknownMember) {
			a.Member = "" // it must start again
		}
		reply(g.machine, m.waitingJoin, a, err)
		m.waitingJoin = nil
		g.waitingJoins--
	}
}

// respondToSync responds to the member's waiting SyncGroup request, if there is one. A nil err means success.
func (m *member) respondToSync(err error) {
	g := m.group
	if m.waitingSync != nil {
		reply(g.machine, m.waitingSync, SyncResponse{g.protocolType, g.protocol, m.assignment}, err)
		m.waitingSync = nil
		m.restartSession() // it could send no heartbeats while it waited
	}
}

// failRequests fails the member's waiting JoinGroup and SyncGroup requests with err.
func (m *member) failRequests(err error) {
	m.respondToJoin(err)
	m.respondToSync(err)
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

// staticMember returns the static member with an instance id, or nil.
func (g *group) staticMember(id *string) *member {
	if id == nil {
		return nil
	}
	return g.static[*id]
}

// find returns the classic member that sent a request, or an error if the sender is unknown, fenced or in another
// generation.
func (g *group) find(s Sender) (*member, error) {
	m := g.members[s.ID]
	static := g.staticMember(s.Instance)
	switch {
	// The instance id belongs to another member id, so fence the sender. But if that id was loaded from the log, it
	// may be the outdated one. The sender then gets UnknownMember, so it rejoins instead of giving up.
	case static != nil && static != m && !static.loadedFromLog:
		return nil, errcode.InstanceFenced
	case m == nil, s.Instance != nil && static != m:
		return nil, errcode.UnknownMember
	// The member knows a later generation, which the previous coordinator began but did not save.
	case s.Generation > g.generation && m.loadedFromLog && g.state == Joining:
		return nil, errcode.Rebalancing
	case s.Generation != g.generation:
		return nil, errcode.IllegalGeneration
	default:
		// A valid request confirms a member that was loaded from the log.
		m.loadedFromLog = false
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
	confirms := g.pendingMembers[r.Member] != nil && r.Instance == nil
	isNew := r.Member == "" || confirms
	// An empty group of another type starts afresh as a classic group.
	if isNew && g.kind != Classic {
		g.groupMeta = groupMeta{}
	}
	switch {
	case r.Member == "":
		return g.joinNew(r, respond)
	case confirms:
		g.removePendingMember(r.Member)
		return g.add(r, r.Member, respond)
	}
	return g.rejoin(r, respond)
}

// rejoin handles the JoinGroup request of an existing member of a classic group. Unless it returns an error, respond
// will be called.
func (g *group) rejoin(r *JoinRequest, respond func(JoinResponse, error)) error {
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
// dynamic member that supports KIP-394 (r.RequireKnownMemberID) only gets its new id, in r.Member, and must join again
// with it. Any other member is added at once.
func (g *group) joinNew(r *JoinRequest, respond func(JoinResponse, error)) error {
	id := newID(&r.Profile)
	switch {
	case g.staticMember(r.Instance) != nil:
		return g.replace(r, id, respond)
	case len(g.members)+len(g.pendingMembers) >= maxMembers:
		return errcode.GroupFull
	case !r.RequireKnownMemberID || r.Instance != nil:
		return g.add(r, id, respond)
	case !g.addPendingMember(id, r.Owner, r.Session):
		return errcode.GroupFull
	}
	r.Member = id
	return errcode.MemberIDRequired
}

// add adds a new classic member, whose JoinGroup then waits for the next generation. The first member becomes the
// leader.
func (g *group) add(r *JoinRequest, id string, respond func(JoinResponse, error)) error {
	m := &member{id: id, Profile: r.Profile, isNew: true, joinedWithoutID: r.Member == "" && r.Instance == nil}
	if !g.tryCharge(&m.charge, r.Owner, g.memory(id, r.Type, &r.Profile)) {
		g.tryCompleteJoin() // the others may have waited only for this member
		return errcode.GroupFull
	}
	if len(g.members) == 0 {
		g.protocolType = r.Type
		g.leader = id
	}
	// A new member extends the initial delay of the group's first rebalance.
	if g.initialRebalance != nil {
		g.initialRebalance.memberJoined = true
	}
	g.insert(m)
	m.expires = g.tickAfter(newMemberTimeout)
	g.holdJoin(m, respond)
	return nil
}

// replace handles the JoinGroup of a static member that has restarted: it fences the old member id, and continues under
// the new one. If the old assignment is still valid, the member gets it back without a rebalance (KIP-345).
func (g *group) replace(r *JoinRequest, id string, respond func(JoinResponse, error)) error {
	old := g.staticMember(r.Instance)
	oldLeader := g.leader
	if !g.tryCharge(&old.charge, r.Owner, g.memory(id, r.Type, &r.Profile)) {
		return errcode.GroupFull
	}
	g.delete(old, errcode.InstanceFenced)
	m := &member{id: id, Profile: r.Profile, assignment: old.assignment, charge: old.charge, owesSync: old.owesSync}
	g.insert(m)
	if oldLeader == old.id {
		g.leader = id
	}
	if g.restartNeedsRebalance(old, m) {
		g.holdJoin(m, respond)
		return nil
	}
	g.markUnsaved() // the log still has the old member id
	m.admitted = true
	response := g.joinResponse(m)
	// A restarted group leader must not compute a new assignment. A client that does not know SkipAssignment (KIP-814)
	// is told that its old id is still the leader.
	if r.CanSkip {
		response.Skip = g.leader == id
	} else {
		response.Leader = oldLeader
	}
	reply(g.machine, respond, response, nil)
	return nil
}

// restartNeedsRebalance reports whether a classic group must rebalance after a static member has restarted. A stable
// group must only if it now prefers another protocol, if the member subscribes to other topics, or if the old member
// still had to give up partitions. The rest of the member's metadata is not compared, because it includes the owned
// partitions, which a restart changes.
func (g *group) restartNeedsRebalance(old, restarted *member) bool {
	return g.state != Stable || g.selectProtocol() != g.protocol || !g.sameTopics(old, restarted) || old.owesRebalance()
}

// insert adds a classic member to the group and starts its session timeout. Its memory must have been charged.
func (g *group) insert(m *member) {
	m.group = g
	g.members[m.id] = m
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
	// The group's record in the log may list the member, so the next coordinator would wait for it. A large group is
	// not saved again for this, because each record contains all members.
	if m.admitted && len(g.members) < smallGroup {
		g.markUnsaved()
	}
}

// leave removes one classic member for LeaveGroup. If it succeeds, the caller must call rebalance.
func (g *group) leave(s Sender) error {
	if static := g.staticMember(s.Instance); static != nil && s.ID == "" {
		s.ID = static.id
	}
	// The member may have been given its id, but not have joined with it yet.
	if g.pendingMembers[s.ID] != nil {
		g.removePendingMember(s.ID)
		return nil
	}
	m, err := g.find(Sender{s.ID, s.Instance, g.generation})
	if err != nil {
		return err
	}
	g.drop(m)
	return nil
}

// pendingMember is a new member that was given its id with MEMBER_ID_REQUIRED, and has not repeated its JoinGroup yet.
type pendingMember struct {
	group, id string
	charge    memoryCharge
	expires   time.Time
}

// addPendingMember registers a new member that gets its id with MEMBER_ID_REQUIRED. A rebalance waits for at most d
// until the member joins again with that id. The result is false if the memory quota of owner is exhausted.
func (g *group) addPendingMember(id, owner string, d time.Duration) bool {
	e := &pendingMember{group: g.name, id: id, expires: g.tickAfter(d)}
	if !g.tryCharge(&e.charge, owner, g.memory(id, "", &Profile{})) {
		return false
	}
	g.pendingMembers[id] = e
	all := append(g.machine.pendingByOwner[owner], e)
	g.machine.pendingByOwner[owner] = all
	// Limit such members per user, across all groups, by forgetting the oldest.
	if len(all) > maxPendingMembers {
		oldest := all[0]
		g.machine.update(oldest.group, func(g *group) { g.abandonPendingMember(oldest.id) })
	}
	return true
}

// removePendingMember stops waiting for a new member to repeat its JoinGroup after MEMBER_ID_REQUIRED, and refunds its
// memory.
func (g *group) removePendingMember(id string) {
	e := g.pendingMembers[id]
	byOwner := g.machine.pendingByOwner
	delete(g.pendingMembers, id)
	g.refund(&e.charge)
	owner := e.charge.owner
	byOwner[owner] = slices.DeleteFunc(byOwner[owner], func(o *pendingMember) bool { return o == e })
	if len(byOwner[owner]) == 0 {
		delete(byOwner, owner)
	}
}

// expirePendingMembers stops waiting for new members that were given an id but have not repeated their JoinGroup in
// time.
func (g *group) expirePendingMembers() {
	for id, e := range g.pendingMembers {
		if g.deadlinePassed(e.expires) {
			g.abandonPendingMember(id)
		}
	}
}

// abandonPendingMember stops waiting for a new member to repeat its JoinGroup, and lets the rebalance continue without
// it.
func (g *group) abandonPendingMember(id string) {
	g.removePendingMember(id)
	g.tryCompleteJoin()
}
