// Package groups is the machine of consumer groups: their members, and their committed offsets. It has no goroutines, timers,
// clock or locks: see package statelog. Its errors are kinds of package fault.
//
// Package share has the share groups. Each other group has one of two protocols. With the consumer protocol, the machine assigns
// the partitions: see docs/internals/consumer-protocol.md. Such a group can also have classic members: see docs/internals/mixed-groups.md.
// With the classic protocol, the members agree on that. The states and timers follow Kafka's GroupMetadataManager:
//
//	Empty --join--> Joining --all have joined--> Syncing --the leader has assigned--> Stable
//	  ^--no member--'  ^------- a member joins, leaves, or is silent for too long -------|
//
// The next machine continues the groups. FORMAT.md describes the records.
package groups

import (
	"cmp"
	"maps"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// Bounds for what members ask for.
	minSession, maxSession = 100 * time.Millisecond, 30 * time.Minute
	maxMembers             = 10_000
	maxName                = 1024 // bytes of a group, an instance, a protocol, and the type of the protocols
	maxProtocols           = 64
	// memberMemory is the memory, in bytes, for a member without its strings, including its group.
	memberMemory = 1024
	// A group without members and offsets is idle. It ends after idleTime, or when it is the oldest of more than maxIdle.
	idleTime, maxIdle = 10 * time.Minute, 1000
)

// State is the state of a group.
type State string

// States, as Kafka's tools know them.
const (
	Empty   State = "Empty"
	Joining State = "PreparingRebalance"
	Syncing State = "CompletingRebalance"
	Stable  State = "Stable"
	Dead    State = "Dead" // the group does not exist

	// The consumer protocol has these two instead of Joining and Syncing.
	Assigning   State = "Assigning"   // the targets are out of date
	Reconciling State = "Reconciling" // a member has not reached its target
)

// Kind is the protocol of a group. The records have its values.
type Kind uint8

// The kinds of groups.
const (
	Classic  Kind = iota
	Consumer      // KIP-848
	Share         // KIP-932
)

// String returns the name that Kafka calls the type of a group.
func (k Kind) String() string { return [...]string{"classic", "consumer", "share"}[k] }

// Protocol is a way to assign partitions that a member supports. Metadata is for the leader.
type Protocol struct {
	Name     string
	Metadata []byte
}

// Profile is what a member says about itself when it joins.
type Profile struct {
	Instance             *string // nil for a dynamic member
	ClientID, ClientHost string
	Session              time.Duration // how long the member may be silent
	Rebalance            time.Duration // how long it may take to join again, and then to sync
	Protocols            []Protocol    // the preferred one comes first
	Owner                string        // pays for the member
}

// JoinRequest is a member's request to take part in the next generation.
type JoinRequest struct {
	Profile
	Member string // "" for a new one
	Type   string // of the protocols
	// Confirm makes a new member ask twice, so that a lost answer leaves no member behind.
	Confirm bool
	// CanSkip reports that the member understands [JoinResponse.Skip].
	CanSkip bool
}

// JoinResponse is the outcome for a member. After an error, only Member is valid.
type JoinResponse struct {
	Generation             int32
	Type, Protocol, Leader string
	// Member is the member's id. If it is Leader, the member needs all members: see [Machine.Describe].
	Member string
	// Skip tells a leader that the partitions are assigned already.
	Skip bool
}

// SyncRequest is a member's request for its assignment.
type SyncRequest struct {
	Sender
	Type, Protocol *string           // unless they are nil, they must match the group
	Assignments    map[string][]byte // by member, from the leader
}

// SyncResponse is the outcome of a rebalance for a member.
type SyncResponse struct {
	Type, Protocol string
	Assignment     []byte
}

// Sender is the member that a request claims to be from.
type Sender struct {
	ID         string
	Instance   *string // unless it is nil, it must be that of the member
	Generation int32
}

// Member describes a member.
type Member struct {
	ID, ClientID, ClientHost string
	Instance                 *string
	Metadata, Assignment     []byte
	// New reports that the member waits for its first generation.
	New bool
	// Consumer is nil in a classic group. Otherwise Metadata, Assignment and New are unset.
	Consumer *ConsumerMember
	// Share is the same for a share group.
	Share *share.Member
}

