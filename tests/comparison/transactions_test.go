package comparison

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

func TestTxnFindCoordinator(t *testing.T) {
	compare(t, withTransactions, kmsg.FindCoordinator, func(s *script) {
		s.with(kmsg.FindCoordinator, 4, func() { s.transactor("p") })
		s.ask("known", findTransaction(s.name("p")))
		s.ask("unknown", findTransaction(s.name("missing")))
		s.ask("empty", findTransaction(""))
	})
}

func TestTxnInitProducerID(t *testing.T) {
	compare(t, withTransactions, kmsg.InitProducerID, func(s *script) {
		orders, p := s.topic("orders", 1), s.transactor("p")
		for _, timeout := range []int32{-1, 0, 1, 900_000, 900_001} {
			s.ask(fmt.Sprint("timeout ", timeout), initRequest(s.name(fmt.Sprint(timeout)), timeout))
		}
		s.ask("empty name, timeout 0", initRequest("", 0))
		s.ask("unusual name", initRequest(s.name("a b/ü*"), longTimeout))
		s.ask("new, with an id", p.renamed(s.name("new")).shifted(7).bump())
		p.try("id without epoch", p.shifted(-1).bump())
		p.try("bump", p.bump())
		p.try("bump, retried", p.bump())
		p.try("successor", initRequest(p.name, longTimeout))
		p.try("bump by the predecessor", p.shifted(1).bump())
		s.must(p.restart(longTimeout).addPartitions(orders, 0))
		p.try("ongoing: timeout 0", initRequest(p.name, 0))
		p.try("ongoing: successor", initRequest(p.name, longTimeout))
		s.must(p.restart(longTimeout).addPartitions(orders, 0))
		p.try("ongoing: bump", p.bump())
		p.try("ongoing: bump, retried", p.bump())
		if s.version >= 3 {
			s.must(p.shifted(1).addPartitions(orders, 0))
			p.try("bump, retried during the next transaction", p.bump())
			s.inEachTxnState("bump", orders, func(name string, p, sender *transactor) { p.try(name, sender.bump()) })
		}
		s.ask("long name", initRequest(s.name(strings.Repeat("x", 1000)), longTimeout))
	})
}

func TestTxnAddPartitions(t *testing.T) {
	type request = kmsg.AddPartitionsToTxnRequest
	compare(t, withTransactions, kmsg.AddPartitionsToTxn, func(s *script) {
		orders, p := s.topic("orders", 2), s.transactor("p")
		two := func(a, b *request) *request {
			a.Topics = append(a.Topics, b.Topics...)
			return a
		}
		p.try("unknown name", p.renamed(s.name("missing")).addPartitions(orders, 0))
		p.try("empty name", p.renamed("").addPartitions(orders, 0))
		p.try("unknown partitions", p.addPartitions(orders, 0, 2, -1))
		p.try("unknown topic", two(p.addPartitions(orders, 0), p.addPartitions(s.missing(), 0)))
		p.try("illegal topic", p.addPartitions(topic{name: "a b"}, 0))
		p.try("unknown partition, wrong epoch", p.shifted(1).addPartitions(orders, 0, 2))
		p.try("no partitions", p.addPartitions(orders))
		p.try("partition twice", p.addPartitions(orders, 0, 0))
		p.try("topic twice", two(p.addPartitions(orders, 0), p.addPartitions(orders, 1)))
		s.inEachTxnState("add", orders, func(name string, p, sender *transactor) {
			p.try(name, sender.addPartitions(orders, 0))
		})
	})
}

func TestTxnAddOffsets(t *testing.T) {
	compare(t, withTransactions, kmsg.AddOffsetsToTxn, func(s *script) {
		orders, p, group := s.topic("orders", 1), s.transactor("p"), s.name("g")
		p.try("unknown name", p.renamed(s.name("missing")).addGroup(group))
		p.try("empty name", p.renamed("").addGroup(group))
		p.try("empty group", p.addGroup(""))
		s.inEachTxnState("add", orders, func(name string, p, sender *transactor) {
			p.try(name, sender.addGroup(group))
		})
	})
}

