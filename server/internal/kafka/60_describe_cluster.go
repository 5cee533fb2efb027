package kafka

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// DescribeCluster describes the nodes. Right: any login.
//
//   - A node that is down is fenced.
//   - The nodes have no addresses for controllers.
func init() {
	register(requestType{
		key: kmsg.DescribeCluster, min: 0, max: 2, answer: reply(describeCluster), layout: []field{fixed(1), fixed(1).since(1), fixed(1).since(2)},
	})
}

// The types of endpoints.
const (
	brokerEndpoint     = 1
	controllerEndpoint = 2
)

func describeCluster(s *session, r *kmsg.DescribeClusterRequest, a *kmsg.DescribeClusterResponse) error {
	a.Default()
	if r.EndpointType != brokerEndpoint {
		refusal := kerr.UnsupportedEndpointType
		if r.EndpointType == controllerEndpoint {
			refusal = kerr.MismatchedEndpointType
		}
		a.ErrorCode, a.ErrorMessage = codeAndText(fmt.Errorf("%w: type %d: use bootstrap.servers", refusal, r.EndpointType))
		return nil
	}
	b := s.brokers()
	a.ClusterID, a.ControllerID = b.id, b.leader
	if r.IncludeClusterAuthorizedOperations {
		a.ClusterAuthorizedOperations = clusterOperations(&s.caller)
	}
	for _, n := range s.nodes(s.caller.Nodes().Nodes) {
		fenced := b.find(n.NodeID) == nil
		if !fenced || r.IncludeFencedBrokers {
			a.Brokers = append(a.Brokers, kmsg.DescribeClusterResponseBroker{NodeID: n.NodeID, Host: n.Host, Port: n.Port, Rack: n.Rack, IsFenced: fenced})
		}
	}
	return nil
}
