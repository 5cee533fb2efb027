package api

import (
	"errors"
	"fmt"
)

// Right is what a grant allows.
type Right uint8

// The rights. The first four include RightDescribe, and RightAdmin includes all others.
const (
	// RightDescribe allows seeing the partitions, offsets and settings of a topic.
	RightDescribe Right = 1 + iota
	// RightRead allows reading records, and being a member of a consumer group.
	RightRead
	// RightWrite allows appending records, or using a transactional id.
	RightWrite
	// RightAdmin allows creating, changing, trimming and deleting topics. On "*", it allows everything.
	RightAdmin

	// The other rights are the parts of RightAdmin that Kafka's ACLs can allow one by one.

	// RightCreate allows creating topics.
	RightCreate
	// RightDelete allows deleting and trimming topics, and deleting groups and their offsets.
	RightDelete
	// RightAlter allows adding partitions. On the cluster, it allows changing ACLs and passwords.
	RightAlter
	// RightDescribeConfigs allows seeing settings.
	RightDescribeConfigs
	// RightAlterConfigs allows seeing and changing settings.
	RightAlterConfigs
	// RightIdempotentWrite on the cluster allows getting the id of a producer.
	RightIdempotentWrite
	// RightClusterAction on the cluster is the right of Kafka's own nodes.
	RightClusterAction

	// MaxRight is the last right.
	MaxRight = RightClusterAction
)

// String returns the name of the right, such as "read".
func (r Right) String() string {
	if r < RightDescribe || r > MaxRight {
		return fmt.Sprintf("right %d", uint8(r))
	}
	return [...]string{
		"describe", "read", "write", "admin", "create", "delete", "alter", "describe-configs", "alter-configs", "idempotent-write", "cluster-action",
	}[r-1]
}

// MarshalText implements encoding.TextMarshaler.
func (r Right) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// ErrUnknownRight is wrapped by the error of [Right.UnmarshalText].
var ErrUnknownRight = errors.New("unknown permission")

// UnmarshalText implements encoding.TextUnmarshaler.
func (r *Right) UnmarshalText(text []byte) error {
	for right := RightDescribe; right <= MaxRight; right++ {
		if right.String() == string(text) {
			*r = right
			return nil
		}
	}
	return fmt.Errorf("%w %.50q", ErrUnknownRight, text)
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
	Right   Right  `json:"right" enum:"describe,read,write,admin,create,delete,alter,describe-configs,alter-configs,idempotent-write,cluster-action"`
	Pattern string `json:"on" doc:"A topic, or a prefix and *. It begins with group:, transaction: or cluster: for these."`
	// ACL marks a grant that allows only what an ACL of Kafka allows. On topics, it includes no rights on groups or on the cluster.
	// Only ACLs can have the rights after RightAdmin, and be granted to a name that is not a user yet.
	ACL bool `json:"acl" required:"false" doc:"It is an ACL, as Kafka's tools make them."`
}
