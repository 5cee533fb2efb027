package kafka

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
)

// OffsetForLeaderEpoch returns the end offset of a leader epoch in each partition. Consumers send it after a leader
// change, which is how they notice that a restore has lost records. Required permission: describe on each topic.
//
//   - Any node serves it, after catching up with the leader.
//   - Each epoch up to the current one exists in each partition, perhaps without records.
func init() {
	register(requestType{
		key: kmsg.OffsetForLeaderEpoch, minVersion: 0, maxVersion: 4,
		handle: reply(offsetForLeaderEpoch),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: replica id, topics with their partitions and epochs.
		layout: []field{fixed(4).since(3), structs(text, structs(fixed(8), fixed(4).since(2)))},
	})
}

// offsetForLeaderEpoch handles OffsetForLeaderEpoch. It returns the offset at which a leader epoch ends in each
// partition.
func offsetForLeaderEpoch(
	s *session, r *kmsg.OffsetForLeaderEpochRequest, resp *kmsg.OffsetForLeaderEpochResponse,
) error {
	c := &s.caller
	// Wait until this node has caught up with the leader. If that fails, every partition gets the error.
	_, catchUpErr := c.ReadIndex(noTimeout)
	var positions []requestPosition
	for i, t := range r.Topics {
		partitions := make([]kmsg.OffsetForLeaderEpochResponseTopicPartition, len(t.Partitions))
		resp.Topics = append(resp.Topics, kmsg.OffsetForLeaderEpochResponseTopic{
			Topic:      t.Topic,
			Partitions: partitions,
		})
		positions = appendPositions(positions, i, len(partitions))
	}
	return c.EachPartition(len(positions), func(i int) error {
		at := positions[i]
		t := &r.Topics[at.topic]
		p := &t.Partitions[at.partition]
		ref := broker.Named(t.Topic, p.Partition)
		out := kmsg.NewOffsetForLeaderEpochResponseTopicPartition()
		// Bounds is called only to check that the partition exists and that the user may describe it.
		_, err := c.Bounds(ref)
		if err = cmp.Or(catchUpErr, err, c.CheckEpoch(p.CurrentLeaderEpoch)); err == nil {
			out.EndOffset, err = c.EndOfEpoch(ref, p.LeaderEpoch)
		}
		if out.EndOffset >= 0 {
			out.LeaderEpoch = p.LeaderEpoch
		}
		out.Partition = p.Partition
		out.ErrorCode = errorCode(err)
		resp.Topics[at.topic].Partitions[at.partition] = out
		return nil
	})
}
