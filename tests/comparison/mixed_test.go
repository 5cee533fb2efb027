package comparison

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// This file has the groups with members of both protocols.

// lastID sorts after the ids that a server chooses, so the assignor range gives the last partitions to the member with
// this id.
const lastID = "~"

// classicConsumer is a classic member whose subscription and assignment are those of a real consumer of one topic.
type classicConsumer struct {
	*groupMember
	topic topic
}

func (s *script) newClassic(group, name string, t topic) classicConsumer {
	return classicConsumer{s.newMember(group, name), t}.owning()
}

// owning sets the partitions that the member reports in its next join. An eager member reports none.
func (m classicConsumer) owning(partitions ...int32) classicConsumer {
	metadata := kmsg.ConsumerMemberMetadata{
		Version: 3, Topics: []string{m.topic.name}, Generation: m.generation, Rack: new("north"),
	}
	if len(partitions) > 0 {
		metadata.OwnedPartitions = []kmsg.ConsumerMemberMetadataOwnedPartition{{Topic: m.topic.name, Partitions: partitions}}
	}
	m.request.Protocols[0].Metadata = metadata.AppendTo(nil)
	return m
}

// lead makes a stable classic group, whose only member assigns partitions to itself.
func (m classicConsumer) lead(userData string, partitions ...int32) classicConsumer {
	gather(m.groupMember)
	assignment := kmsg.ConsumerMemberAssignment{
		Topics: []kmsg.ConsumerMemberAssignmentTopic{{Topic: m.topic.name, Partitions: partitions}}, UserData: []byte(userData),
	}
	r := m.sync(m.groupMember)
	r.GroupAssignment[0].MemberAssignment = assignment.AppendTo(nil)
	m.script.must(r)
	return m
}

// join makes a case of the response to the member's join.
func (m classicConsumer) join(name string) {
	a := m.startJoin().wait().(*kmsg.JoinGroupResponse)
	m.joined(a)
	m.script.labels.label(m.id, a.MemberID) // in a consumer group, Kafka's ids have no prefix from which they would get this label
	for i := range a.Members {
		a.Members[i].ProtocolMetadata = nil // it has the length of the script's prefix
	}
	m.script.expect(name+": join", a)
}

// rebalance makes cases of the responses to the member's join, its sync, and its next heartbeat.
func (m classicConsumer) rebalance(name string) {
	m.join(name)
	a := m.send(m.sync()).(*kmsg.SyncGroupResponse)
	var assignment kmsg.ConsumerMemberAssignment
	require.NoError(m.script.t, assignment.ReadFrom(a.MemberAssignment))
	for _, t := range assignment.Topics {
		slices.Sort(t.Partitions)
	}
	a.MemberAssignment = nil
	m.script.expect(name+": sync", a)
	m.script.expect(name+": assignment", struct{ Assignment kmsg.ConsumerMemberAssignment }{assignment})
	m.ask(name+": heartbeat", m.heartbeat())
}

func TestMixedEager(t *testing.T) {
	compare(t, plain, kmsg.JoinGroup, func(s *script) {
		orders := s.topic("orders", 4)
		old, next := s.newClassic("g", "a", orders).lead("", 0, 1, 2, 3), s.newConsumer("g", lastID, orders)
		next.beat("upgrade")
		old.ask("heartbeat after the upgrade", old.heartbeat())
		old.rebalance("gives up all")
		next.beat("gets the rest")
		settle(next).describe("stable")
		s.listGroups("list", &kmsg.ListGroupsRequest{})
		s.ask("classic description", old.describe())
		next.ask("downgrade", next.withEpoch(-1))
		s.listGroups("list after the downgrade", &kmsg.ListGroupsRequest{})
		old.ask("heartbeat after the downgrade", old.heartbeat())
		old.join("classic again")
	})
}

func TestMixedCooperative(t *testing.T) {
	compare(t, plain, kmsg.SyncGroup, func(s *script) {
		orders := s.topic("orders", 4)
		old, next := s.newClassic("g", "a", orders).lead("", 0, 1, 2, 3), s.newConsumer("g", lastID, orders)
		next.beat("upgrade")
		next.describe("upgraded")
		old.owning(0, 1, 2, 3).rebalance("must revoke")
		old.owning(0, 1, 2).rebalance("has revoked too little")
		next.beat("waits")
		old.owning(0, 1).rebalance("has revoked")
		next.beat("gets the rest")
	})
}

func TestMixedNewClassicMember(t *testing.T) {
	compare(t, plain, kmsg.JoinGroup, func(s *script) {
		orders := s.topic("orders", 4)
		first, classic := settle(s.newConsumer("g", lastID, orders)), s.newClassic("g", "a", orders)
		classic.rebalance("waits")
		settle(first)
		classic.ask("its partitions are free", classic.heartbeat())
		classic.rebalance("gets them")
		classic.ask("leave", classic.leave())
		classic.ask("leave again", classic.leave())
		first.beat("alone")
		s.ask("an administrator removes a member",
			leaveRequest(s.name("g"), kmsg.LeaveGroupRequestMember{MemberID: lastID}))
		first.describe("empty")
	})
}

