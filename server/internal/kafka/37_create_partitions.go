package kafka

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/errcode"
)

// CreatePartitions adds partitions to topics. Required permission: alter on each topic.
//
//   - All topics of a request are changed in one log entry. validate_only makes the same checks.
//   - Every voter replicates every partition, so any assignment to voters is accepted.
func init() {
	register(requestType{
		key: kmsg.CreatePartitions, minVersion: 0, maxVersion: 3,
		handle: reply(createPartitions),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: topics with their counts and assignments, then timeout and validate only.
		layout: []field{structs(text, fixed(4), structs(values(fixed(4)))), fixed(5)},
	})
}

// createPartitions handles CreatePartitions, which raises the partition counts of topics.
func createPartitions(s *session, r *kmsg.CreatePartitionsRequest, resp *kmsg.CreatePartitionsResponse) error {
	// Wait briefly until this node has the leader's latest topic changes.
	s.catchUp()
	topics, repeated := deduplicate(r.Topics, func(t *kmsg.CreatePartitionsRequestTopic) string { return t.Topic })
	cluster := s.clusterView()
	changes := make([]admin.Change, len(topics))
	for i, in := range topics {
		t, err := s.topicToChange(in.Topic)
		if repeated[in.Topic] {
			err = errRepeated
		}
		changes[i] = admin.Change{Op: api.GrowTopic, Name: in.Topic, Partitions: uint32(max(in.Count, 0)), Err: err}
		// If this node does not know the topic, it leaves the checks to the leader.
		if len(t.Partitions) > 0 {
			changes[i].ProtocolErr = cluster.checkGrowth(in, len(t.Partitions))
		}
	}
	_ = s.options.Topics.Change(&s.caller, changes, r.ValidateOnly) // errors are stored in each change
	for i := range changes {
		out := kmsg.CreatePartitionsResponseTopic{Topic: changes[i].Name}
		out.ErrorCode, out.ErrorMessage = changeError(changes[i].Err)
		if errors.Is(changes[i].Err, errcode.UnknownTopic) {
			out.ErrorMessage = nil // as in Kafka
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}

// checkGrowth validates one topic of a CreatePartitions request. partitions is the topic's current partition count.
func (cluster *clusterView) checkGrowth(in *kmsg.CreatePartitionsRequestTopic, partitions int) error {
	more := int(in.Count) - partitions
	switch {
	case more <= 0:
		return errcode.New(errcode.InvalidPartitions, "%s: the topic has %d, and can only grow",
			units.Count(in.Count, "partition"), partitions)
	case in.Assignment != nil && len(in.Assignment) != more:
		return fmt.Errorf("%w: it is for %s, but the request adds %d", kerr.InvalidReplicaAssignment,
			units.Count(len(in.Assignment), "partition"), more)
	}
	for _, p := range in.Assignment {
		err := cmp.Or(cluster.checkAssignment(p.Replicas), checkSameCount(p.Replicas, in.Assignment[0].Replicas))
		if err != nil {
			return err
		}
	}
	return checkPartitionLimit(int(in.Count))
}
