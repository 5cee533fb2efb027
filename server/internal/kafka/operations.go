package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
)

// aclOperations has Kafka's operation for each right.
var aclOperations = []kmsg.ACLOperation{
	wire.RightDescribe:        kmsg.ACLOperationDescribe,
	wire.RightRead:            kmsg.ACLOperationRead,
	wire.RightWrite:           kmsg.ACLOperationWrite,
	wire.RightAdmin:           kmsg.ACLOperationAll,
	wire.RightCreate:          kmsg.ACLOperationCreate,
	wire.RightDelete:          kmsg.ACLOperationDelete,
	wire.RightAlter:           kmsg.ACLOperationAlter,
	wire.RightDescribeConfigs: kmsg.ACLOperationDescribeConfigs,
	wire.RightAlterConfigs:    kmsg.ACLOperationAlterConfigs,
	wire.RightIdempotentWrite: kmsg.ACLOperationIdempotentWrite,
	wire.RightClusterAction:   kmsg.ACLOperationClusterAction,
}

// topicOperations returns the authorized operations of the caller on a topic.
func topicOperations(c *broker.Caller, topic string) int32 {
	return operationBits(func(right wire.Right) bool { return c.May(right, topic) },
		wire.RightDescribe, wire.RightRead, wire.RightWrite, wire.RightCreate, wire.RightDelete, wire.RightAlter,
		wire.RightDescribeConfigs, wire.RightAlterConfigs)
}

// groupOperations returns the authorized operations of the caller on a group.
func groupOperations(c *broker.Caller, group string) int32 {
	return operationBits(func(right wire.Right) bool { return c.MayUseGroup(right, group) },
		wire.RightDescribe, wire.RightRead, wire.RightDelete, wire.RightDescribeConfigs, wire.RightAlterConfigs)
}

// clusterOperations returns the authorized operations of the caller on the cluster. Without the right describe, it sees none.
func clusterOperations(c *broker.Caller) int32 {
	if !c.MayUseCluster(wire.RightDescribe) {
		return 0
	}
	return operationBits(c.MayUseCluster, wire.RightDescribe, wire.RightCreate, wire.RightAlter,
		wire.RightDescribeConfigs, wire.RightAlterConfigs, wire.RightIdempotentWrite, wire.RightClusterAction)
}

// operationBits returns Kafka's bit field of the rights for which may returns true.
func operationBits(may func(wire.Right) bool, rights ...wire.Right) (bits int32) {
	for _, right := range rights {
		if may(right) {
			bits |= 1 << aclOperations[right]
		}
	}
	return bits
}