func TestMixedStatic(t *testing.T) {
	compare(t, plain, kmsg.ConsumerGroupHeartbeat, func(s *script) {
		orders := s.topic("orders", 4)
		old, other := s.newClassic("g", "static", orders).lead("", 0, 1, 2, 3), s.newConsumer("g", lastID, orders)
		other.beat("upgrade")
		old.rebalance("shares")
		settle(other)
		restarted := s.newClassic("g", "static", orders)
		restarted.rebalance("restart")
		old.ask("predecessor: heartbeat", old.heartbeat())
		old.ask("predecessor: join", &old.request)
		old.ask("predecessor: leave", old.leave())
		next := s.newConsumer("g", "static", orders)
		next.full.ServerAssignor = nil
		next.beat("restart with the consumer protocol")
		restarted.ask("classic predecessor", restarted.heartbeat())
		s.must(next.withEpoch(-2))
		s.newClassic("g", "static", orders).rebalance("restart with the classic protocol")
		other.beat("other member")
		s.ask("remove the instance", leaveRequest(s.name("g"), kmsg.LeaveGroupRequestMember{InstanceID: new("static")}))
		other.beat("alone")
	})
}

func TestMixedRefusedUpgrades(t *testing.T) {
	compare(t, plain, kmsg.ConsumerGroupHeartbeat, func(s *script) {
		orders := s.topic("orders", 1)
		try := func(group string, old *groupMember) {
			s.newConsumer(group, lastID, orders).beat(group)
			old.ask(group+": heartbeat", old.heartbeat())
		}
		worker := s.newMember("connect", "a")
		worker.request.ProtocolType = "connect"
		try("connect", stabilize(worker))
		try("custom", s.newClassic("custom", "a", orders).lead("user data", 0).groupMember)
		try("assignment", stabilize(s.newMember("assignment", "a")))
		malformed := s.newClassic("subscription", "a", orders)
		malformed.request.Protocols[0].Metadata = []byte{0, 0, 1}
		try("subscription", malformed.lead("", 0).groupMember)
	})
}

// mixedGroup returns the classic member of a stable group with epoch 2. It has held partition 0 since epoch 1, and has
// given up partition 1.
func (s *script) mixedGroup(orders topic) classicConsumer {
	classic := s.newClassic("g", "a", orders).lead("", 0, 1)
	next := settle(s.newConsumer("g", lastID, orders))
	classic.joined(classic.startJoin().wait())
	s.must(classic.sync())
	settle(next)
	return classic
}

func TestMixedRefusedRequests(t *testing.T) {
	compare(t, plain, kmsg.ConsumerGroupHeartbeat, func(s *script) {
		m := s.mixedGroup(s.topic("orders", 2))
		for _, from := range []sender{
			{name: "old generation", id: m.request.MemberID, generation: 1},
			{name: "next generation", id: m.request.MemberID, generation: 3},
			{name: "unknown member", id: "unknown", generation: 2},
			{name: "unknown instance", id: m.request.MemberID, instance: new("unknown"), generation: 2},
			{name: "other protocol", id: lastID, generation: 2},
		} {
			wrong := *m.groupMember
			wrong.request.MemberID, wrong.request.InstanceID, wrong.generation = from.id, from.instance, from.generation
			m.ask(from.name+": heartbeat", wrong.heartbeat())
			m.ask(from.name+": sync", wrong.sync())
		}
		m.ask("sync with another assignor",
			changed(m.sync(), func(r *kmsg.SyncGroupRequest) { r.Protocol = new("other") }))
		m.ask("no common assignor", &s.newMember("g", "b").supporting("other").request)
		m.ask("no assignor", &s.newMember("g", "b").supporting().request)
		m.ask("connect",
			changed(&s.newMember("g", "b").request, func(r *kmsg.JoinGroupRequest) { r.ProtocolType = "connect" }))
		m.ask("malformed", changed(&s.newMember("g", "static").request, func(r *kmsg.JoinGroupRequest) {
			r.Protocols[0].Metadata = []byte{0}
		}))
		m.ask("join with an unknown id",
			changed(new(m.request), func(r *kmsg.JoinGroupRequest) { r.MemberID = "unknown" }))
	})
}

func TestMixedUpgradeDuringRebalance(t *testing.T) {
	compare(t, plain, kmsg.ConsumerGroupHeartbeat, func(s *script) {
		orders := s.topic("orders", 3)
		old, waiting := s.newClassic("g", "a", orders).lead("", 0, 1, 2), s.newClassic("g", "b", orders)
		join := waiting.startJoin()
		old.await("PreparingRebalance", 2)
		s.newConsumer("g", lastID, orders).beat("upgrade")
		join.expect("waiting join")
		old.rebalance("old member")
		waiting.rebalance("new member")
	})
}

func TestMixedCommit(t *testing.T) {
	compare(t, withTransactions, kmsg.ConsumerGroupHeartbeat, func(s *script) {
		orders, group, p := s.topic("orders", 2), s.name("g"), s.transactor("p")
		member := s.mixedGroup(orders).request.MemberID
		for _, generation := range []int32{-1, 0, 1, 2, 3} {
			for partition := range int32(2) {
				name := fmt.Sprint("generation ", generation, ", partition ", partition)
				commit, inTransaction := commitRequest(group, committing(orders, partition)), p.commitOffset(group, 1,
					orders, partition)
				commit.MemberID, commit.Generation = member, generation
				inTransaction.MemberID, inTransaction.Generation = member, generation
				s.ask(name, commit)
				s.expect(name+", in a transaction", s.retry(inTransaction))
			}
		}
	})
}
