// Package assignor shares the partitions of topics among the members of a consumer group (KIP-848). Its functions are pure: they
// neither modify nor keep their arguments, and may be called concurrently.
package assignor

import (
	"bytes"
	"cmp"
	"iter"
	"slices"
)

// Topic is a topic that exists.
type Topic struct {
	ID         [16]byte
	Partitions int32
}

// Partition is a partition of the topic with an id.
type Partition struct {
	Topic [16]byte
	Index int32
}

// Compare orders partitions by topic, and then by index.
func Compare(a, b Partition) int {
	return cmp.Or(bytes.Compare(a.Topic[:], b.Topic[:]), cmp.Compare(a.Index, b.Index))
}

// ByTopic returns the id of each topic of sorted partitions, with the indexes of its partitions.
func ByTopic(sorted []Partition) iter.Seq2[[16]byte, []int32] {
	return func(yield func([16]byte, []int32) bool) {
		var indexes []int32
		for i, p := range sorted {
			indexes = append(indexes, p.Index)
			if i+1 < len(sorted) && sorted[i+1].Topic == p.Topic {
				continue
			}
			if !yield(p.Topic, indexes) {
				return
			}
			indexes = nil
		}
	}
}

// Member is a member of a group.
type Member struct {
	// Subscription is the position of the member's topics in [Group.Subscriptions].
	Subscription int
	// Target has the partitions that the last assignment has given to the member. Some may not exist any more.
	Target []Partition
}

// Group is the input of an assignor.
type Group struct {
	// Subscriptions are lists of distinct topics. Equal ids have equal numbers of partitions. Each list has at least one member.
	Subscriptions [][]Topic
	// Members are in an order that decides ties. It should be the same in each call.
	Members []Member
}

// Assignor returns the partitions of each member, sorted by [Compare]. Each partition of a subscription goes to exactly one member
// that subscribes to it.
type Assignor func(Group) [][]Partition

// subscribedTopic is a topic with the positions of the subscriptions that have it, in ascending order.
type subscribedTopic struct {
	Topic
	subscriptions []int
}

// topics returns the topics of all subscriptions, sorted by id.
func (g Group) topics() (all []subscribedTopic) {
	at := map[[16]byte]int{}
	for s, topics := range g.Subscriptions {
		for _, t := range topics {
			i, known := at[t.ID]
			if !known {
				i = len(all)
				at[t.ID], all = i, append(all, subscribedTopic{Topic: t})
			}
			all[i].subscriptions = append(all[i].subscriptions, s)
		}
	}
	slices.SortFunc(all, func(a, b subscribedTopic) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	return all
}

// subscribers returns the positions of the members of each subscription, in ascending order.
func (g Group) subscribers() [][]int {
	members := make([][]int, len(g.Subscriptions))
	for i, m := range g.Members {
		members[m.Subscription] = append(members[m.Subscription], i)
	}
	return members
}

// Range is an [Assignor] that divides each topic into ranges, for its subscribers in their order. So topics with the same
// subscribers and the same number of partitions are divided alike, which joins need. It ignores the targets.
func Range(g Group) [][]Partition {
	targets, subscribers := make([][]Partition, len(g.Members)), g.subscribers()
	var members, of []int // the members of the subscriptions of
	for _, t := range g.topics() {
		if !slices.Equal(of, t.subscriptions) {
			members, of = members[:0], t.subscriptions
			for _, s := range of {
				members = append(members, subscribers[s]...)
			}
			slices.Sort(members)
		}
		each, extra := int(t.Partitions)/len(members), int(t.Partitions)%len(members)
		for next, i := int32(0), 0; next < t.Partitions; i++ {
			count := each
			if i < extra {
				count++
			}
			for range count {
				targets[members[i]] = append(targets[members[i]], Partition{t.ID, next})
				next++
			}
		}
	}
	return targets
}
