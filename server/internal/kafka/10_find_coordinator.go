package kafka

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/limit"
)

// FindCoordinator names the leader, which coordinates all groups and transactions. Right: describe on each group or transactional id.
//
//   - Coordinators of the state of share groups are refused. Only Kafka's own brokers ask for them.
//   - librdkafka compresses with lz4 only if there is version 0 of this request.
func init() {
	register(requestType{
		key: kmsg.FindCoordinator, min: 0, max: 6, answer: reply(findCoordinator),
		layout: []field{text.until(3), fixed(1).since(1), values(text).since(4)},
	})
}

func findCoordinator(s *session, r *kmsg.FindCoordinatorRequest, a *kmsg.FindCoordinatorResponse) error {
	b := s.brokers()
	if r.Version < 4 {
		n, err := s.coordinator(&b, r.CoordinatorType, r.CoordinatorKey)
		a.NodeID, a.Host, a.Port, a.ErrorMessage = n.NodeID, n.Host, n.Port, new("NONE") // as in Kafka
		if err != nil {
			a.ErrorCode, a.ErrorMessage = codeAndText(err)
		}
		return nil
	}
	for _, key := range r.CoordinatorKeys {
		n, err := s.coordinator(&b, r.CoordinatorType, key)
		out := kmsg.FindCoordinatorResponseCoordinator{Key: key, NodeID: n.NodeID, Host: n.Host, Port: n.Port, ErrorMessage: new("")}
		if err != nil {
			out.ErrorCode, out.ErrorMessage = codeAndText(err)
		}
		if err := s.Meter.Take(limit.GrowthFactor * (len(out.Host) + len(*out.ErrorMessage))); err != nil {
			return err
		}
		a.Coordinators = append(a.Coordinators, out)
	}
	return nil
}

// coordinator returns the coordinator for a key.
func (s *session) coordinator(b *brokers, keyType int8, key string) (node, error) {
	const group, transaction = 0, 1
	none := node{NodeID: -1, Port: -1}
	var err error
	switch keyType {
	case group:
		err = s.caller.CheckGroup(api.PermissionDescribe, key)
	case transaction:
		err = s.caller.CheckTransactionalID(api.PermissionDescribe, key)
	default:
		err = fmt.Errorf("%w: key type %d: Zue has only coordinators of consumer groups and transactions", kerr.InvalidRequest, keyType)
	}
	if err != nil {
		return none, err
	}
	leader := b.find(b.leader)
	if leader == nil {
		return none, kerr.CoordinatorNotAvailable
	}
	return *leader, nil
}