func TestTxnEnd(t *testing.T) {
	compare(t, withTransactions, kmsg.EndTxn, func(s *script) {
		orders, doomed, p := s.topic("orders", 1), s.topic("doomed", 1), s.transactor("p")
		p.try("unknown name", p.renamed(s.name("missing")).end(commit))
		p.try("empty name", p.renamed("").end(commit))
		s.must(p.produce(orders, 0, "a"), p.produce(doomed, 0, "a"))
		s.deleteTopic(doomed)
		p.try("deleted topic", p.end(commit))
		s.expectDelivered("deleted topic: the other topic", orders)
		s.inEachTxnState("commit", orders, func(name string, p, sender *transactor) { p.try(name, sender.end(commit)) })
		s.inEachTxnState("abort", orders, func(name string, p, sender *transactor) { p.try(name, sender.end(abort)) })
	})
}

func TestTxnTimeout(t *testing.T) {
	compare(t, withTransactions, kmsg.EndTxn, func(s *script) {
		if s.version < 5 {
			s.use(kmsg.Produce, 11)
			s.use(kmsg.TxnOffsetCommit, 4)
		}
		orders, group := s.topic("orders", 1), s.name("g")
		idle, p := s.transactor("idle").restart(1), s.transactor("p").restart(4000)
		s.must(p.addPartitions(orders, 0), p.produce(orders, 0, "timed out"), p.addGroup(group),
			p.commitOffset(group, 1, orders, 0))
		s.produce(orders, 0, "plain")
		p.await("CompleteAbort")
		s.ask("described", describeTransactions(p.name, idle.name))
		s.expectDelivered("records", orders)
		s.ask("offsets", requireStable(fetchOffsets(group, fetching(orders, 0))))
		p.tryProduce("produce", orders, p.produce(orders, 1, "late"))
		p.try("add a partition", p.addPartitions(orders, 0))
		p.try("add a group", p.addGroup(group))
		p.try("commit an offset", p.commitOffset(group, 2, orders, 0))
		p.try("commit", p.end(commit))
		p.try("abort", p.end(abort))
		p.try("bump", p.bump())
	})
}

func TestTxnLastEpoch(t *testing.T) {
	compare(t, withTransactions, kmsg.DescribeTransactions, func(s *script) { // it has only one version
		exhausted := func(name string) *transactor {
			p := s.transactor(name)
			for range math.MaxInt16 - 1 {
				p.restart(longTimeout)
			}
			return p
		}
		orders, p := s.topic("orders", 1), exhausted("commits")
		s.must(p.produce(orders, 0, "a"))
		p.try("commit", p.end(commit))
		p.try("commit, retried", p.end(commit))
		p.try("abort", p.end(abort))
		p.tryProduce("produce", orders, p.produce(orders, 1, "b"))
		p.try("add a partition", p.addPartitions(orders, 0))
		p.try("bump after the commit", p.bump())
		s.expectDelivered("records", orders)

		p = exhausted("bumps")
		p.try("bump with an old epoch", p.shifted(-1).bump())
		p.try("bump", p.bump())
		p.try("bump, retried", p.bump())
		p.try("bump, retried again", p.bump())
	})
}

