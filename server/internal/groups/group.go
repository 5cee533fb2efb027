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
	members         map[string]*member
	static          map[string]*member        // by instance id
	pendingMembers  map[string]*pendingMember // got MEMBER_ID_REQUIRED, and have not joined again yet
	protocolSupport map[string]int            // classic members per supported protocol; also in a KIP-848 group
	waitingJoins    int                       // number of members with a waiting JoinGroup
	peak            int                       // highest member count; far below it, the maps are reallocated

	nextTickAt time.Time // when the group next needs a tick; no timeout ends earlier
	savedState State     // Stable, Joining or Empty, as last saved to the log; "" forces another save

	chargedBytes      int64        // all memory that the group has charged to quotas
	chargedAtSave     int64        // chargedBytes when the group was last saved
	assignmentsCharge memoryCharge // the memory for the classic members' assignments
}

// generationState holds a group's current generation, and the progress of the rebalance that leads to the next one.
type generationState struct {
	groupMeta
	state             State
	generationsToSkip int32 // generation numbers to skip at the next rebalance, because clients may have seen them
	protocol          string
	leader            string            // member id
	deadline          time.Time         // when the wait for joins or for syncs ends, or when an idle group is removed
	initialRebalance  *initialRebalance // set only during the first rebalance of a formerly empty group
}

// groupMeta is the metadata that a group keeps even while it has no members.
type groupMeta struct {
	kind         Kind
	protocolType string
	generation   int32
}

// initialRebalance tracks the delay during which a formerly empty classic group waits for more members to join.
type initialRebalance struct {
	memberJoined bool      // a member has joined during the current delay, so the delay will be extended
	end          time.Time // the delay is not extended beyond this time
}

// addGroup adds an empty group to the state machine. If the name has committed offsets, the group continues with the
// type and the generation that were kept with them. The caller must call finishUpdate, which saves the group or
// schedules its removal.
func (m *Machine) addGroup(name string) *group {
	g := &group{
		machine:         m,
		name:            name,
		generationState: generationState{state: Empty},
		savedState:      Empty,
		nextTickAt:      m.now.Add(maxSession),
		members:         map[string]*member{},
		static:          map[string]*member{},
		pendingMembers:  map[string]*pendingMember{},
		protocolSupport: map[string]int{},
	}
	if offsets := m.offsets[name]; offsets != nil {
		g.groupMeta = offsets.groupMeta
	}
	m.groups[name] = g
	return g
}

// unused reports whether the group is empty and no new member is in the middle of joining.
func (g *group) unused() bool { return g.state == Empty && len(g.pendingMembers) == 0 }

// finishUpdate runs after each operation on the group. It converts the group back to the classic protocol if it can,
// saves the group if its record is out of date, and frees memory that is no longer needed.
func (g *group) finishUpdate() {
	g.tryDowngrade()
	if g.needsSave() {
		g.save()
	}
	g.shrinkMaps()
	hasOffsets := g.machine.offsets[g.name] != nil
	switch {
	case g.unused() && hasOffsets:
		// An empty group continues to exist through its committed offsets alone.
		delete(g.machine.groups, g.name)
	case g.unused():
		g.startIdling()
	}
}

// needsSave reports whether the group's metadata record in __consumer_offsets is out of date.
func (g *group) needsSave() bool {
	stateChanged := g.savedState != g.stateToSave()
	// Save the group again when it has shrunk by a third. The next leader loads the saved state, which therefore must
	// not be much larger than what the memory quotas account for.
	shrunk := g.savedState != Empty && g.chargedBytes < g.chargedAtSave/3*2
	// A group without members keeps a copy of its type and generation with its offsets.
	offsets := g.machine.offsets[g.name]
	copyOutdated := g.unused() && offsets != nil && offsets.groupMeta != g.groupMeta.forEmptyGroup()
	return stateChanged || shrunk || copyOutdated
}

// markUnsaved forces the group's metadata record to be written again: "" differs from every state that it can have.
func (g *group) markUnsaved() { g.savedState = "" }

