// Package groups is the state machine of the group coordinator: it holds the members, committed offsets and settings of
// all groups. It has no goroutines, timers, clock or locks. Its methods take the current time, and return a
// [statelog.Change] with the records to append to __consumer_offsets and the responses to send after their commit.
// Timeouts are handled by [Machine.Tick]. Errors come from package errcode.
//
// The memory for each member and offset is charged to the quota of an owner: the user that created it or, without
// authentication, the client's address.
//
// There are three kinds of groups. Share groups are implemented by package share. With the consumer protocol (KIP-848),
// the server assigns the partitions: see docs/internals/consumer-protocol.md. Such a group can also have classic
// members: see docs/internals/mixed-groups.md. With the classic protocol, one of the members assigns the partitions,
// and the states and timers follow Kafka's GroupMetadataManager:
//
//	Empty --join--> Joining --all have joined--> Syncing --the leader has assigned--> Stable
//	  ^--no member--'  ^------- a member joins, leaves, or is silent for too long -------|
//
// After a change of leader, a new state machine restores the groups from the records, which FORMAT.md describes.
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
	// Limits on session timeouts, on the members of a group, on names, and on the protocols in a JoinGroup request.
	minSession, maxSession = 100 * time.Millisecond, 30 * time.Minute
	maxMembers             = 10_000
	maxName                = 1024 // bytes in a group id, an instance id, a protocol name or a protocol type
	maxProtocols           = 64
	// memberMemory is the fixed memory, in bytes, charged for a member. It covers the group too, but no strings.
	memberMemory = 1024
	// A group with neither members nor offsets is removed after idleTime. If there are more than maxIdle such groups,
	// the oldest is removed at once.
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
	Assigning   State = "Assigning"   // the target assignment is out of date
	Reconciling State = "Reconciling" // a member has not reached its target assignment
)

// Kind is the type of a group: classic, consumer or share. Its numeric values are stored in the log.
type Kind uint8

// The kinds of groups.
const (
	Classic  Kind = iota
	Consumer      // KIP-848
	Share         // KIP-932
)

// String returns Kafka's name for the group type.
func (k Kind) String() string { return [...]string{"classic", "consumer", "share"}[k] }

// Protocol is an assignment strategy that a classic member offers in JoinGroup. Metadata is passed to the group leader.
type Protocol struct {
	Name     string
	Metadata []byte
}

// Profile holds the identity, the timeouts and the protocols that a classic member sends in JoinGroup.
type Profile struct {
	Instance             *string // nil for a dynamic member
	ClientID, ClientHost string
	Session              time.Duration // how long the member may be silent
	Rebalance            time.Duration // how long it may take to join again, and then to sync
	Protocols            []Protocol    // the preferred one comes first
	Owner                string        // whose memory quota the member counts against
}

// JoinRequest is a JoinGroup request of the classic protocol.
type JoinRequest struct {
	Profile
	Member string // the member id; "" for a new member
	Type   string // the protocol type, such as "consumer"
	// If RequireKnownMemberID is true, a new member must repeat its request with the id that it is given (KIP-394), so
	// that a lost response leaves no orphaned member behind.
	RequireKnownMemberID bool
	// CanSkip reports that the client understands the response's SkipAssignment field (KIP-814).
	CanSkip bool
}

// JoinResponse is a JoinGroup response. After an error, only Member is valid.
type JoinResponse struct {
	Generation             int32
	Type, Protocol, Leader string
	// Member is the member's id. If it equals Leader, the caller must add the member list from [Machine.Describe].
	Member string
	// Skip tells a leader that the partitions are assigned already.
	Skip bool
}

// SyncRequest is a SyncGroup request, with which a classic member asks for its assignment.
type SyncRequest struct {
	Sender
	Type, Protocol *string           // unless they are nil, they must match the group
	Assignments    map[string][]byte // by member, from the leader
}

