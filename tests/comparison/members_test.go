package comparison

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
)

// longTimeout is a timeout, in milliseconds, that does not end during a script.
const longTimeout = 600_000

// groupMember is a member of a group, with its own connection. It subscribes to the topic "orders".
type groupMember struct {
	*client
	request    kmsg.JoinGroupRequest
	generation int32
}

// newMember returns a member that has not joined yet. If its name begins with "static", that is its instance id.
func (s *script) newMember(group, name string) *groupMember {
	m := &groupMember{client: s.dial(name), request: kmsg.JoinGroupRequest{
		Group: s.name(group), SessionTimeoutMillis: longTimeout, RebalanceTimeoutMillis: longTimeout, ProtocolType: "consumer",
	}}
	if strings.HasPrefix(name, "static") {
		m.request.InstanceID = &name
	}
	return m.supporting("range")
}

// supporting sets the member's protocols.
func (m *groupMember) supporting(names ...string) *groupMember {
	m.request.Protocols = nil
	for _, name := range names {
		m.request.Protocols = append(m.request.Protocols,
			kmsg.JoinGroupRequestProtocol{Name: name, Metadata: subscription("orders")})
	}
	return m
}

func subscription(topics ...string) []byte {
	return (&kmsg.ConsumerMemberMetadata{Topics: topics}).AppendTo(nil)
}

// startJoin gets the member's id if it must, and then sends its join request.
func (m *groupMember) startJoin() pending {
	version, set := m.script.versions[kmsg.JoinGroup]
	if m.request.MemberID == "" && (!set || version >= 4) && (m.request.InstanceID == nil || set && version < 5) {
		m.joined(m.send(&m.request))
	}
	return m.start(new(m.request))
}

// joined notes the response to a join request.
func (m *groupMember) joined(response kmsg.Response) {
	a := response.(*kmsg.JoinGroupResponse)
	m.request.MemberID, m.generation = a.MemberID, a.Generation
}

// sync returns the member's sync request. Each of these members gets its name as its assignment.
func (m *groupMember) sync(members ...*groupMember) *kmsg.SyncGroupRequest {
	r := &kmsg.SyncGroupRequest{
		Group: m.request.Group, Generation: m.generation, MemberID: m.request.MemberID, InstanceID: m.request.InstanceID,
		ProtocolType: &m.request.ProtocolType, Protocol: &m.request.Protocols[0].Name,
	}
	for _, o := range members {
		assigned := kmsg.SyncGroupRequestGroupAssignment{MemberID: o.request.MemberID, MemberAssignment: []byte(o.id)}
		r.GroupAssignment = append(r.GroupAssignment, assigned)
	}
	return r
}

func (m *groupMember) heartbeat() *kmsg.HeartbeatRequest {
	return &kmsg.HeartbeatRequest{
		Group:      m.request.Group,
		Generation: m.generation,
		MemberID:   m.request.MemberID,
		InstanceID: m.request.InstanceID,
	}
}

func (m *groupMember) leave() *kmsg.LeaveGroupRequest {
	return leaveRequest(m.request.Group,
		kmsg.LeaveGroupRequestMember{MemberID: m.request.MemberID, InstanceID: m.request.InstanceID})
}

func leaveRequest(group string, members ...kmsg.LeaveGroupRequestMember) *kmsg.LeaveGroupRequest {
	return &kmsg.LeaveGroupRequest{Group: group, MemberID: members[0].MemberID, Members: members}
}

func (m *groupMember) describe() *kmsg.DescribeGroupsRequest {
	return &kmsg.DescribeGroupsRequest{Groups: []string{m.request.Group}}
}

// await waits until the member's group is in a state, and has this many members.
func (m *groupMember) await(state string, members int) {
	harness.Eventually(m.script.t, "the state "+state, func() error {
		g := m.script.send(m.describe()).(*kmsg.DescribeGroupsResponse).Groups[0]
		if g.State != state || len(g.Members) != members {
			return fmt.Errorf("%s with %d members", g.State, len(g.Members))
		}
		return nil
	})
}

