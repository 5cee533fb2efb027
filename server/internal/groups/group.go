package groups

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// initialDelay is how long a formerly empty classic group waits for more members before its first generation, like
	// Kafka's group.initial.rebalance.delay.ms. The delay repeats while members keep arriving.
	initialDelay = 300 * time.Millisecond
	// smallGroup is the size up to which a classic group is saved whenever a member leaves. Larger groups are not,
	// because each save writes all members.
	smallGroup = 100
)

// group is the membership state of a classic or a KIP-848 group. All groups share one lock, so a single member's
// request avoids iterating over the members; only transitions of the whole group, such as a rebalance, do that.
type group struct {
	machine *Machine
	name    string
	generationState

	consumers *consumers // nil unless this is a KIP-848 group with members

	// The state of the classic protocol.
	members    map[string]*member
	static     map[string]*member         // by instance id
	expected   map[string]*expectedMember // new members that must repeat their join with the id that they were given
	supporters map[string]int             // classic members per supported protocol; also in a KIP-848 group
	joined     int                        // number of members with a waiting JoinGroup
	peak       int                        // highest len(members)+len(expected); far below it, the maps are reallocated

	nextTickAt    time.Time    // when the group next needs a tick; no timeout ends earlier
	chargedBytes  int64        // all memory that the group has charged to quotas
	chargedAtSave int64        // chargedBytes when the group was last saved
	assignments   memoryCharge // the memory for the classic members' assignments
	saved         State        // Stable, Joining or Empty, as last saved to the log; "" forces another save
}

// generationState holds a group's current generation, and the progress of the rebalance that leads to the next one.
type generationState struct {
	groupMeta
	state    State
	skip     int32 // generation numbers to skip at the next rebalance, because clients may have seen them
	protocol string
	leader   string            // member id
	deadline time.Time         // when the wait for joins or for syncs ends, or when an idle group is removed
	forming  *initialRebalance // set only during the first rebalance of a formerly empty group
}

// groupMeta is the metadata that a group keeps even while it has no members.
type groupMeta struct {
	kind         Kind
	protocolType string
	generation   int32
}

// initialRebalance tracks the delay during which a formerly empty classic group waits for more members to join.
type initialRebalance struct {
	grown bool      // a member has joined during the current delay, so the delay will be extended
	end   time.Time // the delay is not extended beyond this time
}

// addGroup adds an empty group to the state machine. If the name has committed offsets, the group continues with the
// type and the generation that were kept with them. The caller must call finishUpdate, which saves the group or
// schedules its removal.
func (m *Machine) addGroup(name string) *group {
	g := &group{
		machine:         m,
		name:            name,
		generationState: generationState{state: Empty},
		saved:           Empty,
		nextTickAt:      m.now.Add(maxSession),
		members:         map[string]*member{},
		static:          map[string]*member{},
		expected:        map[string]*expectedMember{},
		supporters:      map[string]int{},
	}
	if offsets := m.offsets[name]; offsets != nil {
		g.groupMeta = offsets.groupMeta
	}
	m.groups[name] = g
	return g
}

// unused reports whether the group is empty and no new member is in the middle of joining.
func (g *group) unused() bool { return g.state == Empty && len(g.expected) == 0 }

// finishUpdate runs after each operation on the group. It converts the group back to the classic protocol if it can,
// saves the group if its record is out of date, and frees memory that is no longer needed.
func (g *group) finishUpdate() {
	g.tryDowngrade()
	offsets := g.machine.offsets[g.name]
	// Save the group again when it has shrunk by a third. The next leader loads the saved state, which therefore must
	// not be much larger than what the memory quotas account for.
	shrunk := g.saved != Empty && g.chargedBytes < g.chargedAtSave/3*2
	// A group without members keeps its type and generation (groupMeta) with its offsets. That copy may be outdated.
	metaChanged := g.unused() && offsets != nil && offsets.groupMeta != g.groupMeta.kept()
	if g.saved != g.phase() || shrunk || metaChanged {
		g.save()
	}
	// Go maps never shrink, so copy them when most members have left.
	n := len(g.members) + len(g.expected)
	if n < g.peak/4 {
		g.members = remake(g.members)
		g.static = remake(g.static)
		g.expected = remake(g.expected)
		g.supporters = remake(g.supporters)
		g.peak = n
	}
	g.peak = max(g.peak, n)
	if g.consumers != nil {
		g.shrinkConsumers()
	}
	switch {
	case g.unused() && offsets != nil:
		// An empty group continues to exist through its committed offsets alone.
		delete(g.machine.groups, g.name)
	case g.unused():
		g.startIdling()
	}
}

