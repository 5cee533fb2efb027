package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// aclOperations has Kafka's operation for each right.
var aclOperations = []kmsg.ACLOperation{
	api.RightDescribe:        kmsg.ACLOperationDescribe,
	api.RightRead:            kmsg.ACLOperationRead,
	api.RightWrite:           kmsg.ACLOperationWrite,
	api.RightAdmin:           kmsg.ACLOperationAll,
	api.RightCreate:          kmsg.ACLOperationCreate,
	api.RightDelete:          kmsg.ACLOperationDelete,
	api.RightAlter:           kmsg.ACLOperationAlter,
	api.RightDescribeConfigs: kmsg.ACLOperationDescribeConfigs,
	api.RightAlterConfigs:    kmsg.ACLOperationAlterConfigs,
	api.RightIdempotentWrite: kmsg.ACLOperationIdempotentWrite,
	api.RightClusterAction:   kmsg.ACLOperationClusterAction,
}

// topicOperations returns the authorized operations of the caller on a topic.
func topicOperations(c *broker.Caller, topic string) int32 {
	return operationBits(func(right api.Right) bool { return c.May(right, topic) },
		api.RightDescribe, api.RightRead, api.RightWrite, api.RightCreate, api.RightDelete, api.RightAlter,
		api.RightDescribeConfigs, api.RightAlterConfigs)
}

// groupOperations returns the authorized operations of the caller on a group.
func groupOperations(c *broker.Caller, group string) int32 {
	return operationBits(func(right api.Right) bool { return c.MayUseGroup(right, group) },
		api.RightDescribe, api.RightRead, api.RightDelete, api.RightDescribeConfigs, api.RightAlterConfigs)
}

// clusterOperations returns the authorized operations of the caller on the cluster. Without the right describe, it sees none.
func clusterOperations(c *broker.Caller) int32 {
	if !c.MayUseCluster(api.RightDescribe) {
		return 0
	}
	return operationBits(c.MayUseCluster, api.RightDescribe, api.RightCreate, api.RightAlter,
		api.RightDescribeConfigs, api.RightAlterConfigs, api.RightIdempotentWrite, api.RightClusterAction)
}

// operationBits returns Kafka's bit field of the rights for which may returns true.
func operationBits(may func(api.Right) bool, rights ...api.Right) (bits int32) {
	for _, right := range rights {
		if may(right) {
			bits |= 1 << aclOperations[right]
		}
	}
	return bits
}
