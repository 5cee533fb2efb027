package api

import (
	"errors"
	"fmt"
)

// Permission is what a grant allows.
type Permission uint8

// The rights. The first four include PermissionDescribe, and PermissionAdmin includes all others.
const (
	// PermissionDescribe allows seeing the partitions, offsets and settings of a topic.
	PermissionDescribe Permission = 1 + iota
	// PermissionRead allows reading records, and being a member of a consumer group.
	PermissionRead
	// PermissionWrite allows appending records, or using a transactional id.
	PermissionWrite
	// PermissionAdmin allows creating, changing, trimming and deleting topics. On "*", it allows everything.
	PermissionAdmin

	// The other rights are the parts of PermissionAdmin that Kafka's ACLs can allow one by one.

	// PermissionCreate allows creating topics.
	PermissionCreate
	// PermissionDelete allows deleting and trimming topics, and deleting groups and their offsets.
	PermissionDelete
	// PermissionAlter allows adding partitions. On the cluster, it allows changing ACLs and passwords.
	PermissionAlter
	// PermissionDescribeConfigs allows seeing settings.
	PermissionDescribeConfigs
	// PermissionAlterConfigs allows seeing and changing settings.
	PermissionAlterConfigs
	// PermissionIdempotentWrite on the cluster allows getting the id of a producer.
	PermissionIdempotentWrite
	// PermissionClusterAction on the cluster is the right of Kafka's own nodes.
	PermissionClusterAction

	// MaxPermission is the last right.
	MaxPermission = PermissionClusterAction
)

// String returns the name of the right, such as "read".
func (r Permission) String() string {
	if r < PermissionDescribe || r > MaxPermission {
		return fmt.Sprintf("right %d", uint8(r))
	}
	return [...]string{
		"describe", "read", "write", "admin", "create", "delete", "alter", "describe-configs", "alter-configs", "idempotent-write", "cluster-action",
	}[r-1]
}

// MarshalText implements encoding.TextMarshaler.
func (r Permission) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// ErrUnknownPermission is wrapped by the error of [Permission.UnmarshalText].
var ErrUnknownPermission = errors.New("unknown permission")

// UnmarshalText implements encoding.TextUnmarshaler.
func (r *Permission) UnmarshalText(text []byte) error {
	for right := PermissionDescribe; right <= MaxPermission; right++ {
		if right.String() == string(text) {
			*r = right
			return nil
		}
	}
	return fmt.Errorf("%w %.50q", ErrUnknownPermission, text)
}

const (
	// GroupPrefix starts the pattern of a grant on consumer groups, and ClusterPrefix that of an ACL on the cluster.
	GroupPrefix, ClusterPrefix = "group:", "cluster:"
	// TransactionPrefix starts the pattern of a grant on transactional ids.
	TransactionPrefix = "transaction:"
	// Everyone is the name under which the ACLs for all users are kept.
	Everyone = "*"
)

// Grant is a right on topics, on consumer groups, on transactional ids or on the cluster.
type Grant struct {
	Permission Permission `json:"permission" enum:"describe,read,write,admin,create,delete,alter,describe-configs,alter-configs,idempotent-write,cluster-action"`
	Pattern    string     `json:"on" doc:"A topic, or a prefix and *. It begins with group:, transaction: or cluster: for these."`
	// ACL marks a grant that allows only what an ACL of Kafka allows. On topics, it includes no rights on groups or on the cluster.
	// Only ACLs can have the rights after PermissionAdmin, and be granted to a name that is not a user yet.
	ACL bool `json:"acl" required:"false" doc:"It is an ACL, as Kafka's tools make them."`
}
