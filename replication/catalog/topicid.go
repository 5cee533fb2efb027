package catalog

import (
	"encoding/binary"
	"math"
	"slices"
	"sort"

	"github.com/zue-log/zue/replication/internal/field"
)

// TopicID is Kafka's topic id, which is unique across clusters and never reused. It consists of topicIDPrefix, the
// number of the topic's first partition, and the id of the cluster that created the topic.
type TopicID [16]byte

// topicIDPrefix begins every topic id. It ensures that no id equals one that Kafka reserves, and that no id begins with
// '-' in base64. A byte follows that counts how often the topic was undeleted under another name.
const topicIDPrefix = "zue"

// formerCluster is a cluster that owned this log before a restore, which always forms a cluster with a new id. The ids
// of the topics that it created still contain its cluster id.
type formerCluster struct {
	cluster       uint64
	nextPartition uint32 // all partitions that it created have lower numbers
}

// formerClusters lists the former clusters from whose logs this one was restored, oldest first. The slice is immutable.
type formerClusters []formerCluster

// creatorOf returns the position in l of the cluster that created a partition, or len(l) for the current cluster. Each
// restore forms a new cluster, and l lists the earlier ones, oldest first. Partition numbers only grow, so the creator
// is the first cluster whose next unused number is higher.
func (l formerClusters) creatorOf(partition uint32) int {
	return sort.Search(len(l), func(i int) bool { return l[i].nextPartition > partition })
}

// appendTo encodes l for a checkpoint (a metadata snapshot). Each restore from a backup forms a cluster with a new id,
// and l keeps the earlier cluster ids because topic ids contain them.
func (l formerClusters) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(l)))
	for _, a := range l {
		dst = binary.AppendUvarint(binary.LittleEndian.AppendUint64(dst, a.cluster), uint64(a.nextPartition))
	}
	return dst
}

// readFormerClusters decodes a checkpoint's list of the former clusters from which the log was restored.
func readFormerClusters(d *field.Reader) (l formerClusters) {
	for n := d.UvarintUpTo(math.MaxUint32); n > 0 && !d.Failed(); n-- {
		a := formerCluster{d.Uint64(), uint32(d.UvarintUpTo(math.MaxUint32))}
		if len(l) > 0 && a.nextPartition <= l[len(l)-1].nextPartition {
			d.Fail("ancestors are not in order")
		}
		l = append(l, a)
	}
	return l
}

// retireCluster lets topics keep their ids when a restore forms a new cluster. A topic's id contains the id of the
// cluster that created it. So retireCluster adds the current cluster's id, if known, to the list of former clusters.
// The caller holds the lock.
func (t *topicTable) retireCluster() {
	s := &t.counters.committed
	all := slices.Clone(s.formerClusters)
	if t.cluster != 0 {
		all = append(all, formerCluster{t.cluster, s.nextPartition})
	}
	// Keep only the former clusters that still have a topic.
	needed := map[int]bool{}
	for _, topic := range t.sorted {
		if t.get(topic.firstPartition, inLatest) != nil {
			needed[all.creatorOf(topic.firstPartition)] = true
		}
	}
	t.cluster = 0
	s.formerClusters = nil
	for i, a := range all {
		if needed[i] {
			s.formerClusters = append(s.formerClusters, a)
		}
	}
}

// SetCluster tells the catalog the id of its cluster, which the ids of new topics contain.
func (c *Catalog) SetCluster(id uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.topics.cluster = id
}

// Cluster returns the id of the log's cluster, or 0 while the node is in none.
func (r *Reader) Cluster() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.topics.cluster
}

// TopicID returns the id of a topic.
func (r *Reader) TopicID(t Topic) TopicID {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.topics.topicID(t.Partitions[0])
}

// topicID computes the id of a topic from its first partition, and from the cluster that created it.
func (t *topicTable) topicID(first uint32) (id TopicID) {
	cluster := t.cluster
	// Each restore from a backup forms a cluster with a new id, but topic ids must not change.
	former := t.counters.committed.formerClusters
	if i := former.creatorOf(first); i < len(former) {
		cluster = former[i].cluster
	}
	copy(id[:], topicIDPrefix)
	id[len(topicIDPrefix)] = byte(t.policies.settings(first).number(renames))
	binary.BigEndian.PutUint32(id[4:], first)
	binary.BigEndian.PutUint64(id[8:], cluster)
	return id
}

// LookupID is like [Reader.Lookup] for the topic with an id.
func (r *Reader) LookupID(id TopicID) (Topic, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	// Bytes 4 to 7 of an id hold the number of the topic's first partition.
	t, found := r.topics.topicOf(binary.BigEndian.Uint32(id[4:]), inCommitted)
	if !found || isHidden(t.Name) || r.topics.topicID(t.Partitions[0]) != id {
		return Topic{}, false
	}
	return t, true
}
