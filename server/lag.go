package server

import (
	"cmp"
	"slices"

	"github.com/zue-log/zue/server/web"
)

// The metrics and the page show maxGroupLags pairs of a group and a topic, and maxPartitionLags partitions of each pair. The
// largest lags come first.
const (
	maxGroupLags     = 200
	maxPartitionLags = 16
)

// groupLags implements web.Options.Groups.
func (s *service) groupLags() (lags []web.Group) {
	l := s.groups.current()
	if l == nil {
		return nil
	}
	l.measuring.Lock()
	defer l.measuring.Unlock()
	names := l.known()
	if len(names) == 0 {
		return nil
	}
	type place struct {
		topic     string
		partition int
	}
	places := map[uint32]place{}
	for t := range allTopics(s.node.Catalog(), "") {
		for i, number := range t.Partitions {
			places[number] = place{t.Name, i}
		}
	}
	for _, name := range names {
		members, _ := l.Size(name)
		byTopic := map[string][]web.PartitionLag{}
		for number, o := range l.committed(name) {
			p, listed := places[number]
			if u, err := s.node.Catalog().Usage(number); listed && err == nil && o.next >= 0 {
				lag := u.End - min(max(uint64(o.next), u.Start), u.End)
				byTopic[p.topic] = append(byTopic[p.topic], web.PartitionLag{Partition: p.partition, Lag: lag})
			}
		}
		for topic, all := range byTopic {
			slices.SortFunc(all, func(a, b web.PartitionLag) int { return cmp.Or(cmp.Compare(b.Lag, a.Lag), a.Partition-b.Partition) })
			g := web.Group{Group: name, Topic: topic, Members: members, Partitions: slices.Clone(all[:min(len(all), maxPartitionLags)])}
			for _, p := range all {
				g.Lag += p.Lag
			}
			lags = append(lags, g)
			if len(lags) == 2*maxGroupLags {
				lags = largestLags(lags)
			}
		}
	}
	return largestLags(lags)
}

// largestLags sorts lags, and returns the first maxGroupLags.
func largestLags(lags []web.Group) []web.Group {
	slices.SortFunc(lags, func(a, b web.Group) int {
		return cmp.Or(cmp.Compare(b.Lag, a.Lag), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Topic, b.Topic))
	})
	return lags[:min(len(lags), maxGroupLags)]
}
