// Package assignor implements the server-side assignors of KIP-848, which divide partitions among the members of a
// consumer group. Its functions are pure: they neither modify nor keep their arguments, and may be called concurrently.
package assignor

import (
	"bytes"
	"cmp"
	"iter"
	"slices"
)

// Topic is a topic's id and partition count.
type Topic struct {
	ID         [16]byte
	Partitions int32
}

// Partition identifies a partition by its topic's id and its index in the topic.
type Partition struct {
	Topic [16]byte
	Index int32
}

// Compare orders partitions by topic, and then by index.
func Compare(a, b Partition) int {
	return cmp.Or(bytes.Compare(a.Topic[:], b.Topic[:]), cmp.Compare(a.Index, b.Index))
}

// ByTopic iterates over a sorted list of partitions, and yields each topic id with the indexes of its partitions.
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
	// Subscription is the index of the member's topics in [Group.Subscriptions].
	Subscription int
	// Target is the member's previous target assignment. Some of its partitions may no longer exist.
	Target []Partition
}

// Group is the input of an assignor.
type Group struct {
	// Subscriptions holds lists of distinct topics, each used by at least one member. A topic that is in several lists
	// must have the same partition count in all of them.
	Subscriptions [][]Topic
	// Members are in an order that decides ties. It should be the same in each call.
	Members []Member
}

// Assignor returns the partitions of each member, sorted by [Compare]. Each partition of a subscription goes to exactly
// one member that subscribes to it.
type Assignor func(Group) [][]Partition

// subscribedTopic is a topic together with the subscriptions that include it. They are given as ascending indexes into
// [Group.Subscriptions].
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
				at[t.ID] = i
				all = append(all, subscribedTopic{Topic: t})
			}
			all[i].subscriptions = append(all[i].subscriptions, s)
		}
	}
	slices.SortFunc(all, func(a, b subscribedTopic) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	return all
}

// subscribers returns, for each subscription, the ascending indexes of the members that use it.
func (g Group) subscribers() [][]int {
	members := make([][]int, len(g.Subscriptions))
	for i, m := range g.Members {
		members[m.Subscription] = append(members[m.Subscription], i)
	}
	return members
}

// Range is an [Assignor] that gives each subscriber of a topic, in order, a contiguous range of its partitions. Topics
// with the same subscribers and partition count are divided alike, as stream joins require. It ignores the previous
// assignment.
func Range(g Group) [][]Partition {
	targets, subscribers := make([][]Partition, len(g.Members)), g.subscribers()
	// Consecutive topics often have the same subscriptions, so the list of their members is reused.
	var members, subscriptions []int
	for _, t := range g.topics() {
		if !slices.Equal(subscriptions, t.subscriptions) {
			members, subscriptions = members[:0], t.subscriptions
			for _, s := range subscriptions {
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
