package kafka

import (
	"cmp"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/admin"
)

// AlterPartitionReassignments changes the replication factor that topics report. Required permission: alter on the cluster.
//
//   - Each voter has a copy of each partition, so an assignment to voters is complete at once. The other voters keep
//     their copies.
//   - Only the number of replicas is kept, and it applies to the whole topic.
func init() {
	register(requestType{
		key: kmsg.AlterPartitionAssignments, minVersion: 0, maxVersion: 1,
		handle: reply(alterReassignments),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: timeout, allow replication factor change, topics with the replicas of each partition.
		layout: []field{fixed(4), fixed(1).since(1), structs(text, structs(fixed(4), values(fixed(4))))},
	})
}

// alterReassignments handles AlterPartitionReassignments. It moves no data, because every voting node already
// replicates every partition.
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
	var changes []admin.Change
	changed := map[string]int{} // by topic, the index in changes
	for _, t := range r.Topics {
		out := kmsg.AlterPartitionAssignmentsResponseTopic{Topic: t.Topic}
		oldFactor, newFactor := s.options.Topics.ReplicationFactorOf(t.Topic), 0
		for _, in := range t.Partitions {
			err := requestErr
			if err == nil {
				err = cmp.Or(checkPartitionExists(inventory, t.Topic, in.Partition),
					cluster.checkReassignment(in.Replicas, cluster.limitFactor(oldFactor), r.AllowReplicationFactorChange))
			}
			p := kmsg.AlterPartitionAssignmentsResponseTopicPartition{Partition: in.Partition}
			p.ErrorCode = errorCode(err)
			if err != error(kerr.NoReassignmentInProgress) {
				_, p.ErrorMessage = codeAndMessage(err)
			}
			if err == nil {
				newFactor = max(newFactor, len(in.Replicas))
			}
			out.Partitions = append(out.Partitions, p)
		}
		resp.Topics = append(resp.Topics, out)
		canChange := r.AllowReplicationFactorChange && s.options.Topics.StoresReplicationFactors() &&
			!wire.ReservedTopic(t.Topic)
		if canChange && newFactor != 0 && newFactor != oldFactor {
			changed[t.Topic] = len(changes)
			changes = append(changes,
				admin.Change{Op: api.AlterTopic, Name: t.Topic, ReplicationFactor: uint16(newFactor)})
		}
	}
	const dryRun = false
	_ = s.options.Topics.Change(&s.caller, changes, dryRun) // errors are stored in each change
	for _, t := range resp.Topics {
		at, found := changed[t.Topic]
		for i := range t.Partitions {
			if p := &t.Partitions[i]; found && p.ErrorCode == 0 && changes[at].Err != nil {
				p.ErrorCode, p.ErrorMessage = changeError(changes[at].Err)
			}
		}
	}
	return nil
}

// checkReassignment validates a partition's new replicas. A nil list asks to cancel a reassignment, and fails because
// none is ever in progress.
func (cluster *clusterView) checkReassignment(replicas []int32, factor int, mayChangeFactor bool) error {
	if replicas == nil {
		return kerr.NoReassignmentInProgress
	}
	if err := cluster.checkAssignment(replicas); err != nil {
		return err
	}
	if !mayChangeFactor && len(replicas) != factor {
		return fmt.Errorf("%w: %d replicas: the partition has %d", kerr.InvalidReplicationFactor, len(replicas), factor)
	}
	return nil
}