// gather lets members join an empty group one after another. The first one leads, and none has synced.
func gather(members ...*groupMember) {
	for n, m := range members {
		joins := []pending{m.startJoin()}
		if n > 0 {
			m.await("PreparingRebalance", n+1)
		}
		for _, old := range members[:n] {
			joins = append(joins, old.startJoin())
		}
		m.joined(joins[0].wait())
		for i, old := range members[:n] {
			old.joined(joins[i+1].wait())
		}
	}
}

// stabilize makes a stable group of members, and returns the first one.
func stabilize(members ...*groupMember) *groupMember {
	gather(members...)
	for _, m := range members {
		require.NoError(m.script.t, kerr.ErrorForCode(m.send(m.sync(members...)).(*kmsg.SyncGroupResponse).ErrorCode))
	}
	return members[0]
}

// inEachState returns a member of a group in each state. The group has the name of its state. The member of "empty" has
// left.
func (s *script) inEachState() []*groupMember {
	stable, empty := stabilize(s.newMember("stable", "a")), stabilize(s.newMember("empty", "b"))
	empty.send(empty.leave())
	completing := s.newMember("completing", "c")
	gather(completing)
	preparing := stabilize(s.newMember("preparing", "d"))
	s.newMember("preparing", "e").startJoin()
	preparing.await("PreparingRebalance", 2)
	return []*groupMember{stable, empty, completing, preparing}
}

// sender is what a request says about its member.
type sender struct {
	name, group, id string
	instance        *string
	generation      int32
}

// senders returns right and wrong members of groups in all states.
func (s *script) senders() (all []sender) {
	for _, m := range s.inEachState() {
		group := m.request.Group
		state := strings.TrimPrefix(group, s.name(""))
		all = append(all,
			sender{state + ": member", group, m.request.MemberID, nil, m.generation},
			sender{state + ": old generation", group, m.request.MemberID, nil, m.generation - 1},
			sender{state + ": next generation", group, m.request.MemberID, nil, m.generation + 1},
			sender{state + ": negative generation", group, m.request.MemberID, nil, -1},
			sender{state + ": unknown member", group, "unknown", nil, m.generation},
			sender{state + ": no member", group, "", nil, -1},
		)
	}
	static, dynamic, expected := s.newMember("mixed", "static"), s.newMember("mixed", "dynamic"), s.newMember("mixed", "expected")
	stabilize(static, dynamic)
	s.with(kmsg.JoinGroup, 9, func() { expected.joined(expected.send(&expected.request)) })
	group, instance := static.request.Group, static.request.InstanceID
	return append(all,
		sender{"static", group, static.request.MemberID, instance, 2},
		sender{"static without its instance", group, static.request.MemberID, nil, 2},
		sender{"static with an unknown instance", group, static.request.MemberID, new("unknown"), 2},
		sender{"dynamic with an unknown instance", group, dynamic.request.MemberID, new("unknown"), 2},
		sender{"dynamic with an empty instance", group, dynamic.request.MemberID, new(""), 2},
		sender{"dynamic with the instance of another", group, dynamic.request.MemberID, instance, 2},
		sender{"unknown member with an instance", group, "unknown", instance, 2},
		sender{"only an instance", group, "", instance, -1},
		sender{"unconfirmed member", group, expected.request.MemberID, nil, 2},
		sender{"empty id", group, "", nil, 2},
		sender{"unknown group", s.name("unknown"), "unknown", nil, 1},
		sender{"unknown group, generation 0", s.name("unknown"), "", nil, 0},
		sender{"empty group name", "", "unknown", nil, 1},
	)
}

func TestFindCoordinator(t *testing.T) {
	compare(t, plain, kmsg.FindCoordinator, func(s *script) {
		find := func(name string, keyType int8, keys ...string) {
			s.ask(name, &kmsg.FindCoordinatorRequest{
				CoordinatorType: keyType, CoordinatorKey: strings.Join(keys, ""), CoordinatorKeys: keys,
			})
		}
		find("group", 0, "g")
		find("empty name", 0, "")
		find("long name", 0, strings.Repeat("g", 30_000))
		find("no keys", 0)
		find("twice", 0, "g", "h", "g")
		if s.version >= 1 {
			find("invalid share key", 2, "g")
			find("unknown type", 9, "g")
			find("negative type", -1, "g")
		}
	})
}

