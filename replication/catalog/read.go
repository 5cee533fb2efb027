package catalog

// Topic is a topic. A record's key chooses one of its partitions.
type Topic struct {
	Name       string
	Partitions []uint32 // numbers of the partitions in the log; do not modify them
}

// Lookup returns a topic. While the catalog is incomplete, it may not find a topic that exists: see [Catalog.Complete].
func (c *Catalog) Lookup(name string) (Topic, bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	first, found := c.topics.find(name, applied)
	if !found {
		return Topic{}, false
	}
	return Topic{name, c.topics.numbers(first, applied)}, true
}

// TopicOf is like [Catalog.Lookup] for the topic of a partition. It is for readers.
func (c *Catalog) TopicOf(partition uint32) (Topic, bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.topics.with(partition, applied)
}

// List returns at most limit topics whose names are greater than after, sorted by name in byte order. Its cost depends
// on limit, and hardly on the number of topics.
func (c *Catalog) List(after string, limit int) []Topic {
	c.mu.RLock()
	defer c.mu.RUnlock()
	var topics []Topic
	for i := c.topics.after(after); i < len(c.topics.sorted) && len(topics) < limit; i++ {
		if first := c.topics.sorted[i].first; c.topics.get(first, applied) != nil {
			topics = append(topics, Topic{string(c.topics.name(i)), c.topics.numbers(first, applied)})
		}
	}
	return topics
}

// committed returns what readers know about the whole log.
func (c *Catalog) committed() summary {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.applied
}

// Counts returns the number of topics, and of all their partitions.
func (c *Catalog) Counts() (topics, partitions int) {
	s := c.committed()
	return s.topics, s.partitions
}

// TopicsVersion returns a number that grows when partitions are created or deleted. It is not 0.
func (c *Catalog) TopicsVersion() uint64 {
	s := c.committed()
	deleted := uint64(s.nextPartition) - uint64(s.partitions)
	return uint64(s.nextPartition) + deleted
}

// Term returns the term of the last committed entry.
func (c *Catalog) Term() uint64 { return c.committed().term }

// Usage returns the usage of a partition. The error wraps [ErrUnknown] if the partition does not exist, or
// [ErrIncomplete] if it may exist, but the catalog is incomplete.
func (c *Catalog) Usage(partition uint32) (Usage, error) {
	v, err := c.View(partition)
	return v.Usage, err
}
