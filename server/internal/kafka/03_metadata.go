package kafka

import (
	"cmp"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// Metadata describes the nodes, and some or all topics. Right: describe on each topic.
//
//   - The leader leads all partitions, and is the controller.
//   - It creates missing topics if the client and the server allow that, and describes them at once. This needs the right create.
//   - A librdkafka with version 13 also gets the nodes that are down, if it names topics. Its transactional producer hangs for ever
//     when the coordinator of its group leaves the list (confluentinc/librdkafka#5511). Its calls that ask each node name no topics.
func init() {
	register(requestType{
		key: kmsg.Metadata, min: 0, max: 13, answer: reply(metadata),
		layout: []field{structs(fixed(16).since(10), text), fixed(1).since(4), fixed(1).since(8).until(10), fixed(1).since(8)},
	})
}

// Approximate memory, in bytes, for a topic and for a partition in the answer.
const (
	topicMemory     = 200
	partitionMemory = 250
)

// metadataByID is the first version in which a request may name topics by id. Versions 10 and 11 only have the field.
const metadataByID = 12

func metadata(s *session, r *kmsg.MetadataRequest, a *kmsg.MetadataResponse) (err error) {
	hasID := slices.ContainsFunc(r.Topics, func(t kmsg.MetadataRequestTopic) bool { return t.TopicID != broker.TopicID{} })
	lacksName := slices.ContainsFunc(r.Topics, func(t kmsg.MetadataRequestTopic) bool { return t.Topic == nil })
	if hasID && r.Version < metadataByID || lacksName && !hasID {
		refuseMetadata(r, a)
		return nil
	}
	s.catchUp()
	c, b := &s.caller, s.brokers()
	// Without a leader, a consumer that reads in its rack must ask another node. librdkafka does that only after this connection has ended.
	s.last = s.inRack && b.leader < 0
	a.ClusterID, a.ControllerID, a.Brokers = &b.id, b.leader, b.nodes
	if s.librdkafka && r.Version >= 13 && len(r.Topics) > 0 {
		a.Brokers = s.nodes(c.Nodes().Nodes)
	}
	switch {
	case r.Topics == nil || r.Version == 0 && len(r.Topics) == 0:
		err = describeAll(c, &b, a)
	case hasID: // Kafka ignores the names then
		err = describeFound(c, &b, findByID(c, r.Topics), a)
	default:
		err = describeFound(c, &b, s.findByName(r), a)
	}
	if r.IncludeClusterAuthorizedOperations {
		a.AuthorizedOperations = clusterOperations(c)
	}
	for i := range a.Topics {
		if t := &a.Topics[i]; r.IncludeTopicAuthorizedOperations && t.Topic != nil && t.ErrorCode != kerr.TopicAuthorizationFailed.Code {
			t.AuthorizedOperations = topicOperations(c, *t.Topic)
		}
	}
	return err
}

// refuseMetadata answers a request that does not say which topics it means.
func refuseMetadata(r *kmsg.MetadataRequest, a *kmsg.MetadataResponse) {
	a.ErrorCode = kerr.InvalidRequest.Code
	for _, in := range r.Topics {
		out := kmsg.NewMetadataResponseTopic()
		out.ErrorCode, out.Topic, out.TopicID = a.ErrorCode, new(orEmpty(in.Topic)), in.TopicID
		a.Topics = append(a.Topics, out)
	}
}

// foundTopic is the result of a search for a topic.
type foundTopic struct {
	name       *string // nil if a search by id has failed
	id         broker.TopicID
	partitions int
	err        error
}

// findByID looks up each id of a request once.
func findByID(c *broker.Caller, topics []kmsg.MetadataRequestTopic) (found []foundTopic) {
	seen := map[broker.TopicID]bool{{}: true}
	for _, in := range topics {
		if seen[in.TopicID] {
			continue
		}
		seen[in.TopicID] = true
		t, err := c.TopicByID(in.TopicID)
		f := foundTopic{id: in.TopicID, partitions: len(t.Partitions), err: err}
		if err == nil {
			f.name = &t.Name
		}
		found = append(found, f)
	}
	return found
}

// findByName looks up each name of a request once, after it has created the missing topics.
func (s *session) findByName(r *kmsg.MetadataRequest) (found []foundTopic) {
	names := make([]string, len(r.Topics))
	for i := range r.Topics {
		names[i] = *r.Topics[i].Topic
	}
	slices.Sort(names)
	names = slices.Compact(names)
	var refused map[string]error
	if s.options.AutoCreate && !s.caller.SettingUp() && (r.Version < 4 || r.AllowAutoTopicCreation) {
		refused = autoCreate(&s.caller, names, s.options.DefaultPartitions)
	}
	for _, name := range names {
		t, err := lookUpTopic(&s.caller, name)
		if errors.Is(err, errcode.UnknownTopic) {
			err = cmp.Or(refused[name], err)
		}
		found = append(found, foundTopic{&name, s.caller.TopicID(t), len(t.Partitions), err})
	}
	return found
}

// lookUpTopic is like [broker.Caller.Topic], but tells an invalid name from an unknown one.
func lookUpTopic(c *broker.Caller, name string) (broker.Topic, error) {
	t, err := c.Topic(name)
	switch {
	case errors.Is(err, errcode.Overloaded):
		err = kerr.LeaderNotAvailable // clients try again
	case errors.Is(err, errcode.UnknownTopic):
		err = cmp.Or(broker.CheckName(name), err)
	}
	return t, err
}

// describeFound adds the topics that the request names.
func describeFound(c *broker.Caller, b *brokers, found []foundTopic, a *kmsg.MetadataResponse) error {
	size := 0
	for _, f := range found {
		size += metadataMemory(orEmpty(f.name), f.partitions)
	}
	if err := c.Meter.Take(min(size, c.Meter.FreeSpace())); err != nil {
		return err
	}
	for _, f := range found {
		a.Topics = append(a.Topics, b.describe(f))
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
		count, size = count+1, size+metadataMemory(t.Name, len(t.Partitions))
	}
	// --max-partitions bounds the answer, too. If it could be too large, a user with many topics could keep others from
	// listing theirs.
	if err := c.Meter.Take(min(size, c.Meter.FreeSpace())); err != nil {
		return err
	}
	a.Topics = make([]kmsg.MetadataResponseTopic, 0, count)
	for t := range c.Topics("") {
		a.Topics = append(a.Topics, b.describe(foundTopic{name: &t.Name, id: c.TopicID(t), partitions: len(t.Partitions)}))
	}
	return nil
}

func metadataMemory(name string, partitions int) int {
	return topicMemory + limit.TextFactor*len(name) + partitions*partitionMemory
}

// describe returns the metadata of a topic.
func (b *brokers) describe(f foundTopic) kmsg.MetadataResponseTopic {
	t := kmsg.NewMetadataResponseTopic()
	t.ErrorCode, t.Topic, t.TopicID = code(f.err), f.name, f.id
	t.IsInternal = wire.ReservedTopic(orEmpty(f.name)) && !errors.Is(f.err, errcode.TopicForbidden)
	t.Partitions = make([]kmsg.MetadataResponseTopicPartition, f.partitions)
	for i := range t.Partitions {
		p := &t.Partitions[i]
		p.ErrorCode, p.Partition, p.Leader, p.LeaderEpoch = code(b.unknown), int32(i), b.leader, b.epoch
		p.Replicas, p.ISR, p.OfflineReplicas = b.voters, b.inSync, b.offline
	}
	return t
}

// autoCreate creates the topics that do not exist, as far as the caller may. It returns the reasons why it has not created some.
func autoCreate(c *broker.Caller, names []string, partitions int) map[string]error {
	var changes []broker.Change
	for _, name := range names {
		if _, err := c.Topic(name); errors.Is(err, errcode.UnknownTopic) && !wire.ReservedTopic(name) && len(changes) < api.MaxTopics {
			changes = append(changes, broker.Change{Op: api.CreateTopic, Name: name, Partitions: uint32(partitions)})
		}
	}
	failed := c.ChangeTopics(changes, false)
	refused := map[string]error{}
	if slices.Contains(names, wire.OffsetsTopic) && c.Allows(api.PermissionDescribe, wire.OffsetsTopic) && c.CreateOffsetsTopic() != nil {
		refused[wire.OffsetsTopic] = kerr.LeaderNotAvailable // monitors of lag need it before the first group does
	}
	for _, ch := range changes {
		refused[ch.Name] = ch.Err
		if errors.Is(ch.Err, failed) || ch.Err == nil || errors.Is(ch.Err, errcode.TopicExists) {
			refused[ch.Name] = kerr.LeaderNotAvailable // if this node lacks the topic, clients try again
		}
	}
	return refused
}
