package wire

import (
	"slices"
	"strings"
)

// ReservedPrefix begins the names of Zue's internal topics, so that a later version can add one without taking a user's
// topic. It is longer than "__", because Kafka's tools create topics such as __debezium-heartbeat.
const ReservedPrefix = "__zue_"

// The topics in which the server keeps its users, and the offsets of consumer groups. Monitoring tools expect Kafka's
// name for the latter.
const (
	UsersTopic   = ReservedPrefix + "users"
	OffsetsTopic = "__consumer_offsets"
)

// SchemasTopic stores the schema registry.
const SchemasTopic = ReservedPrefix + "schemas"

// kafkaTopics lists the names that Kafka's tools treat as a broker's internal topics.
var kafkaTopics = []string{OffsetsTopic, "__transaction_state", "__share_group_state", "__cluster_metadata"}

// ReservedTopic reports whether a name begins with [ReservedPrefix], or is that of one of Kafka's internal topics.
// No client may create, change or delete such a topic, or append to it.
func ReservedTopic(name string) bool {
	return strings.HasPrefix(name, ReservedPrefix) || slices.Contains(kafkaTopics, name)
}

// The topics of the audit log: one for administrative changes, and one for authentications and refusals.
const (
	AuditTopic       = ReservedPrefix + "audit"
	AccessAuditTopic = ReservedPrefix + "audit_access"
)

// IsAuditTopic reports whether a topic is one of those of the audit log.
func IsAuditTopic(name string) bool { return name == AuditTopic || name == AccessAuditTopic }
