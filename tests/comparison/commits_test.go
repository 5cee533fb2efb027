package comparison

import (
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

type committedPartition = kmsg.OffsetCommitRequestTopicPartition

// commitRequest returns a commit by no member.
func commitRequest(group string, topics ...kmsg.OffsetCommitRequestTopic) *kmsg.OffsetCommitRequest {
	return &kmsg.OffsetCommitRequest{Group: group, Generation: -1, RetentionTimeMillis: -1, Topics: topics}
}

// committing returns a topic of a commit. The offset in each partition is 10 more than its index.
func committing(t topic, partitions ...int32) kmsg.OffsetCommitRequestTopic {
	out := kmsg.OffsetCommitRequestTopic{Topic: t.name, TopicID: t.id}
	for _, p := range partitions {
		out.Partitions = append(out.Partitions, committedPartition{
			Partition: p, Offset: int64(p) + 10, Timestamp: -1, LeaderEpoch: 3, Metadata: new("note"),
		})
	}
	return out
}

// commit commits offsets of a group without members.
func (s *script) commit(group string, t topic, partitions ...int32) {
	s.t.Helper()
	a := s.send(commitRequest(group, committing(t, partitions...))).(*kmsg.OffsetCommitResponse)
	require.NoError(s.t, kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode))
}

func fetching(t topic, partitions ...int32) kmsg.OffsetFetchRequestGroupTopic {
	return kmsg.OffsetFetchRequestGroupTopic{Topic: t.name, TopicID: t.id, Partitions: partitions}
}

// fetchOffsets returns a request for the offsets of a group in these topics, or else in all.
func fetchOffsets(group string, topics ...kmsg.OffsetFetchRequestGroupTopic) *kmsg.OffsetFetchRequest {
	r := &kmsg.OffsetFetchRequest{
		Group: group, Groups: []kmsg.OffsetFetchRequestGroup{{Group: group, MemberEpoch: -1, Topics: topics}},
	}
	if topics != nil {
		r.Topics = []kmsg.OffsetFetchRequestTopic{}
	}
	for _, t := range topics {
		r.Topics = append(r.Topics, kmsg.OffsetFetchRequestTopic{Topic: t.Topic, Partitions: t.Partitions})
	}
	return r
}

func TestOffsetCommit(t *testing.T) {
	compare(t, plain, kmsg.OffsetCommit, func(s *script) {
		orders := s.topic("orders", 3)
		s.use(kmsg.OffsetFetch, 8)
		if s.version == 0 {
			s.ask("ordinary", commitRequest(s.name("g"), committing(orders, 0)))
			return
		}
		try := func(name string, topics ...kmsg.OffsetCommitRequestTopic) {
			s.ask(name, commitRequest(s.name(name), topics...))
			s.ask(name+": fetched", fetchOffsets(s.name(name)))
		}
		one := func(change func(*committedPartition)) kmsg.OffsetCommitRequestTopic {
			t := committing(orders, 0, 1)
			change(&t.Partitions[0])
			return t
		}
		try("ordinary", committing(orders, 0, 2))
		try("no topics")
		try("no partitions", committing(orders), committing(s.missing()))
		try("unknown partitions", committing(orders, 0, 3, -1))
		try("unknown topics", committing(s.missing(), 0), committing(topic{}, 0),
			committing(topic{"a b", [16]byte{4}}, 0), committing(orders, 1))
		if s.version >= 2 { // the coordinator of Kafka 3.9 merges them
			try("partition twice", one(func(p *committedPartition) { p.Partition = 1 }))
			try("topic twice", committing(orders, 0), committing(orders, 1))
		}
		try("offset -1", one(func(p *committedPartition) { p.Offset = -1 }))
		try("lowest offset", one(func(p *committedPartition) { p.Offset = math.MinInt64 }))
		try("highest offset", one(func(p *committedPartition) { p.Offset = math.MaxInt64 }))
		try("negative epoch", one(func(p *committedPartition) { p.LeaderEpoch = -5 }))
		try("null metadata", one(func(p *committedPartition) { p.Metadata = nil }))
		try("longest metadata", one(func(p *committedPartition) { p.Metadata = new(strings.Repeat("€", 4096)) }))
		try("long metadata", one(func(p *committedPartition) { p.Metadata = new(strings.Repeat("m", 4097)) }))
		try("long metadata of pairs", one(func(p *committedPartition) { p.Metadata = new(strings.Repeat("😀", 2049)) }))
		kept := commitRequest(s.name("g"), committing(orders, 0))
		kept.RetentionTimeMillis = 1e9
		s.ask("retention", kept)
		s.ask("retention: fetched", fetchOffsets(s.name("g")))
		s.ask("empty group name", commitRequest("", committing(orders, 0)))
		s.ask("empty group name: fetched", fetchOffsets("", fetching(orders, 0)))
		s.ask("long group name", commitRequest(s.name(strings.Repeat("g", 2000)), committing(orders, 0)))

		for _, m := range s.senders() {
			r := commitRequest(m.group, one(func(p *committedPartition) { p.Metadata = new(strings.Repeat("m", 4097)) }), committing(s.missing(), 0))
			r.MemberID, r.InstanceID, r.Generation = m.id, m.instance, m.generation
			s.ask("sender: "+m.name, r)
		}
	})
}

