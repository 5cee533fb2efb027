package api

// Permission is something that a user may be allowed to do, like an ACL operation in Kafka.
type Permission uint8

// The permissions. PermissionRead and PermissionWrite imply PermissionDescribe, and PermissionAdmin implies all others.
const (
	// PermissionUnknown stands for a permission that a later version has added. It cannot be granted.
	PermissionUnknown Permission = iota
	// PermissionDescribe allows seeing the partitions and offsets of a topic.
	PermissionDescribe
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

	maxPermission = PermissionClusterAction
)

// String returns the name of the permission, such as "read".
func (r Permission) String() string {
	if !r.Valid() {
		return "unknown"
	}
	return [...]string{
		"describe", "read", "write", "admin", "create", "delete", "alter", "describe-configs", "alter-configs",
		"idempotent-write", "cluster-action",
	}[r-1]
}

// MarshalText implements encoding.TextMarshaler.
func (r Permission) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler. A permission that a later version has added becomes
// [PermissionUnknown], so that an older client can still list users and roles.
func (r *Permission) UnmarshalText(text []byte) error {
	*r, _ = ParsePermission(string(text))
	return nil
}

// ParsePermission returns the permission with a name such as "read". If there is none, it returns [PermissionUnknown]
// and false.
func ParsePermission(name string) (Permission, bool) {
	for permission := PermissionDescribe; permission <= maxPermission; permission++ {
		if permission.String() == name {
			return permission, true
		}
	}
	return PermissionUnknown, false
}

// Valid reports whether r is one of the permissions that this version knows.
func (r Permission) Valid() bool { return r >= PermissionDescribe && r <= maxPermission }
