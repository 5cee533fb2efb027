package kafka

import (
	"slices"
	"strings"

	"github.com/zue-log/zue/server/internal/broker"
)

// rackPrefix precedes the name of a client's rack in its client id. Kafka's Metadata request has no field for a rack.
const rackPrefix = "zue_rack="

// rackIn returns the rack that a client id names, or "" if it names none that has a node. Anything may follow the name,
// because Kafka Streams and Kafka Connect append to the client id that the user has chosen.
func rackIn(clientID string, homes broker.Homes) (rack string) {
	_, rest, _ := strings.Cut(clientID, rackPrefix)
	for _, h := range homes {
		if len(h.Rack) > len(rack) && strings.HasPrefix(rest, h.Rack) {
			rack = h.Rack
		}
	}
	return rack
}

// placement says what a client is told about the nodes of each partition. The leader is the cluster's leader or, in a
// direct topic, the partition's home.
type placement struct {
	*clusterView
	session *session
	homes   broker.Homes // nil until a direct topic is described
	sets    map[replicaKey]*replicaSet
}

// replicaSet has the nodes of a partition. Its replicas begin with the leader.
type replicaSet struct {
	leader                    int32
	replicas, inSync, offline []int32
}

// replicaKey has all that a replicaSet depends on, so that many partitions can share one.
type replicaKey struct {
	leader   int32
	factor   int
	rotation uint32
}

func (s *session) placement() *placement {
	return &placement{clusterView: new(s.clusterView()), session: s, sets: map[replicaKey]*replicaSet{}}
}

// nodesOf returns the nodes of the partition with this number. factor is a result of [clusterView.limitFactor].
func (p *placement) nodesOf(partition uint32, factor int) *replicaSet {
	key := replicaKey{leader: p.leaderOf(partition), factor: factor}
	if factor < len(p.voters) {
		key.rotation = partition / uint32(factor) % uint32(len(p.voters)-1)
	}
	if set := p.sets[key]; set != nil {
		return set
	}
	set := &replicaSet{key.leader, slices.Clone(p.voters), p.inSync, p.offline}
	if factor < len(p.voters) {
		set.replicas = p.choose(partition, key.leader, factor)
		unlisted := func(id int32) bool { return !slices.Contains(set.replicas, id) }
		set.inSync = slices.DeleteFunc(slices.Clone(p.inSync), unlisted)
		set.offline = slices.DeleteFunc(slices.Clone(p.offline), unlisted)
	} else if at := slices.Index(p.voters, key.leader); at > 0 {
		set.replicas[0], set.replicas[at] = set.replicas[at], set.replicas[0]
	}
	p.sets[key] = set
	return set
}

// choose returns the replicas of a partition whose factor is less than the number of voters.
func (p *placement) choose(partition uint32, leader int32, factor int) (replicas []int32) {
	var voters broker.Homes
	for _, id := range slices.Sorted(slices.Values(p.voters)) {
		voters = append(voters, broker.Home{Node: uint16(id), Rack: p.racks[id], Fit: slices.Contains(p.inSync, id)})
	}
	for _, n := range voters.Replicas(partition, uint16(max(leader, 0)), factor) {
		replicas = append(replicas, int32(n.Node))
	}
	return replicas
}

// leaderOf returns the leader of the partition with this number.
func (p *placement) leaderOf(partition uint32) int32 {
	c := &p.session.caller
	if p.leader < 0 || !c.IsDirect(partition) {
		return p.leader
	}
	if p.homes == nil {
		isListed := func(h broker.Home) bool { return p.find(int32(h.Node)) != nil }
		all := p.session.options.Direct.Homes()
		p.homes = append(broker.Homes{}, all.For(rackIn(p.session.clientID, all), isListed)...)
	}
	if home, found := p.homes.Of(partition); found && slices.Contains(p.voters, int32(home.Node)) {
		return int32(home.Node)
	}
	return p.leader
}
