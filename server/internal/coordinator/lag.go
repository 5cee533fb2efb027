package coordinator

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// The metrics and the page show maxLags pairs of a group and a topic, and maxPartitionLags partitions of each pair.
const (
	maxLags          = 200
	maxPartitionLags = 16
)

// Lag says how far a consumer group has come with a topic.
type Lag struct {
	Group   string `json:"group"`
	Topic   string `json:"topic"`
	Members int    `json:"members"` // of the group
	Lag     uint64 `json:"lag"`     // number of records that the group has not committed, in partitions with commits
	// Partitions has the partitions with the largest lag, in descending order.
	Partitions []PartitionLag `json:"partitions"`
}

// PartitionLag is the number of records in a partition that a consumer group has not committed.
type PartitionLag struct {
	Partition int    `json:"partition"`
	Lag       uint64 `json:"lag"`
}

// Lags returns the largest lags, in descending order, if this node leads. They are a part of the server's state, so it checks
// no rights.
func (c *Coordinator) Lags() (lags []Lag) {
	c.measuring.Lock()
	defer c.measuring.Unlock()
	system := c.broker.System()
	for _, d := range c.list() {
		members := 0
		offsets := peek(c, func(m *txn.Machine, _ time.Time) map[groups.Partition]groups.Offset {
			members = m.Size(d.Name).Members
			return m.Offsets(d.Name)
		})
		byTopic := map[string][]PartitionLag{}
		for p, o := range offsets {
			if b, err := system.Bounds(broker.Numbered(p.Number)); err == nil && o.Next >= 0 {
				lag := b.Stable - min(max(uint64(o.Next), b.Start), b.Stable)
				byTopic[p.Topic] = append(byTopic[p.Topic], PartitionLag{int(p.Index), lag})
			}
		}
		for topic, each := range byTopic {
			slices.SortFunc(each, func(a, b PartitionLag) int { return cmp.Or(cmp.Compare(b.Lag, a.Lag), a.Partition-b.Partition) })
			sum := Lag{Group: d.Name, Topic: topic, Members: members, Partitions: slices.Clone(each[:min(len(each), maxPartitionLags)])}
			for _, p := range each {
				sum.Lag += p.Lag
			}
			lags = append(lags, sum)
			if len(lags) == 2*maxLags {
				lags = largest(lags)
			}
		}
	}
	return largest(lags)
}

// largest sorts lags, and returns the first maxLags.
func largest(lags []Lag) []Lag {
	slices.SortFunc(lags, func(a, b Lag) int {
		return cmp.Or(cmp.Compare(b.Lag, a.Lag), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Topic, b.Topic))
	})
	return lags[:min(len(lags), maxLags)]
}
