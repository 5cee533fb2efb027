package groups

import (
	"container/list"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
)

// anyGeneration matches each generation.
const anyGeneration = -2

// group is one consumer group.
type group struct {
	coordinator *Coordinator
	name        string

	mu                     sync.Mutex // guards the rest, and the members
	ended                  bool       // the coordinator no longer has the group
	paid                   int64      // bytes of all payments
	paidAtSave             int64      // the same, when Save was last called
	assignments            payment
	peak                   int // the most members and expected ones since the maps were made
	state                  State
	generation             int32
	skip                   int32 // generations to leave out before the next one
	protocolType, protocol string
	leader                 string // id
	members                map[string]*member
	static                 map[string]string // the ids of static members by instance
	expected               map[string]*expectedMember
	timer                  *time.Timer // ends the state Joining or Syncing
	until                  time.Time   // when the timer must fire; an earlier call comes from a state before
	first                  bool        // the group was empty before it began to join
	saved                  State       // the phase that Save has received last; "" makes the coordinator save again
}

func newGroup(c *Coordinator, name string) *group {
	return &group{coordinator: c, name: name, state: Empty, saved: Empty, members: map[string]*member{}, static: map[string]string{}, expected: map[string]*expectedMember{}}
}

// locked calls do with the lock, unless the group has ended. Afterwards it saves the group, and ends it if it is unused.
func (g *group) locked(do func()) (called bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ended {
		return false
	}
	do()
	// The next coordinator loads the saved state, so that must not be much larger than what the members pay for.
	if g.saved != g.phase() || g.saved != Empty && g.paid < g.paidAtSave/3*2 {
		g.save()
	}
	switch n := len(g.members) + len(g.expected); {
	case n == 0:
		g.end()
	case n < g.peak/4: // maps never shrink
		g.members, g.static, g.expected, g.peak = remake(g.members), remake(g.static), remake(g.expected), n
	default:
		g.peak = max(g.peak, n)
	}
	return true
}

func remake[V any](m map[string]V) map[string]V { return maps.Collect(maps.All(m)) }

func (g *group) unused() bool { return len(g.members)+len(g.expected) == 0 }

// end ends the requests that wait, and removes the group from its coordinator, without saving it.
func (g *group) end() {
	if g.ended {
		return
	}
	g.ended = true
	for _, m := range g.members {
		m.end(kerr.NotCoordinator)
		g.refund(&m.paid)
	}
	for id := range g.expected {
		g.stopExpecting(id)
	}
	g.refund(&g.assignments)
	g.stopTimer()
	c := g.coordinator
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.groups, g.name)
}

// payment is memory that a group has taken from an owner's share.
type payment struct {
	owner string
	bytes int64
}

// pay replaces a payment with another one, and reports whether the quota has allowed that.
func (g *group) pay(p *payment, owner string, bytes int64) bool {
	memory, more := g.coordinator.memory, bytes
	if p.owner == owner {
		more -= p.bytes
	}
	if !memory.Take(owner, more) {
		return false
	}
	if p.owner != owner {
		memory.Add(p.owner, -p.bytes)
	}
	g.paid += bytes - p.bytes
	*p = payment{owner, bytes}
	return true
}

func (g *group) refund(p *payment) { g.pay(p, p.owner, 0) }

// expectedMember is a new member that must confirm its id.
type expectedMember struct {
	paid  payment
	timer *time.Timer   // forgets the member
	place *list.Element // in Coordinator.unconfirmed
}

// member is a member of a group.
type member struct {
	Member
	paid               payment
	session, rebalance time.Duration
	protocols          []Protocol
	silence            *time.Timer // removes the member
	admitted           bool        // it has been in a generation, so its client keeps its id
	restored           bool        // it has sent no request to this coordinator yet

	// Requests that wait. Each channel has room for its answer.
	joined  chan result[JoinResponse]
	synced  chan result[SyncResponse]
	waiting bool // in joined
}

// alive restarts the time after which a silent member is removed.
func (m *member) alive() { m.silence.Reset(m.session) }

func (m *member) awaitSync() chan result[SyncResponse] {
	m.endSync(SyncResponse{}, kerr.RebalanceInProgress) // an earlier request of the same member
	m.synced = make(chan result[SyncResponse], 1)
	return m.synced
}

