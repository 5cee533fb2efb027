package groups

import (
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
)

// anyGeneration matches each generation.
const anyGeneration = -2

// group is one consumer group. The coordinator's mutex guards it.
type group struct {
	coordinator            *Coordinator
	name                   string
	state                  State
	generation             int32
	skip                   int32 // generations to leave out before the next one
	protocolType, protocol string
	leader                 string // id
	members                map[string]*member
	static                 map[string]string      // the ids of static members by instance
	expected               map[string]*time.Timer // new members that must confirm their id; they are forgotten when it fires
	timer                  *time.Timer            // ends the state Joining or Syncing
	until                  time.Time              // when the timer must fire; an earlier call comes from a state before
	first                  bool                   // the group was empty before it began to join
	saved                  State                  // the phase that Save has received last; "" makes the coordinator save again
}

func newGroup(c *Coordinator, name string) *group {
	g := &group{coordinator: c, name: name, state: Empty, saved: Empty, members: map[string]*member{}, static: map[string]string{}, expected: map[string]*time.Timer{}}
	g.timer = time.AfterFunc(time.Hour, g.expire)
	g.timer.Stop()
	return g
}

// member is a member of a group.
type member struct {
	Member
	group              *group
	session, rebalance time.Duration
	protocols          []Protocol
	silence            *time.Timer // removes the member
	admitted           bool        // it has been in a generation, so its client keeps its id
	restored           bool        // it has sent no request to this coordinator yet

	// Requests that wait. Each channel has room for its answer.
	joined  chan result[JoinResponse]
	synced  chan result[[]byte]
	waiting bool // in joined
}

// alive restarts the time after which a silent member is removed.
func (m *member) alive() { m.silence.Reset(m.session) }

func (m *member) awaitSync() chan result[[]byte] {
	m.endSync(kerr.RebalanceInProgress, nil) // an earlier request of the same member
	m.synced = make(chan result[[]byte], 1)
	return m.synced
}

// endSync answers the sync request that waits, if there is one.
func (m *member) endSync(err error, assignment []byte) {
	if m.synced != nil {
		m.synced <- result[[]byte]{assignment, err}
		m.synced = nil
	}
}

// endJoin answers the join request that waits, if there is one.
func (m *member) endJoin(a JoinResponse, err error) {
	if m.waiting {
		m.waiting = false
		m.joined <- result[JoinResponse]{a, err}
	}
}

// end answers all requests with an error.
func (m *member) end(err error) {
	m.silence.Stop()
	m.endJoin(JoinResponse{Member: m.ID, Generation: -1}, err)
	m.endSync(err, nil)
}

func (m *member) metadata(protocol string) []byte {
	for _, p := range m.protocols {
		if p.Name == protocol {
			return p.Metadata
		}
	}
	return nil
}

// find returns a member that is in this generation.
func (g *group) find(id, instance string, generation int32) (*member, error) {
	if g == nil {
		return nil, kerr.UnknownMemberID
	}
	// The id of a restored member may be out of date. A client that is fenced gives up, but an unknown one joins again.
	if known, static := g.static[instance]; static && known != id && !g.members[known].restored {
		return nil, kerr.FencedInstanceID
	}
	m := g.members[id]
	switch {
	case m == nil:
		return nil, kerr.UnknownMemberID
	case generation > g.generation && m.restored && g.state == Joining: // the last coordinator has not saved that generation
		return nil, kerr.RebalanceInProgress
	case generation != g.generation && generation != anyGeneration:
		return nil, kerr.IllegalGeneration
	}
	m.restored = false
	return m, nil
}

// join handles a join request. If now is nil and there is no error, the answer follows in m.joined.
func (g *group) join(r *JoinRequest) (m *member, now *JoinResponse, err error) {
	if !g.supports(r) {
		return nil, nil, kerr.InconsistentGroupProtocol
	}
	if r.Member == "" {
		return g.joinNew(r)
	}
	if t := g.expected[r.Member]; t != nil {
		t.Stop()
		delete(g.expected, r.Member)
		return g.add(r, r.Member), nil, nil
	}
	if m, err = g.find(r.Member, r.Instance, anyGeneration); err != nil {
		return nil, nil, err
	}
	same := slices.EqualFunc(m.protocols, r.Protocols, func(a, b Protocol) bool { return a.Name == b.Name && string(a.Metadata) == string(b.Metadata) })
	if same && (g.state == Syncing || g.state == Stable && m.ID != g.leader) { // it has not received the last answer
		m.alive()
		a := g.answer(m)
		return m, &a, nil
	}
	m.protocols, m.session, m.rebalance = r.Protocols, r.Session, r.Rebalance
	g.await(m)
	return m, nil, nil
}