// Description describes a group.
type Description struct {
	Name  string
	Kind  Kind
	State State
	// With the consumer protocol, Protocol is the name of the assignor.
	Type, Protocol string
	// Epoch is the group's epoch, or the generation of a classic group. AssignedEpoch is the epoch of the last assignment.
	Epoch, AssignedEpoch int32
	Members              []Member // sorted by ID
}

// NotFound returns the fault for a group that does not exist, or is not of the wanted kind. Kafka's tools print its text.
func (d *Description) NotFound(wanted Kind) error {
	if d.State == Dead {
		return errcode.New(errcode.UnknownGroup, "Group %s not found.", d.Name)
	}
	return errcode.New(errcode.UnknownGroup, "Group %s is not a %s group.", d.Name, wanted)
}

// Config configures a [Machine].
type Config struct {
	// Members and Offsets provide the memory for them, in bytes. Each machine needs new quotas. Loaded state counts for its
	// owners even beyond a quota.
	Members, Offsets *limit.Quota
	// Catalog is for mixed groups, whose classic members know topics only by name.
	Catalog Catalog
	// Retention is how long an offset stays that no member needs.
	Retention time.Duration
	// Locks is [share.Config.Locks].
	Locks *share.Locks
	// Dropped is [share.Config.Dropped].
	Dropped func([]share.Drop)
}

// Machine has all groups. It implements [statelog.Machine].
type Machine struct {
	// Shares has the share groups. No group of another kind has their names.
	Shares *share.Machine

	config      Config
	groups      map[string]*group            // lacks the groups that have only offsets
	idle        []*group                     // the oldest first
	unconfirmed map[string][]*expectedMember // by owner, the oldest first
	offsets     map[string]*groupOffsets     // by the name of the group
	settings    map[string]ownSettings       // by the name of the group
	clock       majorityClock

	// Loaded records, by the name of their group. Both are nil after the first tick.
	unrestored          map[string]savedGroup
	unrestoredConsumers map[string]savedConsumers

	// Of the operation that is running.
	now    time.Time
	change statelog.Change
}

// New returns a machine without groups.
func New(c Config) *Machine {
	m := &Machine{
		config: c, groups: map[string]*group{}, unconfirmed: map[string][]*expectedMember{}, offsets: map[string]*groupOffsets{},
		settings: map[string]ownSettings{}, unrestored: map[string]savedGroup{}, unrestoredConsumers: map[string]savedConsumers{},
	}
	m.Shares = share.New(share.Config{
		Members: c.Members, Queues: c.Offsets, Settings: m.shareSettings, CheckName: m.checkShareName, Locks: c.Locks,
		Clocks: m.Clocks, Dropped: c.Dropped,
	})
	return m
}

// update runs an operation on the members of a group, which it creates if necessary.
func (m *Machine) update(name string, do func(g *group)) {
	g := m.groups[name]
	if g == nil {
		g = m.addGroup(name)
	} else if g.unused() {
		g.stopIdling()
	}
	do(g)
	g.settle()
}

// takeChange ends an operation.
func (m *Machine) takeChange() statelog.Change {
	c := m.change
	m.change = statelog.Change{}
	return c
}

// Tick removes silent members, and ends the waits of rebalances. It leaves groups to the next tick if its change gets large.
func (m *Machine) Tick(now time.Time) statelog.Change {
	m.now = now
	if planted.Bug("locks never expire") {
		now = time.Unix(0, 0)
	}
	m.Shares.Tick(now, &m.change)
	if m.unrestored != nil {
		m.restoreAll()
		return m.takeChange() // it must be empty: on a full disk, a failed append would drop each new machine
	}
	for len(m.idle) > 0 && !now.Before(m.idle[0].deadline) {
		m.idle[0].end()
	}
	var due []string
	for name, g := range m.groups {
		if !now.Before(g.due) {
			due = append(due, name)
		}
	}
	slices.Sort(due) // a simulation must be repeatable
	size := 0
	for _, name := range due {
		records, control := len(m.change.Records), len(m.change.Control)
		m.update(name, (*group).tick)
		size += batch.Size(m.change.Records[records:], 0) + batch.Size(m.change.Control[control:], 0)
		if size > maxPart {
			break
		}
	}
	return m.takeChange()
}

