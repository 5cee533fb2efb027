package groups

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// firstDelay is how long an empty group waits for further members, again and again while they come. Otherwise each of them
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

	consumers *consumers // nil, unless it is a consumer group with members

	// Of the classic protocol.
	members    map[string]*member
	static     map[string]*member // by instance
	expected   map[string]*expectedMember
	supporters map[string]int // number of classic members, by protocol; also in a consumer group
	joined     int            // number of members whose join waits
	peak       int            // the most members and expected ones since the maps were made

	due         time.Time // nothing expires before
	paid        int64     // bytes of all payments
	paidAtSave  int64
	assignments payment
	saved       State // the phase in the group's record; "" makes the group save itself again
}

// generationState is the current generation of a group, and the way to the next one.
type generationState struct {
	history
	state    State
	skip     int32 // generations to leave out before the next one
	protocol string
	leader   string    // id
	deadline time.Time // for the joins, for the syncs, or of an idle group
	forming  *forming  // nil, unless the group was empty before it began to join
}

// history is what a group keeps without members.
type history struct {
	kind         Kind
	protocolType string
	generation   int32
}

// forming is the wait of a group for its first members.
type forming struct {
	grown bool      // a member has come during this delay
	end   time.Time // of the last delay
}

// addGroup adds an empty group. The caller must settle it.
func (m *Machine) addGroup(name string) *group {
	g := &group{
		machine: m, name: name, generationState: generationState{state: Empty}, saved: Empty, due: m.now.Add(maxSession),
		members: map[string]*member{}, static: map[string]*member{}, expected: map[string]*expectedMember{}, supporters: map[string]int{},
	}
	if offsets := m.offsets[name]; offsets != nil {
		g.history = offsets.history
	}
	m.groups[name] = g
	return g
}

// unused reports whether the group neither has nor expects members.
func (g *group) unused() bool { return g.state == Empty && len(g.expected) == 0 }

// settle ends an operation: it downgrades and saves the group if necessary, and frees what the group no longer needs.
func (g *group) settle() {
	g.tryDowngrade()
	offsets := g.machine.offsets[g.name]
	// The next machine loads the saved state, so that must not be much larger than what the members pay for.
	shrunk := g.saved != Empty && g.paid < g.paidAtSave/3*2
	if g.saved != g.phase() || shrunk || g.unused() && offsets != nil && offsets.history != g.history.kept() {
		g.save()
	}
	n := len(g.members) + len(g.expected)
	if n < g.peak/4 {
		g.members, g.static, g.expected, g.supporters = remake(g.members), remake(g.static), remake(g.expected), remake(g.supporters)
		g.peak = n
	}
	g.peak = max(g.peak, n)
	if g.consumers != nil {
		g.shrinkConsumers()
	}
	switch {
	case g.unused() && offsets != nil:
		delete(g.machine.groups, g.name)
	case g.unused():
		g.idle()
	}
}

// idle keeps an unused group for a while. It has no record, and no owner pays for it.
func (g *group) idle() {
	m := g.machine
	g.deadline, g.due = m.now.Add(idleTime), m.now.Add(maxSession)
	m.idle = append(m.idle, g)
	if len(m.idle) > maxIdle {
		m.idle[0].end()
	}
}

func (g *group) stopIdling() {
	g.machine.idle = slices.DeleteFunc(g.machine.idle, func(o *group) bool { return o == g })
}

// end removes an empty group.
func (g *group) end() {
	for id := range g.expected {
		g.stopExpecting(id)
	}
	g.stopIdling()
	delete(g.machine.groups, g.name)
}

// sorted returns the members, sorted by id, so that a simulation is repeatable.
func (g *group) sorted() []*member {
	return slices.SortedFunc(maps.Values(g.members), func(a, b *member) int { return cmp.Compare(a.id, b.id) })
}

// payment is memory that a group has taken from an owner's share.
type payment struct {
	owner string
	bytes int64
}

// memory returns the bytes that a member needs. Its strings count twice, because a save copies them.
func (g *group) memory(id, protocolType string, p *Profile) int64 {
	n := len(g.name) + len(id) + len(p.ClientID) + len(p.ClientHost) + len(protocolType)
	if p.Instance != nil {
		n += len(*p.Instance)
	}
	return int64(memberMemory + 2*(n+protocolsBytes(p.Protocols)))
}

