package kafka

import (
	"errors"
	"iter"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// DescribeTopicPartitions describes some or all topics, in pages that are sorted by name. Required permission: describe
// on each topic.
//
//   - Raft elects the leader, so the lists of eligible leaders are empty.
func init() {
	register(requestType{
		key: kmsg.DescribeTopicPartitions, handle: reply(describeTopicPartitions),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: topics, partition limit, cursor.
		layout: []field{structs(text), fixed(4), nullable(text, fixed(4))},
	})
}

// maxPagePartitions limits the partitions in a response, like Kafka's max.request.partition.size.limit.
const maxPagePartitions = 2000

type describedTopic = kmsg.DescribeTopicPartitionsResponseTopic

// describeTopicPartitions handles DescribeTopicPartitions. It returns one page of partitions, starting at the request's
// cursor, and sets NextCursor if more follow.
func describeTopicPartitions(
	s *session, r *kmsg.DescribeTopicPartitionsRequest, resp *kmsg.DescribeTopicPartitionsResponse,
) error {
	var from topicPartition
	if r.Cursor != nil {
		from = topicPartition{r.Cursor.Topic, r.Cursor.Partition}
	}
	var names []string
	for _, t := range r.Topics {
		names = append(names, t.Topic)
	}
	cursorOutsideRequest := r.Cursor != nil && len(names) > 0 && !slices.Contains(names, from.topic)
	if from.index < 0 || cursorOutsideRequest {
		for _, name := range names {
			resp.Topics = append(resp.Topics, newDescribedTopic(name, kerr.InvalidRequest))
		}
		return nil
	}
	// Wait briefly until this node has the leader's latest topic changes.
	s.catchUp()
	c := &s.caller
	cluster := s.placement()
	// Visiting many topics is slow, so each user may run only a few such requests at once.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	remaining := min(max(r.ResponsePartitionLimit, 1), maxPagePartitions)
	for name := range namesFrom(c, names, from.topic) {
		t, err := lookUpTopic(c, name)
		out := newDescribedTopic(name, err)
		if errors.Is(err, errcode.TopicForbidden) {
			resp.Topics = append(resp.Topics, out)
			continue
		}
		if remaining == 0 {
			resp.NextCursor = &kmsg.DescribeTopicPartitionsResponseNextCursor{Topic: name}
			break
		}
		// This page has the topic's partitions in [first, end).
		first := int32(0)
		if name == from.topic {
			first = min(from.index, int32(len(t.Partitions)))
		}
		end := min(first+remaining, int32(len(t.Partitions)))
		// Count the response against the memory limit.
		if err := c.Meter.Take(metadataMemory(name, int(end-first))); err != nil {
			return err
		}
		out.TopicID = c.TopicID(t)
		out.IsInternal = wire.ReservedTopic(name)
		out.AuthorizedOperations = topicOperations(c, name)
		out.Partitions = cluster.describePartitions(t, first, end)
		remaining -= end - first
		resp.Topics = append(resp.Topics, out)
		if int(end) < len(t.Partitions) {
			resp.NextCursor = &kmsg.DescribeTopicPartitionsResponseNextCursor{Topic: name, Partition: end}
			break
		}
	}
	return nil
}

// namesFrom yields the topic names for a page that begins at startName, sorted and without duplicates. It takes them
// from names or, if that is empty, from all topics that the user may describe.
func namesFrom(c *broker.Caller, names []string, startName string) iter.Seq[string] {
	if len(names) > 0 {
		slices.Sort(names)
		at, _ := slices.BinarySearch(names, startName)
		return slices.Values(slices.Compact(names[at:]))
	}
	return func(yield func(string) bool) {
		// c.Topics begins after the given name, so yield that name separately.
		if _, err := c.VisibleTopic(startName); err == nil && !yield(startName) {
			return
		}
		for t := range c.Topics(startName) {
			if !yield(t.Name) {
				return
			}
		}
	}
}

func newDescribedTopic(name string, err error) describedTopic {
	t := kmsg.NewDescribeTopicPartitionsResponseTopic()
	t.Topic = &name
	t.ErrorCode = errorCode(err)
	return t
}

// describePartitions describes the partitions of a topic with indexes in [first, end).
func (cluster *placement) describePartitions(
	t broker.Topic, first, end int32,
) []kmsg.DescribeTopicPartitionsResponseTopicPartition {
	partitions := make([]kmsg.DescribeTopicPartitionsResponseTopicPartition, end-first)
	factor := cluster.limitFactor(cluster.session.options.Topics.ReplicationFactorOf(t.Name))
	for i := range partitions {
		nodes := cluster.nodesOf(t.Partitions[first+int32(i)], factor)
		partitions[i] = kmsg.DescribeTopicPartitionsResponseTopicPartition{
			Partition:              first + int32(i),
			LeaderID:               nodes.leader,
			LeaderEpoch:            cluster.epoch,
			Replicas:               nodes.replicas,
			ISR:                    nodes.inSync,
			OfflineReplicas:        nodes.offline,
			EligibleLeaderReplicas: []int32{}, LastKnownELR: []int32{},
		}
	}
	return partitions
}