// SyncResponse is a SyncGroup response, which carries a classic member's assignment.
type SyncResponse struct {
	Type, Protocol string
	Assignment     []byte
}

// Sender holds the member id, the instance id and the generation or member epoch that a request carries.
type Sender struct {
	ID         string
	Instance   *string // unless it is nil, it must be that of the member
	Generation int32
}

// Member describes a member of a group of any kind.
type Member struct {
	ID, ClientID, ClientHost string
	Instance                 *string
	Metadata, Assignment     []byte
	// New reports that the member waits for its first generation.
	New bool
	// Consumer is set only in a KIP-848 group, where Metadata, Assignment and New are unset.
	Consumer *ConsumerMember
	// Share is set only in a share group, where Metadata, Assignment and New are unset too.
	Share *share.Member
}

// Description describes a group.
type Description struct {
	Name  string
	Kind  Kind
	State State
	// With the consumer protocol, Protocol is the name of the assignor.
	Type, Protocol string
	// Epoch is the group's epoch, or the generation of a classic group. AssignedEpoch is the epoch of the last
	// assignment.
	Epoch, AssignedEpoch int32
	Members              []Member // sorted by ID
}

// NotFound returns the error for a group that does not exist or is not of the wanted kind. Kafka's tools print its
// text.
func (d *Description) NotFound(wanted Kind) error {
	if d.State == Dead {
		return errcode.New(errcode.UnknownGroup, "Group %s not found.", d.Name)
	}
	return errcode.New(errcode.UnknownGroup, "Group %s is not a %s group.", d.Name, wanted)
}

// Config configures a [Machine].
type Config struct {
	// Members and Offsets are the memory quotas for members and for committed offsets. Each state machine needs new
	// ones. State that is loaded from the log is charged even if it exceeds a quota.
	Members, Offsets *limit.Quota
	// Catalog translates topic ids for classic members of KIP-848 groups, which know topics only by name.
	Catalog Catalog
	// Retention returns how long a committed offset is kept when no member needs it, and whether it then stays until
	// its memory is needed.
	Retention func() (_ time.Duration, keepStale bool)
	// TopicOf returns the name of a partition's topic, which may be hidden, or "" if there is none. If TopicOf is nil,
	// no topic is ever hidden or renamed.
	TopicOf func(partition uint32) string
	// Locks keeps the record locks of share groups, so that they survive if the Machine is replaced within a Raft term.
	Locks *share.Locks
	// Dropped is called when share groups have given up on records without writing dead letters.
	Dropped func([]share.Drop)
	// SafeDefaults reports whether the cluster has reached catalog.SafeDefaultsLevel. If it is nil, it has.
	SafeDefaults func() bool
}

// Machine holds the members, committed offsets and settings of all groups. It implements [statelog.Machine], and is not
// safe for concurrent use.
type Machine struct {
	// Shares holds the share groups. Groups of all kinds use one namespace.
	Shares *share.Machine

	config         Config
	groups         map[string]*group           // omits the groups that have only offsets
	idle           []*group                    // groups with neither members nor offsets, oldest first
	pendingByOwner map[string][]*pendingMember // members that got MEMBER_ID_REQUIRED, by user, oldest first
	offsets        map[string]*groupOffsets    // by the name of the group
	settings       map[string]overrides        // by the name of the group
	staleMemory    int64                       // bytes of the stale offsets, which count against no quota
	lost           lostRecords
	clock          majorityClock

	// While the log is being loaded, these maps collect the records of classic and KIP-848 groups, by group name. The
	// first tick rebuilds the groups from them, and sets both to nil.
	unrestored struct {
		classic   map[string]savedGroup
		consumers map[string]savedConsumers
	}

	// The time of the current operation, and the records and responses that it has produced so far.
	now    time.Time
	change statelog.Change
}

