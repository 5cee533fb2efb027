package groups

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/server/internal/fault"
)

const (
	// maxPrefix is the length, in bytes, at which the name of a client or an instance is cut in the id of a member.
	maxPrefix = 255
	// maxUnconfirmed is the number of new members of an owner that can wait to confirm their ids. A further one replaces the
	// oldest one, whose client then starts again.
	maxUnconfirmed = 1000
)

// member is a member of a group. Its exported fields are stored as JSON, so their tags must not change.
type member struct {
	ID string `json:"id"`
	Profile
	Assignment []byte `json:"assignment"`

	group    *group
	paid     payment
	expires  time.Time // end of its session, unless a request waits
	admitted bool      // it has been in a generation, so its client keeps its id
	restored bool      // it has sent no request to this machine yet

	// Answers to the requests that wait, or nil.
	joined func(JoinResponse, error)
	synced func(SyncResponse, error)
}

// newID returns the id of a new member.
func newID(p *Profile) string {
	prefix := cmp.Or(p.Instance, p.ClientID, "member")
	return strings.ToValidUTF8(prefix[:min(len(prefix), maxPrefix)], "") + "-" + rand.Text() // or JSON would change the id
}

// alive restarts the member's session.
func (m *member) alive() { m.expires = m.group.after(m.Session) }

// endJoin answers the join request that waits, if there is one.
func (m *member) endJoin(err error) {
	g := m.group
	if m.joined != nil {
		reply(g.machine, m.joined, g.answer(m), err)
		m.joined = nil
		g.joined--
	}
}

// endSync answers the sync request that waits, if there is one.
func (m *member) endSync(err error) {
	g := m.group
	if m.synced != nil {
		reply(g.machine, m.synced, SyncResponse{g.protocolType, g.protocol, m.Assignment}, err)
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

// find returns the sender of a request, if it is a member in this generation.
func (g *group) find(s Sender) (*member, error) {
	// The id of a restored member may be out of date. A client that is fenced gives up, but an unknown one joins again.
	if known := g.static[s.Instance]; known != nil && known.ID != s.ID && !known.restored {
		return nil, fault.InstanceFenced
	}
	m := g.members[s.ID]
	switch {
	case m == nil:
		return nil, fault.UnknownMember
	case s.Generation > g.generation && m.restored && g.state == Joining: // the last machine has not saved that generation
		return nil, fault.Rebalancing
	case s.Generation != g.generation:
		return nil, fault.IllegalGeneration
	}
	m.restored = false
	return m, nil
}

// join handles a join request. It arranges for the answer, unless it returns an error. It sets the id of a new member in r.
func (g *group) join(r *JoinRequest, answer func(JoinResponse, error)) error {
	switch {
	case !g.supports(r):
		return fault.InconsistentProtocol
	case r.Member == "":
		return g.joinNew(r, answer)
	case g.expected[r.Member] != nil:
		g.stopExpecting(r.Member)
		return g.add(r, r.Member, answer)
	}
	m, err := g.find(Sender{r.Member, r.Instance, g.generation})
	if err != nil {
		return err
	}
	same := slices.EqualFunc(m.Protocols, r.Protocols, func(a, b Protocol) bool { return a.Name == b.Name && bytes.Equal(a.Metadata, b.Metadata) })
	if same && (g.state == Syncing || g.state == Stable && m.ID != g.leader) { // it has not received the last answer
		m.alive()
		reply(g.machine, answer, g.answer(m), nil)
		return nil
	}
	r.Instance, r.ClientID, r.ClientHost = m.Instance, m.ClientID, m.ClientHost // the member keeps them
	if !g.pay(&m.paid, r.Owner, g.memory(m.ID, r.Type, &r.Profile)) {
		return fault.GroupFull
	}
	g.countProtocols(m, -1)
	m.Profile = r.Profile
	g.countProtocols(m, 1)
	g.await(m, answer)
	return nil
}

// joinNew handles the join request of a member without an id.
func (g *group) joinNew(r *JoinRequest, answer func(JoinResponse, error)) error {
	id := newID(&r.Profile)
	switch {
	case len(g.members)+len(g.expected) >= maxMembers:
		return fault.GroupFull
	case g.static[r.Instance] != nil:
		return g.replace(r, id, answer)
	case !r.Confirm || r.Instance != "":
		return g.add(r, id, answer)
	case !g.expect(id, r.Owner, r.Session):
		return fault.GroupFull
	}
	r.Member = id
	return fault.MemberIDRequired
}

// add adds a new member, which waits for the next generation.
func (g *group) add(r *JoinRequest, id string, answer func(JoinResponse, error)) error {
	m := &member{ID: id, Profile: r.Profile}
	if !g.pay(&m.paid, r.Owner, g.memory(id, r.Type, &r.Profile)) {
		g.joinedAll() // the others may have waited only for this member
		return fault.GroupFull
	}
	if len(g.members) == 0 {
		g.protocolType = r.Type
	}
	g.insert(m)
	g.await(m, answer)
	return nil
}

// replace gives a static member that has restarted a new id. The generation goes on, unless the group now prefers another
// protocol. The metadata does not count, because it has the partitions that the member owned when it joined.
func (g *group) replace(r *JoinRequest, id string, answer func(JoinResponse, error)) error {
	old, leader := g.static[r.Instance], g.leader
	if !g.pay(&old.paid, r.Owner, g.memory(id, r.Type, &r.Profile)) {
		return fault.GroupFull
	}
	g.delete(old, fault.InstanceFenced)
	m := &member{ID: id, Profile: r.Profile, Assignment: old.Assignment, paid: old.paid}
	g.insert(m)
	if leader == old.ID {
		g.leader = id
	}
	if g.state != Stable || g.vote() != g.protocol {
		g.await(m, answer)
		return nil
	}
	g.saved, m.admitted = "", true
	a := g.answer(m)
	a.Leader, a.Assigns = leader, false // the member must not assign partitions again
	reply(g.machine, answer, a, nil)
	return nil
}

// insert makes a member, which is paid for, a part of the group.
func (g *group) insert(m *member) {
	m.group, g.members[m.ID] = g, m
	if m.Instance != "" {
		g.static[m.Instance] = m
	}
	g.countProtocols(m, 1)
	m.alive()
}

// delete undoes insert, and fails the member's requests.
func (g *group) delete(m *member, err error) {
	m.end(err)
	delete(g.members, m.ID)
	if g.static[m.Instance] == m {
		delete(g.static, m.Instance)
	}
	g.countProtocols(m, -1)
}

// drop removes a member without starting a rebalance.
func (g *group) drop(m *member) {
	g.delete(m, fault.UnknownMember)
	g.refund(&m.paid)
	if m.admitted && len(g.members) < smallGroup {
		g.saved = "" // otherwise the next machine would wait for the member
	}
}

// remove removes a member, and lets the others join again.
func (g *group) remove(m *member) {
	g.drop(m)
	if len(g.members) > 0 {
		g.rebalance()
		g.joinedAll()
	}
}

// leave handles a member's request to leave.
func (g *group) leave(s Sender) error {
	if known := g.static[s.Instance]; known != nil && s.ID == "" {
		s.ID = known.ID
	}
	if g.expected[s.ID] != nil {
		g.forget(s.ID)
		return nil
	}
	m, err := g.find(Sender{s.ID, s.Instance, g.generation})
	if err != nil {
		return err
	}
	g.remove(m)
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

// forget stops waiting for an expected member.
func (g *group) forget(id string) {
	g.stopExpecting(id)
	g.joinedAll()
}
