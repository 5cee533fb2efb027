package comparison

import (
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// badTopicNames returns names that no topic can have, except for the empty one.
func (s *script) badTopicNames() []string {
	return []string{".", "..", s.name("a b"), s.name("ä"), s.name("a/b"), s.name(strings.Repeat("x", 239)), s.name(strings.Repeat("y", 30_000))}
}

func metadataOf(names ...string) *kmsg.MetadataRequest {
	r := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{}}
	for _, name := range names {
		r.Topics = append(r.Topics, kmsg.MetadataRequestTopic{Topic: &name})
	}
	return r
}

func TestMetadata(t *testing.T) {
	compare(t, plain, kmsg.Metadata, func(s *script) {
		type request = kmsg.MetadataRequest
		orders, users, missing := s.topic("orders", 2), s.topic("users", 1), s.missing()
		s.ask("one topic", metadataOf(orders.name))
		s.ask("a topic twice", metadataOf(users.name, orders.name, users.name))
		s.ask("empty name", metadataOf(""))
		s.ask("illegal names", metadataOf(s.badTopicNames()...))
		create := func(r *request) { r.AllowAutoTopicCreation = true }
		s.ask("illegal names may be created", changed(metadataOf(s.badTopicNames()...), create))
		s.ask("created by first use", changed(metadataOf(s.name("new")), create))
		if s.version > 0 {
			s.ask("no topics", metadataOf())
		}
		all := s.send(&request{}).(*kmsg.MetadataResponse)
		all.Topics = slices.DeleteFunc(all.Topics, func(t kmsg.MetadataResponseTopic) bool {
			return *t.Topic != orders.name && *t.Topic != users.name
		})
		s.expect("all topics", all)
		if s.version < 4 {
			return
		}
		s.ask("unknown", metadataOf(orders.name, missing.name, s.name(strings.Repeat("z", 238))))
		s.ask("operations on topics", changed(metadataOf(orders.name, missing.name, ".."), func(r *request) {
			r.IncludeTopicAuthorizedOperations = true
		}))
		s.ask("operations on the cluster", changed(metadataOf(), func(r *request) {
			r.IncludeClusterAuthorizedOperations = true
		}))
		if s.version >= 10 {
			metadataByID(s, orders, users)
		}
		s.deleteTopic(users)
		s.ask("deleted", metadataOf(users.name))
		s.topic("users", 3)
		s.ask("created again", metadataOf(users.name))
		if s.version >= 10 {
			s.ask("the id of a deleted topic", &request{Topics: []kmsg.MetadataRequestTopic{{TopicID: users.id}}})
		}
	})
}

func metadataByID(s *script, orders, users topic) {
	type in = kmsg.MetadataRequestTopic
	ask := func(name string, topics ...in) {
		s.ask(name, &kmsg.MetadataRequest{
			Topics: topics, AllowAutoTopicCreation: true, IncludeTopicAuthorizedOperations: true,
		})
	}
	ask("by id", in{TopicID: orders.id})
	ask("by id with an empty name", in{TopicID: orders.id, Topic: new("")})
	ask("an id twice", in{TopicID: orders.id}, in{TopicID: users.id}, in{TopicID: orders.id})
	ask("unknown id", in{TopicID: s.missing().id}, in{TopicID: orders.id})
	ask("id and name disagree", in{TopicID: orders.id, Topic: &users.name})
	ask("an id and a name", in{TopicID: orders.id}, in{Topic: &users.name})
	ask("an id and nothing", in{TopicID: orders.id}, in{})
	ask("neither id nor name", in{})
	ask("a name and nothing", in{Topic: &users.name}, in{})
}

func TestDescribeTopicPartitions(t *testing.T) {
	compare(t, plain, kmsg.DescribeTopicPartitions, func(s *script) {
		type cursor = kmsg.DescribeTopicPartitionsRequestCursor
		a, b, c, missing := s.topic("a", 2).name, s.topic("b", 3).name, s.topic("c", 1).name, s.name("bb")
		ask := func(name string, limit int32, from *cursor, names ...string) {
			r := &kmsg.DescribeTopicPartitionsRequest{ResponsePartitionLimit: limit, Cursor: from}
			for _, name := range names {
				r.Topics = append(r.Topics, kmsg.DescribeTopicPartitionsRequestTopic{Topic: name})
			}
			s.ask(name, r)
		}
		ask("some", 2000, nil, c, a, b)
		ask("twice", 2000, nil, a, a)
		ask("unknown", 2000, nil, missing, a)
		ask("empty name", 2000, nil, "")
		ask("illegal names", 2000, nil, s.badTopicNames()...)
		ask("page ends inside a topic", 3, nil, c, b, a)
		ask("page ends with a topic", 2, nil, c, b, a)
		ask("page ends with the last topic", 6, nil, c, b, a)
		ask("page ends before an unknown topic", 2, nil, a, missing)
		ask("limit 0", 0, nil, a)
		ask("negative limit", -1, nil, a)
		ask("huge limit", math.MaxInt32, nil, a)
		ask("second page", 2000, &cursor{Topic: b, Partition: 1}, a, b, c)
		ask("cursor at the end of a topic", 2000, &cursor{Topic: b, Partition: 3}, a, b, c)
		ask("cursor beyond a topic", 2000, &cursor{Topic: b, Partition: 100}, a, b, c)
		ask("negative cursor", 2000, &cursor{Topic: b, Partition: -1}, a, b)
		ask("cursor in another topic", 2000, &cursor{Topic: b}, a, c)
		ask("cursor in an unknown topic", 2000, &cursor{Topic: missing, Partition: 1}, missing, c)
		ask("all from a cursor", 3, &cursor{Topic: a, Partition: 1})
		ask("all from an unknown topic", 2, &cursor{Topic: s.name("aa"), Partition: 1})
		ask("all from a negative cursor", 2, &cursor{Topic: a, Partition: -1})
	})
}