func TestOffsetFetch(t *testing.T) {
	compare(t, plain, kmsg.OffsetFetch, func(s *script) {
		orders, other, deleted, group := s.topic("orders", 3), s.topic("other", 1), s.topic("deleted", 1), s.name("g")
		s.commit(group, orders, 0, 2)
		s.commit(group, other, 0)
		s.commit(group, deleted, 0)
		s.ask("ordinary", fetchOffsets(group, fetching(orders, 0, 1, 2)))
		if s.version == 0 {
			return
		}
		s.deleteTopic(deleted)
		s.until("the end of its offsets", func() (code int16) {
			s.with(kmsg.OffsetFetch, 2, func() {
				code = int16(len(s.send(fetchOffsets(group)).(*kmsg.OffsetFetchResponse).Topics) - 2)
			})
			return code
		})
		s.ask("all", fetchOffsets(group))
		s.ask("no topics", fetchOffsets(group, []kmsg.OffsetFetchRequestGroupTopic{}...))
		s.ask("no partitions", fetchOffsets(group, fetching(orders), fetching(s.missing())))
		s.ask("unknown partitions", fetchOffsets(group, fetching(orders, 3, -1)))
		s.ask("unknown topics", fetchOffsets(group, fetching(s.missing(), 0), fetching(other, 0), fetching(topic{}, 0)))
		s.ask("twice", fetchOffsets(group, fetching(orders, 0, 0), fetching(orders, 2)))
		s.ask("deleted topic", fetchOffsets(group, fetching(deleted, 0)))
		s.ask("topic created again", fetchOffsets(group, fetching(s.topic("deleted", 1), 0)))
		s.ask("unknown group", fetchOffsets(s.name("unknown"), fetching(orders, 0)))
		s.ask("all of an unknown group", fetchOffsets(s.name("unknown")))
		s.ask("empty group name", fetchOffsets("", fetching(orders, 0)))
		s.ask("long group name", fetchOffsets(s.name(strings.Repeat("g", 2000)), fetching(orders, 0)))
		s.ask("stable, from a member", changed(fetchOffsets(group, fetching(orders, 0)), func(r *kmsg.OffsetFetchRequest) {
			r.RequireStable, r.Groups[0].MemberID, r.Groups[0].MemberEpoch = true, new("unknown"), 5
		}))
		if s.version >= 8 {
			s.ask("no groups", &kmsg.OffsetFetchRequest{})
			r := fetchOffsets(group, fetching(other, 0))
			r.Groups = append(r.Groups, fetchOffsets(s.name("unknown")).Groups[0], fetchOffsets(group).Groups[0])
			s.ask("several groups", r)
		}
	})
}

func TestOffsetDelete(t *testing.T) {
	compare(t, plain, kmsg.OffsetDelete, func(s *script) {
		orders, other := s.topic("orders", 2), s.topic("other", 2)
		deleting := func(t topic, partitions ...int32) kmsg.OffsetDeleteRequestTopic {
			out := kmsg.OffsetDeleteRequestTopic{Topic: t.name}
			for _, p := range partitions {
				out.Partitions = append(out.Partitions, kmsg.OffsetDeleteRequestTopicPartition{Partition: p})
			}
			return out
		}
		try := func(name, group string, topics ...kmsg.OffsetDeleteRequestTopic) {
			s.ask(name, &kmsg.OffsetDeleteRequest{Group: group, Topics: topics})
			s.with(kmsg.OffsetFetch, 8, func() {
				s.ask(name+": fetched", fetchOffsets(group, fetching(orders, 0, 1), fetching(other, 0)))
			})
		}
		simple := s.name("simple")
		s.commit(simple, orders, 0, 1)
		try("empty group name", "", deleting(orders, 0))
		try("unknown group", s.name("unknown"), deleting(orders, 0), deleting(s.missing(), 0))
		try("no topics", simple)
		try("no partitions", simple, deleting(orders), deleting(s.missing()))
		try("unknown partitions", simple, deleting(orders, 2, -1), deleting(s.missing(), 0), deleting(other, 0))
		try("partition twice", simple, deleting(orders, 0, 0))
		try("topic twice", simple, deleting(orders, 0), deleting(orders, 1))
		try("after the last offset", simple, deleting(orders, 1))
		for _, c := range []struct {
			name, protocolType string
			metadata           []byte
		}{
			{"subscribed", "consumer", subscription(orders.name)},
			{"later version", "consumer", append([]byte{0, 99}, subscription(orders.name)[2:]...)},
			{"negative version", "consumer", append([]byte{255, 255}, subscription(orders.name)[2:]...)},
			{"unreadable", "consumer", []byte{0, 0, 0}},
			{"workers", "connect", nil},
		} {
			m := s.newMember(c.name, "a")
			m.request.ProtocolType, m.request.Protocols[0].Metadata = c.protocolType, c.metadata
			s.commit(m.request.Group, orders, 0)
			s.commit(m.request.Group, other, 0)
			stabilize(m)
			try(c.name, m.request.Group, deleting(orders, 0, 1, 2), deleting(other, 0))
			m.send(m.leave())
			try(c.name+", but empty", m.request.Group, deleting(orders, 0))
		}
	})
}
