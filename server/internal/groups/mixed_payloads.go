package groups

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/assignor"
)

// This file translates the subscriptions and assignments that classic consumers embed in their requests. It does not
// parse them with kmsg, which allocates each array at the length that the client claims.

// newestAssignment is the highest known version of Kafka's ConsumerProtocolAssignment. All versions have the same
// fields.
const newestAssignment = 3

// namedPartitions maps topic names to partition indexes, as the classic consumer protocol lists them.
type namedPartitions map[string][]int32

// read decodes an array of topics with their partitions from b, and adds them to n.
func (n namedPartitions) read(b *kbin.Reader) {
	for topics := b.ArrayLen(); topics > 0 && b.Ok(); topics-- {
		topic := b.String()
		for count := b.ArrayLen(); count > 0 && b.Ok(); count-- {
			n[topic] = append(n[topic], b.Int32())
		}
	}
}

// includes reports whether n has all partitions of other. It may reorder the indexes of n.
func (n namedPartitions) includes(other namedPartitions) bool {
	for topic, indexes := range other {
		slices.Sort(n[topic])
		for _, index := range indexes {
			if _, found := slices.BinarySearch(n[topic], index); !found {
				return false
			}
		}
	}
	return true
}

// resolve replaces topic names with topic ids, and returns the partitions that exist, sorted and without duplicates.
// The result is never nil, because in a heartbeat a nil list means "unchanged".
func (n namedPartitions) resolve(catalog Catalog) []assignor.Partition {
	partitions := []assignor.Partition{}
	for name, indexes := range n {
		topic, _ := catalog.Lookup(name) // a missing topic has no partitions
		for _, index := range indexes {
			if index >= 0 && index < topic.Partitions {
				partitions = append(partitions, assignor.Partition{Topic: topic.ID, Index: index})
			}
		}
	}
	slices.SortFunc(partitions, assignor.Compare)
	return slices.Compact(partitions)
}

// classicSubscription is a decoded ConsumerProtocolSubscription, the metadata in a classic consumer's JoinGroup.
type classicSubscription struct {
	topics     []string        // sorted and distinct
	owned      namedPartitions // the member continues to read them during the rebalance
	generation int32           // in which it got the owned partitions; 0 or less if that is unknown
	rack       string
}

// parseSubscription returns the subscription in a member's preferred protocol, and reports whether it is well-formed.
// The owned partitions are those of all protocols, because some clients list them only in their cooperative protocols.
func parseSubscription(protocols []Protocol) (s classicSubscription, ok bool) {
	owned := namedPartitions{}
	// Go backwards, so that s and ok end up with the result for the first protocol, which is the preferred one.
	for _, p := range slices.Backward(protocols) {
		s = classicSubscription{owned: owned}
		ok = s.read(p.Metadata)
	}
	slices.Sort(s.topics)
	s.topics = slices.Clone(slices.Compact(s.topics)) // the machine must not keep a longer array
	return s, ok
}

// read parses the metadata of one protocol, and reports whether it is well-formed.
func (s *classicSubscription) read(metadata []byte) bool {
	b := kbin.Reader{Src: metadata}
	version, topics := b.Int16(), b.ArrayLen()
	if version < 0 || topics < 0 {
		return false
	}
	for ; topics > 0 && b.Ok(); topics-- {
		s.topics = append(s.topics, b.String())
	}
	b.NullableBytes() // skip the assignor's user data
	// kafka-go claims version 1, but sends only the fields of version 0.
	if version == 0 || len(b.Src) == 0 {
		return b.Ok()
	}
	s.owned.read(&b)
	if version >= 2 {
		s.generation = b.Int32()
	}
	if version >= 3 {
		s.rack = valueOr(b.NullableString(), "")
	}
	return b.Ok()
}

// parseAssignment decodes a classic member's ConsumerProtocolAssignment, and reports whether it is well-formed. Zero
// bytes are a valid assignment without partitions.
func parseAssignment(assignment []byte) (partitions namedPartitions, userData []byte, ok bool) {
	if len(assignment) == 0 {
		return nil, nil, true
	}
	b := kbin.Reader{Src: assignment}
	version := b.Int16()
	partitions = namedPartitions{}
	partitions.read(&b)
	userData = b.NullableBytes()
	return partitions, userData, b.Ok() && version >= 0
}

// encodeAssignment encodes a classic member's assigned partitions as a ConsumerProtocolAssignment, in the same version
// as the member's subscription.
func (c *consumer) encodeAssignment() []byte {
	subscription := kbin.Reader{Src: c.classic.protocols[0].Metadata}
	a := kmsg.ConsumerMemberAssignment{Version: min(subscription.Int16(), newestAssignment)}
	for id, indexes := range assignor.ByTopic(partitionsOf(c.assigned)) {
		if name, exists := c.group.machine.config.Catalog.Name(id); exists {
			a.Topics = append(a.Topics, kmsg.ConsumerMemberAssignmentTopic{Topic: name, Partitions: indexes})
		}
	}
	return a.AppendTo(nil)
}