// startIdling schedules a group that has neither members nor offsets for removal after idleTime. Until then, the group
// exists only in memory, and counts against no quota.
func (g *group) startIdling() {
	m := g.machine
	// The state machine checks the deadlines in m.idle itself, so the group's own tick can be far in the future.
	g.deadline, g.nextTickAt = m.now.Add(idleTime), m.now.Add(maxSession)
	m.idle = append(m.idle, g)
	// If there are too many such groups, remove the oldest at once.
	if len(m.idle) > maxIdle {
		m.idle[0].end()
	}
}

// stopIdling cancels the scheduled removal of a group that had neither members nor offsets.
func (g *group) stopIdling() {
	g.machine.idle = slices.DeleteFunc(g.machine.idle, func(o *group) bool { return o == g })
}

// end removes an empty group from the state machine.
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

// memoryCharge records how much memory is charged to the quota of an owner, which is a user or a client address.
type memoryCharge struct {
	owner string
	bytes int64
}

// memory returns the bytes to charge for a classic member. Strings count twice, because saving the group copies them.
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

// tryCharge updates p, which records the memory quota that a part of the group uses, to the given owner and size. It
// refunds the previous charge. If the new one would exceed the owner's quota, it changes nothing and returns false.
func (g *group) tryCharge(p *memoryCharge, owner string, bytes int64) bool {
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
	g.chargedBytes += bytes - p.bytes
	*p = memoryCharge{owner, bytes}
	return true
}

// refund returns the memory of a charge to its owner's quota.
func (g *group) refund(p *memoryCharge) { g.tryCharge(p, p.owner, 0) }

// tickAfter returns the deadline that is d from now, and schedules a tick of the group for that time.
func (g *group) tickAfter(d time.Duration) time.Time {
	at := g.machine.now.Add(d)
	if at.Before(g.nextTickAt) {
		g.nextTickAt = at
	}
	return at
}

// passed reports whether a deadline has been reached. If not, it schedules a tick of the group for the deadline.
func (g *group) passed(at time.Time) bool {
	left := at.Sub(g.machine.now)
	if left > 0 {
		g.tickAfter(left)
	}
	return left <= 0
}

// tick handles the group's timeouts: it removes members whose sessions have expired, and ends the join or sync phase of
// a rebalance when its deadline has passed.
func (g *group) tick() {
	// Begin with a distant next tick. Each call of g.passed moves it up to a deadline that is still to come.
	g.nextTickAt = g.machine.now.Add(maxSession)
	if g.consumers != nil {
		// This is a KIP-848 group. The rest of the function is for classic groups.
		g.forgetExpired()
		g.tickConsumers()
		return
	}
	for _, m := range g.sorted() {
		// A member cannot send heartbeats while its JoinGroup or SyncGroup waits, so only a new member times out then.
		waits := m.waitingJoin != nil || m.waitingSync != nil
		if g.members[m.id] == m && (m.fresh || !waits) && g.passed(m.expires) {
			g.drop(m)
			g.rebalance()
		}
	}
	g.forgetExpired()
	switch f, now := g.forming, g.machine.now; {
	case g.state == Empty || !g.passed(g.deadline):
	case g.state != Joining:
		// The sync phase has timed out. Remove the members that have not sent SyncGroup.
		g.dropUnsynced()
	case f != nil && f.grown && now.Before(f.end):
		// Members are still arriving for the group's first rebalance, so extend the initial delay.
		f.grown, g.deadline = false, g.tickAfter(min(initialDelay, f.end.Sub(now)))
	default:
		g.completeJoin()
	}
}

// dropUnsynced removes the members that have not sent SyncGroup in time, because nobody would consume their partitions.
func (g *group) dropUnsynced() {
	before := len(g.members)
	for _, m := range g.sorted() {
		if m.unsynced {
			g.drop(m)
		}
	}
	if len(g.members) < before {
		g.rebalance()
	}
}

// holdJoin holds a member's JoinGroup until the next generation begins, and starts a rebalance if none is in progress.
func (g *group) holdJoin(m *member, respond func(JoinResponse, error)) {
	m.endJoin(errcode.Rebalancing) // an earlier request of the same member
	m.waitingJoin = respond
	g.joined++
	g.rebalance()
}

// rebalance must be called after each membership change in a classic group. It starts a rebalance or, if the members
// are already rejoining, checks whether all of them have.
func (g *group) rebalance() {
	switch {
	case g.state == Joining:
		g.tryCompleteJoin()
	case len(g.members) == 0 && g.state == Empty:
	case len(g.members) == 0:
		// The last member has left, so begin an empty generation.
		g.completeJoin()
	case g.state == Empty:
		// The first member has joined. Wait briefly for more, like Kafka's group.initial.rebalance.delay.ms.
		g.state = Joining
		g.deadline = g.tickAfter(initialDelay)
		g.forming = &initialRebalance{end: g.machine.now.Add(g.rebalanceTimeout())}
	default:
		if g.state == Syncing {
			g.assign("", nil) // drops the assignments of the generation before, as Kafka does
		}
		g.state, g.deadline = Joining, g.tickAfter(g.rebalanceTimeout())
		for _, m := range g.sorted() {
			m.endSync(errcode.Rebalancing)
		}
		g.tryCompleteJoin()
	}
}

