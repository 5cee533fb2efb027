package kafka

import (
	"cmp"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/limit"
)

// Metadata describes the nodes, and some or all topics. Right: describe on each topic.
//
//   - The leader leads all partitions, and is the controller.
//   - It creates missing topics if the client and the server allow that. This needs the right admin on them.
func init() {
	register(api{
		key: kmsg.Metadata, min: 0, max: 9, answer: reply(metadata),
		layout: []field{structs(text), fixed(1).since(4), fixed(2).since(8)},
	})
}

// Approximate memory, in bytes, for a topic and for a partition in the answer.
const (
	topicMemory     = 200
	partitionMemory = 250
)

func metadata(s *session, r *kmsg.MetadataRequest, a *kmsg.MetadataResponse) error {
	s.catchUp()
	c, b := &s.caller, s.brokers()
	a.ClusterID, a.ControllerID, a.Brokers = &b.id, b.leader, b.nodes
	if r.Topics == nil || r.Version == 0 && len(r.Topics) == 0 {
		return describeAll(c, &b, a)
	}
	var names []string
	for i := range r.Topics {
		if r.Topics[i].Topic != nil {
			names = append(names, *r.Topics[i].Topic)
		}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	var refused map[string]error
	if s.options.AutoCreate && (r.Version < 4 || r.AllowAutoTopicCreation) {
		refused = autoCreate(c, names)
	}
	size := 0
	for _, name := range names {
		t, _ := c.Topic(name)
		size += metadataMemory(t)
	}
	if err := c.Meter.Take(min(size, c.Meter.Room())); err != nil {
		return err
	}
	for _, name := range names {
		t, err := c.Topic(name)
		out := b.describe(name, len(t.Partitions))
		switch {
		case errors.Is(err, fault.Overloaded):
			out.ErrorCode = kerr.LeaderNotAvailable.Code // clients try again
		case err != nil:
			out.ErrorCode = code(cmp.Or(refused[name], err))
		}
		a.Topics = append(a.Topics, out)
	}
	return nil
}

// describeAll adds all topics that the caller may describe.
func describeAll(c *broker.Caller, b *brokers, a *kmsg.MetadataResponse) error {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	count, size := 0, 0
	for t := range c.Topics("") {
		count, size = count+1, size+metadataMemory(t)
	}
	// --max-partitions bounds the answer, too. If it could be too large, a user with many topics could keep others from
	// listing theirs.
	if err := c.Meter.Take(min(size, c.Meter.Room())); err != nil {
		return err
	}
	a.Topics = make([]kmsg.MetadataResponseTopic, 0, count)
	for t := range c.Topics("") {
		a.Topics = append(a.Topics, b.describe(t.Name, len(t.Partitions)))
	}
	return nil
}

func metadataMemory(t broker.Topic) int {
	return topicMemory + limit.TextFactor*len(t.Name) + len(t.Partitions)*partitionMemory
}

// describe returns the metadata of a topic with a number of partitions.
func (b *brokers) describe(name string, partitions int) kmsg.MetadataResponseTopic {
	t := kmsg.NewMetadataResponseTopic()
	t.Topic, t.IsInternal = &name, wire.ReservedTopic(name)
	t.Partitions = make([]kmsg.MetadataResponseTopicPartition, partitions)
	for i := range t.Partitions {
		p := &t.Partitions[i]
		p.ErrorCode, p.Partition, p.Leader, p.LeaderEpoch, p.Replicas, p.ISR = code(b.unknown), int32(i), b.leader, b.epoch, b.voters, b.inSync
	}
	return t
}

// autoCreate creates the topics that do not exist, as far as the caller may. It returns the reasons why it has not created some.
func autoCreate(c *broker.Caller, names []string) map[string]error {
	var changes []broker.Change
	for _, name := range names {
		if _, err := c.Topic(name); errors.Is(err, fault.UnknownTopic) && c.CheckTopic(wire.RightCreate, name) == nil && len(changes) < wire.MaxTopics {
			changes = append(changes, broker.Change{TopicChange: wire.TopicChange{Op: wire.CreateTopic, Name: name, Partitions: 1}})
		}
	}
	failed := c.ChangeTopics(changes, false)
	refused := map[string]error{}
	for _, ch := range changes {
		refused[ch.Name] = ch.Err
		if failed != nil || ch.Err == nil || errors.Is(ch.Err, fault.TopicExists) {
			refused[ch.Name] = kerr.LeaderNotAvailable // if this node lacks the topic, clients try again
		}
	}
	return refused
}