// endSync answers the sync request that waits, if there is one.
func (m *member) endSync(a SyncResponse, err error) {
	if m.synced != nil {
		m.synced <- result[SyncResponse]{a, err}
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
	m.endSync(SyncResponse{}, err)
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
	if g.expected[r.Member] != nil {
		g.stopExpecting(r.Member)
		m, err = g.add(r, r.Member)
		return m, nil, err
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
	again := *r
	again.Instance, again.ClientID = m.Instance, m.ClientID // the member keeps them
	if !g.pay(&m.paid, r.Owner, again.memory(m.ID)) {
		return nil, nil, kerr.GroupMaxSizeReached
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
		if !g.expect(id, r.Owner, r.Session) {
			return nil, nil, kerr.GroupMaxSizeReached
		}
		return &member{Member: Member{ID: id}}, nil, kerr.MemberIDRequired
	}
	m, err = g.add(r, id)
	return m, nil, err
}

// replace gives a static member that has restarted a new id. The generation goes on, unless the group now prefers another
// protocol. The metadata does not count, because it has the partitions that the member owned when it joined.
func (g *group) replace(old *member, id string, r *JoinRequest) (*member, *JoinResponse, error) {
	if !g.pay(&old.paid, r.Owner, r.memory(id)) {
		return nil, nil, kerr.GroupMaxSizeReached
	}
	leader := g.leader
	old.end(kerr.FencedInstanceID)
	delete(g.members, old.ID)
	m := g.newMember(r, id, old.paid)
	m.Assignment = old.Assignment
	if leader == old.ID {
		g.leader = id
	}
	if g.state == Stable && g.vote() == g.protocol {
		g.saved, m.admitted = "", true
		m.alive()
		a := g.answer(m)
		a.Leader, a.Assigns = leader, false // the member must not assign partitions again
		return m, &a, nil
	}
	g.await(m)
	return m, nil, nil
}

// expect delays the next generation until a new member joins with this id, for d at most. It reports whether the owner has
// the memory for that.
func (g *group) expect(id, owner string, d time.Duration) bool {
	e, r := &expectedMember{}, JoinRequest{Group: g.name}
	if !g.pay(&e.paid, owner, r.memory(id)) {
		return false
	}
	g.expected[id] = e
	e.timer = time.AfterFunc(d, func() { g.locked(func() { g.forget(id) }) })
	c := g.coordinator
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.unconfirmed[owner] == nil {
		c.unconfirmed[owner] = list.New()
	}
	timers := c.unconfirmed[owner]
	e.place = timers.PushBack(e.timer)
	if timers.Len() > maxUnconfirmed {
		timers.Remove(timers.Front()).(*time.Timer).Reset(0)
	}
	return true
}

// stopExpecting removes an expected member.
func (g *group) stopExpecting(id string) {
	e, c := g.expected[id], g.coordinator
	delete(g.expected, id)
	g.refund(&e.paid)
	c.mu.Lock()
	defer c.mu.Unlock()
	e.timer.Stop()
	if timers := c.unconfirmed[e.paid.owner]; timers != nil {
		timers.Remove(e.place) // it may have been removed before
		if timers.Len() == 0 {
			delete(c.unconfirmed, e.paid.owner)
		}
	}
}

// forget forgets a new member that must confirm its id.
func (g *group) forget(id string) {
	if g.expected[id] != nil {
		g.stopExpecting(id)
		g.joinedAll()
	}
}

func (g *group) newMember(r *JoinRequest, id string, paid payment) *member {
	m := &member{
		Member: Member{ID: id, Instance: r.Instance, ClientID: r.ClientID, ClientHost: r.ClientHost}, paid: paid,
		session: r.Session, rebalance: r.Rebalance, protocols: r.Protocols,
	}
	m.silence = time.AfterFunc(r.Session, func() {
		g.locked(func() {
			if g.members[m.ID] == m && !m.waiting && m.synced == nil {
				g.remove(m)
			}
		})
	})
	g.members[id] = m
	if r.Instance != "" {
		g.static[r.Instance] = id
	}
	return m
}

// add adds a new member, which waits for the next generation.
func (g *group) add(r *JoinRequest, id string) (*member, error) {
	var paid payment
	if !g.pay(&paid, r.Owner, r.memory(id)) {
		g.joinedAll() // the others may have waited only for this member
		return nil, kerr.GroupMaxSizeReached
	}
	if len(g.members) == 0 {
		g.protocolType = r.Type
	}
	m := g.newMember(r, id, paid)
	g.await(m)
	return m, nil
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
			m.endSync(SyncResponse{}, kerr.RebalanceInProgress)
			m.alive()
		}
	}
	g.setTimer(patience)
}

func (g *group) setTimer(d time.Duration) {
	g.until = time.Now().Add(d)
	if g.timer == nil {
		g.timer = time.AfterFunc(d, func() { g.locked(g.expire) })
		return
	}
	g.timer.Reset(d)
}

func (g *group) stopTimer() {
	if g.timer != nil {
		g.timer.Stop()
	}
}

// drop removes a member without starting a rebalance.
func (g *group) drop(m *member) {
	m.end(kerr.UnknownMemberID)
	g.refund(&m.paid)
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
	switch {
	case time.Now().Before(g.until):
	case g.state == Joining:
		g.first = false
		g.begin()
	case g.state == Syncing: // the leader has not assigned the partitions in time
		if m := g.members[g.leader]; m != nil && m.synced == nil {
			g.remove(m)
		}
	}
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
	g.refund(&g.assignments)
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
	return JoinResponse{Generation: g.generation, Type: g.protocolType, Protocol: g.protocol, Leader: g.leader, Member: m.ID, Assigns: m.ID == g.leader}
}

// synced returns the answer to a member's sync request.
func (g *group) synced(m *member) SyncResponse {
	return SyncResponse{g.protocolType, g.protocol, m.Assignment}
}

// payAssignments takes the memory for the assignments of the members, and reports whether the owner has it.
func (g *group) payAssignments(owner string, assignments map[string][]byte) bool {
	n := 0
	for id := range g.members {
		n += len(assignments[id])
	}
	return g.pay(&g.assignments, owner, 2*int64(n))
}

// assign gives each member its assignment.
func (g *group) assign(assignments map[string][]byte) {
	g.state = Stable
	g.stopTimer()
	for id, m := range g.members {
		m.Assignment = assignments[id]
		if m.synced != nil {
			m.endSync(g.synced(m), nil)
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
		m.countProtocols(common)
	}
	return others == 0 || r.Type == g.protocolType && slices.ContainsFunc(r.Protocols, func(p Protocol) bool { return common[p.Name] == others })
}

// countProtocols adds 1 for each protocol that the member supports, even if it names one twice.
func (m *member) countProtocols(counts map[string]int) {
	for i, p := range m.protocols {
		if !slices.ContainsFunc(m.protocols[:i], func(o Protocol) bool { return o.Name == p.Name }) {
			counts[p.Name]++
		}
	}
}

// vote returns the protocol that most members prefer. All members support it.
func (g *group) vote() string {
	common, votes := map[string]int{}, map[string]int{}
	for _, m := range g.members {
		m.countProtocols(common)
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