// markSaved notes the state and the size with which the group is in the log, so that it is written again only after a
// change.
func (g *group) markSaved() {
	g.savedState = g.stateToSave()
	g.chargedAtSave = g.chargedBytes
}

// shrinkMaps reallocates the group's maps when most members have left, because Go maps never release memory.
func (g *group) shrinkMaps() {
	n := len(g.members) + len(g.pendingMembers)
	if n < g.peak/4 {
		g.members = remake(g.members)
		g.static = remake(g.static)
		g.pendingMembers = remake(g.pendingMembers)
		g.protocolSupport = remake(g.protocolSupport)
		g.peak = n
	}
	g.peak = max(g.peak, n)
	if g.consumers != nil {
		g.shrinkConsumers()
	}
}

// startIdling schedules a group that has neither members nor offsets for removal after idleTime. Until then, the group
// exists only in memory, and counts against no quota.
func (g *group) startIdling() {
	m := g.machine
	// The state machine checks the deadlines in m.idle itself, so the group's own tick can be far in the future.
	g.deadline = m.now.Add(idleTime)
	g.nextTickAt = m.now.Add(maxSession)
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
	for id := range g.pendingMembers {
		g.removePendingMember(id)
	}
	g.stopIdling()
	delete(g.machine.groups, g.name)
}

