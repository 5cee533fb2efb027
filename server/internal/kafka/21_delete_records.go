package kafka

import (
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
)

// DeleteRecords removes the records of partitions before an offset. Required permission: delete on each topic.
//
//   - The offset -1 means the partition's end.
//   - As in Kafka, it fails for a topic whose cleanup.policy is only compact.
//   - Only the leader serves it, but any node forwards the partitions of direct topics.
func init() {
	register(requestType{
		key: kmsg.DeleteRecords, minVersion: 0, maxVersion: 2,
		handle: reply(deleteRecords),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: topics with their partitions and offsets, timeout.
		layout: []field{structs(text, structs(fixed(12))), fixed(4)},
	})
}

// trimMemory is the approximate memory, in bytes, for one partition of a DeleteRecords request, including its error.
const trimMemory = 256

// deleteRecords handles DeleteRecords. It advances ("trims") each partition's log start offset, and returns the new
// one.
func deleteRecords(s *session, r *kmsg.DeleteRecordsRequest, resp *kmsg.DeleteRecordsResponse) error {
	asked := newPartitionSet[kmsg.DeleteRecordsRequestTopicPartition]()
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			asked.add(t.Topic, p.Partition, p)
		}
	}
	if s.caller.HasDirectTopics() && !s.caller.Leads() {
		s.catchUp() // for the end offsets
	}
	var trims []*admin.Trim
	for _, t := range asked.topics {
		// Count the response against the memory limit.
		if err := s.Meter.Take(len(t.partitions) * trimMemory); err != nil {
			return err
		}
		for _, p := range t.partitions {
			trims = append(trims, s.newTrim(broker.Named(t.name, p.Partition), p.Offset))
		}
	}
	s.options.Topics.Trim(&s.caller, trims...)
	for _, t := range asked.topics {
		topic := kmsg.DeleteRecordsResponseTopic{Topic: t.name}
		for _, p := range t.partitions {
			trim := trims[0]
			trims = trims[1:]
			out := kmsg.DeleteRecordsResponseTopicPartition{
				Partition:    p.Partition,
				LowWatermark: int64(trim.Start),
				ErrorCode:    errorCode(trim.Err),
			}
			if trim.Err != nil {
				out.LowWatermark = -1
			}
			topic.Partitions = append(topic.Partitions, out)
		}
		resp.Topics = append(resp.Topics, topic)
	}
	return nil
}

// newTrim prepares the deletion of a partition's records below offset, for DeleteRecords. The offset -1 (latestOffset)
// deletes all records. As in Kafka, a topic whose cleanup.policy is only compact gets POLICY_VIOLATION.
func (s *session) newTrim(p broker.PartitionRef, offset int64) *admin.Trim {
	c := &s.caller
	if s.options.Topics.OnlyCompacted(c, p) {
		return &admin.Trim{Err: kerr.PolicyViolation}
	}
	before := uint64(offset) // other negative offsets are beyond the end
	if bounds, err := c.Bounds(p); err == nil && offset == latestOffset {
		before = bounds.End
	}
	return &admin.Trim{Partition: p, Before: before}
}
