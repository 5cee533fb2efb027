package comparison

import (
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// newTopic returns a topic to create, with settings such as "retention.ms=5". A setting without "=" is null.
func newTopic(name string, partitions int32, factor int16, settings ...string) kmsg.CreateTopicsRequestTopic {
	t := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: partitions, ReplicationFactor: factor}
	for _, setting := range settings {
		name, value := splitSetting(setting)
		t.Configs = append(t.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: name, Value: value})
	}
	return t
}

func splitSetting(setting string) (name string, value *string) {
	name, text, found := strings.Cut(setting, "=")
	if !found {
		return name, nil
	}
	return name, &text
}

func createTopics(topics ...kmsg.CreateTopicsRequestTopic) *kmsg.CreateTopicsRequest {
	return &kmsg.CreateTopicsRequest{Topics: topics, TimeoutMillis: 60_000}
}

// assigned returns a topic whose partitions are on these nodes.
func assigned(name string, replicas ...[]int32) kmsg.CreateTopicsRequestTopic {
	t := newTopic(name, -1, -1)
	for i, nodes := range replicas {
		t.ReplicaAssignment = append(t.ReplicaAssignment,
			kmsg.CreateTopicsRequestTopicReplicaAssignment{Partition: int32(i), Replicas: nodes})
	}
	return t
}

func TestCreateTopics(t *testing.T) {
	compare(t, plain, kmsg.CreateTopics, func(s *script) {
		create := func(name string, partitions int32, factor int16, settings ...string) {
			s.ask(name, createTopics(newTopic(s.name(strings.ReplaceAll(name, " ", "-")), partitions, factor, settings...)))
		}
		create("ordinary", 2, 1, "cleanup.policy=compact, delete", "segment.ms=5", "retention.ms=1", "retention.ms=+2")
		create("defaults", -1, -1)
		create("0 partitions", 0, 1)
		create("-2 partitions", -2, 1)
		create("10001 partitions", 10_001, 1)
		create("factor 0", 1, 0)
		create("factor -2", 1, -2)
		create("factor 2", 1, 2)
		create("both 0", 0, 0)
		create("0 partitions and factor 2", 0, 2)
		create("null setting", 1, 1, "retention.ms")
		create("empty setting", 1, 1, "retention.ms=")
		create("unknown setting", 1, 1, "color=red")
		create("setting without a name", 1, 1, "=1")
		create("bad setting and factor", 1, 2, "retention.ms=x")
		s.ask("no topics", createTopics())
		s.ask("exists", createTopics(newTopic(s.name("ordinary"), 1, 1)))
		s.ask("exists, and is invalid", createTopics(newTopic(s.name("ordinary"), 0, 3, "color=red")))
		s.ask("twice", createTopics(newTopic(s.name("twice"), 1, 1), newTopic(s.name("zero"), 0, 1), newTopic(s.name("twice"), 2, 1)))
		for i, name := range append(s.badTopicNames(), "", "__cluster_metadata") {
			s.ask(fmt.Sprint("bad name ", i), createTopics(newTopic(name, 1, 1)))
		}
		s.topic("a.b_c", 1)
		s.ask("collision", createTopics(newTopic(s.name("a_b.c"), 1, 1), newTopic(s.name("a.b.c"), 1, 2)))
		if s.version >= 1 {
			dry := createTopics(newTopic(s.name("dry"), 1, 1), newTopic(s.name("ordinary"), 1, 1),
				newTopic(s.name("wrong"), 1, 1, "flush.ms=-1"))
			s.ask("validate only", changed(dry, func(r *kmsg.CreateTopicsRequest) { r.ValidateOnly = true }))
			s.topic("dry", 1)
		}
		if s.version == 4 { // the newest one whose responses have no settings
			many := createTopics(newTopic(s.name("a"), 6000, 1), newTopic(s.name("b"), 6000, 1))
			s.ask("12000 partitions", changed(many, func(r *kmsg.CreateTopicsRequest) { r.ValidateOnly = true }))
		}
		createAssigned(s)
	})
}

