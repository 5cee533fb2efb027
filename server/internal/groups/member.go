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
	// maxPrefix is the length, in bytes, at which the name of a client or an instance is cut in the id of a member.
	maxPrefix = 255
	// maxUnconfirmed is the number of new members of an owner that can wait to confirm their ids. A further one replaces the
	// oldest one, whose client then starts again.
	maxUnconfirmed = 1000
	// freshTimeout is how long a new member can wait for its first generation. Its client may have given up by then.
	freshTimeout = 5 * time.Minute
)

// member is a member of a group.
type member struct {
	Profile
	id         string
	assignment []byte

	group     *group
	paid      payment
	expires   time.Time // end of its session, unless a request waits
	fresh     bool      // it is new, and waits for its first generation; it expires although it waits
	anonymous bool      // it has first joined without an id and without an instance id
	admitted  bool      // its id has been in a generation, so its client keeps it
	unsynced  bool      // it has not asked for its assignment in this generation
	restored  bool      // it has sent no request to this machine yet

	// Answers to the requests that wait, or nil.
	joined func(JoinResponse, error)
	synced func(SyncResponse, error)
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

// alive restarts the member's session.
func (m *member) alive() { m.expires = m.group.after(m.Session) }

// endJoin answers the join request that waits, if there is one.
func (m *member) endJoin(err error) {
	g := m.group
	if m.joined != nil {
		a := g.answer(m)
		if errors.Is(err, errcode.UnknownMember) {
			a.Member = "" // it must start again
		}
		reply(g.machine, m.joined, a, err)
		m.joined = nil
		g.joined--
	}
}

// endSync answers the sync request that waits, if there is one.
func (m *member) endSync(err error) {
	g := m.group
	if m.synced != nil {
		reply(g.machine, m.synced, SyncResponse{g.protocolType, g.protocol, m.assignment}, err)
		m.synced = nil
		m.alive() // it could send no heartbeats while it waited
	}
}

// end answers all requests with an error.
func (m *member) end(err error) {
	m.endJoin(err)
	m.endSync(err)
}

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

// find returns the sender of a request, if it is a member in this generation.
func (g *group) find(s Sender) (*member, error) {
	switch m, static := g.members[s.ID], g.instance(s.Instance); {
	// The id of a restored member may be out of date. A client that is fenced gives up, but an unknown one joins again.
	case static != nil && static != m && !static.restored:
		return nil, errcode.InstanceFenced
	case m == nil || s.Instance != nil && static != m:
		return nil, errcode.UnknownMember
	case s.Generation > g.generation && m.restored && g.state == Joining: // the last machine has not saved that generation
		return nil, errcode.Rebalancing
	case s.Generation != g.generation:
		return nil, errcode.IllegalGeneration
	default:
		m.restored = false
		return m, nil
	}
}

// join handles a join request. It arranges for the answer, unless it returns an error. It sets the id of a new member in r.
func (g *group) join(r *JoinRequest, answer func(JoinResponse, error)) error {
	switch {
	case g.consumers != nil:
		return errInterrupted
	case !g.supports(r):
		return errcode.InconsistentProtocol
	}
	confirms := g.expected[r.Member] != nil && r.Instance == nil
	isNew := r.Member == "" || confirms
	if isNew && g.kind != Classic {
		g.history = history{}
	}
	switch {
	case r.Member == "":
		return g.joinNew(r, answer)
	case confirms:
		g.stopExpecting(r.Member)
		return g.add(r, r.Member, answer)
	}
	m, err := g.find(Sender{r.Member, r.Instance, g.generation})
	if err != nil {
		return err
	}
	same := slices.EqualFunc(m.Protocols, r.Protocols, func(a, b Protocol) bool { return a.Name == b.Name && bytes.Equal(a.Metadata, b.Metadata) })
	if same && (g.state == Syncing || g.state == Stable && m.id != g.leader) { // it has not received the last answer
		m.alive()
		reply(g.machine, answer, g.answer(m), nil)
		return nil
	}
	r.Instance, r.ClientID, r.ClientHost = m.Instance, m.ClientID, m.ClientHost // the member keeps them
	if !g.pay(&m.paid, r.Owner, g.memory(m.id, r.Type, &r.Profile)) {
		return errcode.GroupFull
	}
	g.countProtocols(m.Protocols, -1)
	m.Profile = r.Profile
	g.countProtocols(m.Protocols, 1)
	g.await(m, answer)
	return nil
}

// joinNew handles the join request of a member without an id.
func (g *group) joinNew(r *JoinRequest, answer func(JoinResponse, error)) error {
	id := newID(&r.Profile)
	switch {
	case g.instance(r.Instance) != nil:
		return g.replace(r, id, answer)
	case len(g.members)+len(g.expected) >= maxMembers:
		return errcode.GroupFull
	case !r.Confirm || r.Instance != nil:
		return g.add(r, id, answer)
	case !g.expect(id, r.Owner, r.Session):
		return errcode.GroupFull
	}
	r.Member = id
	return errcode.MemberIDRequired
}

// add adds a new member, which waits for the next generation. The first member leads.
func (g *group) add(r *JoinRequest, id string, answer func(JoinResponse, error)) error {
	m := &member{id: id, Profile: r.Profile, fresh: true, anonymous: r.Member == "" && r.Instance == nil}
	if !g.pay(&m.paid, r.Owner, g.memory(id, r.Type, &r.Profile)) {
		g.joinedAll() // the others may have waited only for this member
		return errcode.GroupFull
	}
	if len(g.members) == 0 {
		g.protocolType, g.leader = r.Type, id
	}
	if g.forming != nil {
		g.forming.grown = true
	}
	g.insert(m)
	m.expires = g.after(freshTimeout)
	g.await(m, answer)
	return nil
}

// replace gives a static member that has restarted a new id. The generation goes on, unless the group now prefers another
// protocol, or the member other topics. The rest of its metadata does not count: that has the partitions that it owned.
// The group also rebalances if it was waiting for the predecessor to give up partitions.
func (g *group) replace(r *JoinRequest, id string, answer func(JoinResponse, error)) error {
	old, leader := g.instance(r.Instance), g.leader
	if !g.pay(&old.paid, r.Owner, g.memory(id, r.Type, &r.Profile)) {
		return errcode.GroupFull
	}
	g.delete(old, errcode.InstanceFenced)
	m := &member{id: id, Profile: r.Profile, assignment: old.assignment, paid: old.paid, unsynced: old.unsynced}
	g.insert(m)
	if leader == old.id {
		g.leader = id
	}
	needsAssignment := g.state != Stable || g.vote() != g.protocol || !g.sameTopics(old, m)
	if needsAssignment || old.owesRebalance() {
		g.await(m, answer)
		return nil
	}
	g.saved, m.admitted = "", true
	a := g.answer(m)
	if r.CanSkip {
		a.Skip = g.leader == id
	} else {
		a.Leader = leader // the member must not assign partitions again
	}
	reply(g.machine, answer, a, nil)
	return nil
}

// insert makes a member, which is paid for, a part of the group.
func (g *group) insert(m *member) {
	m.group, g.members[m.id] = g, m
	if m.Instance != nil {
		g.static[*m.Instance] = m
	}
	g.countProtocols(m.Protocols, 1)
	m.alive()
}

// delete undoes insert, and fails the member's requests.
func (g *group) delete(m *member, err error) {
	m.end(err)
	delete(g.members, m.id)
	if m.Instance != nil {
		delete(g.static, *m.Instance)
	}
	g.countProtocols(m.Protocols, -1)
}

// drop removes a member. The caller must regroup.
func (g *group) drop(m *member) {
	g.delete(m, errcode.UnknownMember)
	g.refund(&m.paid)
	if m.admitted && len(g.members) < smallGroup {
		g.saved = "" // otherwise the next machine would wait for the member
	}
}

// leave handles a member's request to leave. The caller must regroup, unless it returns an error.
func (g *group) leave(s Sender) error {
	if static := g.instance(s.Instance); static != nil && s.ID == "" {
		s.ID = static.id
	}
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

// expectedMember is a new member that must confirm its id.
type expectedMember struct {
	group, id string
	paid      payment
	expires   time.Time
}

// expect delays the next generation until a new member joins with this id, for d at most. It reports whether the owner has
// the memory for that.
func (g *group) expect(id, owner string, d time.Duration) bool {
	e := &expectedMember{group: g.name, id: id, expires: g.after(d)}
	if !g.pay(&e.paid, owner, g.memory(id, "", &Profile{})) {
		return false
	}
	g.expected[id] = e
	all := append(g.machine.unconfirmed[owner], e)
	g.machine.unconfirmed[owner] = all
	if len(all) > maxUnconfirmed {
		oldest := all[0]
		g.machine.update(oldest.group, func(g *group) { g.forget(oldest.id) })
	}
	return true
}

// stopExpecting removes an expected member.
func (g *group) stopExpecting(id string) {
	e, unconfirmed := g.expected[id], g.machine.unconfirmed
	delete(g.expected, id)
	g.refund(&e.paid)
	owner := e.paid.owner
	unconfirmed[owner] = slices.DeleteFunc(unconfirmed[owner], func(o *expectedMember) bool { return o == e })
	if len(unconfirmed[owner]) == 0 {
		delete(unconfirmed, owner)
	}
}

// forgetExpired stops waiting for the expected members whose time is up.
func (g *group) forgetExpired() {
	for id, e := range g.expected {
		if g.passed(e.expires) {
			g.forget(id)
		}
	}
}

// forget stops waiting for an expected member.
func (g *group) forget(id string) {
	g.stopExpecting(id)
	g.joinedAll()
}
