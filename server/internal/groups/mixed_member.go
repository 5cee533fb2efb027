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
	// maxClassicProtocols bounds the bytes of a classic member's protocols, which are in the record of its profile.
	maxClassicProtocols = 1 << 20
	// translationFactor is the most memory that a byte of a subscription needs while it is parsed.
	translationFactor = 16
)

// errInterrupted refuses a join whose group has changed its type, or whose member has changed, since the request began.
// All clients retry after this error.
const errInterrupted = errcode.CoordinatorUnavailable

// classicState is the state of a classic member in a consumer group. Each join of the member begins a new one.
type classicState struct {
	protocols []Protocol // at least one; they never change
	// knowsEpoch says that the member has sent its epoch in a sync or a heartbeat.
	knowsEpoch bool
	// The member is removed unless it joins or syncs by these times. The zero time means that it need not do that.
	joinBy, syncBy time.Time
}

// MixedJoin is a classic member's request to join a consumer group. It takes the steps of a heartbeat of the consumer protocol:
// [Machine.RegisterClassic], an assignment, and [Machine.ReconcileClassic].
type MixedJoin struct {
	// Heartbeat is the translated request. The caller sets its TopicsVersion.
	Heartbeat ConsumerRequest

	isNew       bool // the client has sent no id
	mustConfirm bool // it must repeat the request with its new id
}

// Translate prepares a request to join a consumer group. It calls take before it needs more memory, in bytes.
func (r *JoinRequest) Translate(group string, catalog Catalog, take func(bytes int) error) (*MixedJoin, error) {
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
	if err := take(translationFactor * protocolsBytes(protocols)); err != nil {
		return nil, err
	}
	s, ok := parseSubscription(protocols)
	if !ok {
		return nil, errcode.InconsistentProtocol
	}
	j := &MixedJoin{isNew: r.Member == "", Heartbeat: ConsumerRequest{
		Member: r.Member, Epoch: JoinEpoch, Instance: nonEmpty(valueOr(r.Instance, "")),
		ClientID: r.ClientID, ClientHost: r.ClientHost, Owner: r.Owner, Rack: &s.rack,
		Rebalance: new(max(r.Rebalance, firstDelay)), Topics: s.topics, Owned: s.owned.resolve(catalog),
		classic: &classicState{protocols: protocols}, classicSession: r.Session,
	}}
	if j.isNew {
		j.Heartbeat.Member = newID(&r.Profile)
		j.mustConfirm = r.Confirm && r.Instance == nil
	}
	return j, nil
}

// HasConsumers reports whether a group is a consumer group with members. A classic member joins such a group with a [MixedJoin].
func (m *Machine) HasConsumers(name string) bool {
	g := m.groups[name]
	return g != nil && g.consumers != nil
}

// RegisterClassic adds a classic member to a consumer group, or stores its new profile and subscription. After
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

// joinClassic handles a classic member's request to join a consumer group.
func (g *group) joinClassic(j *MixedJoin) error {
	r := &j.Heartbeat
	isCommon := func(p Protocol) bool { return g.supporters[p.Name] == g.consumers.classicMembers }
	switch {
	case !slices.ContainsFunc(r.classic.protocols, isCommon):
		return errcode.InconsistentProtocol
	case j.mustConfirm:
		if !g.expect(r.Member, r.Owner, r.classicSession) {
			return errcode.GroupFull
		}
		return errcode.MemberIDRequired
	case g.expected[r.Member] != nil && r.Instance == nil:
		g.stopExpecting(r.Member)
	case !j.isNew:
		c, err := g.identify(Sender{ID: r.Member, Instance: r.Instance})
		if err != nil {
			return err
		}
		r.Instance = nonEmpty(c.instance) // as in a classic group, a static member need not repeat it
	}
	return g.joinConsumer(r)
}

// ReconcileClassic moves a registered classic member one step towards its target, and returns the response to its join.
// The response names no leader, so that no client assigns partitions.
func (m *Machine) ReconcileClassic(now time.Time, name string, j *MixedJoin) (statelog.Change, JoinResponse, error) {
	r := &j.Heartbeat
	c := m.groups[name].consumer(r.Member)
	if c == nil || c.classic != r.classic { // a new leader, a downgrade or a later join has come between the steps
		return statelog.Change{}, JoinResponse{}, errInterrupted
	}
	m.now = now
	c.classic.knowsEpoch = false
	c.classic.syncBy = c.group.after(c.rebalance)
	change, a, err := m.Reconcile(now, name, r)
	return change, JoinResponse{Generation: a.Epoch, Type: consumerType, Protocol: r.classic.protocols[0].Name, Member: r.Member}, err
}

