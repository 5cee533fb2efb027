package catalog

import (
	"cmp"
	"slices"
	"sort"
)

// topic is a topic in topicIndex. It exists if its first partition exists.
type topic struct {
	namePos        uint32 // position in topicIndex.names
	firstPartition uint32 // number of its first partition, which identifies the topic
}

// topicIndex looks up topics by name, and partitions by number. Deleted topics may stay in it until prune is called.
// While uncommitted entries delete a topic and create it again, the index contains both the old and the new topic.
type topicIndex struct {
	partitions
	sorted []topic // by name
	names  []byte  // all topic names, each preceded by a byte with its length
	// partitionLists has the partitions of each topic that has several, keyed by the first one. New partitions are only
	// appended, so that readers can keep the slices.
	partitionLists map[uint32][]uint32
	renamed        pendingRenames // sorted has only the names from before these
}

// name returns the bytes of a topic's name.
func (s *topicIndex) name(i int) []byte { return s.nameAt(s.sorted[i].namePos) }

// nameAt returns the name at a position in s.names.
func (s *topicIndex) nameAt(position uint32) []byte {
	length := s.names[position-1]
	return s.names[position:][:length]
}

// addName appends a topic's name to the buffer with all names, and makes the topic's partitions point to it. The caller
// must insert the result into s.sorted.
func (s *topicIndex) addName(name []byte, firstPartition uint32) topic {
	s.names = append(s.names, byte(len(name)))
	t := topic{namePos: uint32(len(s.names)), firstPartition: firstPartition}
	s.names = append(s.names, name...)
	s.setTopic(s.partitionsOf(firstPartition, inAnyView), t)
	return t
}

// setTopic records that the partitions with these numbers belong to topic t.
func (s *topicIndex) setTopic(numbers []uint32, t topic) {
	for _, n := range numbers {
		*s.namePosition(n) = t.namePos
		*s.firstOfTopic(n) = t.firstPartition
	}
}

// topicOf returns the topic of a partition, if both exist in the given view (the committed state or the latest one).
func (s *topicIndex) topicOf(partition uint32, view views) (t Topic, found bool) {
	// The name's position is 0 while the topic is still being created.
	if s.get(partition, view) == nil || *s.namePosition(partition) == 0 {
		return Topic{}, false
	}
	name := string(s.nameAt(*s.namePosition(partition)))
	return Topic{name, s.partitionsOf(*s.firstOfTopic(partition), view)}, true
}

// search returns the position of the first topic with this name, or with a greater one.
func (s *topicIndex) search(name string) int {
	return sort.Search(len(s.sorted), func(i int) bool { return string(s.name(i)) >= name })
}

// after returns the position of the first topic with a greater name.
func (s *topicIndex) after(name string) int {
	return sort.Search(len(s.sorted), func(i int) bool { return string(s.name(i)) > name })
}

// find returns the number of a topic's first partition, if the topic exists in the given view (the committed state or
// the latest one).
func (s *topicIndex) find(name string, view views) (first uint32, found bool) {
	return s.findFrom(s.search(name), name, view)
}

// findFrom returns the number of a topic's first partition, if the topic exists in the given view (the committed state
// or the latest one). pos is the name's first position in s.sorted. A name can occur several times, because deleted
// topics stay in the list for a while.
func (s *topicIndex) findFrom(pos int, name string, view views) (first uint32, found bool) {
	var renamed pendingRenames
	if view == inLatest {
		renamed = s.renamed
	}
	if first, found = renamed.byName[name]; found && s.get(first, view) != nil {
		return first, true
	}
	for ; pos < len(s.sorted) && string(s.name(pos)) == name; pos++ {
		first = s.sorted[pos].firstPartition
		if _, hasOtherName := renamed.byFirst[first]; !hasOtherName && s.get(first, view) != nil {
			return first, true
		}
	}
	return 0, false
}

// partitionsOf returns all partitions of a topic, given its first one. The topic must exist in the given view (the
// committed state or the latest one). The caller must not modify the result.
func (s *topicIndex) partitionsOf(first uint32, view views) []uint32 {
	numbers := s.partitionLists[first]
	if numbers == nil { // a topic with one partition has no list
		return []uint32{first}
	}
	n := len(numbers)
	for n > 1 && s.get(numbers[n-1], view) == nil { // the last ones may not be committed yet
		n--
	}
	return numbers[:n:n]
}

// firstPartitions maps each partition to the first partition of its topic. It omits topics with only one partition.
func (s *topicIndex) firstPartitions() map[uint32]uint32 {
	firsts := map[uint32]uint32{}
	for first, numbers := range s.partitionLists {
		for _, n := range numbers {
			firsts[n] = first
		}
	}
	return firsts
}

// insert adds topics to the index. They must be sorted by name, without duplicates.
func (s *topicIndex) insert(created []Topic) {
	old := len(s.sorted)
	s.sorted = append(s.sorted, make([]topic, len(created))...)
	// Merge the two sorted lists from the end, so that each old topic moves only once.
	for i := len(created) - 1; i >= 0; i-- {
		t := &created[i]
		at := sort.Search(old, func(k int) bool { return string(s.name(k)) >= t.Name })
		// The old topics in [at, old) sort after t. Shift them right by i+1, for t and the i new topics before it.
		copy(s.sorted[at+i+1:], s.sorted[at:old])
		if len(t.Partitions) > 1 {
			// Only a topic with several partitions needs a list of them.
			s.partitionLists[t.Partitions[0]] = slices.Clone(t.Partitions)
		}
		s.sorted[at+i] = s.addName([]byte(t.Name), t.Partitions[0])
		old = at
	}
}

func compareNames(a, b Topic) int { return cmp.Compare(a.Name, b.Name) }

// grow adds the partitions with these numbers to the topic whose first partition has the number first.
func (s *topicIndex) grow(first uint32, numbers []uint32) {
	if s.partitionLists[first] == nil { // a topic with a single partition has no list
		s.partitionLists[first] = []uint32{first}
	}
	s.partitionLists[first] = append(s.partitionLists[first], numbers...)
	s.setTopic(numbers, topic{*s.namePosition(first), first})
}

// prune removes the topics and partitions that no longer exist from the index.
func (s *topicIndex) prune() {
	old := *s
	// A topic stays if its first partition exists, whether its creation is committed or still pending.
	s.sorted = s.sorted[:0]
	s.names = make([]byte, 0, len(s.names))
	for _, t := range old.sorted {
		if s.get(t.firstPartition, inAnyView) != nil {
			s.sorted = append(s.sorted, s.addName(old.nameAt(t.namePos), t.firstPartition))
		}
	}
	// Partitions are added at the end of a topic's list, so those whose creation was undone are at the end too.
	for first, numbers := range s.partitionLists {
		n := len(numbers)
		for n > 0 && s.get(numbers[n-1], inAnyView) == nil {
			n--
		}
		if n == 0 {
			delete(s.partitionLists, first)
		} else if n < len(numbers) {
			s.partitionLists[first] = numbers[:n]
		}
	}
}
