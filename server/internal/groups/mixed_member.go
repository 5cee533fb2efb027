package groups

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// This file serves the requests of classic members in a consumer group. docs/internals/mixed-groups.md has the design.

const (
	// maxClassicProtocols limits the size, in bytes, of the JoinGroup protocols of a classic member in a KIP-848 group,
	// because they are stored in one record.
	maxClassicProtocols = 1 << 20
	// translationFactor is the most memory that parsing a classic subscription needs, as a multiple of its size.
	translationFactor = 16
)

// errInterrupted refuses a join whose group has changed its type, or whose member has changed, since the request began.
// All clients retry after this error.
const errInterrupted = errcode.CoordinatorUnavailable

// classicState is the additional state of a classic member in a KIP-848 group. Each JoinGroup replaces it with a new
// one.
type classicState struct {
	protocols []Protocol // at least one; they never change
	// epochConfirmed says that the member has sent its epoch in a sync or a heartbeat.
	epochConfirmed bool
	// The member is removed unless it joins or syncs by these times. The zero time means that it need not do that.
	joinBy, syncBy time.Time
}

// MixedJoin is a classic member's JoinGroup for a KIP-848 group. It is processed in three steps like a KIP-848
// heartbeat: [Machine.RegisterClassic], computing the target assignment, and [Machine.ReconcileClassic].
type MixedJoin struct {
	// Heartbeat is the translated request. The caller sets its TopicsVersion.
	Heartbeat ConsumerRequest

	isNew       bool // the client has sent no id
	mustConfirm bool // it must repeat the request with its new id
}

// Translate converts a classic JoinGroup request to the heartbeat with which the member joins a KIP-848 group. It calls
// reserve to obtain memory before it parses the subscription.
func (r *JoinRequest) Translate(group string, catalog Catalog, reserve func(bytes int) error) (*MixedJoin, error) {
	if err := r.check(group); err != nil {
		return nil, err
	}
	protocols := distinct(r.Protocols)
	switch {
	case r.Type != consumerType:
		return nil, errcode.InconsistentProtocol
	case protocolsBytes(protocols) > maxClassicProtocols:
		return nil, errcode.GroupFull
	}
	if err := reserve(translationFactor * protocolsBytes(protocols)); err != nil {
		return nil, err
	}
	s, ok := parseSubscription(protocols)
	if !ok {
		return nil, errcode.InconsistentProtocol
	}
	j := &MixedJoin{isNew: r.Member == "", Heartbeat: ConsumerRequest{
		Member:         r.Member,
		Epoch:          JoinEpoch,
		Instance:       nonEmpty(valueOr(r.Instance, "")),
		ClientID:       r.ClientID,
		ClientHost:     r.ClientHost,
		Owner:          r.Owner,
		Rack:           &s.rack,
		Rebalance:      new(max(r.Rebalance, initialDelay)),
		Topics:         s.topics,
		Owned:          s.owned.resolve(catalog),
		classic:        &classicState{protocols: protocols},
		classicSession: r.Session,
	}}
	if j.isNew {
		j.Heartbeat.Member = newID(&r.Profile)
		j.mustConfirm = r.RequireKnownMemberID && r.Instance == nil
	}
	return j, nil
}

// HasConsumers reports whether a group is a KIP-848 group with members. Classic members join it with a [MixedJoin].
func (m *Machine) HasConsumers(name string) bool {
	g := m.groups[name]
	return g != nil && g.consumers != nil
}

// hasConsumers reports whether g is a KIP-848 group with members.
func (g *group) hasConsumers() bool { return g.consumers != nil }

// RegisterClassic adds a classic member to a KIP-848 group, or updates its profile and subscription. After
// errcode.MemberIDRequired, the client must join again with the id j.Heartbeat.Member.
func (m *Machine) RegisterClassic(now time.Time, name string, j *MixedJoin) (statelog.Change, error) {
	m.now = now
	if !m.HasConsumers(name) {
		return statelog.Change{}, errInterrupted
	}
	var err error
	m.update(name, func(g *group) { err = g.joinClassic(j) })
	return m.takeChange(), err
}

