package catalog

import (
	"encoding/binary"
	"math"
	"slices"
	"sort"

	"github.com/zue-log/zue/replication/internal/field"
)

// TopicID identifies a topic among the topics of all clusters and times. It consists of topicIDPrefix, the number of the topic's
// first partition, and the id of the cluster that created the topic.
type TopicID [16]byte

// topicIDPrefix keeps ids apart from Kafka's reserved ones, and their base64 form from beginning with '-'.
const topicIDPrefix = "zue\x00"

// ancestor is a cluster that had the log before [Catalog.Refound].
type ancestor struct {
	cluster       uint64
	nextPartition uint32 // at its end
}

// ancestors are sorted by age, the oldest first. A value never changes.
type ancestors []ancestor

// of returns the position of the ancestor that created a partition, or len(l) if none did.
func (l ancestors) of(partition uint32) int {
	return sort.Search(len(l), func(i int) bool { return l[i].nextPartition > partition })
}

// appendTo appends the ancestors to the body of a control entry.
func (l ancestors) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(l)))
	for _, a := range l {
		dst = binary.AppendUvarint(binary.LittleEndian.AppendUint64(dst, a.cluster), uint64(a.nextPartition))
	}
	return dst
}

func readAncestors(d *field.Reader) (l ancestors) {
	for n := d.UvarintUpTo(math.MaxUint32); n > 0 && !d.Failed(); n-- {
		a := ancestor{d.Uint64(), uint32(d.UvarintUpTo(math.MaxUint32))}
		if len(l) > 0 && a.nextPartition <= l[len(l)-1].nextPartition {
			d.Fail("ancestors are not in order")
		}
		l = append(l, a)
	}
	return l
}

// retireCluster makes the cluster an ancestor, unless its id is unknown. It forgets ancestors whose topics were all deleted. The
// caller holds c.mu.
func (c *Catalog) retireCluster() {
	all := slices.Clone(c.added.ancestors)
	if c.cluster != 0 {
		all = append(all, ancestor{c.cluster, c.added.nextPartition})
	}
	needed := map[int]bool{}
	for _, t := range c.topics.sorted {
		if c.topics.get(t.first, added) != nil {
			needed[all.of(t.first)] = true
		}
	}
	c.cluster, c.added.ancestors = 0, nil
	for i, a := range all {
		if needed[i] {
			c.added.ancestors = append(c.added.ancestors, a)
		}
	}
}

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
	cluster, older := c.cluster, c.applied.ancestors
	if i := older.of(first); i < len(older) {
		cluster = older[i].cluster
	}
	copy(id[:], topicIDPrefix)
	binary.BigEndian.PutUint32(id[4:], first)
	binary.BigEndian.PutUint64(id[8:], cluster)
	return id
}

// LookupID is like [Catalog.Lookup] for the topic with an id.
func (c *Catalog) LookupID(id TopicID) (Topic, bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	t, found := c.topics.with(binary.BigEndian.Uint32(id[4:]), applied)
	if !found || c.topicID(t.Partitions[0]) != id {
		return Topic{}, false
	}
	return t, true
}
