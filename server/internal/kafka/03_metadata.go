package kafka

import (
	"cmp"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/settings"
)

// Metadata describes the nodes, and some or all topics. Required permission: describe on each topic.
//
//   - The cluster's leader is reported as the leader of every partition, and as the controller. Only the
//     partitions of direct topics are divided among the nodes: see homes.go.
//   - Missing topics are created if both client and server allow auto-creation and the user has the create permission.
//     The same response already describes them. Unlike in Kafka, a topic is not created if CreateTopics has just
//     refused its settings.
//   - If librdkafka sends version 13 and names topics, the response also lists the nodes that are down, because its
//     transactional producer hangs forever when its group's coordinator disappears from the list
//     (confluentinc/librdkafka#5511). Its calls that contact every node name no topics, so they are not affected.
func init() {
	register(requestType{
		key: kmsg.Metadata, minVersion: 0, maxVersion: 13,
		handle: reply(metadata),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: topics, and flags for auto-creation and authorized operations.
		layout: []field{
			structs(fixed(16).since(10), text),
			fixed(1).since(4),
			fixed(1).since(8).until(10),
			fixed(1).since(8),
		},
	})
}

// Approximate memory, in bytes, for a topic and for a partition in the response.
const (
	topicMemory     = 200
	partitionMemory = 250
)

// metadataByIDVersion is the first version of Metadata that can look up topics by id. Versions 10 and 11 have the
// field, but must not use it.
const metadataByIDVersion = 12

// metadata handles Metadata. It describes the live nodes, and either all topics or those requested by id or name.
func metadata(s *session, r *kmsg.MetadataRequest, resp *kmsg.MetadataResponse) (err error) {
	hasID := slices.ContainsFunc(r.Topics, func(t kmsg.MetadataRequestTopic) bool {
		return t.TopicID != broker.TopicID{}
	})
	missingName := slices.ContainsFunc(r.Topics, func(t kmsg.MetadataRequestTopic) bool { return t.Topic == nil })
	if (hasID && r.Version < metadataByIDVersion) || (missingName && !hasID) {
		refuseMetadata(r, resp)
		return nil
	}
	// Wait briefly until this node has the leader's latest topic changes.
	s.catchUp()
	c := &s.caller
	cluster := s.placement()
	// If this node knows no leader, a rack-aware consumer should move to another node. librdkafka does so only after
	// the connection has been closed.
	s.closing = s.redirector.Rack != "" && cluster.leader < 0
	resp.ClusterID, resp.ControllerID, resp.Brokers = &cluster.clusterID, cluster.leader, cluster.nodes
	// List the nodes that are down too, because librdkafka hangs if its coordinator disappears from the list. For
	// the same reason, list the standbys: a switch of sites turns the coordinator into one.
	if s.librdkafka && r.Version >= 13 && len(r.Topics) > 0 {
		resp.Brokers = s.advertisedNodes(c.Nodes().Nodes)
	}
	wantsAllTopics := r.Topics == nil || (r.Version == 0 && len(r.Topics) == 0)
	switch {
	case wantsAllTopics:
		err = describeAll(c, cluster, resp)
	case hasID: // Kafka ignores the names then
		err = describeFound(c, cluster, findByID(c, r.Topics), resp)
	default:
		err = describeFound(c, cluster, s.findByName(r), resp)
	}
	if r.IncludeClusterAuthorizedOperations {
		resp.AuthorizedOperations = clusterOperations(c)
	}
	for i := range resp.Topics {
		t := &resp.Topics[i]
		visible := t.Topic != nil && t.ErrorCode != kerr.TopicAuthorizationFailed.Code
		if r.IncludeTopicAuthorizedOperations && visible {
			t.AuthorizedOperations = topicOperations(c, *t.Topic)
		}
	}
	return err
}

// refuseMetadata fills in INVALID_REQUEST for a Metadata request that does not identify its topics properly.
func refuseMetadata(r *kmsg.MetadataRequest, resp *kmsg.MetadataResponse) {
	resp.ErrorCode = kerr.InvalidRequest.Code
	for _, in := range r.Topics {
		out := kmsg.NewMetadataResponseTopic()
		out.ErrorCode = resp.ErrorCode
		out.Topic = new(orEmpty(in.Topic))
		out.TopicID = in.TopicID
		resp.Topics = append(resp.Topics, out)
	}
}

// foundTopic is the result of looking up one topic of a Metadata request.
type foundTopic struct {
	name       *string // nil if a search by id has failed
	id         broker.TopicID
	partitions []uint32 // their numbers
	err        error
}

// findByID looks up the topic ids of a Metadata request, skipping duplicates and the zero id.
func findByID(c *broker.Caller, topics []kmsg.MetadataRequestTopic) (found []foundTopic) {
	seen := map[broker.TopicID]bool{{}: true}
	for _, in := range topics {
		if seen[in.TopicID] {
			continue
		}
		seen[in.TopicID] = true
		t, err := c.TopicByID(in.TopicID)
		f := foundTopic{id: in.TopicID, partitions: t.Partitions, err: err}
		if err == nil {
			f.name = &t.Name
		}
		found = append(found, f)
	}
	return found
}