// countClassic adds n to the number of classic members, and to the supporters of their protocols, if c is a classic member.
func (c *consumer) countClassic(n int) {
	if c.classic != nil {
		c.group.consumers.classicMembers += n
		c.group.countProtocols(c.classic.protocols, n)
	}
}

// identify returns the member of a consumer group that a classic request names, whatever its protocol and its epoch are.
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

// hearClassic returns the sender of a sync or a heartbeat, if it is a classic member in this epoch, and restarts its session.
func (g *group) hearClassic(s Sender) (*consumer, error) {
	c, err := g.identify(s)
	switch {
	case err != nil:
		return nil, err
	case c.classic == nil:
		return nil, errcode.UnknownMember
	case !c.hasEpoch(s.Generation):
		return nil, errcode.IllegalGeneration
	case s.Generation != c.epoch: // a former leader has begun this generation of the classic group, and has not saved it
		return nil, errcode.Rebalancing
	}
	c.restartSession()
	if !c.classic.knowsEpoch && g.consumers.allClassic() {
		g.after(0) // the next tick may downgrade the group
	}
	c.classic.knowsEpoch = true
	return c, nil
}

// syncClassic returns the assignment of a classic member. It changes no durable state.
func (g *group) syncClassic(r *SyncRequest) (SyncResponse, error) {
	c, err := g.hearClassic(r.Sender)
	if err != nil {
		return SyncResponse{}, err
	}
	// A member that has joined before the upgrade names the protocol of the classic group, which need not be its preferred one.
	protocol := valueOr(r.Protocol, c.classic.protocols[0].Name)
	supported := slices.ContainsFunc(c.classic.protocols, func(p Protocol) bool { return p.Name == protocol })
	if !supported || valueOr(r.Type, consumerType) != consumerType {
		return SyncResponse{}, errcode.InconsistentProtocol
	}
	c.classic.syncBy = time.Time{}
	return SyncResponse{consumerType, protocol, c.encodeAssignment()}, nil
}

// heartbeatClassic keeps a classic member in a consumer group. It changes no durable state.
func (g *group) heartbeatClassic(s Sender) error {
	c, err := g.hearClassic(s)
	if err != nil {
		return err
	}
	if !c.mustJoin() {
		return nil
	}
	if c.classic.joinBy.IsZero() {
		c.classic.joinBy = g.after(c.rebalance)
	}
	return errcode.Rebalancing
}

// mustJoin reports whether a classic member should join again. Because each join stops an eager member, a member that waits for
// partitions joins only when all of them are free.
func (c *consumer) mustJoin() bool {
	if c.epoch < c.group.generation || len(c.revoking) > 0 {
		return true
	}
	heldByOther := func(p assignor.Partition) bool {
		_, own := c.holding(p)
		return !own && !c.group.consumers.free(p)
	}
	return c.waits() && !slices.ContainsFunc(c.target, heldByOther)
}

// missedRebalance reports whether c is a classic member that has not joined or synced in time.
func (c *consumer) missedRebalance() bool {
	missed := func(deadline time.Time) bool { return !deadline.IsZero() && c.group.passed(deadline) }
	return c.classic != nil && (missed(c.classic.joinBy) || missed(c.classic.syncBy))
}

// leaveConsumers removes members of either protocol from a consumer group, and returns an error or nil for each.
// If their tombstones do not fit into one change, the client must ask again for the remaining members.
func (g *group) leaveConsumers(members []Sender) []error {
	refused := slices.Repeat([]error{errcode.CoordinatorUnavailable}, len(members))
	change, size := &g.machine.change, 0
	for i := 0; i < len(members) && size < maxPart; i++ {
		before := len(change.Control)
		refused[i] = g.leaveConsumer(members[i])
		if refused[i] == nil {
			size += batch.Size(change.Control[before:], 0)
		}
	}
	return refused
}

func (g *group) leaveConsumer(s Sender) error {
	if static := g.staticConsumer(valueOr(s.Instance, "")); static != nil && s.ID == "" {
		s.ID = static.id
	}
	if g.expected[s.ID] != nil {
		g.stopExpecting(s.ID)
	}
	c, err := g.identify(s)
	if err != nil {
		return err
	}
	g.removeConsumer(c)
	return nil
}