// protocolsBytes returns the memory for one copy of a member's protocols.
func protocolsBytes(protocols []Protocol) (n int) {
	const protocolMemory = 40
	for _, p := range protocols {
		n += protocolMemory + len(p.Name) + len(p.Metadata)
	}
	return n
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

// tick removes the members whose time is up, and ends a wait whose deadline has passed.
func (g *group) tick() {
	g.due = g.machine.now.Add(maxSession)
	if g.consumers != nil {
		g.forgetExpired()
		g.tickConsumers()
		return
	}
	for _, m := range g.sorted() {
		waits := m.joined != nil || m.synced != nil
		if g.members[m.id] == m && (m.fresh || !waits) && g.passed(m.expires) {
			g.drop(m)
			g.regroup()
		}
	}
	g.forgetExpired()
	switch f, now := g.forming, g.machine.now; {
	case g.state == Empty || !g.passed(g.deadline):
	case g.state != Joining:
		g.dropUnsynced()
	case f != nil && f.grown && now.Before(f.end):
		f.grown, g.deadline = false, g.after(min(firstDelay, f.end.Sub(now)))
	default:
		g.begin()
	}
}

// dropUnsynced removes the members that have not asked for their assignments. No client would read their partitions.
func (g *group) dropUnsynced() {
	before := len(g.members)
	for _, m := range g.sorted() {
		if m.unsynced {
			g.drop(m)
		}
	}
	if len(g.members) < before {
		g.regroup()
	}
}

// await lets a member wait for the next generation.
func (g *group) await(m *member, answer func(JoinResponse, error)) {
	m.endJoin(errcode.Rebalancing) // an earlier request of the same member
	m.joined = answer
	g.joined++
	g.regroup()
}

// regroup follows each change of the members. It lets all of them join again, unless they are doing that.
func (g *group) regroup() {
	switch {
	case g.state == Joining:
		g.joinedAll()
	case len(g.members) == 0 && g.state == Empty:
	case len(g.members) == 0:
		g.begin()
	case g.state == Empty:
		g.state, g.deadline, g.forming = Joining, g.after(firstDelay), &forming{end: g.machine.now.Add(g.patience())}
	default:
		if g.state == Syncing {
			g.assign("", nil) // drops the assignments of the generation before, as Kafka does
		}
		g.state, g.deadline = Joining, g.after(g.patience())
		for _, m := range g.sorted() {
			m.endSync(errcode.Rebalancing)
		}
		g.joinedAll()
	}
}

// patience returns how long the group waits for the joins of its members, and then for their syncs.
func (g *group) patience() time.Duration {
	longest := firstDelay
	for _, m := range g.members {
		longest = max(longest, m.Rebalance)
	}
	return longest
}

// joinedAll begins the next generation if all members have joined.
func (g *group) joinedAll() {
	if g.state == Joining && g.forming == nil && g.joined == len(g.members) && len(g.expected) == 0 {
		g.begin()
	}
}

// begin begins the next generation with the static members, and the members that have joined. It may be empty.
func (g *group) begin() {
	for _, m := range g.members {
		if m.joined == nil && m.Instance == nil {
			g.drop(m)
		}
	}
	g.forming, g.deadline = nil, g.after(g.patience())
	if g.joined == 0 && len(g.members) > 0 {
		return // all of them are static, and busy
	}
	g.generation, g.skip = g.generation+g.skip+1, 0
	if len(g.members) == 0 {
		g.refund(&g.assignments)
		g.state, g.protocol, g.leader = Empty, "", ""
		return
	}
	g.state, g.protocol, g.leader = Syncing, g.vote(), g.elect().id
	for _, m := range g.sorted() {
		m.admitted, m.fresh, m.unsynced = true, false, true
		m.endJoin(nil)
		m.alive()
	}
}

// elect returns a leader among the members that have joined: the last leader, or else an old member, or else a new one.
func (g *group) elect() (leader *member) {
	for _, m := range g.sorted() {
		switch {
		case m.joined == nil:
		case m.id == g.leader:
			return m
		case leader == nil || leader.fresh && !m.fresh:
			leader = m
		}
	}
	return leader
}

// answer returns the answer to a member's join request.
func (g *group) answer(m *member) JoinResponse {
	return JoinResponse{Generation: g.generation, Type: g.protocolType, Protocol: g.protocol, Leader: g.leader, Member: m.id}
}

// sync handles a member's sync request. It arranges for the answer, unless it returns an error.
func (g *group) sync(m *member, r *SyncRequest, answer func(SyncResponse, error)) error {
	differs := func(claimed *string, actual string) bool { return claimed != nil && actual != "" && *claimed != actual }
	switch {
	case differs(r.Type, g.protocolType) || differs(r.Protocol, g.protocol):
		return errcode.InconsistentProtocol
	case g.state == Joining:
		return errcode.Rebalancing
	case g.state == Syncing && m.id == g.leader:
		if !g.assign(m.Owner, r.Assignments) {
			return errcode.GroupFull
		}
		g.state = Stable
		for _, o := range g.sorted() {
			o.endSync(nil)
		}
	}
	m.endSync(errcode.Rebalancing) // an earlier request of the same member
	m.synced, m.unsynced = answer, false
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
	for id, m := range g.members {
		m.assignment = assignments[id]
	}
	return true
}

// countProtocols adds n to the supporters of a member's protocols.
func (g *group) countProtocols(protocols []Protocol, n int) {
	for _, p := range protocols {
		g.supporters[p.Name] += n
		if g.supporters[p.Name] == 0 {
			delete(g.supporters, p.Name)
		}
	}
}

// supports reports whether a request has a protocol that all members support. As in Kafka, these include its sender.
func (g *group) supports(r *JoinRequest) bool {
	common := func(p Protocol) bool { return g.supporters[p.Name] == len(g.members) }
	return r.Type != "" && (g.state == Empty || r.Type == g.protocolType) && slices.ContainsFunc(r.Protocols, common)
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