func TestTxnProduce(t *testing.T) {
	type request = kmsg.ProduceRequest
	compare(t, withTransactions, kmsg.Produce, func(s *script) {
		orders, users, p := s.topic("orders", 1), s.topic("users", 1), s.transactor("p").restart(longTimeout)
		try := func(name string, r *request) { p.tryProduce(name, orders, r) }
		idempotent := func(sequence int32) *request {
			return produceRequest(orders, 0, encodeBatch(inSequence(p.id, p.epoch, sequence, "a")))
		}
		begin := func(name string) {
			p = s.transactor(name)
			s.must(p.addPartitions(orders, 0))
		}
		p.try("null name", changed(p.produce(orders, 0, "a"), func(r *request) { r.TransactionID = nil }))
		p.try("empty name", p.renamed("").produce(orders, 0, "a"))
		p.try("unknown name", p.renamed(s.name("missing")).produce(orders, 0, "a"))
		p.try("unknown topic", p.produce(s.missing(), 0, "a"))
		s.must(p.addPartitions(orders, 0))
		p.try("partition not added", p.produce(users, 0, "a"))
		p.try("first", p.produce(orders, 0, "a"))
		p.try("second", p.produce(orders, 1, "b"))
		p.try("duplicate", p.produce(orders, 0, "a"))
		try("gap", p.produce(orders, 3, "a"))
		try("after records: epoch-1", p.shifted(-1).produce(orders, 2, "a"))
		try("after records: not transactional", idempotent(2))
		try("after records: duplicate, not transactional", idempotent(0))
		try("after records: unknown name", p.renamed(s.name("missing")).produce(orders, 2, "a"))
		try("after records: epoch+1", p.shifted(1).produce(orders, 0, "a")) // Kafka then refuses the next sequence of the right epoch
		s.must(initRequest(p.name, longTimeout))
		try("fenced", p.produce(orders, 3, "a"))
		try("fenced: duplicate", p.produce(orders, 0, "a"))
		try("fenced: not transactional", idempotent(3))

		begin("gap")
		try("first sequence 5", p.produce(orders, 5, "a"))
		begin("idempotent")
		try("before records: not transactional", idempotent(0))
		begin("acks")
		try("acks 1", changed(p.produce(orders, 0, "a"), func(r *request) { r.Acks = 1 }))
		try("two producers", changed(p.produce(orders, 1, "a"), func(r *request) {
			r.Topics = append(r.Topics, s.transactor("other").produce(users, 0, "a").Topics...)
		}))
		for _, version := range []int16{4, 5} {
			for _, added := range []bool{false, true} {
				for sequence := range int32(2) {
					name := fmt.Sprintf("after a commit by v%d, added %t, sequence %d", version, added, sequence)
					begin(name)
					s.must(p.produce(orders, 0, "a"))
					late := p.produce(orders, sequence, "a")
					p.finish(version, commit)
					if added {
						s.must(p.addPartitions(orders, 0))
					}
					try(name, late)
					if version == 5 {
						try(name+", next epoch", p.produce(orders, sequence, "a"))
					}
				}
			}
		}
		s.inEachTxnState("produce", orders, func(name string, p, sender *transactor) {
			p.tryProduce(name, orders, sender.produce(orders, 0, "a"))
		})
	})
}

func TestTxnOffsetCommit(t *testing.T) {
	type request = kmsg.TxnOffsetCommitRequest
	compare(t, withTransactions, kmsg.TxnOffsetCommit, func(s *script) {
		orders, p, group := s.topic("orders", 3), s.transactor("p").restart(longTimeout), s.name("g")
		by := func(group, member string, instance *string, generation int32) *request {
			r := p.commitOffset(group, 1, orders, 0)
			r.MemberID, r.InstanceID, r.Generation = member, instance, generation
			return r
		}
		p.try("unknown name", p.renamed(s.name("missing")).commitOffset(group, 1, orders, 0))
		p.try("empty name", p.renamed("").commitOffset(group, 1, orders, 0))
		p.try("unknown topic", p.commitOffset(group, 1, s.missing(), 0))
		p.try("topic without a name and an id", p.commitOffset(group, 1, topic{}, 0))
		p.try("no partitions", p.commitOffset(group, 1, orders))
		p.try("unknown partition, wrong epoch", p.shifted(1).commitOffset(group, 1, orders, 0, 3))
		p.try("no transaction, wrong generation", by(group, "", nil, 1))
		s.must(p.addPartitions(orders, 0))
		p.try("group not added", p.commitOffset(group, 1, orders, 0))
		s.must(p.addGroup(group), p.addGroup(s.name("missing")), p.addGroup(s.name("members")), p.addGroup(""))
		p.try("unknown group, generation 1", by(s.name("missing"), "", nil, 1))
		p.try("empty group name", by("", "", nil, -1))
		p.try("stranger in an empty group", by(group, "stranger", nil, -1))
		p.try("unknown partitions", p.commitOffset(group, 2, orders, 0, 3, -1))
		p.try("long and null metadata", changed(p.commitOffset(group, 3, orders, 1, 2), func(r *request) {
			r.Topics[0].Partitions[0].Metadata, r.Topics[0].Partitions[1].Metadata = new(strings.Repeat("x", 4097)), nil
		}))
		p.try("after offsets: epoch-1", p.shifted(-1).commitOffset(group, 4, orders, 0))
		p.try("after offsets: epoch+1", p.shifted(1).commitOffset(group, 4, orders, 0))

		m := s.newMember("members", "static")
		gather(m)
		members, id, instance := m.request.Group, m.request.MemberID, m.request.InstanceID
		p.try("member before its sync", by(members, id, instance, m.generation))
		m.send(m.sync(m))
		p.try("member", by(members, id, instance, m.generation))
		p.try("member without its instance id", by(members, id, nil, m.generation))
		p.try("member, next generation", by(members, id, instance, m.generation+1))
		p.try("member, no generation", by(members, id, instance, -1))
		p.try("no member", by(members, "", nil, -1))
		p.try("no member, with a generation", by(members, "", nil, m.generation))
		p.try("stranger", by(members, "stranger", nil, m.generation))
		p.try("stranger with the instance id", by(members, "stranger", instance, m.generation))
		p.finish(min(s.version, 5), commit) // the newest version of EndTxn
		s.ask("fetched", fetchOffsets(group))
		s.inEachTxnState("commit", orders, func(name string, p, sender *transactor) {
			p.try(name, sender.commitOffset(group, 1, orders, 0))
		})
	})
}

