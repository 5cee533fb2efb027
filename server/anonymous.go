package server

import "github.com/zue-log/zue/server/internal/conn"

// neighborhood returns the addresses that are served while the cluster has no users, or nil for all.
func (o *MemberOptions) neighborhood() *conn.Neighborhood {
	if o.Server.AllowAnonymous {
		return nil
	}
	var hosts []string
	for _, n := range o.Conf.Nodes {
		hosts = append(hosts, n.Host)
	}
	return conn.NewNeighborhood(hosts)
}