// joinClassic handles a classic member's JoinGroup in a KIP-848 group.
func (g *group) joinClassic(j *MixedJoin) error {
	r := &j.Heartbeat
	// The member must offer a protocol that all classic members support.
	isCommon := func(p Protocol) bool { return g.protocolSupport[p.Name] == g.consumers.classicMembers }
	switch {
	case !slices.ContainsFunc(r.classic.protocols, isCommon):
		return errcode.InconsistentProtocol
	case j.mustConfirm:
		// A new member only gets its id, and must join again with it (KIP-394).
		if !g.addPendingMember(r.Member, r.Owner, r.classicSession) {
			return errcode.GroupFull
		}
		return errcode.MemberIDRequired
	case g.pendingMembers[r.Member] != nil && r.Instance == nil:
		// This is the new member's second join.
		g.removePendingMember(r.Member)
	case !j.isNew:
		c, err := g.identify(Sender{ID: r.Member, Instance: r.Instance})
		if err != nil {
			return err
		}
		r.Instance = nonEmpty(c.instance) // as in a classic group, a static member need not repeat it
	}
	return g.joinConsumer(r)
}

// ReconcileClassic moves a classic member of a KIP-848 group one step towards its target assignment, and returns the
// JoinGroup response. The response names no group leader, so that no client tries to assign partitions.
func (m *Machine) ReconcileClassic(now time.Time, name string, j *MixedJoin) (statelog.Change, JoinResponse, error) {
	r := &j.Heartbeat
	c := m.groups[name].consumer(r.Member)
	if c == nil || c.classic != r.classic { // a new leader, a downgrade or a later join has come between the steps
		return statelog.Change{}, JoinResponse{}, errInterrupted
	}
	m.now = now
	// The member must confirm its new epoch with a SyncGroup request within the rebalance timeout.
	c.classic.epochConfirmed = false
	c.classic.syncBy = c.group.tickAfter(c.rebalanceTimeout)
	change, a, err := m.Reconcile(now, name, r)
	response := JoinResponse{
		Generation: a.Epoch,
		Type:       consumerType,
		Protocol:   r.classic.protocols[0].Name,
		Member:     r.Member,
	}
	return change, response, err
}

// countClassic adds n, which is 1 or -1, to the group's count of classic members and to its count for each of c's
// protocols. It does nothing unless c uses the classic protocol.
func (c *consumer) countClassic(n int) {
	if c.isClassic() {
		c.group.consumers.classicMembers += n
		c.group.countProtocols(c.classic.protocols, n)
	}
}

// identify returns the member of a KIP-848 group that has the member id and the instance id in s. It checks neither the
// member's protocol nor its epoch.
func (g *group) identify(s Sender) (*consumer, error) {
	c := g.consumer(s.ID)
	if instance := valueOr(s.Instance, ""); instance != "" {
		c = g.staticConsumer(instance)
	}
	switch {
	case c == nil:
		return nil, errcode.UnknownMember
	case c.id != s.ID:
		return nil, errcode.InstanceFenced
	}
	return c, nil
}

// keepClassicAlive validates the sender of a SyncGroup or Heartbeat request in a KIP-848 group, restarts its session
// timeout, and returns it. The sender must be a classic member with a current epoch.
func (g *group) keepClassicAlive(s Sender) (*consumer, error) {
	c, err := g.identify(s)
	switch {
	case err != nil:
		return nil, err
	case !c.isClassic():
		return nil, errcode.UnknownMember
	case !c.hasEpoch(s.Generation):
		return nil, errcode.IllegalGeneration
	case s.Generation != c.epoch:
		// A previous coordinator began this generation of the classic group, but did not save it.
		return nil, errcode.Rebalancing
	}
	c.restartSession()
	// The group can return to the classic protocol once all members are classic and have confirmed their epoch.
	if !c.classic.epochConfirmed && g.consumers.allClassic() {
		g.tickAfter(0) // the next tick may downgrade the group
	}
	c.classic.epochConfirmed = true
	return c, nil
}

