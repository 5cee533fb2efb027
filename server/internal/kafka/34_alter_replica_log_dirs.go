package kafka

import (
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// AlterReplicaLogDirs changes nothing. Right: alter on the cluster.
//
//   - A node has one directory, so a move there is complete at once. kafka-reassign-partitions asks for it in a rollback.
func init() {
	register(requestType{
		key: kmsg.AlterReplicaLogDirs, min: 0, max: 2, answer: reply(alterLogDirs), layout: []field{structs(text, structs(text, values(fixed(4))))},
	})
}

func alterLogDirs(s *session, r *kmsg.AlterReplicaLogDirsRequest, a *kmsg.AlterReplicaLogDirsResponse) error {
	inventory, refused := s.inventory(api.PermissionAlter)
	var own string
	if refused == nil {
		own, _, refused = inventory.Disk()
	}
	targets := map[string]map[int32]string{} // the last one of a partition counts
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
			err := refused
			if err == nil {
				err = checkMove(inventory, topic, index, targets[topic][index] == own)
			}
			out.Partitions = append(out.Partitions, kmsg.AlterReplicaLogDirsResponseTopicPartition{Partition: index, ErrorCode: code(err)})
		}
		a.Topics = append(a.Topics, out)
	}
	return nil
}

func checkMove(v *broker.Inventory, topic string, index int32, toOwnDir bool) error {
	if !toOwnDir {
		return kerr.LogDirNotFound
	}
	return checkPartition(v, topic, index)
}