// Close fails the joins and syncs that wait.
func (m *Machine) Close() {
	m.Shares.Close()
	for _, name := range slices.Sorted(maps.Keys(m.groups)) {
		for _, member := range m.groups[name].sorted() {
			member.end(errcode.NotCoordinator)
		}
	}
	for _, answer := range m.takeChange().Responses {
		answer(nil)
	}
}

// Memory returns the bytes that all members and all offsets need.
func (m *Machine) Memory() (members, offsets int64) {
	return m.config.Members.Taken(), m.config.Offsets.Taken()
}

// Join adds a member to a group, or lets it take part in the next generation. This change or a later one calls answer once,
// mostly when all members have joined. The group keeps r.Protocols. For a consumer group with members, use a [MixedJoin].
func (m *Machine) Join(now time.Time, name string, r JoinRequest, answer func(JoinResponse, error)) statelog.Change {
	m.now = now
	err := r.check(name)
	if err == nil && m.Shares.Has(name) {
		err = errcode.InconsistentProtocol
	}
	if err == nil && r.Member != "" && m.groups[name] == nil {
		err = errcode.UnknownMember
	}
	if err == nil {
		r.Protocols = distinct(r.Protocols)
		m.update(name, func(g *group) { err = g.join(&r, answer) })
	}
	if err != nil {
		reply(m, answer, JoinResponse{Member: r.Member}, err)
	}
	return m.takeChange()
}

// reply adds the answer to a join or a sync to the change.
func reply[T any](m *Machine, answer func(T, error), a T, err error) {
	m.change.Responses = append(m.change.Responses, func(failed error) { answer(a, cmp.Or(failed, err)) })
}

// check refuses a request that no group accepts. The bounds ensure that each string fits into an answer.
func (r *JoinRequest) check(group string) error {
	switch {
	case group == "" || !validName(group):
		return errcode.InvalidGroup
	case r.Session < minSession || r.Session > maxSession:
		return errcode.InvalidSession
	case len(r.Protocols) > maxProtocols || len(r.Type) > maxName:
		return errcode.InconsistentProtocol
	case slices.ContainsFunc(r.Protocols, func(p Protocol) bool { return len(p.Name) > maxName }):
		return errcode.InconsistentProtocol
	case r.Instance != nil && len(*r.Instance) > maxName || len(r.ClientID) > maxName:
		return errcode.InvalidRequest
	}
	return nil
}

// validName reports whether a group can have this name, which metrics show: at most 1024 bytes of UTF-8. As in Kafka, the group
// with the empty name can have offsets, but no members.
func validName(name string) bool { return len(name) <= maxName && utf8.ValidString(name) }

// distinct returns the first protocol with each name.
func distinct(protocols []Protocol) (first []Protocol) {
	for _, p := range protocols {
		if !slices.ContainsFunc(first, func(o Protocol) bool { return o.Name == p.Name }) {
			first = append(first, p)
		}
	}
	return first
}

// Sync asks for a member's assignment, and answers like Join. The leader passes the assignments of all members, which the group
// keeps. The other members wait for it.
func (m *Machine) Sync(now time.Time, name string, r SyncRequest, answer func(SyncResponse, error)) statelog.Change {
	m.now = now
	if m.HasConsumers(name) {
		a, err := m.groups[name].syncClassic(&r)
		reply(m, answer, a, err)
		return m.takeChange()
	}
	member, err := m.find(name, r.Sender)
	if err == nil {
		m.update(name, func(g *group) { err = g.sync(member, &r, answer) })
	}
	if err != nil {
		reply(m, answer, SyncResponse{}, err)
	}
	return m.takeChange()
}

// find is [group.find] for the group with a name.
func (m *Machine) find(name string, s Sender) (*member, error) {
	switch {
	case name == "":
		return nil, errcode.InvalidGroup
	case m.groups[name] == nil:
		return nil, errcode.UnknownMember
	}
	return m.groups[name].find(s)
}

// Heartbeat keeps a member in its group. errcode.Rebalancing tells it to join again.
func (m *Machine) Heartbeat(now time.Time, name string, s Sender) error {
	if m.HasConsumers(name) {
		m.now = now
		return m.groups[name].heartbeatClassic(s)
	}
	return m.hear(now, name, s, Joining)
}

// hear restarts the session of a member. The error is errcode.Rebalancing if the group is in the state busy.
func (m *Machine) hear(now time.Time, name string, s Sender, busy State) error {
	m.now = now
	member, err := m.find(name, s)
	if err != nil {
		return err
	}
	member.alive()
	if member.group.state == busy {
		return errcode.Rebalancing
	}
	return nil
}

