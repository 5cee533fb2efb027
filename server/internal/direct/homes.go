package direct

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
)

const (
	// homesLifetime is how long a node uses the leader's list of homes, and how long it waits for a new one.
	homesLifetime = time.Second
	// settlingTime is how long a new leader assumes that each connected voter is fit. Clients ask for metadata right
	// after an election, and keep it for minutes, so they would otherwise all stay with the leader.
	settlingTime = 10 * time.Second
	// recoveryTime is how long the nodes may need to notice that an outage of the bucket is over.
	recoveryTime = probeTimeout + 2*time.Second
)

// listHomes is the internal operation that asks the leader which voters are fit to be homes.
var listHomes = api.Op[struct{}, broker.Homes]{Name: "homes", OnLeader: true}

// currentHomes returns the voters. One without access to the bucket is unfit, except during an outage for all and just
// after it. Clients would otherwise stay for minutes with the node that happens to recover first.
func (s *Service) currentHomes() broker.Homes {
	if homes := s.voters(needsBucket); slices.ContainsFunc(homes, func(h broker.Home) bool { return h.Fit }) {
		if at := s.bucket.outageAt.Load(); at == nil || time.Since(*at) > recoveryTime {
			return homes
		}
	} else {
		s.bucket.outageAt.Store(new(time.Now()))
	}
	return s.voters(!needsBucket)
}

// needsBucket is the argument of voters with which a node is fit only if it can use the bucket.
const needsBucket = true

// voters returns the voters as this leader sees them.
func (s *Service) voters(needsBucket bool) (homes broker.Homes) {
	var st api.Status
	s.cluster.Describe(&st, s.broker.Sync)
	nodes, raft := st.Cluster, s.cluster.Observation()
	settling := time.Since(raft.TermSince) < settlingTime
	for _, n := range nodes.Nodes {
		works := slices.ContainsFunc(raft.Replicas, func(r core.Replica) bool {
			return uint16(r.Peer.Node()) == n.Node && r.InSync && (r.SeesBucket || !needsBucket)
		})
		if slices.Contains(nodes.Voters, n.Node) {
			fit := n.Node == nodes.Node || n.Connected && (works || settling)
			fit = fit && !(needsBucket && s.bucket.isLost(n.Node))
			homes = append(homes, broker.Home{Node: n.Node, Rack: n.Rack, External: n.External != "", Fit: fit})
		}
	}
	slices.SortFunc(homes, func(x, y broker.Home) int { return int(x.Node) - int(y.Node) })
	return homes
}

// homesCache has the leader's last list of homes.
type homesCache struct {
	mu      sync.Mutex // is held while the leader is asked
	homes   broker.Homes
	leader  core.NodeID
	askedAt time.Time
}

// Homes returns the voters as the leader has last described them, or none if it has never done so. It may wait a second
// for the leader. The result must not be changed.
func (s *Service) Homes() broker.Homes {
	cache := &s.homes
	cache.mu.Lock()
	defer cache.mu.Unlock()
	leader := s.cluster.Leader()
	if leader == 0 || leader == cache.leader && time.Since(cache.askedAt) < homesLifetime {
		return cache.homes
	}
	ctx, cancel := context.WithTimeout(s.broker.Limits.Stopping, homesLifetime)
	defer cancel()
	var homes broker.Homes
	if leader == s.broker.Self {
		cache.homes = s.currentHomes()
	} else if s.broker.Ask(ctx, leader, listHomes.Name, struct{}{}, &homes) == nil {
		cache.homes = homes
	}
	cache.leader, cache.askedAt = leader, time.Now()
	return cache.homes
}
