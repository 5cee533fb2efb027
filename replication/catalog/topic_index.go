package catalog

import (
	"slices"
	"sort"
)

// topic is a topic in topicIndex. It exists if its first partition exists.
type topic struct {
	name  uint32 // position in topicIndex.names
	first uint32 // number of its first partition, which identifies the topic
}

// topicIndex has the topics by name, and the partitions by number. Until sweep, it may have topics that do not exist any
// more. While a topic is deleted and created again by entries that are not committed, it has both.
type topicIndex struct {
	partitions
	sorted []topic // by name
	names  []byte  // each one follows its length
	// grown has the partitions of each topic with several ones, by the number of the first one. New partitions are
	// appended, so that readers can keep the slices.
	grown map[uint32][]uint32
}

// name returns the bytes of a topic's name.
func (s *topicIndex) name(i int) []byte { return s.nameAt(s.sorted[i].name) }

// nameAt returns the name at a position in s.names.
func (s *topicIndex) nameAt(position uint32) []byte { return s.names[position:][:s.names[position-1]] }

// addName stores the name of the topic with this first partition.
func (s *topicIndex) addName(name []byte, first uint32) topic {
	t := topic{uint32(len(s.names)) + 1, first}
	s.names = append(append(s.names, byte(len(name))), name...)
	s.setTopic(s.numbers(first, applied|pending), t)
	return t
}

// setTopic notes in partitions to which topic they belong.
func (s *topicIndex) setTopic(numbers []uint32, t topic) {
	for _, n := range numbers {
		*s.namePosition(n) = t.name
		*s.firstOfTopic(n) = t.first
	}
}

// with returns the topic of a partition, if both exist in the view.
func (s *topicIndex) with(partition uint32, in views) (t Topic, found bool) {
	if s.get(partition, in) == nil || *s.namePosition(partition) == 0 {
		return Topic{}, false
	}
	name := string(s.nameAt(*s.namePosition(partition)))
	return Topic{name, s.numbers(*s.firstOfTopic(partition), in)}, true
}

// search returns the position of the first topic with this name, or with a greater one.
func (s *topicIndex) search(name string) int {
	return sort.Search(len(s.sorted), func(i int) bool { return string(s.name(i)) >= name })
}

// after returns the position of the first topic with a greater name.
func (s *topicIndex) after(name string) int {
	return sort.Search(len(s.sorted), func(i int) bool { return string(s.name(i)) > name })
}

// find returns the number of a topic's first partition, if the topic exists in the view.
func (s *topicIndex) find(name string, in views) (first uint32, found bool) {
	return s.findFrom(s.search(name), name, in)
}

// findFrom is find for callers that know the position of the first topic with this name.
func (s *topicIndex) findFrom(at int, name string, in views) (first uint32, found bool) {
	for ; at < len(s.sorted) && string(s.name(at)) == name; at++ {
		if first = s.sorted[at].first; s.get(first, in) != nil {
			return first, true
		}
	}
	return 0, false
}

// numbers returns the numbers of a topic's partitions in the view. The topic must exist there. The caller must not
// modify the result.
func (s *topicIndex) numbers(first uint32, in views) []uint32 {
	numbers := s.grown[first]
	if numbers == nil {
		return []uint32{first}
	}
	n := len(numbers)
	for n > 1 && s.get(numbers[n-1], in) == nil { // the last ones may not be committed yet
		n--
	}
	return numbers[:n:n]
}

// firstPartitions returns the first partition of the topic, for each partition of a topic that has several.
func (s *topicIndex) firstPartitions() map[uint32]uint32 {
	firsts := map[uint32]uint32{}
	for first, numbers := range s.grown {
		for _, n := range numbers {
			firsts[n] = first
		}
	}
	return firsts
}

// insert inserts topics. They are sorted by name, and their names are different.
func (s *topicIndex) insert(created []Topic) {
	old := len(s.sorted)
	s.sorted = append(s.sorted, make([]topic, len(created))...)
	for i := len(created) - 1; i >= 0; i-- { // moves each topic once, from the end
		t := &created[i]
		at := sort.Search(old, func(k int) bool { return string(s.name(k)) >= t.Name })
		copy(s.sorted[at+i+1:], s.sorted[at:old])
		if len(t.Partitions) > 1 {
			s.grown[t.Partitions[0]] = slices.Clone(t.Partitions)
		}
		s.sorted[at+i] = s.addName([]byte(t.Name), t.Partitions[0])
		old = at
	}
}

// grow appends partitions to a topic.
func (s *topicIndex) grow(first uint32, numbers []uint32) {
	if s.grown[first] == nil {
		s.grown[first] = []uint32{first}
	}
	s.grown[first] = append(s.grown[first], numbers...)
	s.setTopic(numbers, topic{*s.namePosition(first), first})
}

// sweep removes topics and partitions that do not exist.
func (s *topicIndex) sweep() {
	old := *s
	s.sorted, s.names = s.sorted[:0], make([]byte, 0, len(s.names))
	for _, t := range old.sorted {
		if s.get(t.first, applied|pending) != nil {
			s.sorted = append(s.sorted, s.addName(old.nameAt(t.name), t.first))
		}
	}
	for first, numbers := range s.grown {
		n := len(numbers)
		for n > 0 && s.get(numbers[n-1], applied|pending) == nil {
			n--
		}
		if n == 0 {
			delete(s.grown, first)
		} else if n < len(numbers) {
			s.grown[first] = numbers[:n]
		}
	}
}