// joinNew handles the join request of a member without an id.
func (g *group) joinNew(r *JoinRequest) (m *member, now *JoinResponse, err error) {
	if len(g.members)+len(g.expected) >= maxMembers {
		return nil, nil, kerr.GroupMaxSizeReached
	}
	id := newID(r)
	old := g.members[g.static[r.Instance]]
	switch {
	case r.Instance != "" && old != nil:
		return g.replace(old, id, r)
	case r.Confirm && r.Instance == "":
		g.expect(id, r.Session)
		return &member{Member: Member{ID: id}}, nil, kerr.MemberIDRequired
	}
	return g.add(r, id), nil, nil
}

// replace gives a static member that has restarted a new id. The generation goes on, unless the group now prefers another
// protocol. The metadata does not count, because it has the partitions that the member owned when it joined.
func (g *group) replace(old *member, id string, r *JoinRequest) (*member, *JoinResponse, error) {
	leader := g.leader
	old.end(kerr.FencedInstanceID)
	delete(g.members, old.ID)
	m := g.newMember(r, id)
	m.Assignment = old.Assignment
	if leader == old.ID {
		g.leader = id
	}
	if g.state == Stable && g.vote() == g.protocol {
		g.saved, m.admitted = "", true
		m.alive()
		a := g.answer(m)
		a.Leader, a.Members = leader, nil // the member must not assign partitions again
		return m, &a, nil
	}
	g.await(m)
	return m, nil, nil
}

// expect delays the next generation until a new member joins with this id, for d at most.
func (g *group) expect(id string, d time.Duration) {
	g.expected[id] = time.AfterFunc(d, func() {
		_ = g.coordinator.locked(g.name, func(now *group) error {
			if now == g {
				g.forget(id)
			}
			return nil
		})
	})
}

// forget forgets a new member that must confirm its id.
func (g *group) forget(id string) {
	if t := g.expected[id]; t != nil {
		t.Stop()
		delete(g.expected, id)
		g.joinedAll()
	}
}

func (g *group) newMember(r *JoinRequest, id string) *member {
	m := &member{
		Member: Member{ID: id, Instance: r.Instance, ClientID: r.ClientID, ClientHost: r.ClientHost}, group: g,
		session: r.Session, rebalance: r.Rebalance, protocols: r.Protocols,
	}
	m.silence = time.AfterFunc(r.Session, func() {
		_ = g.coordinator.locked(g.name, func(now *group) error {
			if now == g && g.members[m.ID] == m && !m.waiting && m.synced == nil {
				g.remove(m)
			}
			return nil
		})
	})
	g.members[id] = m
	if r.Instance != "" {
		g.static[r.Instance] = id
	}
	return m
}

// add adds a new member, which waits for the next generation.
func (g *group) add(r *JoinRequest, id string) *member {
	if len(g.members) == 0 {
		g.protocolType = r.Type
	}
	m := g.newMember(r, id)
	g.await(m)
	return m
}

// await lets a member wait for the next generation.
func (g *group) await(m *member) {
	m.endJoin(JoinResponse{Member: m.ID, Generation: -1}, kerr.RebalanceInProgress) // an earlier request of the same member
	m.joined, m.waiting = make(chan result[JoinResponse], 1), true
	m.silence.Stop()
	g.rebalance()
	g.joinedAll()
}

// rebalance lets all members join again.
func (g *group) rebalance() {
	if g.state == Joining {
		return
	}
	g.first, g.state = g.state == Empty, Joining
	patience := firstDelay
	for _, m := range g.members {
		if !g.first {
			patience = max(patience, m.rebalance)
		}
		if m.synced != nil { // it could send no heartbeats while it waited
			m.endSync(kerr.RebalanceInProgress, nil)
			m.alive()
		}
	}
	g.setTimer(patience)
}

