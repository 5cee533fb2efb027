package assignor

import (
	"cmp"
	"container/heap"
	"slices"
)

// maxPasses limits the balancing passes of the uniform assignor. One pass is enough if all members have the same
// subscription. Long chains of overlapping subscriptions can need many.
const maxPasses = 32

// Uniform is an [Assignor] that balances the members' partition counts as far as their subscriptions allow: a partition
// moves if another subscriber of its topic has at least two partitions fewer than its owner. Otherwise members keep
// their previous partitions. If all subscriptions are equal, the fewest possible partitions move.
func Uniform(g Group) [][]Partition {
	b := newBalancer(g)
	b.assignFree(b.keepTargets(g))
	for pass := 0; pass < maxPasses && b.movePartitions(); pass++ {
	}
	targets := make([][]Partition, len(b.members))
	for i, m := range b.members {
		slices.SortFunc(m.slots, func(a, b slot) int {
			return cmp.Or(cmp.Compare(a.topic, b.topic), cmp.Compare(a.index, b.index))
		})
		targets[i] = make([]Partition, len(m.slots))
		for k, s := range m.slots {
			targets[i][k] = Partition{b.topics[s.topic].ID, s.index}
		}
	}
	return targets
}

// slot is a compact form of a partition, in which topic is an index into balancer.topics.
type slot struct{ topic, index int32 }

// load holds the partitions that the uniform assignor has given to one member so far.
type load struct {
	member, subscription int    // indexes into Group.Members and Group.Subscriptions
	slots                []slot // the member's partitions
	// Balancing considers each partition in turn for a move to another member. slots[:unchecked] are still to come.
	unchecked int
	// Balancing uses two heaps: receivers has the least loaded member on top, and donors the most loaded one. positions
	// holds this member's index in each, or -1 if it is not there.
	positions [2]int
}

// loadHeap is a heap of members, ordered by partition count. A heap of receivers has the member with the fewest
// partitions on top, and the heap of donors has the member with the most.
type loadHeap struct {
	loads []*load
	kind  int // receivers or donors
}

// The kinds of loadHeap: members that may receive a partition, and members that may give one up.
const receivers, donors = 0, 1

// compareLoads orders members by partition count, and breaks ties by their order in the group.
func compareLoads(a, b *load) int {
	return cmp.Or(cmp.Compare(len(a.slots), len(b.slots)), cmp.Compare(a.member, b.member))
}

func (h *loadHeap) Len() int { return len(h.loads) }

func (h *loadHeap) Less(i, j int) bool {
	if h.kind == donors {
		i, j = j, i
	}
	return compareLoads(h.loads[i], h.loads[j]) < 0
}

func (h *loadHeap) Swap(i, j int) {
	h.loads[i], h.loads[j] = h.loads[j], h.loads[i]
	h.loads[i].positions[h.kind], h.loads[j].positions[h.kind] = i, j
}

func (h *loadHeap) Push(x any) {
	x.(*load).positions[h.kind] = len(h.loads)
	h.loads = append(h.loads, x.(*load))
}

func (h *loadHeap) Pop() any {
	last := h.loads[len(h.loads)-1]
	last.positions[h.kind], h.loads = -1, h.loads[:len(h.loads)-1]
	return last
}

// balancer holds the working state of one run of the [Uniform] assignor.
type balancer struct {
	topics    []subscribedTopic
	members   []*load
	receivers []loadHeap // by subscription
	donors    loadHeap   // the members that may give up partitions in this pass
}

// newBalancer returns the uniform assignor's initial state, in which no member has partitions. The balancer keeps
// members in two kinds of heaps: donors give up partitions, and receivers take them. The heaps start empty, so both
// heap positions of each member are -1.
func newBalancer(g Group) *balancer {
	b := &balancer{
		topics:    g.topics(),
		receivers: make([]loadHeap, len(g.Subscriptions)),
		donors:    loadHeap{kind: donors},
	}
	for i, m := range g.Members {
		b.members = append(b.members, &load{member: i, subscription: m.Subscription, positions: [2]int{-1, -1}})
	}
	return b
}