func createAssigned(s *script) {
	one := []int32{1}
	with := func(name string, change func(*kmsg.CreateTopicsRequestTopic)) kmsg.CreateTopicsRequestTopic {
		return *changed(new(assigned(s.name(name), one, one)), change)
	}
	s.ask("assignments", createTopics(
		with("reversed", func(t *kmsg.CreateTopicsRequestTopic) {
			t.ReplicaAssignment[0].Partition, t.ReplicaAssignment[1].Partition = 1, 0
		}),
		assigned(s.name("no-nodes"), []int32{}), assigned(s.name("unknown-node"), one, []int32{2}), assigned(s.name("negative"), []int32{-1}),
		assigned(s.name("node-twice"), []int32{1, 1}),
		with("with-count", func(t *kmsg.CreateTopicsRequestTopic) { t.NumPartitions = 2 }),
		with("with-factor", func(t *kmsg.CreateTopicsRequestTopic) { t.ReplicationFactor = 1 }),
		with("gap", func(t *kmsg.CreateTopicsRequestTopic) { t.ReplicaAssignment[1].Partition = 2 }),
		with("partition-twice", func(t *kmsg.CreateTopicsRequestTopic) { t.ReplicaAssignment[1].Partition = 0 }),
		with("negative-partition", func(t *kmsg.CreateTopicsRequestTopic) { t.ReplicaAssignment[1].Partition = -1 }),
	))
}

func deletion(names ...string) *kmsg.DeleteTopicsRequest {
	r := &kmsg.DeleteTopicsRequest{TopicNames: names, TimeoutMillis: 60_000}
	for _, name := range names {
		r.Topics = append(r.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &name})
	}
	return r
}

func TestDeleteTopics(t *testing.T) {
	compare(t, plain, kmsg.DeleteTopics, func(s *script) {
		orders, users := s.topic("orders", 2), s.topic("users", 1)
		s.ask("no topics", deletion())
		s.ask("one missing", deletion(orders.name, s.missing().name))
		s.ask("again", deletion(orders.name))
		s.ask("twice", deletion(users.name, users.name, users.name))
		for i, name := range append(s.badTopicNames(), "") {
			s.ask(fmt.Sprint("bad name ", i), deletion(name))
		}
		if s.version < 6 {
			return
		}
		type in = kmsg.DeleteTopicsRequestTopic
		byID := func(name string, topics ...in) {
			s.ask(name, &kmsg.DeleteTopicsRequest{Topics: topics, TimeoutMillis: 60_000})
		}
		byID("neither name nor id", in{}, in{})
		byID("name and id", in{Topic: &users.name, TopicID: users.id})
		byID("id twice", in{TopicID: users.id}, in{TopicID: users.id})
		byID("by name and by id", in{TopicID: users.id}, in{Topic: &users.name})
		byID("unknown id", in{TopicID: s.missing().id})
		s.topic("orders", 1)
		byID("id of a predecessor", in{TopicID: orders.id})
		byID("by id", in{TopicID: users.id})
		s.ask("the successor is left", deletion(orders.name))
	})
}

func TestCreatePartitions(t *testing.T) {
	compare(t, plain, kmsg.CreatePartitions, func(s *script) {
		type in = kmsg.CreatePartitionsRequestTopic
		type nodes = []kmsg.CreatePartitionsRequestTopicAssignment
		orders, users := s.topic("orders", 2).name, s.topic("users", 1).name
		grow := func(name string, topics ...in) {
			s.ask(name, &kmsg.CreatePartitionsRequest{Topics: topics, TimeoutMillis: 60_000})
		}
		s.ask("validate only", &kmsg.CreatePartitionsRequest{ValidateOnly: true, TimeoutMillis: 60_000, Topics: []in{
			{Topic: orders, Count: 3}, {Topic: users, Count: 1},
		}})
		grow("no topics")
		grow("one missing", in{Topic: orders, Count: 3}, in{Topic: s.missing().name, Count: 3})
		for _, count := range []int32{3, 2, 0, -1, 20_000} {
			grow(fmt.Sprint("count ", count), in{Topic: orders, Count: count})
		}
		grow("twice", in{Topic: orders, Count: 4}, in{Topic: users, Count: 2}, in{Topic: orders, Count: 5})
		for i, name := range append(s.badTopicNames(), "") {
			grow(fmt.Sprint("bad name ", i), in{Topic: name, Count: 2})
		}
		grow("empty assignment", in{Topic: orders, Count: 4, Assignment: nodes{}})
		grow("short assignment", in{Topic: orders, Count: 5, Assignment: nodes{{Replicas: []int32{1}}}})
		for _, replicas := range [][]int32{{}, {2}, {1, 1}, {1}} {
			grow(fmt.Sprint("nodes ", replicas), in{Topic: orders, Count: 4, Assignment: nodes{{Replicas: replicas}}})
		}
		grow("after the assignment", in{Topic: orders, Count: 4})
	})
}
