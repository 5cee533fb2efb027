package comparison

import (
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
)

// This file has the members, the offsets and the settings of share groups. sharefetch_test.go has their records.

type shareBeat = kmsg.ShareGroupHeartbeatRequest

// sharer is a member of a share group.
type sharer struct {
	*client
	full     shareBeat // has its epoch
	assigned int       // number of partitions
	session  int32     // the epoch of its next request in a share session
}

// memberOf returns an id in the form that Kafka's clients choose. It begins with the name.
func memberOf(name string) string {
	return name + strings.Repeat("A", base64.RawURLEncoding.EncodedLen(16)-len(name))
}

// newSharer returns a member that has not joined yet.
func (s *script) newSharer(group, name string, topics ...topic) *sharer {
	c := &sharer{client: s.dial(name), full: shareBeat{GroupID: s.name(group), MemberID: memberOf(name)}}
	for _, t := range topics {
		c.full.SubscribedTopicNames = append(c.full.SubscribedTopicNames, t.name)
	}
	return c
}

// configure changes settings of a group, and waits until they apply.
func (s *script) configure(group string, settings ...string) {
	s.must(edit(ofGroup, s.name(group), kmsg.IncrementalAlterConfigOpSet, settings...))
	s.topic(fmt.Sprint("after-", group, len(s.cases)), 1) // Kafka applies changes in order
}

// withEpoch returns a heartbeat without the fields that have not changed.
func (c *sharer) withEpoch(epoch int32) *shareBeat {
	return &shareBeat{GroupID: c.full.GroupID, MemberID: c.full.MemberID, MemberEpoch: epoch}
}

func (c *sharer) next() *shareBeat {
	if c.full.MemberEpoch == 0 {
		return new(c.full)
	}
	return c.withEpoch(c.full.MemberEpoch)
}

// exchange sends a heartbeat. Kafka needs further epochs to prepare partitions, so a positive epoch in the result is 1.
func (c *sharer) exchange(r *shareBeat) *kmsg.ShareGroupHeartbeatResponse {
	a := c.send(r).(*kmsg.ShareGroupHeartbeatResponse)
	if a.ErrorCode == 0 {
		c.full.MemberEpoch, a.MemberEpoch = a.MemberEpoch, min(a.MemberEpoch, 1)
	}
	if a.Assignment != nil {
		c.assigned = 0
		for _, t := range a.Assignment.TopicPartitions {
			slices.Sort(t.Partitions)
			c.assigned += len(t.Partitions)
		}
	}
	return a
}

func (c *sharer) beat(name string, r *shareBeat) { c.script.expect(name, c.exchange(r)) }

// await lets the member send heartbeats until it has a number of partitions, and returns the last response.
func (c *sharer) await(partitions int) (a *kmsg.ShareGroupHeartbeatResponse) {
	harness.Eventually(c.script.t, "an assignment", func() error {
		if a = c.exchange(c.next()); a.ErrorCode != 0 || c.assigned != partitions {
			return fmt.Errorf("the member has %d partitions, and the error code %d", c.assigned, a.ErrorCode)
		}
		return nil
	})
	return a
}

func (c *sharer) leave() { c.script.must(c.withEpoch(-1)) }

func (c *sharer) describe(name string) {
	r := &kmsg.ShareGroupDescribeRequest{GroupIDs: []string{c.full.GroupID}, IncludeAuthorizedOperations: true}
	a := c.send(r).(*kmsg.ShareGroupDescribeResponse)
	g := &a.Groups[0]
	g.GroupEpoch, g.AssignmentEpoch = min(g.GroupEpoch, 1), min(g.AssignmentEpoch, 1)
	for i := range g.Members {
		m := &g.Members[i]
		m.MemberEpoch = min(m.MemberEpoch, 1)
		slices.Sort(m.SubscribedTopicNames)
		for _, t := range m.Assignment.TopicPartitions {
			slices.Sort(t.Partitions)
		}
	}
	c.script.expect(name, a)
}