// TestTxnPendingOffsets makes a change between the commit of offsets and the end of their transaction.
func TestTxnPendingOffsets(t *testing.T) {
	compare(t, withTransactions, kmsg.DescribeTransactions, func(s *script) { // it has only one version
		orders, p, other := s.topic("orders", 3), s.transactor("p"), s.transactor("other")
		fetch := func(name, group string) { s.ask(name, requireStable(fetchOffsets(group, fetching(orders, 0, 1, 2)))) }
		try := func(name string, result bool, change func(group string)) {
			group := s.name(name)
			s.commit(group, orders, 0, 2)
			s.must(p.commitOffset(group, 100, orders, 0, 1))
			change(group)
			fetch(name+": before the end", group)
			p.finish(5, result)
			fetch(name+": after the end", group)
		}
		try("commit", commit, func(group string) {
			for version := int16(6); version <= 10; version++ {
				s.with(kmsg.OffsetFetch, version, func() {
					fetch(fmt.Sprint("stable, v", version), group)
					s.ask(fmt.Sprint("stable, all topics, v", version), requireStable(fetchOffsets(group)))
				})
			}
			s.ask("not stable", fetchOffsets(group, fetching(orders, 0, 1, 2)))
		})
		try("abort", abort, func(string) {})
		try("fenced", abort, func(string) { p.restart(longTimeout) })
		try("plain commit", commit, func(group string) { s.commit(group, orders, 0) })
		try("plain commit, and again", commit, func(group string) {
			s.commit(group, orders, 0, 1)
			s.must(p.commitOffset(group, 50, orders, 0))
		})
		try("later transaction ends first", commit, func(group string) {
			s.must(other.commitOffset(group, 200, orders, 0))
			other.finish(5, commit)
		})
		try("later transaction ends last", commit, func(group string) {
			s.must(other.commitOffset(group, 200, orders, 0))
		})
		other.finish(5, commit)
		fetch("both transactions have ended", s.name("later transaction ends last"))
		try("group deleted", commit, func(group string) {
			s.ask("DeleteGroups", &kmsg.DeleteGroupsRequest{Groups: []string{group}})
		})
		try("offsets deleted", commit, func(group string) {
			s.ask("OffsetDelete", &kmsg.OffsetDeleteRequest{Group: group, Topics: []kmsg.OffsetDeleteRequestTopic{
				{
					Topic:      orders.name,
					Partitions: []kmsg.OffsetDeleteRequestTopicPartition{{Partition: 0}, {Partition: 1}},
				},
			}})
		})
		group := s.name("new")
		s.must(p.commitOffset(group, 100, orders, 0))
		fetch("new group", group)
		s.ask("new group: described", &kmsg.DescribeGroupsRequest{Groups: []string{group}})
		s.ask("new group: deleted", &kmsg.DeleteGroupsRequest{Groups: []string{group}})
		p.finish(5, commit)
		fetch("new group: after the end", group)
	})
}