// syncClassic handles SyncGroup in a KIP-848 group: it returns the member's assignment. It changes no durable state.
func (g *group) syncClassic(r *SyncRequest) (SyncResponse, error) {
	c, err := g.keepClassicAlive(r.Sender)
	if err != nil {
		return SyncResponse{}, err
	}
	// A member that has joined before the upgrade names the protocol of the classic group, which need not be its
	// preferred one.
	protocol := valueOr(r.Protocol, c.classic.protocols[0].Name)
	supported := slices.ContainsFunc(c.classic.protocols, func(p Protocol) bool { return p.Name == protocol })
	if !supported || valueOr(r.Type, consumerType) != consumerType {
		return SyncResponse{}, errcode.InconsistentProtocol
	}
	// Cancel the deadline for this SyncGroup request.
	c.classic.syncBy = time.Time{}
	return SyncResponse{consumerType, protocol, c.encodeAssignment()}, nil
}

// heartbeatClassic handles a classic Heartbeat in a KIP-848 group. It returns errcode.Rebalancing if the member must
// rejoin, and changes no durable state.
func (g *group) heartbeatClassic(s Sender) error {
	c, err := g.keepClassicAlive(s)
	if err != nil {
		return err
	}
	if !c.mustJoin() {
		return nil
	}
	// The first such response starts the deadline for rejoining.
	if c.classic.joinBy.IsZero() {
		c.classic.joinBy = g.tickAfter(c.rebalanceTimeout)
	}
	return errcode.Rebalancing
}

// mustJoin reports whether a member that uses the classic protocol in a KIP-848 group must rejoin to update its
// assignment. It must if its epoch is old, or if it has partitions to give up.
func (c *consumer) mustJoin() bool {
	if c.epoch < c.group.generation || len(c.revoking) > 0 {
		return true
	}
	// The member may still be waiting for new partitions. With an eager assignor, each join interrupts its consumption.
	// So it joins only once, when the other members have released all of these partitions.
	heldByOther := func(p assignor.Partition) bool {
		_, own := c.findHeld(p)
		return !own && !c.group.consumers.isFree(p)
	}
	return c.offTarget() && !slices.ContainsFunc(c.target, heldByOther)
}

// missedRebalance reports whether c is a classic member that has not joined or synced in time.
func (c *consumer) missedRebalance() bool {
	missed := func(deadline time.Time) bool { return !deadline.IsZero() && c.group.deadlinePassed(deadline) }
	return c.isClassic() && (missed(c.classic.joinBy) || missed(c.classic.syncBy))
}

// leaveConsumers handles LeaveGroup in a KIP-848 group, and returns an error or nil for each member. If the members'
// tombstones do not fit into one log entry, the remaining members get CoordinatorUnavailable, so that the client
// retries.
func (g *group) leaveConsumers(members []Sender) []error {
	refused := slices.Repeat([]error{errcode.CoordinatorUnavailable}, len(members))
	change := &g.machine.change
	size := 0
	for i := 0; i < len(members) && size < maxChangeBytes; i++ {
		before := len(change.Control)
		refused[i] = g.leaveConsumer(members[i])
		if refused[i] == nil {
			size += batch.Size(change.Control[before:], 0)
		}
	}
	return refused
}

// leaveConsumer removes one member of a KIP-848 group for LeaveGroup. For a static member, the instance id is enough.
func (g *group) leaveConsumer(s Sender) error {
	if static := g.staticConsumer(valueOr(s.Instance, "")); static != nil && s.ID == "" {
		s.ID = static.id
	}
	// The member may have been given its id, but not have joined with it yet.
	if g.pendingMembers[s.ID] != nil {
		g.removePendingMember(s.ID)
	}
	c, err := g.identify(s)
	if err != nil {
		return err
	}
	g.removeConsumer(c)
	return nil
}
