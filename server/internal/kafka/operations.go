package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// aclOperations has Kafka's operation for each right.
var aclOperations = []kmsg.ACLOperation{
	api.PermissionDescribe:        kmsg.ACLOperationDescribe,
	api.PermissionRead:            kmsg.ACLOperationRead,
	api.PermissionWrite:           kmsg.ACLOperationWrite,
	api.PermissionAdmin:           kmsg.ACLOperationAll,
	api.PermissionCreate:          kmsg.ACLOperationCreate,
	api.PermissionDelete:          kmsg.ACLOperationDelete,
	api.PermissionAlter:           kmsg.ACLOperationAlter,
	api.PermissionDescribeConfigs: kmsg.ACLOperationDescribeConfigs,
	api.PermissionAlterConfigs:    kmsg.ACLOperationAlterConfigs,
	api.PermissionIdempotentWrite: kmsg.ACLOperationIdempotentWrite,
	api.PermissionClusterAction:   kmsg.ACLOperationClusterAction,
}

// topicOperations returns the authorized operations of the caller on a topic.
func topicOperations(c *broker.Caller, topic string) int32 {
	return operationBits(func(right api.Permission) bool { return c.Allows(right, topic) },
		api.PermissionDescribe, api.PermissionRead, api.PermissionWrite, api.PermissionCreate, api.PermissionDelete, api.PermissionAlter,
		api.PermissionDescribeConfigs, api.PermissionAlterConfigs)
}

// groupOperations returns the authorized operations of the caller on a group.
func groupOperations(c *broker.Caller, group string) int32 {
	return operationBits(func(right api.Permission) bool { return c.MayUseGroup(right, group) },
		api.PermissionDescribe, api.PermissionRead, api.PermissionDelete, api.PermissionDescribeConfigs, api.PermissionAlterConfigs)
}

// clusterOperations returns the authorized operations of the caller on the cluster. Without the right describe, it sees none.
func clusterOperations(c *broker.Caller) int32 {
	if !c.MayUseCluster(api.PermissionDescribe) {
		return 0
	}
	return operationBits(c.MayUseCluster, api.PermissionDescribe, api.PermissionCreate, api.PermissionAlter,
		api.PermissionDescribeConfigs, api.PermissionAlterConfigs, api.PermissionIdempotentWrite, api.PermissionClusterAction)
}

// operationBits returns Kafka's bit field of the rights for which may returns true.
func operationBits(may func(api.Permission) bool, permissions ...api.Permission) (bits int32) {
	for _, right := range permissions {
		if may(right) {
			bits |= 1 << aclOperations[right]
		}
	}
	return bits
}