func (g *group) setTimer(d time.Duration) {
	g.until = time.Now().Add(d)
	g.timer.Reset(d)
}

// drop removes a member without starting a rebalance.
func (g *group) drop(m *member) {
	m.end(kerr.UnknownMemberID)
	delete(g.members, m.ID)
	if g.static[m.Instance] == m.ID {
		delete(g.static, m.Instance)
	}
	if m.admitted && len(g.members) < smallGroup {
		g.saved = "" // otherwise the next coordinator would wait for the member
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

// expire is called when the timer fires.
func (g *group) expire() {
	_ = g.coordinator.locked(g.name, func(now *group) error {
		switch {
		case now != g || time.Now().Before(g.until):
		case g.state == Joining:
			g.first = false
			g.begin()
		case g.state == Syncing: // the leader has not assigned the partitions in time
			if m := g.members[g.leader]; m != nil && m.synced == nil {
				g.remove(m)
			}
		}
		return nil
	})
}

// joinedAll begins the next generation if all members have joined.
func (g *group) joinedAll() {
	for _, m := range g.members {
		if !m.waiting {
			return
		}
	}
	if g.state == Joining && !g.first && len(g.expected) == 0 {
		g.begin()
	}
}

// begin begins the next generation with the members that have joined.
func (g *group) begin() {
	for _, m := range g.members {
		if !m.waiting && m.Instance == "" {
			g.drop(m)
		}
	}
	if len(g.members) == 0 {
		g.state = Empty
		return
	}
	var waiting []string
	for id, m := range g.members {
		if m.waiting {
			waiting = append(waiting, id)
		}
	}
	if len(waiting) == 0 {
		g.setTimer(firstDelay) // all of them are static, and busy
		return
	}
	g.generation, g.skip = g.generation+g.skip+1, 0
	g.state, g.protocol = Syncing, g.vote()
	if !slices.Contains(waiting, g.leader) {
		g.leader = slices.Min(waiting)
	}
	patience := time.Duration(0)
	for _, m := range g.members {
		patience = max(patience, m.rebalance)
		m.Assignment, m.admitted = nil, true
		m.endJoin(g.answer(m), nil)
		m.alive()
	}
	g.setTimer(max(patience, firstDelay))
}

// answer returns the answer to a member's join request.
func (g *group) answer(m *member) JoinResponse {
	a := JoinResponse{Generation: g.generation, Type: g.protocolType, Protocol: g.protocol, Leader: g.leader, Member: m.ID}
	if m.ID == g.leader {
		a.Members = g.describe().Members
	}
	return a
}

// assign gives each member its assignment.
func (g *group) assign(assignments map[string][]byte) {
	g.state = Stable
	g.timer.Stop()
	for id, m := range g.members {
		m.Assignment = assignments[id]
		if m.synced != nil {
			m.endSync(nil, m.Assignment)
			m.alive()
		}
	}
}

// supports reports whether a member supports a protocol that all others support, too.
func (g *group) supports(r *JoinRequest) bool {
	others := 0
	common := map[string]int{}
	for id, m := range g.members {
		if id == r.Member || r.Instance != "" && m.Instance == r.Instance {
			continue
		}
		others++
		for _, p := range m.protocols {
			common[p.Name]++
		}
	}
	return others == 0 || r.Type == g.protocolType && slices.ContainsFunc(r.Protocols, func(p Protocol) bool { return common[p.Name] == others })
}

// vote returns the protocol that most members prefer. All members support it.
func (g *group) vote() string {
	common, votes := map[string]int{}, map[string]int{}
	for _, m := range g.members {
		for _, p := range m.protocols {
			common[p.Name]++
		}
	}
	for _, m := range g.members {
		for _, p := range m.protocols {
			if common[p.Name] == len(g.members) {
				votes[p.Name]++
				break
			}
		}
	}
	best := ""
	for _, name := range slices.Sorted(maps.Keys(votes)) {
		if best == "" || votes[name] > votes[best] {
			best = name
		}
	}
	return best
}