// sortedMembers returns the members, sorted by id, so that a simulation is repeatable.
func (g *group) sortedMembers() []*member {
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
	quota := g.machine.config.Members
	growth := bytes
	if p.owner == owner {
		growth -= p.bytes
	}
	if !quota.Take(owner, growth) {
		return false
	}
	if p.owner != owner {
		quota.Add(p.owner, -p.bytes)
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

// deadlinePassed reports whether a deadline has been reached. If not, it schedules a tick of the group for the
// deadline.
func (g *group) deadlinePassed(at time.Time) bool {
	left := at.Sub(g.machine.now)
	if left > 0 {
		g.tickAfter(left)
	}
	return left <= 0
}

// tick handles the group's timeouts: it removes members whose sessions have expired, and ends the join or sync phase of
// a rebalance when its deadline has passed.
func (g *group) tick() {
	// Begin with a distant next tick. Each call of deadlinePassed moves it up to a deadline that is still to come.
	g.nextTickAt = g.machine.now.Add(maxSession)
	if g.hasConsumers() { // a KIP-848 group
		g.expirePendingMembers()
		g.tickConsumers()
		return
	}
	g.expireSessions()
	g.expirePendingMembers()
	if g.state != Empty && g.deadlinePassed(g.deadline) {
		g.handleRebalanceTimeout()
	}
}

// expireSessions removes the members of a classic group whose sessions have timed out, and rebalances the group.
func (g *group) expireSessions() {
	for _, m := range g.sortedMembers() {
		// A member cannot send heartbeats while its JoinGroup or SyncGroup waits, so only a new member times out then.
		waits := m.waitingJoin != nil || m.waitingSync != nil
		canTimeOut := m.isNew || !waits
		stillMember := g.members[m.id] == m // the rebalance below may have removed it
		if stillMember && canTimeOut && g.deadlinePassed(m.expires) {
			g.drop(m)
			g.rebalance()
		}
	}
}

// handleRebalanceTimeout runs when a classic group's wait for JoinGroup or SyncGroup requests has reached its deadline.
func (g *group) handleRebalanceTimeout() {
	now := g.machine.now
	switch initial := g.initialRebalance; {
	case g.state != Joining:
		// The sync phase has timed out. Remove the members that have not sent SyncGroup.
		g.dropUnsynced()
	case initial != nil && initial.memberJoined && now.Before(initial.end):
		// Members are still arriving for the group's first rebalance, so extend the initial delay.
		initial.memberJoined = false
		g.deadline = g.tickAfter(min(initialDelay, initial.end.Sub(now)))
	default:
		g.completeJoin()
	}
}

// dropUnsynced removes the members that have not sent SyncGroup in time, because nobody would consume their partitions.
func (g *group) dropUnsynced() {
	before := len(g.members)
	for _, m := range g.sortedMembers() {
		if m.owesSync {
			g.drop(m)
		}
	}
	if len(g.members) < before {
		g.rebalance()
	}
}

// holdJoin holds a member's JoinGroup until the next generation begins, and starts a rebalance if none is in progress.
func (g *group) holdJoin(m *member, respond func(JoinResponse, error)) {
	m.respondToJoin(errcode.Rebalancing) // an earlier request of the same member
	m.waitingJoin = respond
	g.waitingJoins++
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
		g.initialRebalance = &initialRebalance{end: g.machine.now.Add(g.rebalanceTimeout())}
	default:
		if g.state == Syncing {
			g.assign("", nil) // drops the assignments of the generation before, as Kafka does
		}
		g.state = Joining
		g.deadline = g.tickAfter(g.rebalanceTimeout())
		for _, m := range g.sortedMembers() {
			m.respondToSync(errcode.Rebalancing)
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

// tryCompleteJoin begins the next generation if all members have joined. It does not cut a new group's initial delay
// short.
func (g *group) tryCompleteJoin() {
	allJoined := g.waitingJoins == len(g.members) && len(g.pendingMembers) == 0
	if g.state == Joining && g.initialRebalance == nil && allJoined {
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
	g.initialRebalance = nil
	g.deadline = g.tickAfter(g.rebalanceTimeout())
	if g.waitingJoins == 0 && len(g.members) > 0 {
		return // only static members are left, and none has rejoined, so none can lead
	}
	// Skip the numbers that clients may have seen already, for example from a previous coordinator.
	g.generation += g.generationsToSkip + 1
	g.generationsToSkip = 0
	if len(g.members) == 0 {
		g.refund(&g.assignmentsCharge)
		g.state = Empty
		g.protocol = ""
		g.leader = ""
		return
	}
	g.state = Syncing
	g.protocol = g.selectProtocol()
	g.leader = g.electLeader().id
	for _, m := range g.sortedMembers() {
		// The member is now part of a generation, and must send SyncGroup next.
		m.admitted = true
		m.isNew = false
		m.owesSync = true
		m.respondToJoin(nil)
		m.restartSession()
	}
}

// electLeader picks the group leader among the members that have joined. It prefers the previous leader, and then a
// member of an earlier generation.
func (g *group) electLeader() (leader *member) {
	for _, m := range g.sortedMembers() {
		switch {
		case m.waitingJoin == nil:
		case m.id == g.leader:
			return m
		case leader == nil || leader.isNew && !m.isNew:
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
		for _, o := range g.sortedMembers() {
			o.respondToSync(nil)
		}
	}
	m.respondToSync(errcode.Rebalancing) // an earlier request of the same member
	// Hold the request. If the assignments are known already, respond at once.
	m.waitingSync = respond
	m.owesSync = false
	if g.state == Stable {
		m.respondToSync(nil)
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
	if !g.tryCharge(&g.assignmentsCharge, owner, 2*int64(size)) {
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
		g.protocolSupport[p.Name] += n
		if g.protocolSupport[p.Name] == 0 {
			delete(g.protocolSupport, p.Name)
		}
	}
}

// supports reports whether a JoinGroup request has the group's protocol type, and a protocol that all members support.
// As in Kafka, the previous protocols of a member that rejoins count too.
func (g *group) supports(r *JoinRequest) bool {
	common := func(p Protocol) bool { return g.protocolSupport[p.Name] == len(g.members) }
	typeMatches := r.Type != "" && (g.state == Empty || r.Type == g.protocolType)
	return typeMatches && slices.ContainsFunc(r.Protocols, common)
}

// selectProtocol selects the group's protocol: among the protocols that all members support, the one that most members
// prefer.
func (g *group) selectProtocol() (best string) {
	votes := map[string]int{}
	common := func(p Protocol) bool { return g.protocolSupport[p.Name] == len(g.members) }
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
