package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// DescribeCluster describes the nodes. Right: any login.
func init() {
	register(api{key: kmsg.DescribeCluster, min: 0, max: 0, answer: reply(describeCluster), layout: []field{fixed(1)}})
}

func describeCluster(s *session, _ *kmsg.DescribeClusterRequest, a *kmsg.DescribeClusterResponse) error {
	b := s.brokers()
	a.ClusterID, a.ControllerID = b.id, b.leader
	for _, n := range b.nodes {
		a.Brokers = append(a.Brokers, kmsg.DescribeClusterResponseBroker{NodeID: n.NodeID, Host: n.Host, Port: n.Port})
	}
	return nil
}