func TestTxnFetch(t *testing.T) {
	compare(t, withTransactions, kmsg.Fetch, func(s *script) {
		orders, p, q := s.topic("orders", 1), s.transactor("p"), s.transactor("q")
		s.must(p.addPartitions(orders, 0))
		s.produce(orders, 0, "first")
		s.expectDelivered("added, without records", orders)
		s.must(p.produce(orders, 0, "p1"), q.produce(orders, 0, "q1"), p.produce(orders, 1, "p2"))
		s.produce(orders, 0, "plain")
		s.ask("uncommitted", fetchRequest(at(orders, 0, 0)))
		for _, offset := range []int64{0, 1, 2, 5, 6} {
			s.ask(fmt.Sprint("committed, from ", offset), readCommitted(fetchRequest(at(orders, 0, offset))))
		}
		p.finish(5, commit)
		s.expectDelivered("p has committed", orders)
		q.finish(4, abort)
		s.expectDelivered("q has aborted", orders)
		s.must(p.produce(orders, 0, "p3"), q.addPartitions(orders, 0), q.produce(orders, 1, "q2"))
		q.finish(4, commit)
		s.expectDelivered("q has committed with the same epoch", orders)
		p.restart(longTimeout)
		s.expectDelivered("p is fenced", orders)
	})
}

func TestTxnListOffsets(t *testing.T) {
	compare(t, withTransactions, kmsg.DescribeTransactions, func(s *script) { // it has only one version
		orders, p := s.topic("orders", 1), s.transactor("p")
		ask := func(name string, times ...int64) {
			for _, ms := range times {
				for level := range int8(2) {
					r := offsetsAt(orders.name, ms, 0)
					r.IsolationLevel = level
					s.ask(fmt.Sprintf("%s: time %d, isolation level %d", name, ms, level), r)
				}
			}
		}
		s.produce(orders, 0, "a")
		s.must(p.produce(orders, 0, "b"))
		s.produceBatch(orders, 0, batchAt(5, 6))
		ask("ongoing", -1, -2, -3, firstTimestamp, firstTimestamp+5)
		s.ask("DeleteRecords", recordsBefore(orders.name, 2, 0))
		ask("records deleted", -1, -2)
		p.finish(5, abort)
		ask("aborted", firstTimestamp+6)
	})
}

func TestTxnDescribe(t *testing.T) {
	compare(t, withTransactions, kmsg.DescribeTransactions, func(s *script) {
		orders, users, p := s.topic("orders", 1), s.topic("users", 2), s.transactor("p")
		ask := func(name string) {
			s.ask(name, describeTransactions(p.name))
			s.ask(name+": producers", permissionRequests[kmsg.DescribeProducers](resources{topic: orders}))
		}
		s.ask("nothing", describeTransactions())
		s.ask("unknown, empty, and twice", describeTransactions(s.name("missing"), "", p.name, p.name))
		ask("empty")
		s.must(p.addPartitions(orders, 0), p.addPartitions(users, 1))
		ask("added")
		s.produce(orders, 0, "a")
		s.must(p.produce(orders, 0, "b"), p.produce(orders, 1, "c"))
		ask("produced")
		s.must(p.addGroup(s.name("g")))
		s.ask("with a group", describeTransactions(p.name))
		p.finish(4, commit)
		ask("committed by v4")
		s.must(p.produce(orders, 2, "d"))
		p.finish(5, abort)
		ask("aborted by v5")
		s.ask("restarted", describeTransactions(p.restart(1234).name))
		p.finish(5, abort)
		s.ask("aborted while empty", describeTransactions(p.name))
	})
}

func TestTxnList(t *testing.T) {
	type request = kmsg.ListTransactionsRequest
	compare(t, withTransactions, kmsg.ListTransactions, func(s *script) {
		ask := func(name string, change func(*request)) {
			s.ask(name, changed(kmsg.NewPtrListTransactionsRequest(), change))
		}
		orders, empty, ongoing := s.topic("orders", 1), s.transactor("empty"), s.transactor("ongoing")
		committed, aborted := s.transactor("committed"), s.transactor("aborted")
		s.must(ongoing.addPartitions(orders, 0), committed.addPartitions(orders, 0), aborted.addPartitions(orders, 0))
		committed.finish(5, commit)
		aborted.finish(5, abort)
		// Each filter has the script's ids, so that other scripts do not decide whether a list is empty.
		ids := []int64{empty.id, ongoing.id, committed.id, aborted.id}
		ask("all", func(*request) {})
		for _, states := range []string{
			"Ongoing", "Empty CompleteCommit CompleteAbort", "PrepareCommit PrepareAbort PrepareEpochFence Dead", "ongoing", "Ongoing x x",
		} {
			ask("states "+states, func(r *request) {
				r.ProducerIDFilters, r.StateFilters = ids, strings.Fields(states)
			})
		}
		ask("ids", func(r *request) { r.ProducerIDFilters = []int64{empty.id, -1} })
		for _, ms := range []int64{-2, longTimeout, math.MaxInt64} {
			ask(fmt.Sprint("duration ", ms), func(r *request) { r.ProducerIDFilters, r.DurationFilterMillis = ids, ms })
		}
		for _, pattern := range []string{"", ".*ted", "ted", ".*empty|zz", "("} {
			ask(fmt.Sprintf("pattern %q", pattern), func(r *request) {
				r.ProducerIDFilters, r.TransactionalIDPattern = ids, &pattern
			})
		}
	})
}

