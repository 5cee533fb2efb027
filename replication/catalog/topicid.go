package catalog

import "encoding/binary"

// TopicID identifies a topic among the topics of all clusters and times. It consists of topicIDPrefix, the number of the topic's
// first partition, and the id of the cluster that created the topic.
type TopicID [16]byte

// topicIDPrefix keeps ids apart from Kafka's reserved ones, and their base64 form from beginning with '-'.
const topicIDPrefix = "zue\x00"

// SetCluster tells the catalog the id of its cluster, which the ids of new topics contain.
func (c *Catalog) SetCluster(id uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cluster = id
}

// TopicID returns the id of a topic. It is for readers.
func (c *Catalog) TopicID(t Topic) TopicID {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.topicID(t.Partitions[0])
}

func (c *Catalog) topicID(first uint32) (id TopicID) {
	copy(id[:], topicIDPrefix)
	binary.BigEndian.PutUint32(id[4:], first)
	binary.BigEndian.PutUint64(id[8:], c.cluster)
	return id
}

// LookupID is like [Catalog.Lookup] for the topic with an id. Its cost does not depend on the number of topics.
func (c *Catalog) LookupID(id TopicID) (Topic, bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	first := binary.BigEndian.Uint32(id[4:])
	if c.topics.get(first, applied) == nil || *c.topics.namePosition(first) == 0 || c.topicID(first) != id {
		return Topic{}, false
	}
	return Topic{string(c.topics.nameAt(*c.topics.namePosition(first))), c.topics.numbers(first, applied)}, true
}
