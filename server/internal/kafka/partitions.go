package kafka

import "github.com/zue-log/zue/server/internal/broker"

// partitionRef refers to a partition of a request. Newer versions name its topic by id, and older ones by name.
func partitionRef(byID bool, topic string, id broker.TopicID, index int32) broker.PartitionRef {
	if byID {
		return broker.Identified(id, index)
	}
	return broker.Named(topic, index)
}

// topicPartition names a partition in a request.
type topicPartition struct {
	topic string
	index int32
}

// requestedTopic is one topic of a request. P is the request's per-partition data.
type requestedTopic[P any] struct {
	name       string
	partitions []P
}

// partitionSet groups the partitions of a request by topic and removes duplicates, as Kafka does for some requests. The
// response then lists each topic and partition once, and no topic without partitions.
type partitionSet[P any] struct {
	topics   []requestedTopic[P]
	repeated map[topicPartition]bool // partitions that were added more than once

	topicAt     map[string]int         // index in topics
	partitionAt map[topicPartition]int // index in the topic's partitions
}

func newPartitionSet[P any]() *partitionSet[P] {
	return &partitionSet[P]{
		repeated:    map[topicPartition]bool{},
		topicAt:     map[string]int{},
		partitionAt: map[topicPartition]int{},
	}
}

// add stores p for a partition. If the partition is already in the set, add replaces it and marks it as repeated.
func (s *partitionSet[P]) add(topic string, index int32, p P) {
	i, known := s.topicAt[topic]
	if !known {
		i = len(s.topics)
		s.topicAt[topic] = i
		s.topics = append(s.topics, requestedTopic[P]{name: topic})
	}
	t := &s.topics[i]
	key := topicPartition{topic, index}
	if at, known := s.partitionAt[key]; known {
		t.partitions[at], s.repeated[key] = p, true
		return
	}
	s.partitionAt[key] = len(t.partitions)
	t.partitions = append(t.partitions, p)
}
