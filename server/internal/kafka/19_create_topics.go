package kafka

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/settings"
)

// CreateTopics creates topics. Required permission: create on each topic. The response has their settings if the client
// may describe them.
//
//   - All topics of a request are changed in one log entry. validate_only makes the same checks.
//   - Every voter replicates every partition, so any replication factor up to the number of voters is accepted, as is
//     any assignment to voters. Metadata then lists as many replicas as the client has asked for.
func init() {
	register(requestType{
		key: kmsg.CreateTopics, minVersion: 0, maxVersion: 7,
		handle: reply(createTopics),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: topics with their assignments and configs, timeout, validate only.
		layout: []field{
			structs(text, fixed(6), structs(fixed(4), values(fixed(4))), structs(text, text)),
			fixed(4),
			fixed(1).since(1),
		},
	})
}

// createdMemory is the memory, in bytes, reserved for each topic's settings in a CreateTopics response.
const createdMemory = 5 << 10

// createTopics handles CreateTopics. From version 5 on, the response also describes each new topic and its settings.
func createTopics(s *session, r *kmsg.CreateTopicsRequest, resp *kmsg.CreateTopicsResponse) error {
	topics, repeated := deduplicate(r.Topics, func(t *kmsg.CreateTopicsRequestTopic) string { return t.Topic })
	cluster := s.clusterView()
	changes := make([]admin.Change, len(topics))
	if r.Version >= 5 {
		// Count the response against the memory limit.
		if err := s.Meter.Take(min(len(topics), api.MaxTopics) * createdMemory); err != nil {
			return err
		}
	}
	for i, in := range topics {
		changes[i] = cluster.topicCreation(in, int(s.options.Settings.Get(settings.DefaultPartitions)))
		if repeated[in.Topic] {
			changes[i].Err = errRepeated
		}
		if !s.options.Topics.StoresReplicationFactors() {
			changes[i].ReplicationFactor = 0
		}
	}
	_ = s.options.Topics.Change(&s.caller, changes, r.ValidateOnly) // errors are stored in each change
	defaults := s.options.Topics.Settings(&s.caller).Defaults()
	slices.SortFunc(defaults, func(x, y admin.Setting) int { return strings.Compare(x.Name, y.Name) })
	for i := range changes {
		c := &changes[i]
		out := kmsg.NewCreateTopicsResponseTopic()
		out.Topic = c.Name
		out.Configs = []kmsg.CreateTopicsResponseTopicConfig{}
		out.ErrorCode, out.ErrorMessage = changeError(c.Err)
		if c.Err == nil && r.Version >= 5 {
			mayDescribe := s.caller.Allows(api.PermissionDescribeConfigs, c.Name)
			out.TopicID = s.createdID(c.Name, r.ValidateOnly)
			if mayDescribe {
				factor, own := cluster.limitFactor(int(c.ReplicationFactor)), slices.Clone(defaults)
				limitMinInSync(own, factor)
				out.Configs = createdConfigs(own, c.Settings)
				out.NumPartitions = int32(c.Partitions)
				out.ReplicationFactor = int16(factor)
			} else {
				out.ConfigErrorCode = kerr.TopicAuthorizationFailed.Code
			}
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}

// topicCreation converts one topic of a CreateTopics request to a [admin.Change]. It stores a validation error in the
// change's Err or ProtocolErr. A ProtocolErr is reported only if the topic's name and settings are valid, which matches
// the order of Kafka's checks.
func (cluster *clusterView) topicCreation(in *kmsg.CreateTopicsRequestTopic, defaultPartitions int) admin.Change {
	const useDefault = -1
	partitions, factor := int(in.NumPartitions), int(in.ReplicationFactor)
	validPartitions := partitions > 0 || partitions == useDefault
	validFactor := factor > 0 || factor == useDefault
	c := admin.Change{Op: api.CreateTopic, Name: in.Topic}
	switch {
	case len(in.ReplicaAssignment) > 0:
		partitions = len(in.ReplicaAssignment)
		factor = len(in.ReplicaAssignment[0].Replicas)
		c.ProtocolErr = cluster.checkNewAssignment(in)
	// An invalid partition count takes precedence over a replication factor that is too high.
	case !validFactor, factor > len(cluster.voters) && validPartitions:
		c.ProtocolErr = fmt.Errorf(
			"%w: %s of a partition are impossible: the cluster has %s, and each voter has one copy",
			kerr.InvalidReplicationFactor, units.Count(factor, "copy"), units.Count(len(cluster.voters), "voter"))
	case partitions == useDefault:
		partitions = defaultPartitions
	}
	c.Partitions = uint32(max(partitions, 0))
	c.ReplicationFactor = uint16(min(max(factor, 0), len(cluster.voters))) // ProtocolErr reports a higher one
	c.Err = checkPartitionLimit(partitions)
	if in.Topic == quorumTopic {
		c.Err = errcode.New(errcode.InvalidRequest,
			"Kafka's tools take this name for the log of the controllers: choose another one")
	}
	positions := map[string]int{}
	for _, setting := range in.Configs {
		at, seen := positions[setting.Name]
		switch {
		case setting.Value == nil:
			c.ProtocolErr = errcode.New(errcode.InvalidSetting, "%s is null: leave it out to get the default",
				setting.Name)
		case seen: // the last value counts
			c.Settings[at].Value = *setting.Value
		default:
			positions[setting.Name] = len(c.Settings)
			c.Settings = append(c.Settings, admin.SettingChange{Name: setting.Name, Value: *setting.Value})
		}
	}
	return c
}

// checkNewAssignment checks the nodes that a client has chosen for the partitions of a new topic.
func (cluster *clusterView) checkNewAssignment(in *kmsg.CreateTopicsRequestTopic) error {
	if in.NumPartitions != -1 || in.ReplicationFactor != -1 {
		return errcode.New(errcode.InvalidRequest,
			"with a replica assignment, the number of partitions and the replication factor must be -1")
	}
	assigned := make([]bool, len(in.ReplicaAssignment))
	for _, p := range in.ReplicaAssignment {
		if p.Partition < 0 || int(p.Partition) >= len(assigned) || assigned[p.Partition] {
			return fmt.Errorf("%w: partition %d: must have each of 0 to %d once", kerr.InvalidReplicaAssignment,
				p.Partition, len(assigned)-1)
		}
		assigned[p.Partition] = true
		err := cmp.Or(cluster.checkAssignment(p.Replicas), checkSameCount(p.Replicas, in.ReplicaAssignment[0].Replicas))
		if err != nil {
			return err
		}
	}
	return nil
}

// checkSameCount checks that a partition has as many replicas as the first one in the request.
func checkSameCount(replicas, first []int32) error {
	if len(replicas) != len(first) {
		return fmt.Errorf("%w: a partition has %d replicas, and another one %d", kerr.InvalidReplicaAssignment,
			len(first), len(replicas))
	}
	return nil
}

// createdID returns the id of a new topic, or zero if this node does not have it. After a dry run the id is random, as
// with Kafka.
func (s *session) createdID(name string, dryRun bool) (id broker.TopicID) {
	if dryRun {
		_, _ = rand.Read(id[:]) // it never fails
		return id
	}
	t, _ := s.caller.VisibleTopic(name)
	return s.caller.TopicID(t)
}

// createdConfigs returns all settings of a new topic for a CreateTopics response: the defaults, with the client's
// overrides applied. As in Kafka, overrides are echoed exactly as the client wrote them.
func createdConfigs(
	defaults []admin.Setting, overrides []admin.SettingChange,
) []kmsg.CreateTopicsResponseTopicConfig {
	configs := make([]kmsg.CreateTopicsResponseTopicConfig, len(defaults))
	for i := range defaults {
		d := &defaults[i]
		configs[i] = kmsg.CreateTopicsResponseTopicConfig{Name: d.Name, Value: &d.Value, Source: int8(defaultSource(d))}
		if at := slices.IndexFunc(overrides, func(c admin.SettingChange) bool { return c.Name == d.Name }); at >= 0 {
			configs[i].Value, configs[i].Source = &overrides[at].Value, int8(kmsg.ConfigSourceDynamicTopicConfig)
		}
	}
	for _, c := range overrides {
		if strings.HasPrefix(c.Name, "confluent.") { // these settings are listed only where they are set
			configs = append(configs, kmsg.CreateTopicsResponseTopicConfig{
				Name: c.Name, Value: &c.Value, Source: int8(kmsg.ConfigSourceDynamicTopicConfig),
			})
		}
	}
	return configs
}