// New returns a machine without groups.
func New(c Config) *Machine {
	if c.SafeDefaults == nil {
		c.SafeDefaults = func() bool { return true }
	}
	m := &Machine{
		config:         c,
		groups:         map[string]*group{},
		pendingByOwner: map[string][]*pendingMember{},
		offsets:        map[string]*groupOffsets{},
		settings:       map[string]overrides{},
	}
	m.unrestored.classic = map[string]savedGroup{}
	m.unrestored.consumers = map[string]savedConsumers{}
	m.Shares = share.New(share.Config{
		Members: c.Members, Queues: c.Offsets, Settings: m.shareSettings, CheckName: m.checkShareName, Locks: c.Locks,
		Clocks: m.Clocks, Dropped: c.Dropped, SafeDefaults: c.SafeDefaults,
	})
	return m
}

// update runs a function that modifies the named group. It creates the group if necessary, and afterwards saves it if
// it has changed.
func (m *Machine) update(name string, do func(g *group)) {
	g := m.groups[name]
	if g == nil {
		g = m.addGroup(name)
	} else if g.unused() {
		// An empty group may be scheduled for removal. Cancel that, because it is being used again.
		g.stopIdling()
	}
	do(g)
	g.finishUpdate()
}

// takeChange returns and clears the records and responses that the current operation has produced.
func (m *Machine) takeChange() statelog.Change {
	c := m.change
	m.change = statelog.Change{}
	return c
}

// Tick handles the timeouts of all groups. If that produces too many records, it leaves the remaining groups to the
// next call. The first call instead rebuilds the groups from the records that were loaded.
func (m *Machine) Tick(now time.Time) statelog.Change {
	m.now = now
	// This deliberate bug is enabled only to test that the simulator detects it.
	if planted.Bug("locks never expire") {
		now = time.Unix(0, 0)
	}
	m.Shares.Tick(now, &m.change)
	if m.loading() {
		m.restoreAll()
		m.markLoadedAsStale()
		return m.takeChange() // must be empty: on a full disk, its append would fail and force another load
	}
	// m.idle has the groups with neither members nor offsets, oldest first. Remove those whose time is up.
	for len(m.idle) > 0 && !now.Before(m.idle[0].deadline) {
		m.idle[0].end()
	}
	m.tickGroups(now)
	return m.takeChange()
}

// tickGroups handles the timeouts of the classic and KIP-848 groups that are due. Once their records exceed
// maxChangeBytes, it leaves the remaining groups to the next call.
func (m *Machine) tickGroups(now time.Time) {
	var due []string
	for name, g := range m.groups {
		if !now.Before(g.nextTickAt) {
			due = append(due, name)
		}
	}
	slices.Sort(due) // a simulation must be repeatable
	size := 0
	for _, name := range due {
		records, control := len(m.change.Records), len(m.change.Control)
		m.update(name, (*group).tick)
		size += batch.Size(m.change.Records[records:], 0) + batch.Size(m.change.Control[control:], 0)
		if size > maxChangeBytes {
			break
		}
	}
}

// Close fails all waiting JoinGroup and SyncGroup requests with NotCoordinator, and wakes waiting share fetches.
func (m *Machine) Close() {
	m.Shares.Close()
	for _, name := range slices.Sorted(maps.Keys(m.groups)) {
		for _, member := range m.groups[name].sortedMembers() {
			member.failRequests(errcode.NotCoordinator)
		}
	}
	for _, respond := range m.takeChange().Responses {
		// failRequests has already put NotCoordinator into the response. The argument is only for a failed log write.
		respond(nil)
	}
}

// Memory returns the bytes that all members and all offsets need.
func (m *Machine) Memory() (members, offsets int64) {
	return m.config.Members.Taken(), m.config.Offsets.Taken() + m.staleMemory
}

