package groups

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/server/internal/fault"
)

const (
	// firstDelay is how long an empty group waits for further members after the first one has joined. Otherwise each of them
	// would cause a rebalance.
	firstDelay = 300 * time.Millisecond
	// smallGroup is the number of members up to which each leave is saved. A save writes all members.
	smallGroup = 100
)

// group has the members of a consumer group. All groups share one lock, so only the steps of a whole group visit all its
// members. The request of a single member does not.
type group struct {
	machine *Machine
	name    string
	generationState

	members    map[string]*member
	static     map[string]*member // by instance
	expected   map[string]*expectedMember
	supporters map[string]int // number of members, by protocol
	joined     int            // number of members whose join waits
	peak       int            // the most members and expected ones since the maps were made
	due        time.Time      // nothing expires before

	paid        int64 // bytes of all payments
	paidAtSave  int64
	assignments payment
	saved       State // the phase in the group's record; "" makes the group save itself again
}

// generationState is the current generation of a group, and the way to the next one.
type generationState struct {
	state                  State
	generation             int32
	skip                   int32 // generations to leave out before the next one
	protocolType, protocol string
	leader                 string    // id
	deadline               time.Time // of the state Joining or Syncing
	first                  bool      // the group was empty before it began to join
}

func newGroup(m *Machine, name string) *group {
	return &group{
		machine: m, name: name, generationState: generationState{state: Empty}, saved: Empty, due: m.now.Add(maxSession),
		members: map[string]*member{}, static: map[string]*member{}, expected: map[string]*expectedMember{}, supporters: map[string]int{},
	}
}

// settle ends an operation: it saves the group if necessary, and deletes it if it is unused.
func (g *group) settle() {
	// The next machine loads the saved state, so that must not be much larger than what the members pay for.
	if g.saved != g.phase() || g.saved != Empty && g.paid < g.paidAtSave/3*2 {
		g.save()
	}
	switch n := len(g.members) + len(g.expected); {
	case n == 0:
		g.refund(&g.assignments)
		delete(g.machine.groups, g.name)
	case n < g.peak/4:
		g.members, g.static, g.expected, g.supporters = remake(g.members), remake(g.static), remake(g.expected), remake(g.supporters)
		g.peak = n
	default:
		g.peak = max(g.peak, n)
	}
}

// sorted returns the members, sorted by id, so that a simulation is repeatable.
func (g *group) sorted() []*member {
	return slices.SortedFunc(maps.Values(g.members), func(a, b *member) int { return cmp.Compare(a.ID, b.ID) })
}

// payment is memory that a group has taken from an owner's share.
type payment struct {
	owner string
	bytes int64
}

// memory returns the bytes that a member needs. Its strings count twice, because a save copies them.
func (g *group) memory(id, protocolType string, p *Profile) int64 {
	const protocolMemory = 40
	n := len(g.name) + savedLength(id, p.Instance, p.ClientID, p.ClientHost, protocolType)
	for _, o := range p.Protocols {
		n += protocolMemory + savedLength(o.Name) + len(o.Metadata)
	}
	return int64(memberMemory + 2*n)
}