func TestShareHeartbeat(t *testing.T) {
	compare(t, plain, kmsg.ShareGroupHeartbeat, func(s *script) {
		orders, users := s.topic("orders", 2), s.topic("users", 1)
		a, b := s.newSharer("g", "a", orders), s.newSharer("g", "b", orders)
		s.expect("assignment", a.await(2))
		a.beat("no news", a.next())
		a.beat("all fields", &a.full)
		a.beat("future epoch", a.withEpoch(a.full.MemberEpoch+1))
		a.beat("join again", changed(new(a.full), func(r *shareBeat) { r.MemberEpoch = 0 }))
		before := a.next()
		b.beat("second member", b.next())
		a.beat("first member", a.next())
		a.beat("previous epoch", before)
		b.beat("leave", b.withEpoch(-1))
		b.beat("leave again", b.withEpoch(-1))
		b.beat("after leaving", b.withEpoch(1))
		a.await(2)
		a.beat("old epoch", before)

		a.exchange(changed(a.next(), func(r *shareBeat) {
			r.SubscribedTopicNames = []string{users.name, s.name("later")}
		}))
		a.await(1)
		later := s.topic("later", 2)
		s.expect("created", a.await(3))
		s.must(&kmsg.CreatePartitionsRequest{
			TimeoutMillis: 60_000, Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: later.name, Count: 3}},
		})
		s.expect("grown", a.await(4))
		s.deleteTopic(later)
		s.expect("deleted", a.await(1))
		a.beat("no topics", changed(a.next(), func(r *shareBeat) { r.SubscribedTopicNames = []string{} }))
	})
}

func TestShareRefusals(t *testing.T) {
	compare(t, plain, kmsg.ShareGroupHeartbeat, func(s *script) {
		ask := func(name string, change func(r *shareBeat)) {
			c := s.newSharer(name, "a", s.missing())
			c.beat(name, changed(c.next(), change))
		}
		ask("missing topic", func(*shareBeat) {})
		ask("no member id", func(r *shareBeat) { r.MemberID = "" })
		ask("blank member id", func(r *shareBeat) { r.MemberID = " " })
		ask("short member id", func(r *shareBeat) { r.MemberID = "a" })
		ask("member id of 36 bytes", func(r *shareBeat) { r.MemberID = strings.Repeat("a", 36) })
		ask("member id of 37 bytes", func(r *shareBeat) { r.MemberID = strings.Repeat("a", 37) })
		ask("no group", func(r *shareBeat) { r.GroupID = "" })
		ask("blank group", func(r *shareBeat) { r.GroupID = " " })
		ask("empty rack", func(r *shareBeat) { r.RackID = new("") })
		ask("null topics", func(r *shareBeat) { r.SubscribedTopicNames = nil })
		ask("no topics", func(r *shareBeat) { r.SubscribedTopicNames = []string{} })
		ask("odd topics", func(r *shareBeat) { r.SubscribedTopicNames = []string{"", "a b", "a b"} })
		ask("epoch -2", func(r *shareBeat) { r.MemberEpoch = -2 })
		ask("unknown group", func(r *shareBeat) { r.MemberEpoch = 1 })
		ask("unknown group, leave", func(r *shareBeat) { r.MemberEpoch = -1 })
	})
}

// A share group and a group of another kind never have the same name, even if they are empty.
func TestShareKinds(t *testing.T) {
	compare(t, plain, kmsg.ShareGroupHeartbeat, func(s *script) {
		orders := s.topic("orders", 1)
		s.commit(s.name("simple"), orders, 0)
		stabilize(s.newMember("classic", "a"))
		settle(s.newConsumer("consumer", "a", orders))
		s.must(settle(s.newConsumer("empty", "a", orders)).withEpoch(-1))
		for _, kind := range []string{"simple", "classic", "consumer", "empty"} {
			c, group := s.newSharer(kind, "b", orders), s.name(kind)
			c.beat(kind+": join", c.next())
			c.beat(kind+": heartbeat", c.withEpoch(1))
			c.describe(kind + ": describe")
			s.ask(kind+": offsets", describeQueues(group, orders))
			s.ask(kind+": alter offsets", moveQueue(group, orders, 0, 0))
			s.ask(kind+": delete offsets", deleteQueues(group, orders))
		}

		c, group := s.newSharer("share", "c", orders), s.name("share")
		intrude := func(state string) {
			s.listGroups(state+": list",
				&kmsg.ListGroupsRequest{TypesFilter: []string{"SHARE"}, StatesFilter: []string{state}})
			s.ask(state+": classic join", &s.newMember("share", "a").request)
			s.ask(state+": classic heartbeat", &kmsg.HeartbeatRequest{Group: group, MemberID: c.full.MemberID})
			s.ask(state+": classic leave", &kmsg.LeaveGroupRequest{
				Group: group, Members: []kmsg.LeaveGroupRequestMember{{MemberID: c.full.MemberID}},
			})
			s.ask(state+": classic description", &kmsg.DescribeGroupsRequest{Groups: []string{group}})
			s.newConsumer("share", "a", orders).beat(state + ": consumer join")
			s.ask(state+": consumer description", &kmsg.ConsumerGroupDescribeRequest{Groups: []string{group}})
			s.ask(state+": commit", commitRequest(group, committing(orders, 0)))
			s.ask(state+": committed offsets", fetchOffsets(group, fetching(orders, 0)))
			s.ask(state+": delete committed offsets", permissionRequests[kmsg.OffsetDelete](resources{orders, group}))
			s.ask(state+": delete", &kmsg.DeleteGroupsRequest{Groups: []string{group}})
		}
		c.await(1)
		s.listGroups("all", &kmsg.ListGroupsRequest{})
		intrude("stable")
		c.leave()
		intrude("empty")
		c.describe("deleted")
		s.ask("commit after the deletion", commitRequest(group, committing(orders, 0)))
	})
}

