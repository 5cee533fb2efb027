package api

import (
	"errors"
	"fmt"
)

// Permission is something that a user may be allowed to do, like an ACL operation in Kafka.
type Permission uint8

// The permissions. PermissionRead and PermissionWrite imply PermissionDescribe, and PermissionAdmin implies all others.
const (
	// PermissionDescribe allows seeing the partitions and offsets of a topic.
	PermissionDescribe Permission = 1 + iota
	// PermissionRead allows reading records, and being a member of a consumer group.
	PermissionRead
	// PermissionWrite allows appending records, or using a transactional id.
	PermissionWrite
	// PermissionAdmin stands for all operations on a resource, like ALL in Kafka.
	PermissionAdmin

	// PermissionCreate allows creating topics.
	PermissionCreate
	// PermissionDelete allows deleting and trimming topics, and deleting groups and their offsets.
	PermissionDelete
	// PermissionAlter allows adding partitions. On the cluster, it allows changing users, roles and ACLs.
	PermissionAlter
	// PermissionDescribeConfigs allows seeing settings.
	PermissionDescribeConfigs
	// PermissionAlterConfigs allows seeing and changing settings.
	PermissionAlterConfigs
	// PermissionIdempotentWrite on the cluster allows getting the id of a producer.
	PermissionIdempotentWrite
	// PermissionClusterAction corresponds to CLUSTER_ACTION, which Kafka's brokers need for requests to each other.
	PermissionClusterAction

	// MaxPermission is the highest valid Permission.
	MaxPermission = PermissionClusterAction
)

// String returns the name of the permission, such as "read".
func (r Permission) String() string {
	if r < PermissionDescribe || r > MaxPermission {
		return fmt.Sprintf("permission %d", uint8(r))
	}
	return [...]string{
		"describe", "read", "write", "admin", "create", "delete", "alter", "describe-configs", "alter-configs",
		"idempotent-write", "cluster-action",
	}[r-1]
}

// MarshalText implements encoding.TextMarshaler.
func (r Permission) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// ErrUnknownPermission is wrapped by the error of [Permission.UnmarshalText].
var ErrUnknownPermission = errors.New("unknown permission")

// UnmarshalText implements encoding.TextUnmarshaler.
func (r *Permission) UnmarshalText(text []byte) error {
	for permission := PermissionDescribe; permission <= MaxPermission; permission++ {
		if permission.String() == string(text) {
			*r = permission
			return nil
		}
	}
	return fmt.Errorf("%w %.50q", ErrUnknownPermission, text)
}