// keepTargets gives each member those of its previous partitions that still exist and that it still subscribes to. It
// returns which partitions of each topic are now taken.
func (b *balancer) keepTargets(g Group) (taken [][]bool) {
	at := make(map[[16]byte]int32, len(b.topics))
	for i, t := range b.topics {
		at[t.ID] = int32(i)
		taken = append(taken, make([]bool, t.Partitions))
	}
	for i, m := range b.members {
		for _, p := range g.Members[i].Target {
			topic, exists := at[p.Topic]
			if !exists || p.Index < 0 || p.Index >= b.topics[topic].Partitions || taken[topic][p.Index] {
				continue
			}
			if _, subscribed := slices.BinarySearch(b.topics[topic].subscriptions, m.subscription); subscribed {
				taken[topic][p.Index] = true
				m.slots = append(m.slots, slot{topic, p.Index})
			}
		}
		// m.slots lists the member's partitions. If it has too many, it later gives up the last ones. Sort them as a0,
		// b0, a1, b1, so that it gives up a part of each topic, and a busy topic does not stay with one member.
		slices.SortStableFunc(m.slots, func(a, b slot) int { return cmp.Compare(a.index, b.index) })
		// Add the member to the heap from which the least loaded member of its subscription is picked.
		heap.Push(&b.receivers[m.subscription], m)
	}
	return taken
}

// assignFree assigns the partitions that are not taken. Topics with fewer subscriptions come first, because they leave
// less choice.
func (b *balancer) assignFree(taken [][]bool) {
	var free []slot
	for topic := range taken {
		for index, isTaken := range taken[topic] {
			if !isTaken {
				free = append(free, slot{int32(topic), int32(index)})
			}
		}
	}
	slices.SortStableFunc(free, func(x, y slot) int {
		return cmp.Compare(len(b.topics[x.topic].subscriptions), len(b.topics[y.topic].subscriptions))
	})
	for _, s := range free {
		b.give(b.receiver(s), s)
	}
}

// receiver returns the member with the fewest partitions among those that subscribe to the topic of partition s.
func (b *balancer) receiver(s slot) (least *load) {
	for _, subscription := range b.topics[s.topic].subscriptions {
		// Each subscription has a heap with its least loaded member on top.
		if top := b.receivers[subscription].loads[0]; least == nil || compareLoads(top, least) < 0 {
			least = top
		}
	}
	return least
}

// give assigns partition s to member m.
func (b *balancer) give(m *load, s slot) {
	m.slots = append(m.slots, s)
	b.reorder(m)
}

// reorder restores the order of the heaps after a member's partition count has changed.
func (b *balancer) reorder(m *load) {
	heap.Fix(&b.receivers[m.subscription], m.positions[receivers])
	if at := m.positions[donors]; at >= 0 {
		heap.Fix(&b.donors, at)
	}
}

// movePartitions runs one balancing pass, and reports whether any partition has moved. It considers each partition
// once, always from the most loaded member, and moves it if another subscriber has at least two partitions fewer.
func (b *balancer) movePartitions() (moved bool) {
	// m.slots holds a member's partitions, of which the first m.unchecked are still to be considered. b.donors is a
	// heap with the most loaded member on top.
	for _, m := range b.members {
		m.unchecked = len(m.slots)
		heap.Push(&b.donors, m)
	}
	for b.donors.Len() > 0 {
		from := b.donors.loads[0]
		if from.unchecked == 0 {
			heap.Pop(&b.donors)
			continue
		}
		from.unchecked--
		s, last := from.slots[from.unchecked], len(from.slots)-1
		if to := b.receiver(s); len(to.slots)+1 < len(from.slots) {
			from.slots[from.unchecked] = from.slots[last]
			from.slots, moved = from.slots[:last], true
			b.reorder(from)
			b.give(to, s)
		}
	}
	return moved
}