func TestShareGroupDescribe(t *testing.T) {
	compare(t, plain, kmsg.ShareGroupDescribe, func(s *script) {
		groups := []string{"", s.name("unknown"), s.name("unknown")}
		s.ask("several", &kmsg.ShareGroupDescribeRequest{GroupIDs: groups, IncludeAuthorizedOperations: true})
		s.ask("none", &kmsg.ShareGroupDescribeRequest{})
		orders, users := s.topic("orders", 2), s.topic("users", 1)
		a, b := s.newSharer("g", "a", orders, s.missing()), s.newSharer("g", "b", users)
		a.full.RackID = new("north")
		a.await(2)
		a.describe("one member")
		b.await(1)
		a.describe("two members")
		b.leave()
		a.describe("after a leave")
		a.leave()
		a.describe("empty")
	})
}

// describeQueues returns a request for some partitions of a topic. Without partitions, it asks for all topics.
func describeQueues(group string, t topic, partitions ...int32) *kmsg.DescribeShareGroupOffsetsRequest {
	g := kmsg.DescribeShareGroupOffsetsRequestGroup{GroupID: group}
	if partitions != nil {
		g.Topics = []kmsg.DescribeShareGroupOffsetsRequestGroupTopic{{Topic: t.name, Partitions: partitions}}
	}
	return &kmsg.DescribeShareGroupOffsetsRequest{Groups: []kmsg.DescribeShareGroupOffsetsRequestGroup{g}}
}

func moveQueue(group string, t topic, partition int32, offset int64) *kmsg.AlterShareGroupOffsetsRequest {
	p := []kmsg.AlterShareGroupOffsetsRequestTopicPartition{{Partition: partition, StartOffset: offset}}
	return &kmsg.AlterShareGroupOffsetsRequest{
		GroupID: group, Topics: []kmsg.AlterShareGroupOffsetsRequestTopic{{Topic: t.name, Partitions: p}},
	}
}

func deleteQueues(group string, topics ...topic) *kmsg.DeleteShareGroupOffsetsRequest {
	r := &kmsg.DeleteShareGroupOffsetsRequest{GroupID: group}
	for _, t := range topics {
		r.Topics = append(r.Topics, kmsg.DeleteShareGroupOffsetsRequestTopic{Topic: t.name})
	}
	return r
}

func TestDescribeShareGroupOffsets(t *testing.T) {
	compare(t, plain, kmsg.DescribeShareGroupOffsets, func(s *script) {
		w, users := s.newWorker("g", "a", s.queue("g", 6)), s.topic("users", 1)
		orders, group := w.topic, s.name("g")
		s.ask("before the first fetch", describeQueues(group, orders, 0))
		w.must(w.fetch(5))
		w.must(w.acknowledge(acks(0, 1, accept), acks(3, 3, reject), acks(4, 4, release)))
		s.ask("one partition", describeQueues(group, orders, 0))
		s.ask("all topics", describeQueues(group, orders))
		s.ask("partition twice", describeQueues(group, orders, 0, 0))
		s.ask("missing partition", describeQueues(group, orders, 0, 1))
		s.ask("other topic", describeQueues(group, users, 0))
		s.ask("missing topic", describeQueues(group, s.missing(), 0))
		s.ask("no topics", changed(describeQueues(group, orders, 0), func(r *kmsg.DescribeShareGroupOffsetsRequest) {
			r.Groups[0].Topics = r.Groups[0].Topics[:0]
		}))
		s.ask("unknown group", describeQueues(s.name("unknown"), orders, 0))
		s.ask("unknown group, all topics", describeQueues(s.name("unknown"), orders))
		s.ask("no group", describeQueues("", orders))
		s.ask("no groups", &kmsg.DescribeShareGroupOffsetsRequest{})
	})
}

