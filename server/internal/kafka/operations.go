package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// aclOperations maps each [api.Permission] to Kafka's ACL operation.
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
	return operationBits(func(permission api.Permission) bool { return c.Allows(permission, topic) }, api.TopicResource)
}

// groupOperations returns the authorized operations of the caller on a group.
func groupOperations(c *broker.Caller, group string) int32 {
	return operationBits(func(permission api.Permission) bool { return c.MayUseGroup(permission, group) },
		api.GroupResource)
}

// clusterOperations returns the user's authorized operations on the cluster as a bit field. It returns 0 unless the
// user has the describe permission.
func clusterOperations(c *broker.Caller) int32 {
	if !c.MayUseCluster(api.PermissionDescribe) {
		return 0
	}
	return operationBits(c.MayUseCluster, api.ClusterResource)
}

// operationBits returns Kafka's "authorized operations" bit field for those permissions for which may returns true.
func operationBits(may func(api.Permission) bool, on api.ResourceType) (bits int32) {
	for _, permission := range on.Permissions() {
		if may(permission) {
			bits |= 1 << aclOperations[permission]
		}
	}
	return bits
}
