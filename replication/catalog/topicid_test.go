package catalog

import (
	"encoding/hex"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// id returns the id of a topic, and checks that it finds the topic.
func (p *producerLog) id(name string) TopicID {
	p.Helper()
	want, _ := p.Reader().Lookup(name)
	id := p.Reader().TopicID(want)
	got, _ := p.Reader().LookupID(id)
	require.Equal(p, want, got)
	return id
}

func (p *producerLog) commitChanges(changes ...Change) {
	change(p.T, p.Catalog, changes...)
	p.Commit(p.NextIndex())
}

// restored returns the catalog of a new cluster with a copy of the log.
func (p *producerLog) restored(cluster uint64) *producerLog {
	former := p.reloaded()
	former.SetCluster(p.topics.cluster)
	former.Rebootstrap(1, FirstLevel)
	next := former.reloaded()
	next.SetCluster(cluster)
	return next
}

func TestTopicIDs(t *testing.T) {
	p := newProducerLog(t)
	p.SetCluster(0x1122334455667789)
	a, b := p.id("a"), p.id("b")
	require.Equal(t, "7a756500000003e91122334455667789", hex.EncodeToString(b[:]))
	secondPartition, otherCluster := a, a
	secondPartition[7]++
	otherCluster[15]++
	first, second := p.restored(3), p.restored(5)

	p.commitChanges(changeOf(Delete, "a", 0, nil))
	seen := map[TopicID]bool{a: true, b: true, p.id(Default): true}
	require.Equal(t, a, first.id("a"))
	first.commitChanges(changeOf(Delete, "a", 0, nil))
	second.commitChanges(changeOf(Delete, "a", 0, nil))
	for _, c := range []*producerLog{p, first, second, first.restored(7)} {
		c.commitChanges(changeOf(Create, "a", 1, nil), changeOf(Grow, "b", 4, nil))
		require.Equal(t, b, c.id("b"))
		require.False(t, seen[c.id("a")])
		seen[c.id("a")] = true
		require.Equal(t, c.id("a"), c.restored(9).id("a"))
		for _, id := range []TopicID{{}, a, secondPartition, otherCluster} {
			_, found := c.Reader().LookupID(id)
			require.False(t, found)
		}
	}
	require.Len(t, first.restored(9).restored(11).restored(13).topics.counters.committed.formerClusters, 2,
		"the others have no topics")
}

func TestTopicIDsAfterManyDeletions(t *testing.T) {
	p := newProducerLog(t)
	p.commitChanges(changeOf(Delete, "a", 0, nil))
	for i := range 100 {
		p.commitChanges(changeOf(Create, fmt.Sprint("short-lived", i), 2, nil))
		p.commitChanges(changeOf(Delete, fmt.Sprint("short-lived", i), 0, nil))
		p.id("b")
	}
	require.Less(t, len(p.topics.sorted), 100, "the names have moved")
}

func TestProducerContinuesInRecreatedTopic(t *testing.T) {
	p := newProducerLog(t)
	id, other := p.issue(0), p.issue(0)
	p.has(inB+1, 0, header(id, 0, 0, 2))
	p.Commit(p.has(inB+1, 2, header(id, 0, 2, 3)))
	require.Equal(t, map[uint32][]ProducerState{inB: nil, inB + 1: {{id, 0, 4, 2, -1}}},
		p.Reader().Producers().In([]uint32{inB, inB + 1}))
	for _, next := range []int32{5, 6} {
		p.commitChanges(changeOf(Delete, "b", 0, nil))
		p.commitChanges(changeOf(Create, "b", 1, nil))
		p.commitChanges(changeOf(Grow, "b", 2, nil))
		b, _ := p.Reader().Lookup("b")
		for _, c := range []*producerLog{p, p.reloaded()} {
			c.check("new", b.Partitions[1], header(id, 0, next, 1))
			c.check("new", b.Partitions[1], header(id, 0, 0, 2))
			c.check(notStarted, b.Partitions[1], header(id, 0, next+1, 1))
			c.check(notStarted, b.Partitions[1], header(id, 1, next, 1))
			c.check(notStarted, b.Partitions[1], header(other, 0, next, 1))
			c.check(notStarted, b.Partitions[0], header(id, 0, next, 1))
			c.check(notStarted, inA+1, header(id, 0, next, 1))
		}
		require.Len(t, p.producers.states, 1)
		index := p.has(b.Partitions[1], 0, header(id, 0, next, 1))
		p.Commit(index)
		p.check(fmt.Sprint("duplicate of offset 0 in entry ", index), b.Partitions[1], header(id, 0, next, 1))
	}
}
