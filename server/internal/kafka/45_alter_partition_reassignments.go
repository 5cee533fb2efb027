package kafka

import (
	"cmp"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
)

// AlterPartitionReassignments is validated, but has no effect. Required permission: alter on the cluster.
//
//   - Each voter has a copy of each partition, so an assignment to voters is complete at once. The other voters keep
//     their copies.
func init() {
	register(requestType{
		key: kmsg.AlterPartitionAssignments, minVersion: 0, maxVersion: 1,
		handle: reply(alterReassignments),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: timeout, allow replication factor change, topics with the replicas of each partition.
		layout: []field{fixed(4), fixed(1).since(1), structs(text, structs(fixed(4), values(fixed(4))))},
	})
}

// alterReassignments handles AlterPartitionReassignments. It only validates the request, because every voting node
// already replicates every partition.
func alterReassignments(
	s *session, r *kmsg.AlterPartitionAssignmentsRequest, resp *kmsg.AlterPartitionAssignmentsResponse,
) error {
	inventory, requestErr := s.inventory(api.PermissionAlter)
	resp.ErrorCode, resp.ErrorMessage = codeAndMessage(requestErr)
	// These special cases reproduce Kafka's responses to refused and empty requests.
	resp.AllowReplicationFactorChange = r.AllowReplicationFactorChange || requestErr != nil || len(r.Topics) == 0
	if requestErr == nil && len(r.Topics) == 0 {
		resp.ErrorMessage = new("")
	}
	cluster := s.clusterView()
	for _, t := range r.Topics {
		out := kmsg.AlterPartitionAssignmentsResponseTopic{Topic: t.Topic}
		for _, in := range t.Partitions {
			err := requestErr
			if err == nil {
				err = cmp.Or(checkPartitionExists(inventory, t.Topic, in.Partition),
					cluster.checkReassignment(in.Replicas, r.AllowReplicationFactorChange))
			}
			p := kmsg.AlterPartitionAssignmentsResponseTopicPartition{Partition: in.Partition}
			p.ErrorCode = errorCode(err)
			if err != error(kerr.NoReassignmentInProgress) {
				_, p.ErrorMessage = codeAndMessage(err)
			}
			out.Partitions = append(out.Partitions, p)
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}

// checkReassignment validates a partition's new replicas. A nil list asks to cancel a reassignment, and fails because
// none is ever in progress.
func (cluster *clusterView) checkReassignment(replicas []int32, mayChangeFactor bool) error {
	if replicas == nil {
		return kerr.NoReassignmentInProgress
	}
	if err := cluster.checkAssignment(replicas); err != nil {
		return err
	}
	if !mayChangeFactor && len(replicas) != len(cluster.voters) {
		return fmt.Errorf("%w: %d replicas: the partition has %d", kerr.InvalidReplicationFactor, len(replicas),
			len(cluster.voters))
	}
	return nil
}
