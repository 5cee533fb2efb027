package coordinator

import "github.com/zue-log/zue/net/api"

// This file finds the partitions in which groups have no offset.

// partitionBounds has the offsets of all partitions of a topic.
type partitionBounds struct {
	all     []api.UncommittedPartition
	used    int           // how many have ever had a record
	blocked []groupOffset // those with an open transaction; only Partition, Blocked, BlockedBy and blocker are set
}

func (r *progressReader) topic(name string) partitionBounds {
	p, known := r.byTopic[name]
	if known {
		return p
	}
	topic, _ := r.caller.VisibleTopic(name) // it is empty if the topic was just deleted
	for i := range topic.Partitions {
		b, _ := r.caller.Bounds(topic.Partition(i))
		p.all = append(p.all,
			api.UncommittedPartition{Topic: name, Partition: int32(i), StartOffset: b.Start, EndOffset: b.End})
		if b.End > 0 {
			p.used++
		}
		if b.LastStableOffset < b.End {
			o := api.GroupOffset{Partition: int32(i), Blocked: b.End - b.LastStableOffset}
			p.blocked = append(p.blocked, groupOffset{GroupOffset: o, blocker: blocker{producer: b.OpenProducer}})
		}
	}
	r.findBlockingTransactions(p.blocked)
	for _, o := range p.blocked {
		p.all[o.Partition].Blocked = o.Blocked
		p.all[o.Partition].BlockedBy = o.BlockedBy
	}
	r.byTopic[name] = p
	return p
}

// countUncommitted returns the number of partitions of a group's topics that have had records, but in which it has no
// offset. Expired records count, or a consumer that is stuck on its first record would look fine once they are gone.
func (r *progressReader) countUncommitted(g *progress) int {
	all, used := 0, 0
	for _, name := range g.topics {
		t := r.topic(name)
		all += len(t.all)
		used += t.used
	}
	for i := range g.offsets {
		if g.offsets[i].EndOffset > 0 {
			used--
		}
	}
	// The group's partitions and those of its topics were read at different moments, so the count can be out of range.
	return max(min(used, all-len(g.offsets)), 0)
}

// blockedUncommitted returns the records that open transactions hold back from a group's members in the partitions
// without an offset, and the oldest of these transactions. A new consumer can reach one before its first commit.
func (r *progressReader) blockedUncommitted(g *progress) (records uint64, oldest blocker) {
	if g.members == 0 || r.countUncommitted(g) == 0 {
		return 0, oldest
	}
	var committed map[partitionName]bool
	for _, name := range g.topics {
		for _, o := range r.topic(name).blocked {
			if committed == nil {
				committed = committedPartitions(g)
			}
			if !committed[partitionName{name, o.Partition}] {
				records += o.Blocked
				oldest = older(oldest, o.blocker)
			}
		}
	}
	return records, oldest
}

// listUncommitted returns the partitions of a group's topics in which it has no offset, sorted.
func (r *progressReader) listUncommitted(g *progress) (list []api.UncommittedPartition) {
	committed := committedPartitions(g)
	for _, name := range g.topics {
		for _, p := range r.topic(name).all {
			if !committed[partitionName{name, p.Partition}] {
				list = append(list, p)
			}
		}
	}
	return list
}

func committedPartitions(g *progress) map[partitionName]bool {
	committed := map[partitionName]bool{}
	for _, o := range g.offsets {
		committed[partitionName{o.Topic, o.Partition}] = true
	}
	return committed
}