// rebalanceTimeout returns how long the group waits for its members to join, and then to sync: the longest rebalance
// timeout of any member.
func (g *group) rebalanceTimeout() time.Duration {
	longest := initialDelay
	for _, m := range g.members {
		longest = max(longest, m.Rebalance)
	}
	return longest
}

// tryCompleteJoin begins the next generation if all members have joined.
// It does not cut a new group's initial delay short (g.forming), and it waits for new members that must repeat their
// JoinGroup with the id that they were given (g.expected).
func (g *group) tryCompleteJoin() {
	if g.state == Joining && g.forming == nil && g.joined == len(g.members) && len(g.expected) == 0 {
		g.completeJoin()
	}
}

// completeJoin ends the join phase of a rebalance. It removes the dynamic members that have not rejoined, begins the
// next generation, which may be empty, and responds to the waiting JoinGroup requests.
func (g *group) completeJoin() {
	for _, m := range g.members {
		if m.waitingJoin == nil && m.Instance == nil {
			g.drop(m)
		}
	}
	// End a new group's initial delay (g.forming), and restart the rebalance timeout.
	g.forming, g.deadline = nil, g.tickAfter(g.rebalanceTimeout())
	if g.joined == 0 && len(g.members) > 0 {
		return // only static members are left, and none has rejoined, so none can lead
	}
	// g.skip jumps over numbers that clients may have seen already, for example from a previous coordinator.
	g.generation, g.skip = g.generation+g.skip+1, 0
	if len(g.members) == 0 {
		g.refund(&g.assignments)
		g.state, g.protocol, g.leader = Empty, "", ""
		return
	}
	g.state, g.protocol, g.leader = Syncing, g.selectProtocol(), g.elect().id
	for _, m := range g.sorted() {
		// The member is now part of a generation, and must send SyncGroup next.
		m.admitted, m.fresh, m.unsynced = true, false, true
		m.endJoin(nil)
		m.restartSession()
	}
}

// elect picks the group leader among the members that have joined. It prefers the previous leader, and then a member of
// an earlier generation.
func (g *group) elect() (leader *member) {
	for _, m := range g.sorted() {
		switch {
		case m.waitingJoin == nil:
		case m.id == g.leader:
			return m
		case leader == nil || leader.fresh && !m.fresh:
			leader = m
		}
	}
	return leader
}

// joinResponse returns the JoinGroup response for a member in the current generation.
func (g *group) joinResponse(m *member) JoinResponse {
	return JoinResponse{
		Generation: g.generation,
		Type:       g.protocolType,
		Protocol:   g.protocol,
		Leader:     g.leader,
		Member:     m.id,
	}
}

// sync handles a member's SyncGroup request. Unless it returns an error, respond is called once the group leader has
// sent the assignments, or the rebalance is interrupted.
func (g *group) sync(m *member, r *SyncRequest, respond func(SyncResponse, error)) error {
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
	// Hold the request. If the assignments are known already, respond at once.
	m.waitingSync, m.unsynced = respond, false
	if g.state == Stable {
		m.endSync(nil)
	}
	return nil
}

// assign stores each member's assignment, and charges the memory to owner. It returns false if that exceeds the quota.
func (g *group) assign(owner string, assignments map[string][]byte) bool {
	size := 0
	for id := range g.members {
		size += len(assignments[id])
	}
	// Assignments count twice, because saving the group copies them.
	if !g.tryCharge(&g.assignments, owner, 2*int64(size)) {
		return false
	}
	for id, m := range g.members {
		m.assignment = assignments[id]
	}
	return true
}

// countProtocols adds n, which is 1 or -1, to the number of members that support each of the protocols.
func (g *group) countProtocols(protocols []Protocol, n int) {
	for _, p := range protocols {
		g.supporters[p.Name] += n
		if g.supporters[p.Name] == 0 {
			delete(g.supporters, p.Name)
		}
	}
}

// supports reports whether a JoinGroup request has the group's protocol type, and a protocol that all members support.
// As in Kafka, the previous protocols of a member that rejoins count too.
func (g *group) supports(r *JoinRequest) bool {
	common := func(p Protocol) bool { return g.supporters[p.Name] == len(g.members) }
	return r.Type != "" && (g.state == Empty || r.Type == g.protocolType) && slices.ContainsFunc(r.Protocols, common)
}

// selectProtocol selects the group's protocol: among the protocols that all members support, the one that most members
// prefer.
func (g *group) selectProtocol() (best string) {
	votes := map[string]int{}
	common := func(p Protocol) bool { return g.supporters[p.Name] == len(g.members) }
	for _, m := range g.members {
		if i := slices.IndexFunc(m.Protocols, common); i >= 0 {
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