// Leave removes members, whatever their generation, and returns an error or nil for each. A static member needs no ID.
func (m *Machine) Leave(now time.Time, name string, members []Sender) (c statelog.Change, refused []error, err error) {
	m.now = now
	switch {
	case name == "":
		return c, nil, errcode.InvalidGroup
	case m.groups[name] == nil:
		return c, slices.Repeat([]error{errcode.UnknownMember}, len(members)), nil
	}
	m.update(name, func(g *group) {
		if g.consumers != nil {
			refused = g.leaveConsumers(members)
			return
		}
		for _, s := range members {
			refused = append(refused, g.leave(s))
		}
		if slices.Contains(refused, nil) {
			g.regroup()
		}
	})
	return m.takeChange(), refused, nil
}

// Describe returns a group with its members.
func (m *Machine) Describe(name string) Description {
	d := m.Summary(name)
	switch g := m.groups[name]; {
	case d.Kind == Share:
		d.Members, d.Protocol = m.shareMembers(name), shareAssignor
	case g == nil:
	case g.consumers != nil:
		d.Members, d.Protocol = g.consumers.describe(), g.consumers.assignor()
	default:
		for _, o := range g.sorted() {
			d.Members = append(d.Members, Member{o.id, o.ClientID, o.ClientHost, o.Instance, o.metadata(g.protocol), o.assignment, o.fresh, nil, nil})
		}
	}
	if d.Kind == Consumer {
		d.Protocol = cmp.Or(d.Protocol, uniformAssignor)
	}
	return d
}

// Summary returns a group without its members and its assignor. With the consumer protocol, it visits the members.
func (m *Machine) Summary(name string) Description {
	h, state := m.history(name)
	d := Description{Name: name, Kind: h.kind, State: state, Type: h.protocolType, Epoch: h.generation, AssignedEpoch: h.generation}
	switch g := m.groups[name]; {
	case g == nil || h.kind == Share:
	case g.consumers != nil:
		d.State, d.AssignedEpoch = g.consumerState(), g.consumers.assignedEpoch
	default:
		d.Protocol = g.protocol
	}
	return d
}

// history returns the history and the state of a group. It does not visit members, so with the consumer protocol, Stable
// means only that the group has some.
func (m *Machine) history(name string) (history, State) {
	if m.Shares.Has(name) {
		return m.shareHistory(name)
	}
	if g := m.groups[name]; g != nil {
		return g.history, g.state
	}
	if o := m.offsets[name]; o != nil {
		return o.history, Empty
	}
	return history{}, Dead
}

// List returns all groups, without their members, in no order.
func (m *Machine) List() []Description {
	all := make([]Description, 0, m.Count())
	for name := range m.groups {
		all = append(all, m.Summary(name))
	}
	for name := range m.offsets {
		if m.groups[name] == nil && !m.Shares.Has(name) { // a transaction can commit offsets after a share group has taken their name
			all = append(all, m.Summary(name))
		}
	}
	for _, name := range m.Shares.Names() {
		all = append(all, m.Summary(name))
	}
	return all
}

// Count returns at least the number of groups.
func (m *Machine) Count() int { return len(m.groups) + len(m.offsets) + m.Shares.Count() }

// Size is the size of a group.
type Size struct {
	Members, Offsets int
	Bytes            int // about the bytes in its description
}

// Size returns the size of a group.
func (m *Machine) Size(name string) (s Size) {
	if m.Shares.Has(name) {
		summary := m.Shares.Summary(name)
		return Size{summary.Members, summary.Queues, m.Shares.MemberBytes(name)}
	}
	if g := m.groups[name]; g != nil {
		s.Members, s.Bytes = len(g.members), int(g.paid/2)+len(g.protocolType)
		if all := g.consumers; all != nil {
			s.Members, s.Bytes = len(all.members), s.Bytes+int(all.subscribedBytes)
		}
	}
	if o := m.offsets[name]; o != nil {
		s.Offsets = len(o.byPartition)
	}
	return s
}

// remake returns a copy of a map that needs only the memory for its elements. Maps never shrink.
func remake[K comparable, V any](m map[K]V) map[K]V { return maps.Collect(maps.All(m)) }
