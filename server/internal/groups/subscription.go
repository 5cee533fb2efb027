package groups

import (
	"hash/maphash"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/server/internal/errcode"
)

// consumerType is the protocol type of Kafka's consumers. It is the only type whose member metadata the server parses.
const consumerType = "consumer"

// visitTopics calls visit with each topic that a consumer subscribes to. It reports whether the metadata is
// well-formed.
func (m *member) visitTopics(protocol string, visit func(topic []byte)) bool {
	b := kbin.Reader{Src: m.metadata(protocol)}
	b.Int16() // the version; all begin like version 0
	topics := b.ArrayLen()
	for range topics {
		visit(b.Span(int(b.Int16())))
	}
	b.NullableBytes() // skip the assignor's user data
	return b.Ok() && topics >= 0
}

// Assigned calls visit with the partitions that the leader of a group has assigned to a member. It visits none unless
// the members are classic consumers, and stops at malformed bytes.
func (d *Description) Assigned(m *Member, visit func(topic []byte, partition int32)) {
	if d.Type != consumerType {
		return
	}
	b := kbin.Reader{Src: m.Assignment}
	b.Int16() // the version; all begin like version 0
	for range b.ArrayLen() {
		topic := b.Span(int(b.Int16()))
		for range b.ArrayLen() {
			partition := b.Int32()
			if b.Ok() {
				visit(topic, partition)
			}
		}
	}
}

// sameTopics reports whether two classic members subscribe to the same topics, in any order. It also returns true if
// their metadata cannot be parsed.
func (g *group) sameTopics(a, b *member) bool {
	// Add the hashes of one member's topics and subtract the other's, so that equal sets yield 0. Building the sets
	// could need much more memory than was charged for the members.
	seed := maphash.MakeSeed()
	difference := uint64(0)
	known := g.protocolType == consumerType &&
		a.visitTopics(g.protocol, func(topic []byte) { difference += maphash.Bytes(seed, topic) }) &&
		b.visitTopics(g.protocol, func(topic []byte) { difference -= maphash.Bytes(seed, topic) })
	return !known || difference == 0
}

// Subscribed reports, for the topic of each partition, whether a member of the group subscribes to it. As in Kafka, all
// topics count as subscribed if a subscription cannot be parsed or the group has not chosen its protocol yet. If the
// group has members whose protocol type is not "consumer", the error is errcode.GroupNotEmpty.
func (m *Machine) Subscribed(group string, partitions []Partition) (map[string]bool, error) {
	g := m.groups[group]
	switch {
	case g == nil || g.state == Empty:
		return nil, nil
	case g.protocolType != consumerType:
		return nil, errcode.GroupNotEmpty
	}
	subscribed := map[string]bool{}
	for _, p := range partitions {
		subscribed[p.Topic] = false
	}
	if !g.markTopics(subscribed) {
		for topic := range subscribed {
			subscribed[topic] = true
		}
	}
	return subscribed, nil
}

// SubscribedTopics returns the names to which a group's members subscribe, as far as they can be determined. The
// topics need not exist.
func (m *Machine) SubscribedTopics(group string) map[string]bool {
	if m.Size(group).Members == 0 {
		return nil
	}
	topics := map[string]bool{}
	for _, o := range m.Shares.Members(group) {
		for _, topic := range o.Topics {
			topics[topic] = true
		}
	}
	switch g := m.groups[group]; {
	case g == nil || g.protocolType != consumerType:
	case g.consumers != nil:
		g.consumers.visitTopics(func(topic string) { topics[topic] = true })
	default:
		for _, o := range g.members {
			o.visitTopics(g.protocol, func(topic []byte) { topics[string(topic)] = true })
		}
	}
	return topics
}

// markTopics sets each existing key of topics to true if a member subscribes to that topic. It returns false if the
// topics of a member cannot be determined.
func (g *group) markTopics(topics map[string]bool) bool {
	if g.consumers != nil {
		return g.consumers.visitTopics(func(topic string) {
			if _, asked := topics[topic]; asked {
				topics[topic] = true
			}
		})
	}
	mark := func(topic []byte) {
		if already, asked := topics[string(topic)]; asked && !already {
			topics[string(topic)] = true
		}
	}
	for _, o := range g.members {
		if !o.visitTopics(g.protocol, mark) {
			return false
		}
	}
	return true
}

// owesRebalance reports whether a cooperative consumer still has to trigger the second round of a rebalance, because it
// owned a partition at its last join that is not in its new assignment. No other member gets that partition until then.
func (m *member) owesRebalance() bool {
	size := protocolsBytes(m.Protocols) + len(m.assignment)
	if m.group.protocolType != consumerType || size > maxClassicProtocols { // the limit bounds the memory for parsing
		return false
	}
	s, validSubscription := parseSubscription([]Protocol{{Metadata: m.metadata(m.group.protocol)}})
	assigned, _, validAssignment := parseAssignment(m.assignment)
	return validSubscription && validAssignment && !assigned.includes(s.owned)
}
