package web

import (
	"math"

	"github.com/zue-log/zue/net/api"
)

// clientMemory is the approximate memory, in bytes, for a connection of another node in a response.
const clientMemory = 1024

// clusterClients is the response of GET /v1/cluster/clients. A browser cannot ask the other nodes itself, because they
// are other origins.
type clusterClients struct {
	Nodes []nodeClients `json:"nodes"`
}

// nodeClients has the busiest connections of one node.
type nodeClients struct {
	Node  uint16 `json:"node"`
	Error string `json:"error,omitempty" doc:"Why the connections of this node are missing."`
	api.ClientList
}

// listClients handles GET /v1/cluster/clients.
func (s *Server) listClients(x *session, _ *struct{}) (all clusterClients, err error) {
	if err := x.caller.CheckMonitor(); err != nil {
		return all, err
	}
	var nodes []node
	err = s.runThrottled(x, func() (err error) {
		nodes, err = s.nodes(x, nodeQuery{sinceMillis: math.MaxInt64, withClients: true})
		return err
	})
	if err != nil {
		return all, err
	}
	count := 0
	for _, n := range nodes {
		found := nodeClients{Node: n.Node, Error: n.Error, ClientList: api.ClientList{Clients: []api.Client{}}}
		if n.Clients != nil {
			found.ClientList = *n.Clients
		}
		count += len(found.Clients)
		all.Nodes = append(all.Nodes, found)
	}
	return all, x.Meter.Take(count * clientMemory)
}