// Join handles JoinGroup for a classic group. respond is called exactly once, usually when all members have joined, so
// a later operation may trigger it. The group keeps r.Protocols. To join a KIP-848 group that has members, use a
// [MixedJoin] instead.
func (m *Machine) Join(now time.Time, name string, r JoinRequest, respond func(JoinResponse, error)) statelog.Change {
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
		m.update(name, func(g *group) { err = g.join(&r, respond) })
	}
	if err != nil {
		reply(m, respond, JoinResponse{Member: r.Member}, err)
	}
	return m.takeChange()
}

// reply delays a response until the records of the current operation are committed, and then passes it to respond. If
// the commit fails, respond gets the commit's error instead of err.
func reply[T any](m *Machine, respond func(T, error), response T, err error) {
	m.change.Responses = append(m.change.Responses, func(failed error) { respond(response, cmp.Or(failed, err)) })
}

// check validates a JoinGroup request. The length limits ensure that each string fits into a response.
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

// validName reports whether name is a valid group id: at most 1024 bytes, and UTF-8 because it appears in metrics. As
// in Kafka, the group with the empty id can have offsets, but no members.
func validName(name string) bool { return len(name) <= maxName && utf8.ValidString(name) }

// distinct returns protocols without duplicate names, keeping the first of each.
func distinct(protocols []Protocol) (first []Protocol) {
	for _, p := range protocols {
		if !slices.ContainsFunc(first, func(o Protocol) bool { return o.Name == p.Name }) {
			first = append(first, p)
		}
	}
	return first
}

// Sync handles SyncGroup. The group leader's request carries the assignments of all members, which the group keeps. The
// other members wait for that request. respond is called exactly once, possibly as a result of a later operation.
func (m *Machine) Sync(now time.Time, name string, r SyncRequest, respond func(SyncResponse, error)) statelog.Change {
	m.now = now
	// In a KIP-848 group, the server assigns the partitions, so there is no group leader to wait for.
	if m.HasConsumers(name) {
		a, err := m.groups[name].syncClassic(&r)
		reply(m, respond, a, err)
		return m.takeChange()
	}
	member, err := m.find(name, r.Sender)
	if err == nil {
		m.update(name, func(g *group) { err = g.sync(member, &r, respond) })
	}
	if err != nil {
		reply(m, respond, SyncResponse{}, err)
	}
	return m.takeChange()
}

// find returns the member of the named classic group that sent a request, after validating its ids and generation.
func (m *Machine) find(name string, s Sender) (*member, error) {
	switch {
	case name == "":
		return nil, errcode.InvalidGroup
	case m.groups[name] == nil:
		return nil, errcode.UnknownMember
	}
	return m.groups[name].find(s)
}

// Heartbeat handles a classic member's Heartbeat request. errcode.Rebalancing tells the member to rejoin.
func (m *Machine) Heartbeat(now time.Time, name string, s Sender) error {
	// A KIP-848 group can have classic members too.
	if m.HasConsumers(name) {
		m.now = now
		return m.groups[name].heartbeatClassic(s)
	}
	// Restart the session timeout. While the group is in the state Joining, the result is errcode.Rebalancing.
	return m.keepAlive(now, name, s, Joining)
}

// keepAlive validates the sender of a heartbeat or an offset commit in a classic group, and restarts its session
// timeout. busyState is the phase of a rebalance during which the request gets errcode.Rebalancing.
func (m *Machine) keepAlive(now time.Time, name string, s Sender, busyState State) error {
	m.now = now
	member, err := m.find(name, s)
	if err != nil {
		return err
	}
	member.restartSession()
	if member.group.state == busyState {
		return errcode.Rebalancing
	}
	return nil
}

// Leave handles LeaveGroup, and returns an error or nil for each member. It ignores generations. A static member may be
// identified by its instance id alone.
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
		// Rebalance if at least one member has left.
		if slices.Contains(refused, nil) {
			g.rebalance()
		}
	})
	return m.takeChange(), refused, nil
}

