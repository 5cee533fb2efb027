package assignor

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func topic(number int, partitions int32) Topic {
	return Topic{[16]byte{byte(number >> 8), byte(number)}, partitions}
}

// equalMembers returns a group whose members all subscribe to these topics.
func equalMembers(members int, topics ...Topic) Group {
	return Group{Subscriptions: [][]Topic{topics}, Members: make([]Member, members)}
}

// assign gives the members of a group their new targets, and returns how many partitions have come to them.
func assign(a Assignor, g *Group) (moved int) {
	for i, target := range a(*g) {
		for _, p := range target {
			if _, had := slices.BinarySearchFunc(g.Members[i].Target, p, Compare); !had {
				moved++
			}
		}
		g.Members[i].Target = target
	}
	return moved
}

// indexes returns the indexes that each member has, for each topic.
func indexes(g Group) string {
	var all [][][]int32
	for _, m := range g.Members {
		var own [][]int32
		for _, of := range ByTopic(m.Target) {
			own = append(own, of)
		}
		all = append(all, own)
	}
	return fmt.Sprint(all)
}

func TestRange(t *testing.T) {
	g := equalMembers(3, topic(1, 7), topic(2, 7), topic(3, 2))
	assign(Range, &g)
	require.Equal(t, "[[[0 1 2] [0 1 2] [0]] [[3 4] [3 4] [1]] [[5 6] [5 6]]]", indexes(g))
}

func TestUniformSpreadsEachTopic(t *testing.T) {
	g := equalMembers(1, topic(1, 4), topic(2, 4))
	assign(Uniform, &g)
	g.Members = append(g.Members, Member{})
	assign(Uniform, &g)
	require.Equal(t, "[[[0 1] [0 1]] [[2 3] [2 3]]]", indexes(g))
}

func TestUniformMovesFewestPartitions(t *testing.T) {
	g := equalMembers(1, topic(1, 70), topic(2, 31))
	assign(Uniform, &g)
	for len(g.Members) < 120 {
		g.Members = append(g.Members, Member{})
		require.Equal(t, 101/len(g.Members), assign(Uniform, &g))
	}
	for len(g.Members) > 1 {
		left := len(g.Members[0].Target)
		g.Members = g.Members[1:]
		require.Equal(t, left, assign(Uniform, &g))
	}
}

// randomGroup returns a group whose targets have repeated partitions, and some that do not exist.
func randomGroup(r *rand.Rand) (g Group) {
	var topics []Topic
	for i := range 1 + r.IntN(8) {
		topics = append(topics, topic(i, 1+r.Int32N(20)))
	}
	g.Subscriptions = make([][]Topic, 1+r.IntN(6))
	for i := range g.Subscriptions {
		g.Subscriptions[i] = slices.DeleteFunc(slices.Clone(topics), func(Topic) bool { return r.IntN(2) == 0 })
	}
	for i := range len(g.Subscriptions) + r.IntN(12) {
		m := Member{Subscription: i % len(g.Subscriptions)}
		for range r.IntN(30) {
			m.Target = append(m.Target, Partition{topic(r.IntN(9), 0).ID, r.Int32N(22) - 1})
		}
		g.Members = append(g.Members, m)
	}
	return g
}

func TestRandomGroups(t *testing.T) {
	for name, a := range map[string]Assignor{"uniform": Uniform, "range": Range} {
		for seed := range uint64(3000) {
			g := randomGroup(rand.New(rand.NewPCG(seed, 0)))
			assign(a, &g)
			owners := map[Partition]Member{}
			for _, m := range g.Members {
				require.True(t, slices.IsSortedFunc(m.Target, Compare))
				for _, p := range m.Target {
					_, twice := owners[p]
					subscribed := slices.ContainsFunc(g.Subscriptions[m.Subscription], func(t Topic) bool {
						return t.ID == p.Topic && p.Index < t.Partitions
					})
					require.True(t, subscribed && !twice && p.Index >= 0, "%s, seed %d: %v", name, seed, p)
					owners[p] = m
				}
			}
			for _, m := range g.Members {
				for _, subscribed := range g.Subscriptions[m.Subscription] {
					for index := range subscribed.Partitions {
						owner, assigned := owners[Partition{subscribed.ID, index}]
						require.True(t, assigned && (name == "range" || len(owner.Target) <= len(m.Target)+1),
							"%s, seed %d", name, seed)
					}
				}
			}
			require.Zero(t, assign(a, &g), "%s does not keep its own result with seed %d", name, seed)
		}
	}
}

// BenchmarkOneMoreMember has 1,000 members, and 10,000 partitions in 100 topics.
func BenchmarkOneMoreMember(b *testing.B) {
	var topics []Topic
	for i := range 100 {
		topics = append(topics, topic(i, 100))
	}
	different := Group{}
	for i := range 1000 {
		different.Subscriptions = append(different.Subscriptions, topics[i%90:i%90+11])
		different.Members = append(different.Members, Member{Subscription: i})
	}
	for _, c := range []struct {
		name     string
		assignor Assignor
		group    Group
	}{
		{"uniform", Uniform, equalMembers(1000, topics...)},
		{"uniform with 1000 subscriptions", Uniform, different},
		{"range", Range, equalMembers(1000, topics...)},
	} {
		assign(c.assignor, &c.group)
		c.group.Members = append(c.group.Members, Member{})
		b.Run(c.name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				c.assignor(c.group)
			}
		})
	}
}
