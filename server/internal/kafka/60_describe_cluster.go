package kafka

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// DescribeCluster describes the nodes. Any authenticated user may send it.
//
//   - A node that is down is reported as fenced.
//   - There are no separate controller endpoints.
func init() {
	register(requestType{
		key: kmsg.DescribeCluster, minVersion: 0, maxVersion: 2,
		handle: reply(describeCluster),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: include authorized operations, endpoint type, include fenced brokers.
		layout: []field{fixed(1), fixed(1).since(1), fixed(1).since(2)},
	})
}

// The values of EndpointType in a DescribeCluster request.
const (
	brokerEndpoint     = 1
	controllerEndpoint = 2
)

// describeCluster handles DescribeCluster. It reports the leader as the controller, and nodes that are down as fenced.
func describeCluster(s *session, r *kmsg.DescribeClusterRequest, resp *kmsg.DescribeClusterResponse) error {
	resp.Default()
	if r.EndpointType != brokerEndpoint {
		refusal := kerr.UnsupportedEndpointType
		if r.EndpointType == controllerEndpoint {
			refusal = kerr.MismatchedEndpointType
		}
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(fmt.Errorf("%w: type %d: use bootstrap.servers", refusal,
			r.EndpointType))
		return nil
	}
	cluster := s.clusterView()
	resp.ClusterID, resp.ControllerID = cluster.clusterID, cluster.leader
	if r.IncludeClusterAuthorizedOperations {
		resp.ClusterAuthorizedOperations = clusterOperations(&s.caller)
	}
	for _, n := range s.advertisedNodes(withoutStandbys(s.caller.Nodes())) {
		fenced := cluster.find(n.NodeID) == nil
		if !fenced || r.IncludeFencedBrokers {
			resp.Brokers = append(resp.Brokers, kmsg.DescribeClusterResponseBroker{
				NodeID:   n.NodeID,
				Host:     n.Host,
				Port:     n.Port,
				Rack:     n.Rack,
				IsFenced: fenced,
			})
		}
	}
	return nil
}