func TestJoinGroupRefusals(t *testing.T) {
	compare(t, plain, kmsg.JoinGroup, func(s *script) {
		type request = kmsg.JoinGroupRequest
		stable := stabilize(s.newMember("stable", "a"))
		for i, c := range []struct {
			name   string
			change func(*request)
		}{
			{"empty group name", func(r *request) { r.Group = "" }},
			{"empty group name and short session", func(r *request) { r.Group, r.SessionTimeoutMillis = "", 1 }},
			{"short session", func(r *request) { r.SessionTimeoutMillis = 99 }},
			{"negative session", func(r *request) { r.SessionTimeoutMillis = -1 }},
			{"long session", func(r *request) { r.SessionTimeoutMillis = 1_800_001 }},
			{"empty type", func(r *request) { r.ProtocolType = "" }},
			{"no protocols", func(r *request) { r.Protocols = nil }},
			{"unknown member", func(r *request) { r.MemberID = "unknown" }},
			{"unknown member without protocols", func(r *request) { r.MemberID, r.Protocols = "unknown", nil }},
			{"unknown member with an instance", func(r *request) { r.MemberID, r.InstanceID = "unknown", new("i") }},
		} {
			first := s.newMember(fmt.Sprint("new", i), "b")
			s.ask("new group: "+c.name, changed(new(first.request), c.change))
			s.ask("new group: "+c.name+": described", first.describe())
			s.ask("new member: "+c.name, changed(new(s.newMember("stable", "b").request), c.change))
			s.ask("member: "+c.name, changed(new(stable.request), c.change))
		}
		s.ask("other type",
			changed(new(s.newMember("stable", "b").request), func(r *request) { r.ProtocolType = "connect" }))
		s.ask("other protocol", &s.newMember("stable", "b").supporting("sticky").request)
		s.ask("member with another type", changed(new(stable.request), func(r *request) { r.ProtocolType = "connect" }))
		s.ask("member with another protocol", &stable.supporting("sticky").request)
		s.ask("afterwards", stable.describe())
	})
}

func TestJoinGroupEdges(t *testing.T) {
	compare(t, plain, kmsg.JoinGroup, func(s *script) {
		type request = kmsg.JoinGroupRequest
		var joins []pending
		cases := []struct {
			name   string
			change func(*groupMember, *request)
		}{
			{"longest session", func(_ *groupMember, r *request) { r.SessionTimeoutMillis = 1_800_000 }},
			{"longest rebalance", func(_ *groupMember, r *request) { r.RebalanceTimeoutMillis = math.MaxInt32 }},
			{"other type", func(_ *groupMember, r *request) { r.ProtocolType = "connect" }},
			{"no metadata", func(_ *groupMember, r *request) { r.Protocols[0].Metadata = nil }},
			{"empty protocol name", func(m *groupMember, _ *request) { m.supporting("") }},
			{"empty client id", func(m *groupMember, _ *request) { m.id = "" }},
			{"empty instance", func(_ *groupMember, r *request) { r.InstanceID = new("") }},
			{"odd group name", func(_ *groupMember, r *request) { r.Group += " /ü\x00" }},
			{"reason", func(_ *groupMember, r *request) { r.Reason = new(strings.Repeat("r", 1000)) }},
		}
		for i, c := range cases {
			m := s.newMember(fmt.Sprint("g", i), fmt.Sprint("m", i))
			c.change(m, &m.request)
			joins = append(joins, m.startJoin())
		}
		for i, c := range cases {
			joins[i].expect(c.name)
		}
		if s.version >= 4 {
			m := s.newMember("unconfirmed", "a")
			m.joined(m.ask("first request", &m.request))
			s.ask("unconfirmed member", m.describe())
			s.ask("long group name", &s.newMember(strings.Repeat("g", 2000), "b").request)
		}
	})
}