// Describe returns a group with its members.
func (m *Machine) Describe(name string) Description {
	d := m.Overview(name)
	switch g := m.groups[name]; {
	case d.Kind == Share:
		d.Members = m.shareMembers(name)
		d.Protocol = shareAssignor
	case g == nil:
	case g.consumers != nil:
		d.Members = g.consumers.describe()
		d.Protocol = g.consumers.assignor()
	default:
		for _, o := range g.sortedMembers() {
			d.Members = append(d.Members, Member{
				ID:         o.id,
				ClientID:   o.ClientID,
				ClientHost: o.ClientHost,
				Instance:   o.Instance,
				Metadata:   o.metadata(g.protocol),
				Assignment: o.assignment,
				New:        o.isNew,
			})
		}
	}
	if d.Kind == Consumer {
		d.Protocol = cmp.Or(d.Protocol, uniformAssignor)
	}
	return d
}

// Overview describes a group without its members and its server-side assignor. For a KIP-848 group, it still iterates
// over the members to derive the state.
func (m *Machine) Overview(name string) Description {
	meta, state := m.metaOf(name)
	d := Description{
		Name:          name,
		Kind:          meta.kind,
		State:         state,
		Type:          meta.protocolType,
		Epoch:         meta.generation,
		AssignedEpoch: meta.generation,
	}
	switch g := m.groups[name]; {
	case g == nil || meta.kind == Share:
	case g.consumers != nil:
		d.State = g.consumerState()
		d.AssignedEpoch = g.consumers.targetEpoch
	default:
		d.Protocol = g.protocol
	}
	return d
}

// metaOf returns a group's metadata and state in constant time. For a KIP-848 group, Stable means only that the group
// has members.
func (m *Machine) metaOf(name string) (groupMeta, State) {
	if m.Shares.Has(name) {
		return m.shareMeta(name)
	}
	if g := m.groups[name]; g != nil {
		return g.groupMeta, g.state
	}
	if o := m.offsets[name]; o != nil {
		return o.groupMeta, Empty
	}
	return groupMeta{}, Dead
}

// Names returns the names of all groups, in no order.
func (m *Machine) Names() []string {
	names := slices.AppendSeq(make([]string, 0, m.Count()), maps.Keys(m.groups))
	for name := range m.offsets {
		// A name can be in both places: a transaction can commit offsets after a share group has taken the name.
		if m.groups[name] == nil && !m.Shares.Has(name) {
			names = append(names, name)
		}
	}
	return append(names, m.Shares.Names()...)
}

// Count returns an upper bound for the number of groups. A group with both members and offsets counts twice.
func (m *Machine) Count() int { return len(m.groups) + len(m.offsets) + m.Shares.Count() }

// Size holds the counts from which the memory for a response about a group is estimated.
type Size struct {
	Members, Offsets int
	Bytes            int // approximate size of the group's description
}

// Size returns the counts from which the memory for a response about a group is estimated. For a share group, each
// partition that it reads counts as one offset.
func (m *Machine) Size(name string) (s Size) {
	if m.Shares.Has(name) {
		counts := m.Shares.Overview(name)
		return Size{Members: counts.Members, Offsets: counts.Queues, Bytes: m.Shares.MemberBytes(name)}
	}
	if g := m.groups[name]; g != nil {
		// chargedBytes, the group's use of its memory quota, counts each string twice. A response has only one copy.
		s.Members = len(g.members)
		s.Bytes = int(g.chargedBytes/2) + len(g.protocolType)
		if all := g.consumers; all != nil {
			s.Members = len(all.members)
			s.Bytes += int(all.subscribedBytes)
		}
	}
	if o := m.offsets[name]; o != nil {
		s.Offsets = len(o.byPartition)
	}
	return s
}

// remake copies a map into a new one of the right size. Go maps do not release memory when elements are deleted.
func remake[K comparable, V any](m map[K]V) map[K]V { return maps.Collect(maps.All(m)) }