// findByName looks up the topic names of a Metadata request, skipping duplicates. If auto-creation is allowed, it first
// creates the missing topics.
func (s *session) findByName(r *kmsg.MetadataRequest) (found []foundTopic) {
	names := make([]string, len(r.Topics))
	for i := range r.Topics {
		names[i] = *r.Topics[i].Topic
	}
	slices.Sort(names)
	names = slices.Compact(names)
	var creationErrs map[string]error
	clientAllowsCreation := r.Version < 4 || r.AllowAutoTopicCreation
	// Create nothing while the server is still creating the topics that are configured for its startup.
	if s.options.Settings.On(settings.AutoCreateTopics) && !s.options.Topics.SettingUp() && clientAllowsCreation {
		creationErrs = s.autoCreate(names)
	}
	for _, name := range names {
		t, err := lookUpTopic(&s.caller, name)
		if errors.Is(err, errcode.UnknownTopic) {
			err = cmp.Or(creationErrs[name], err)
		}
		found = append(found, foundTopic{&name, s.caller.TopicID(t), t.Partitions, err})
	}
	return found
}

// lookUpTopic returns the named topic, or the error that Kafka clients expect in metadata: an illegal name is
// distinguished from an unknown topic, and overload becomes the retriable LEADER_NOT_AVAILABLE.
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

// describeFound adds the given topics to a Metadata response, after reserving memory for them.
func describeFound(c *broker.Caller, cluster *placement, found []foundTopic, resp *kmsg.MetadataResponse) error {
	size := 0
	for _, f := range found {
		size += metadataMemory(orEmpty(f.name), len(f.partitions))
	}
	// Reserve memory for the response, capped at what one request may use.
	if err := c.Meter.Take(min(size, c.Meter.Remaining())); err != nil {
		return err
	}
	for _, f := range found {
		resp.Topics = append(resp.Topics, cluster.describeTopic(f))
	}
	return nil
}

// describeAll adds every topic that the user may describe to a Metadata response.
func describeAll(c *broker.Caller, cluster *placement, resp *kmsg.MetadataResponse) error {
	// Visiting many topics is slow, so each user may run only a few such requests at once.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	count, size := 0, 0
	for t := range c.Topics("") {
		count++
		size += metadataMemory(t.Name, len(t.Partitions))
	}
	// Cap the reservation instead of failing: --max-partitions already bounds the response. Otherwise, one user with
	// many topics could keep other users from listing theirs.
	if err := c.Meter.Take(min(size, c.Meter.Remaining())); err != nil {
		return err
	}
	resp.Topics = make([]kmsg.MetadataResponseTopic, 0, count)
	for t := range c.Topics("") {
		resp.Topics = append(resp.Topics, cluster.describeTopic(foundTopic{
			name:       &t.Name,
			id:         c.TopicID(t),
			partitions: t.Partitions,
		}))
	}
	return nil
}

// metadataMemory estimates the bytes of memory needed to describe a topic in a response.
func metadataMemory(name string, partitions int) int {
	return topicMemory + limit.TextFactor*len(name) + partitions*partitionMemory
}

// describeTopic returns a topic's part of a Metadata response.
func (cluster *placement) describeTopic(f foundTopic) kmsg.MetadataResponseTopic {
	t := kmsg.NewMetadataResponseTopic()
	t.ErrorCode = errorCode(f.err)
	t.Topic = f.name
	t.TopicID = f.id
	t.IsInternal = wire.ReservedTopic(orEmpty(f.name)) && !errors.Is(f.err, errcode.TopicForbidden)
	t.Partitions = make([]kmsg.MetadataResponseTopicPartition, len(f.partitions))
	factor := cluster.limitFactor(cluster.session.options.Topics.ReplicationFactorOf(orEmpty(f.name)))
	for i := range t.Partitions {
		p, nodes := &t.Partitions[i], cluster.nodesOf(f.partitions[i], factor)
		p.ErrorCode = errorCode(cluster.leaderErr)
		p.Partition = int32(i)
		p.Leader, p.Replicas = nodes.leader, nodes.replicas
		p.LeaderEpoch = cluster.epoch
		p.ISR, p.OfflineReplicas = nodes.inSync, nodes.offline
	}
	return t
}

// autoCreate creates those of the named topics that do not exist, if the user is allowed to. It returns, by topic name,
// the error to report if a topic is still missing afterwards.
func (s *session) autoCreate(names []string) map[string]error {
	c, partitions := &s.caller, int(s.options.Settings.Get(settings.DefaultPartitions))
	var changes []admin.Change
	for _, name := range names {
		_, err := c.Topic(name)
		if errors.Is(err, errcode.UnknownTopic) && !wire.ReservedTopic(name) && len(changes) < api.MaxTopics {
			changes = append(changes,
				admin.Change{Op: api.CreateTopic, Name: name, Partitions: uint32(partitions), Automatic: true})
		}
	}
	const dryRun = false
	requestErr := s.options.Topics.Change(c, changes, dryRun)
	errByTopic := map[string]error{}
	// __consumer_offsets is normally created for the first group, but lag monitors ask for it earlier.
	wantsOffsets := slices.Contains(names, wire.OffsetsTopic) && c.Allows(api.PermissionDescribe, wire.OffsetsTopic)
	if wantsOffsets && s.options.Topics.CreateOffsetsTopic(c) != nil {
		errByTopic[wire.OffsetsTopic] = kerr.LeaderNotAvailable
	}
	for _, ch := range changes {
		errByTopic[ch.Name] = ch.Err
		existsOnLeader := ch.Err == nil || errors.Is(ch.Err, errcode.TopicExists)
		if existsOnLeader || errors.Is(ch.Err, requestErr) {
			errByTopic[ch.Name] = kerr.LeaderNotAvailable // clients retry if this node does not have the topic yet
		}
	}
	return errByTopic
}
