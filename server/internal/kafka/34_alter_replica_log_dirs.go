package kafka

import (
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
)

// AlterReplicaLogDirs is validated, but has no effect. Required permission: alter on the cluster.
//
//   - A node has one log directory, so a move to that directory is already complete. kafka-reassign-partitions requests
//     such a move during a rollback.
func init() {
	register(requestType{
		key: kmsg.AlterReplicaLogDirs, minVersion: 0, maxVersion: 2,
		handle: reply(alterLogDirs),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(text, structs(text, values(fixed(4))))},
	})
}

// alterLogDirs handles AlterReplicaLogDirs. A node has only one log directory, so nothing moves: a partition succeeds
// if it exists and its target is that directory.
func alterLogDirs(s *session, r *kmsg.AlterReplicaLogDirsRequest, resp *kmsg.AlterReplicaLogDirsResponse) error {
	inventory, requestErr := s.inventory(api.PermissionAlter)
	var ownDir string
	if requestErr == nil {
		ownDir, _, requestErr = inventory.Disk()
	}
	targets := map[string]map[int32]string{} // if a partition is repeated, its last directory wins
	for _, dir := range r.Dirs {
		for _, t := range dir.Topics {
			for _, index := range t.Partitions {
				if targets[t.Topic] == nil {
					targets[t.Topic] = map[int32]string{}
				}
				targets[t.Topic][index] = dir.Dir
			}
		}
	}
	for _, topic := range slices.Sorted(maps.Keys(targets)) {
		out := kmsg.AlterReplicaLogDirsResponseTopic{Topic: topic}
		for _, index := range slices.Sorted(maps.Keys(targets[topic])) {
			err := requestErr
			if err == nil {
				err = checkMove(inventory, topic, index, targets[topic][index] == ownDir)
			}
			out.Partitions = append(out.Partitions, kmsg.AlterReplicaLogDirsResponseTopicPartition{
				Partition: index,
				ErrorCode: errorCode(err),
			})
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}

// checkMove validates a request to move a partition to a log directory. The only valid target is the node's own
// directory.
func checkMove(v *admin.Inventory, topic string, index int32, toOwnDir bool) error {
	if !toOwnDir {
		return kerr.LogDirNotFound
	}
	return checkPartitionExists(v, topic, index)
}
