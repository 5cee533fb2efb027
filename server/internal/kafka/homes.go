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

// placement says which node a client is told to be the leader of each partition: the cluster's leader or, in a direct
// topic, the partition's home.
type placement struct {
	*clusterView
	session *session
	homes   broker.Homes // nil until a direct topic is described
	// replicas caches the result of leaderOf for each home.
	replicas map[int32][]int32
}

func (s *session) placement() *placement {
	return &placement{clusterView: new(s.clusterView()), session: s}
}

// leaderOf returns the leader of the partition with this number, and its replicas, which begin with the leader.
func (p *placement) leaderOf(partition uint32) (leader int32, replicas []int32) {
	c := &p.session.caller
	if p.leader < 0 || !c.IsDirect(partition) {
		return p.leader, p.voters
	}
	if p.replicas == nil {
		all := c.Homes()
		isListed := func(h broker.Home) bool { return p.find(int32(h.Node)) != nil }
		p.homes, p.replicas = all.For(rackIn(p.session.clientID, all), isListed), map[int32][]int32{}
	}
	home, found := p.homes.Of(partition)
	leader = int32(home.Node)
	at := slices.Index(p.voters, leader)
	if !found || at < 0 {
		return p.leader, p.voters
	}
	if p.replicas[leader] == nil {
		replicas = slices.Clone(p.voters)
		replicas[0], replicas[at] = replicas[at], replicas[0]
		p.replicas[leader] = replicas
	}
	return leader, p.replicas[leader]
}
