package wire

import (
	"slices"
	"strings"
)

// The topics in which the server keeps its users, and the offsets of consumer groups.
const (
	UsersTopic   = "__users"
	OffsetsTopic = "__consumer_offsets"
)

// ReservedTopics returns the names that the server needs for its own topics, now or in later versions. No client may create,
// change or delete such a topic, or append to it. Other names that begin with "__" are free, as in Kafka.
func ReservedTopics() []string { return slices.Clone(reservedTopics) }

var reservedTopics = []string{
	UsersTopic, OffsetsTopic, "__transactions", "__share_groups", "__tokens", "__objects", "__imports",
	"__transaction_state", "__share_group_state", "__cluster_metadata", // Kafka's tools take these for the broker's own
}

// ReservedTopic reports whether a name is one of [ReservedTopics].
func ReservedTopic(name string) bool {
	return strings.HasPrefix(name, "__") && slices.Contains(reservedTopics, name)
}