// pay replaces a payment with another one, and reports whether the quota has allowed that.
func (g *group) pay(p *payment, owner string, bytes int64) bool {
	memory, more := g.machine.config.Members, bytes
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

// after returns the time when d has passed, and makes the group tick then.
func (g *group) after(d time.Duration) time.Time {
	at := g.machine.now.Add(d)
	if at.Before(g.due) {
		g.due = at
	}
	return at
}

// passed reports whether a time has come. If not, the group ticks again then.
func (g *group) passed(at time.Time) bool {
	left := at.Sub(g.machine.now)
	if left > 0 {
		g.after(left)
	}
	return left <= 0
}

// tick removes the members whose time is up, and ends a state whose deadline has passed.
func (g *group) tick() {
	g.due = g.machine.now.Add(maxSession)
	for _, m := range g.sorted() {
		if m.joined == nil && m.synced == nil && g.members[m.ID] == m && g.passed(m.expires) {
			g.remove(m)
		}
	}
	for id, e := range g.expected {
		if g.passed(e.expires) {
			g.forget(id)
		}
	}
	switch leader := g.members[g.leader]; {
	case g.state == Joining && g.passed(g.deadline):
		g.first = false
		g.begin()
	case g.state == Syncing && g.passed(g.deadline) && leader != nil: // it has not assigned the partitions in time
		g.remove(leader)
	}
}

// await lets a member wait for the next generation.
func (g *group) await(m *member, answer func(JoinResponse, error)) {
	m.endJoin(fault.Rebalancing) // an earlier request of the same member
	m.joined = answer
	g.joined++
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
	for _, m := range g.sorted() {
		if !g.first {
			patience = max(patience, m.Rebalance)
		}
		m.endSync(fault.Rebalancing)
	}
	g.deadline = g.after(patience)
}

// joinedAll begins the next generation if all members have joined.
func (g *group) joinedAll() {
	if g.state == Joining && !g.first && g.joined == len(g.members) && len(g.expected) == 0 {
		g.begin()
	}
}

// begin begins the next generation with the members that have joined.
func (g *group) begin() {
	for _, m := range g.members {
		if m.joined == nil && m.Instance == "" {
			g.drop(m)
		}
	}
	if len(g.members) == 0 {
		g.state = Empty
		return
	}
	if g.joined == 0 {
		g.deadline = g.after(firstDelay) // all of them are static, and busy
		return
	}
	g.generation, g.skip = g.generation+g.skip+1, 0
	g.state, g.protocol = Syncing, g.vote()
	members := g.sorted()
	if leader := g.members[g.leader]; leader == nil || leader.joined == nil {
		g.leader = members[slices.IndexFunc(members, func(m *member) bool { return m.joined != nil })].ID
	}
	g.refund(&g.assignments)
	patience := firstDelay
	for _, m := range members {
		patience = max(patience, m.Rebalance)
		m.Assignment, m.admitted = nil, true
		m.endJoin(nil)
		m.alive()
	}
	g.deadline = g.after(patience)
}

// answer returns the answer to a member's join request.
func (g *group) answer(m *member) JoinResponse {
	return JoinResponse{Generation: g.generation, Type: g.protocolType, Protocol: g.protocol, Leader: g.leader, Member: m.ID, Assigns: m.ID == g.leader}
}

// sync handles a sync request. It arranges for the answer, unless it returns an error.
func (g *group) sync(s Sender, assignments map[string][]byte, answer func(SyncResponse, error)) error {
	m, err := g.find(s)
	if err != nil {
		return err
	}
	m.alive()
	switch {
	case g.state == Joining:
		return fault.Rebalancing
	case g.state == Syncing && m.ID == g.leader && !g.assign(m.Owner, assignments):
		return fault.GroupFull
	}
	m.endSync(fault.Rebalancing) // an earlier request of the same member
	m.synced = answer
	if g.state == Stable {
		m.endSync(nil)
	}
	return nil
}

// assign gives each member its assignment. It reports whether the owner has the memory for that.
func (g *group) assign(owner string, assignments map[string][]byte) bool {
	size := 0
	for id := range g.members {
		size += len(assignments[id])
	}
	if !g.pay(&g.assignments, owner, 2*int64(size)) {
		return false
	}
	g.state = Stable
	for _, m := range g.sorted() {
		m.Assignment = assignments[m.ID]
		m.endSync(nil)
	}
	return true
}

// countProtocols adds n to the supporters of a member's protocols.
func (g *group) countProtocols(m *member, n int) {
	for _, p := range m.Protocols {
		g.supporters[p.Name] += n
		if g.supporters[p.Name] == 0 {
			delete(g.supporters, p.Name)
		}
	}
}

// supports reports whether a member supports a protocol that all others support, too.
func (g *group) supports(r *JoinRequest) bool {
	others := len(g.members)
	if self := cmp.Or(g.members[r.Member], g.static[r.Instance]); self != nil {
		others--
		g.countProtocols(self, -1)
		defer g.countProtocols(self, 1)
	}
	common := func(p Protocol) bool { return g.supporters[p.Name] == others }
	return others == 0 || r.Type == g.protocolType && slices.ContainsFunc(r.Protocols, common)
}

// vote returns the protocol that most members prefer. All members support it.
func (g *group) vote() (best string) {
	votes := map[string]int{}
	for _, m := range g.members {
		if i := slices.IndexFunc(m.Protocols, func(p Protocol) bool { return g.supporters[p.Name] == len(g.members) }); i >= 0 {
			votes[m.Protocols[i].Name]++
		}
	}
	for _, name := range slices.Sorted(maps.Keys(votes)) {
		if votes[name] > votes[best] {
			best = name
		}
	}
	return best
}