func TestJoinGroup(t *testing.T) {
	compare(t, plain, kmsg.JoinGroup, func(s *script) {
		a, b, c := s.newMember("g", "a").supporting("x", "y", "z"), s.newMember("g", "b").supporting("z", "y"), s.newMember("g", "c")
		a.joined(a.startJoin().expect("first member"))
		a.ask("again before the sync", &a.request)
		a.send(a.sync(a))
		a.joined(a.ask("the leader again", &a.request))

		c.supporting("z", "y")
		joinB := b.startJoin()
		a.await("PreparingRebalance", 2)
		joinC := c.startJoin()
		a.await("PreparingRebalance", 3)
		a.joined(a.ask("the majority chooses the protocol", &a.request))
		b.joined(joinB.expect("second member"))
		c.joined(joinC.expect("third member"))
		b.ask("a follower again before the sync", &b.request)
		a.send(changed(a.sync(a, b, c), func(r *kmsg.SyncGroupRequest) { r.Protocol = new("z") }))
		b.ask("a follower again", &b.request)

		b.request.Protocols[0].Metadata = subscription("other")
		joinB = b.startJoin()
		a.await("PreparingRebalance", 3)
		s.ask("assignments in a rebalance", a.describe())
		s.send(b.leave())
		joinB.expect("removed while it waits")
		joinC = c.startJoin()
		s.send(a.leave())
		c.joined(joinC.expect("the leader has left"))
		s.ask("assignments before the sync", a.describe())
		s.send(c.leave())

		d := s.newMember("g", "d")
		d.request.ProtocolType = "connect"
		d.startJoin().expect("an empty group keeps its generation")
		c.ask("former member", &c.request)
		if s.version >= 5 {
			joinStaticMembers(s)
		}
	})
}

func joinStaticMembers(s *script) {
	leader, follower := s.newMember("static", "static1").supporting("x", "y"), s.newMember("static", "static2").supporting("x", "y")
	stabilize(leader, follower)
	restart := func(m *groupMember) (old *groupMember) {
		old = new(*m)
		m.client, m.request.MemberID = s.dial(m.id), ""
		return old
	}
	for _, m := range []*groupMember{leader, follower} {
		old := restart(m)
		m.joined(m.ask(m.id+" restarts", &m.request))
		m.ask(m.id+" keeps its assignment", m.sync())
		old.ask(m.id+" is fenced", &old.request)
	}
	s.ask("unknown instance",
		changed(new(follower.request), func(r *kmsg.JoinGroupRequest) { r.InstanceID = new("unknown") }))
	s.ask("without its instance", changed(new(follower.request), func(r *kmsg.JoinGroupRequest) { r.InstanceID = nil }))

	restart(follower)
	first := follower.supporting("y").startJoin()
	leader.await("PreparingRebalance", 2)
	restart(follower)
	second := follower.startJoin()
	first.expect("fenced while it waits")
	leader.joined(leader.ask("another protocol", &leader.request))
	follower.joined(second.expect("restart in a rebalance"))
	restart(follower)
	second = follower.startJoin()
	leader.await("PreparingRebalance", 2)
	leader.send(&leader.request)
	second.expect("restart before the sync")

	alone := stabilize(s.newMember("alone", "static3"))
	restart(alone)
	alone.request.Protocols[0].Metadata = subscription("orders", "more")
	alone.ask("restart with one more topic", &alone.request)
	expected := s.newMember("alone", "expected")
	expected.joined(expected.send(&expected.request))
	expected.request.InstanceID = new("unknown")
	expected.ask("unconfirmed member with an instance", &expected.request)
}