func TestTxnACLs(t *testing.T) {
	const id = kmsg.ACLResourceTypeTransactionalId
	compare(t, withUsers, kmsg.DescribeTransactions, func(s *script) { // it has only one version
		user := s.name("a")
		literal, prefix := allow(user, id, "orders", kmsg.ACLOperationWrite), prefixed(allow(user, id, "ord", kmsg.ACLOperationDescribe))
		s.ask("create", &kmsg.CreateACLsRequest{Creations: []creation{
			literal, prefix, allow(user, id, "*", kmsg.ACLOperationAll), allow(user, id, "a b/ü", kmsg.ACLOperationWrite),
			allow(user, id, "", kmsg.ACLOperationWrite), allow(user, kmsg.ACLResourceTypeTopic, "orders", kmsg.ACLOperationWrite),
		}})
		s.settle()
		f := allOf(user)
		f.ResourceType = id
		s.expectACLs("transactional ids", f)
		f.ResourcePatternType, f.ResourceName = kmsg.ACLResourcePatternTypeMatch, new("orders")
		s.expectACLs("match", f)
		s.ask("delete", &kmsg.DeleteACLsRequest{Filters: []filter{filterOf(literal), filterOf(prefix)}})
		s.settle()
		s.expectACLs("afterwards", allOf(user))
	})
}

// TestTxnPermissions sends the requests of a transaction as users with permissions on its id, its topic and its group.
func TestTxnPermissions(t *testing.T) {
	const all, describe, read, write = kmsg.ACLOperationAll, kmsg.ACLOperationDescribe, kmsg.ACLOperationRead, kmsg.ACLOperationWrite
	compare(t, withUsers, kmsg.DescribeTransactions, func(s *script) { // it has only one version
		orders, open, group := s.topic("orders", 1), s.topic("open", 1), s.name("g")
		for _, c := range []struct {
			name             string
			id, topic, group kmsg.ACLOperation
		}{
			{"nothing", 0, 0, 0}, {"no id", 0, all, all}, {"id Describe", describe, all, all}, {"id Read", read, all, all},
			{"id All", all, all, all}, {"only id Write", write, 0, 0}, {"others Describe", write, describe, describe},
			{"topic Write", write, write, read}, {"topic Read", write, read, read}, {"prefixed", write, all, all},
		} {
			user, p := s.name(c.name), s.transactor(c.name)
			onID := allow(user, kmsg.ACLResourceTypeTransactionalId, p.name, c.id)
			if c.name == "prefixed" {
				onID = prefixed(allow(user, onID.ResourceType, s.name("pre"), c.id))
			}
			s.setCredentials(credential(user, 1))
			s.createACLs(slices.DeleteFunc([]creation{
				onID, allow(user, kmsg.ACLResourceTypeTopic, open.name, all),
				allow(user, kmsg.ACLResourceTypeTopic, orders.name, c.topic), allow(user, kmsg.ACLResourceTypeGroup, group, c.group),
			}, func(acl creation) bool { return acl.Operation == 0 })...)
			s.must(p.addPartitions(orders, 0))
			add, client := p.addPartitions(orders, 0), s.as(user)
			add.Topics = append(add.Topics, p.addPartitions(open, 0).Topics...)
			client.ask(c.name+": DescribeTransactions", describeTransactions(p.name))
			client.ask(c.name+": ListTransactions", kmsg.NewPtrListTransactionsRequest())
			for _, r := range []kmsg.Request{
				findTransaction(p.name), add, p.produce(orders, 0, "a"), p.addGroup(group), p.commitOffset(group, 1, orders, 0), p.end(commit), p.bump(),
			} {
				s.add(c.name+": "+kmsg.NameForKey(r.Key()), outcome(s.labels.describe(client.send(r))))
				p.await("")
			}
		}
	})
}
