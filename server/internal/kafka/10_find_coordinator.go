package kafka

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/limit"
)

// FindCoordinator names the leader, which coordinates all groups and transactions. Required permission: describe on
// each group or transactional id.
//
//   - Lookups of the share coordinator are refused. Only Kafka's own brokers send them.
//   - Version 0 must be advertised, because librdkafka otherwise does not compress with lz4.
func init() {
	register(requestType{
		key: kmsg.FindCoordinator, minVersion: 0, maxVersion: 6,
		handle: reply(findCoordinator),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: key, key type, keys.
		layout: []field{text.until(3), fixed(1).since(1), values(text).since(4)},
	})
}

// findCoordinator handles FindCoordinator, which can look up several keys from version 4 on.
func findCoordinator(s *session, r *kmsg.FindCoordinatorRequest, resp *kmsg.FindCoordinatorResponse) error {
	cluster := s.clusterView()
	if r.Version < 4 {
		n, err := s.coordinator(&cluster, r.CoordinatorType, r.CoordinatorKey)
		resp.NodeID, resp.Host, resp.Port = n.NodeID, n.Host, n.Port
		resp.ErrorMessage = new("NONE") // Kafka's message for success
		if err != nil {
			resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		}
		return nil
	}
	for _, key := range r.CoordinatorKeys {
		n, err := s.coordinator(&cluster, r.CoordinatorType, key)
		out := kmsg.FindCoordinatorResponseCoordinator{
			Key:          key,
			NodeID:       n.NodeID,
			Host:         n.Host,
			Port:         n.Port,
			ErrorMessage: new(""),
		}
		if err != nil {
			out.ErrorCode, out.ErrorMessage = codeAndMessage(err)
		}
		// Count the response against the memory limit.
		if err := s.Meter.Take(limit.GrowthFactor * (len(out.Host) + len(*out.ErrorMessage))); err != nil {
			return err
		}
		resp.Coordinators = append(resp.Coordinators, out)
	}
	return nil
}

// coordinator checks that the user may describe the group or transactional id in key, and returns its coordinator,
// which is always the cluster's leader.
func (s *session) coordinator(cluster *clusterView, keyType int8, key string) (node, error) {
	const group, transaction = 0, 1
	none := node{NodeID: -1, Port: -1}
	var err error
	switch keyType {
	case group:
		err = s.caller.CheckGroup(api.PermissionDescribe, key)
	case transaction:
		err = s.caller.CheckTransactionalID(api.PermissionDescribe, key)
	default:
		err = fmt.Errorf("%w: key type %d: Zue has only coordinators of consumer groups and transactions",
			kerr.InvalidRequest, keyType)
	}
	if err != nil {
		return none, err
	}
	leader := cluster.find(cluster.leader)
	if leader == nil {
		return none, kerr.CoordinatorNotAvailable
	}
	return *leader, nil
}