func TestSyncGroup(t *testing.T) {
	compare(t, plain, kmsg.SyncGroup, func(s *script) {
		type request = kmsg.SyncGroupRequest
		for _, m := range s.senders() {
			s.ask(m.name, &request{
				Group: m.group, MemberID: m.id, InstanceID: m.instance, Generation: m.generation,
				ProtocolType: new("consumer"), Protocol: new("range"),
			})
		}
		a, b, c := s.newMember("g", "leader"), s.newMember("g", "follower"), s.newMember("g", "forgotten")
		gather(a, b, c)
		waiting := b.start(b.sync(b))
		a.ask("twice, and for an unknown member", changed(a.sync(a, b, b), func(r *request) {
			r.GroupAssignment[1].MemberAssignment = []byte("first")
			r.GroupAssignment = append(r.GroupAssignment, kmsg.SyncGroupRequestGroupAssignment{MemberID: "unknown"})
		}))
		waiting.expect("follower")
		c.ask("without an assignment", c.sync())
		a.ask("the leader again", a.sync())
		a.ask("null type", changed(a.sync(), func(r *request) { r.ProtocolType = nil }))
		a.ask("null protocol", changed(a.sync(), func(r *request) { r.Protocol = nil }))
		a.ask("other type", changed(a.sync(), func(r *request) { r.ProtocolType = new("connect") }))
		a.ask("other protocol", changed(a.sync(), func(r *request) { r.Protocol = new("") }))
		a.ask("other protocol and generation", changed(a.sync(), func(r *request) {
			r.Protocol, r.Generation = new("x"), 9
		}))

		a, b = s.newMember("h", "leader"), s.newMember("h", "follower")
		gather(a, b)
		waiting = b.start(b.sync())
		s.send(a.leave())
		waiting.expect("the leader leaves")
	})
}

func TestHeartbeat(t *testing.T) {
	compare(t, plain, kmsg.Heartbeat, func(s *script) {
		for _, m := range s.senders() {
			s.ask(m.name, &kmsg.HeartbeatRequest{
				Group: m.group, MemberID: m.id, InstanceID: m.instance, Generation: m.generation,
			})
		}
		// Short timeouts only end waits, so the responses do not depend on the speed of the machine.
		unsynced, silent := s.newMember("unsynced", "a"), s.newMember("silent", "static")
		unsynced.request.RebalanceTimeoutMillis, silent.request.SessionTimeoutMillis = 400, 400
		gather(unsynced)
		unsynced.await("Empty", 0)
		s.ask("after the sync timeout", unsynced.heartbeat())
		gather(silent)
		silent.await("Empty", 0)
		s.ask("after the session timeout", silent.heartbeat())
	})
}

func TestLeaveGroup(t *testing.T) {
	compare(t, plain, kmsg.LeaveGroup, func(s *script) {
		type leaver = kmsg.LeaveGroupRequestMember
		static, dynamic := s.newMember("g", "static"), s.newMember("g", "dynamic")
		stabilize(static, dynamic)
		group, instance := static.request.Group, static.request.InstanceID
		s.ask("empty group name", leaveRequest("", leaver{MemberID: "unknown"}))
		s.ask("unknown group", leaveRequest(s.name("unknown"), leaver{MemberID: "unknown", InstanceID: new("i")}))
		s.ask("unknown member", leaveRequest(group, leaver{MemberID: "unknown"}))
		s.ask("empty id", leaveRequest(group, leaver{}))
		s.ask("no members", &kmsg.LeaveGroupRequest{Group: group})
		s.ask("no members of an unknown group", &kmsg.LeaveGroupRequest{Group: s.name("unknown")})
		s.ask("unknown instance", leaveRequest(group, leaver{InstanceID: new("unknown")}))
		s.ask("fenced", leaveRequest(group, leaver{MemberID: "unknown", InstanceID: instance}))
		if s.version >= 3 {
			s.ask("member with an unknown instance",
				leaveRequest(group, leaver{MemberID: dynamic.request.MemberID, InstanceID: new("unknown")}))
			s.ask("member with the instance of another",
				leaveRequest(group, leaver{MemberID: dynamic.request.MemberID, InstanceID: instance}))
		}
		s.ask("after the refusals", static.describe())
		expected := s.newMember("g", "expected")
		expected.joined(expected.send(&expected.request))
		s.ask("unconfirmed member", expected.leave())
		s.ask("after the unconfirmed member", static.describe())
		one := leaver{MemberID: dynamic.request.MemberID, Reason: new("done")}
		s.ask("several", leaveRequest(group, one, leaver{MemberID: "unknown"}, one, leaver{InstanceID: instance}))
		s.ask("after several", static.describe())
		s.ask("static", static.leave())
		s.newMember("g", "next").startJoin().expect("the next generation")
		for _, m := range s.inEachState() {
			s.ask(strings.TrimPrefix(m.request.Group, s.name("")), m.leave())
		}
	})
}

