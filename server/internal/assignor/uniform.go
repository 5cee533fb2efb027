package assignor

import (
	"cmp"
	"container/heap"
	"slices"
)

// maxPasses bounds the work for long chains of overlapping subscriptions. Equal subscriptions need one pass.
const maxPasses = 32

// Uniform is an [Assignor] that gives the members equal numbers of partitions, as far as their subscriptions allow: no member has a
// partition whose topic has a subscriber with two partitions fewer. Members keep their targets unless that rule forbids it.
// With equal subscriptions, the fewest possible partitions move.
func Uniform(g Group) [][]Partition {
	b := newBalancer(g)
	b.assignFree(b.keepTargets(g))
	for pass := 0; pass < maxPasses && b.movePartitions(); pass++ {
	}
	targets := make([][]Partition, len(b.members))
	for i, m := range b.members {
		slices.SortFunc(m.slots, func(a, b slot) int { return cmp.Or(cmp.Compare(a.topic, b.topic), cmp.Compare(a.index, b.index)) })
		targets[i] = make([]Partition, len(m.slots))
		for k, s := range m.slots {
			targets[i][k] = Partition{b.topics[s.topic].ID, s.index}
		}
	}
	return targets
}

// slot is a partition of the topic at a position of balancer.topics.
type slot struct{ topic, index int32 }

// load has the partitions of a member.
type load struct {
	member, subscription int
	slots                []slot
	// The first unchecked slots may still move in this pass.
	unchecked int
	// positions has the member's position in the heap of its subscription, and in that of the donors; -1: it is no donor.
	positions [2]int
}

// loadHeap implements heap.Interface. The member with the fewest partitions is on top, or with the most in the heap of donors.
type loadHeap struct {
	loads []*load
	kind  int // receivers or donors
}

const receivers, donors = 0, 1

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

// balancer is the state of [Uniform].
type balancer struct {
	topics    []subscribedTopic
	members   []*load
	receivers []loadHeap // by subscription
	donors    loadHeap   // the members that may give up partitions in this pass
}

func newBalancer(g Group) *balancer {
	b := &balancer{topics: g.topics(), receivers: make([]loadHeap, len(g.Subscriptions)), donors: loadHeap{kind: donors}}
	for i, m := range g.Members {
		b.members = append(b.members, &load{member: i, subscription: m.Subscription, positions: [2]int{-1, -1}})
	}
	return b
}

// keepTargets gives each member the partitions of its target that it may have. It returns which partitions of each topic are taken.
func (b *balancer) keepTargets(g Group) (taken [][]bool) {
	at := make(map[[16]byte]int32, len(b.topics))
	for i, t := range b.topics {
		at[t.ID], taken = int32(i), append(taken, make([]bool, t.Partitions))
	}
	for i, m := range b.members {
		for _, p := range g.Members[i].Target {
			topic, exists := at[p.Topic]
			if !exists || p.Index < 0 || p.Index >= b.topics[topic].Partitions || taken[topic][p.Index] {
				continue
			}
			if _, subscribed := slices.BinarySearch(b.topics[topic].subscriptions, m.subscription); subscribed {
				taken[topic][p.Index], m.slots = true, append(m.slots, slot{topic, p.Index})
			}
		}
		// A donor gives up its last slots. In this order, these are from all its topics, so a busy topic does not stay with one member.
		slices.SortStableFunc(m.slots, func(a, b slot) int { return cmp.Compare(a.index, b.index) })
		heap.Push(&b.receivers[m.subscription], m)
	}
	return taken
}

// assignFree assigns the partitions that are not taken. Topics with fewer subscriptions come first, because they leave less choice.
func (b *balancer) assignFree(taken [][]bool) {
	var free []slot
	for topic := range taken {
		for index, is := range taken[topic] {
			if !is {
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

// receiver returns the member with the fewest partitions that subscribes to the topic of a slot.
func (b *balancer) receiver(s slot) (least *load) {
	for _, subscription := range b.topics[s.topic].subscriptions {
		if top := b.receivers[subscription].loads[0]; least == nil || compareLoads(top, least) < 0 {
			least = top
		}
	}
	return least
}

func (b *balancer) give(m *load, s slot) {
	m.slots = append(m.slots, s)
	b.reorder(m)
}

// reorder follows each change of a member's number of partitions.
func (b *balancer) reorder(m *load) {
	heap.Fix(&b.receivers[m.subscription], m.positions[receivers])
	if at := m.positions[donors]; at >= 0 {
		heap.Fix(&b.donors, at)
	}
}

// movePartitions checks each partition once, always one of the member with the most. It reports whether any has moved.
func (b *balancer) movePartitions() (moved bool) {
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