func TestAlterShareGroupOffsets(t *testing.T) {
	compare(t, plain, kmsg.AlterShareGroupOffsets, func(s *script) {
		w := s.newWorker("g", "a", s.queue("g", 4))
		orders, group := w.topic, s.name("g")
		w.must(w.fetch(3))
		w.must(w.acknowledge(acks(0, 1, accept), acks(2, 2, release)))
		s.ask("with a member", moveQueue(group, orders, 0, 0))
		w.finish()
		s.ask("back", moveQueue(group, orders, 0, 1))
		s.ask("back: offsets", describeQueues(group, orders))
		s.ask("missing partition", moveQueue(group, orders, 1, 0))
		s.ask("missing topic", moveQueue(group, s.missing(), 0, 0))
		s.ask("no topics", &kmsg.AlterShareGroupOffsetsRequest{GroupID: group})
		s.ask("no group", moveQueue("", orders, 0, 0))

		s.ask("new group", moveQueue(s.name("new"), orders, 0, 2))
		s.listGroups("new group: list", &kmsg.ListGroupsRequest{})
		w = s.newWorker("new", "b", orders)
		w.ask("new group: fetch", w.fetch(10))
		for _, offset := range []int64{100, -1, -2} {
			name := fmt.Sprint("offset ", offset)
			s.ask(name, moveQueue(s.name(name), orders, 0, offset))
		}
	})
}

func TestDeleteShareGroupOffsets(t *testing.T) {
	compare(t, plain, kmsg.DeleteShareGroupOffsets, func(s *script) {
		w, users := s.newWorker("g", "a", s.queue("g", 2)), s.topic("users", 1)
		orders, group := w.topic, s.name("g")
		w.must(w.fetch(2))
		w.must(w.acknowledge(acks(0, 1, accept)))
		s.ask("with a member", deleteQueues(group, orders))
		w.finish()
		s.ask("no topics", deleteQueues(group))
		s.ask("other topics", deleteQueues(group, users, s.missing()))
		s.ask("ordinary", deleteQueues(group, orders))
		s.ask("ordinary: offsets", describeQueues(group, orders))
		s.ask("again", deleteQueues(group, orders))
		s.listGroups("list", &kmsg.ListGroupsRequest{})
		s.ask("unknown group", deleteQueues(s.name("unknown"), orders))
		s.ask("no group", deleteQueues("", orders))
	})
}

// shareSettings has values to try for each setting of share groups. Kafka accepts the first one.
var shareSettings = map[string][]string{
	"share.auto.offset.reset": {
		"earliest", "EARLIEST", "none", "", "by_duration", "by_duration:", "by_duration:P1DT2H3M4.5S", "by_duration:pt1h", "by_duration:PT0S",
		"by_duration:P", "by_duration:P1DT", "by_duration:P1M", "by_duration:-PT1H", "by_duration:1h",
	},
	"share.delivery.count.limit":                {"3", "0", "1", "11", "x"},
	"share.heartbeat.interval.ms":               {"6000", "0", "1000", "45000"},
	"share.isolation.level":                     {"read_committed", "READ_COMMITTED", "x"},
	"share.partition.max.record.locks":          {"100", "0", "1", "4000", "1000000"},
	"share.record.lock.duration.ms":             {"20000", "0", "500", "3600000"},
	"share.renew.acknowledge.enable":            {"false", "TRUE", "1"},
	"share.session.timeout.ms":                  {"50000", "0", "5000", "10000"},
	"errors.deadletterqueue.copy.record.enable": {"true", "x"},
	"errors.deadletterqueue.topic.name":         {"", "dlq.missing", "__letters", "a b"},
}

func TestShareSettings(t *testing.T) {
	compare(t, plain, kmsg.ShareGroupHeartbeat, func(s *script) {
		var names, valid []string
		for _, name := range slices.Sorted(maps.Keys(shareSettings)) {
			names, valid = append(names, name), append(valid, name+"="+shareSettings[name][0])
			for _, value := range shareSettings[name] {
				r := edit(ofGroup, s.name("g"), kmsg.IncrementalAlterConfigOpSet, name+"="+value)
				r.ValidateOnly = true
				s.ask(name+"="+value, r)
			}
		}
		s.ask("defaults", configsOf(ofGroup, s.name("g"), names...))
		s.configure("g", valid...)
		s.ask("changed", configsOf(ofGroup, s.name("g"), names...))
		w := s.newWorker("g", "a", s.queue("other", 1))
		w.beat("interval", w.next())
		w.ask("lock duration", w.fetch(1))
	})
}