func TestDescribeGroups(t *testing.T) {
	compare(t, plain, kmsg.DescribeGroups, func(s *script) {
		describe := func(name string, groups ...string) {
			s.ask(name, &kmsg.DescribeGroupsRequest{Groups: groups})
			s.ask(name+", with operations",
				&kmsg.DescribeGroupsRequest{Groups: groups, IncludeAuthorizedOperations: true})
		}
		var all []string
		for _, m := range s.inEachState() {
			all = append(all, m.request.Group)
		}
		describe("each state", all...)
		describe("static", stabilize(s.newMember("mixed", "static"), s.newMember("mixed", "dynamic")).request.Group)
		s.commit(s.name("simple"), s.topic("orders", 1), 0)
		describe("only offsets", s.name("simple"))
		describe("unknown", s.name("unknown"))
		describe("twice", all[0], all[0], s.name("unknown"), s.name("unknown"))
		describe("none")
	})
}

// listGroups makes a case of the script's own groups in a list.
func (s *script) listGroups(name string, r *kmsg.ListGroupsRequest) {
	a := s.send(r).(*kmsg.ListGroupsResponse)
	a.Groups = slices.DeleteFunc(a.Groups, func(g kmsg.ListGroupsResponseGroup) bool {
		return !strings.HasPrefix(g.Group, s.name(""))
	})
	s.expect(name, a)
}

func TestListGroups(t *testing.T) {
	compare(t, plain, kmsg.ListGroups, func(s *script) {
		s.inEachState()
		s.commit(s.name("simple"), s.topic("orders", 1), 0)
		s.listGroups("all", &kmsg.ListGroupsRequest{})
		for _, states := range [][]string{
			{"Stable"}, {" sTABLE "}, {"Empty", "PreparingRebalance", "Empty"}, {"CompletingRebalance"}, {"Dead"}, {"x"}, {""},
		} {
			s.listGroups(fmt.Sprint("states ", states), &kmsg.ListGroupsRequest{StatesFilter: states})
		}
		for _, types := range [][]string{
			{"classic"}, {"Classic"}, {" classic"}, {"consumer"}, {"share", "classic"}, {"x"}, {""},
		} {
			s.listGroups(fmt.Sprint("types ", types), &kmsg.ListGroupsRequest{TypesFilter: types})
		}
		s.listGroups("both filters",
			&kmsg.ListGroupsRequest{StatesFilter: []string{"Empty"}, TypesFilter: []string{"classic"}})
	})
}

func TestDeleteGroups(t *testing.T) {
	compare(t, plain, kmsg.DeleteGroups, func(s *script) {
		orders, simple, expected := s.topic("orders", 1), s.name("simple"), s.newMember("expecting", "expected")
		s.commit(simple, orders, 0)
		expected.joined(expected.send(&expected.request))
		all := []string{
			simple,
			simple,
			s.name("unknown"),
			s.name("unknown"),
			s.name(strings.Repeat("g", 2000)),
			expected.request.Group,
		}
		for _, m := range s.inEachState() {
			all = append(all, m.request.Group)
		}
		s.ask("all kinds", &kmsg.DeleteGroupsRequest{Groups: all})
		s.ask("again", &kmsg.DeleteGroupsRequest{Groups: all})
		s.ask("none", &kmsg.DeleteGroupsRequest{})
		s.listGroups("groups afterwards", &kmsg.ListGroupsRequest{})
		s.ask("offsets afterwards", fetchOffsets(simple))
		s.ask("the unconfirmed member afterwards", &expected.request)
		s.newMember("empty", "next").startJoin().expect("the generations begin again")
	})
}
