package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// FindCoordinator names the leader, which coordinates all groups. Right: none.
//
//   - Coordinators of transactions are refused.
//   - librdkafka compresses with lz4 only if there is version 0 of this request.
func init() {
	register(api{key: kmsg.FindCoordinator, min: 0, max: 3, answer: reply(findCoordinator), layout: []field{text, fixed(1).since(1)}})
}

func findCoordinator(s *session, r *kmsg.FindCoordinatorRequest, a *kmsg.FindCoordinatorResponse) error {
	const group = 0
	b := s.brokers()
	a.NodeID, a.Port = -1, -1
	switch i := slices.IndexFunc(b.nodes, func(n node) bool { return n.NodeID == b.leader }); {
	case r.CoordinatorType != group:
		a.ErrorCode, a.ErrorMessage = codeAndText(errTransactions)
	case i < 0:
		a.ErrorCode = kerr.CoordinatorNotAvailable.Code
	default:
		a.NodeID, a.Host, a.Port = b.nodes[i].NodeID, b.nodes[i].Host, b.nodes[i].Port
	}
	return nil
}
