package kafka

import (
	"cmp"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
)

// ListOffsets returns a partition's log start offset, its end offset, its first record at or after a timestamp, or its
// record with the greatest timestamp. Required permission: describe on each topic.
//
//   - Any node serves it, after catching up with the leader.
//   - For a timestamp, version 0 returns the exact offset, whereas Kafka returns the base offsets of segments.
//   - No record is both tiered and local, so the first local offset follows the last tiered one.
func init() {
	register(requestType{
		key: kmsg.ListOffsets, minVersion: 0, maxVersion: 11,
		handle: reply(listOffsets),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: replica id, isolation level, topics with their partitions, timeout.
		layout: []field{
			fixed(4),
			fixed(1).since(2),
			structs(text, structs(fixed(12), fixed(4).since(4), fixed(4).until(0))),
			fixed(4).since(10),
		},
	})
}

// Sentinel timestamps with which a ListOffsets request asks for a particular offset.
const (
	latestOffset          = -1
	earliestOffset        = -2
	maxTimestampOffset    = -3
	earliestLocalOffset   = -4
	latestTieredOffset    = -5
	earliestPendingOffset = -6
)

// sentinelMinVersion maps each sentinel timestamp to the first version of ListOffsets that allows it.
var sentinelMinVersion = map[int64]int16{
	latestOffset:          0,
	earliestOffset:        0,
	maxTimestampOffset:    7,
	earliestLocalOffset:   8,
	latestTieredOffset:    9,
	earliestPendingOffset: 11,
}

type (
	offsetQuery  = kmsg.ListOffsetsRequestTopicPartition
	listedOffset = kmsg.ListOffsetsResponseTopicPartition
)

// listOffsets handles ListOffsets. From version 1 on, a partition that is named twice gets INVALID_REQUEST.
func listOffsets(s *session, r *kmsg.ListOffsetsRequest, resp *kmsg.ListOffsetsResponse) error {
	// Wait until this node has caught up with the leader. If that fails, every partition gets the error.
	_, catchUpErr := s.caller.ReadIndex(noTimeout)
	requested := newPartitionSet[offsetQuery]()
	for _, t := range r.Topics {
		// In version 0, Kafka does not merge repeated topics or partitions.
		if r.Version == 0 {
			requested.topics = append(requested.topics, requestedTopic[offsetQuery]{t.Topic, t.Partitions})
			continue
		}
		for _, p := range t.Partitions {
			requested.add(t.Topic, p.Partition, p)
		}
	}
	var positions []requestPosition
	for i, t := range requested.topics {
		resp.Topics = append(resp.Topics, kmsg.ListOffsetsResponseTopic{
			Topic:      t.name,
			Partitions: make([]listedOffset, len(t.partitions)),
		})
		positions = appendPositions(positions, i, len(t.partitions))
	}
	// EachPartition is a loop that lets downloads from tiered storage overlap. It may repeat a call for the same i.
	return s.caller.EachPartition(len(positions), func(i int) error {
		at := positions[i]
		t := &requested.topics[at.topic]
		p, refusal := t.partitions[at.partition], catchUpErr
		if refusal == nil && requested.repeated[topicPartition{t.name, p.Partition}] {
			refusal = kerr.InvalidRequest
		}
		resp.Topics[at.topic].Partitions[at.partition] = listOffset(&s.caller, r, t.name, p, refusal)
		return nil
	})
}

// requestPosition locates a partition in the nested lists of a request and of its response.
type requestPosition struct{ topic, partition int32 }

// appendPositions appends one requestPosition for each partition of the request's topic with the given index. It is
// used to flatten the request's nested lists.
func appendPositions(all []requestPosition, topic, partitions int) []requestPosition {
	for partition := range int32(partitions) {
		all = append(all, requestPosition{int32(topic), partition})
	}
	return all
}

// listOffset returns one partition's part of a ListOffsets response. If the caller passes an error, listOffset only
// reports that error.
func listOffset(c *broker.Caller, r *kmsg.ListOffsetsRequest, topic string, p offsetQuery, err error) listedOffset {
	out := kmsg.NewListOffsetsResponseTopicPartition()
	out.Partition = p.Partition
	minVersion, isSentinel := sentinelMinVersion[p.Timestamp]
	switch {
	case err != nil:
	case r.IsolationLevel < 0, r.IsolationLevel > 1, p.MaxNumOffsets < 0:
		err = kerr.InvalidRequest
	case p.Timestamp < 0 && (!isSentinel || r.Version < minVersion):
		err = kerr.UnsupportedVersion
	case r.Version == 0:
		out.OldStyleOffsets, err = findOldStyleOffsets(c, broker.Named(topic, p.Partition), p)
	default:
		err = findOffset(c, broker.Named(topic, p.Partition), p, r, &out)
	}
	out.ErrorCode = errorCode(err)
	return out
}

// findOffset looks up the offset for p.Timestamp, which is a time or a sentinel such as latestOffset, and stores it in
// out. If there is no such offset, out is unchanged.
func findOffset(
	c *broker.Caller, ref broker.PartitionRef, p offsetQuery, r *kmsg.ListOffsetsRequest, out *listedOffset,
) error {
	bounds, err := c.Bounds(ref)
	if err = cmp.Or(err, c.CheckEpoch(p.CurrentLeaderEpoch)); err != nil {
		return err
	}
	readCommitted, end := r.IsolationLevel == 1, bounds.End
	if readCommitted {
		end = bounds.LastStableOffset
	}
	offset, timestamp := bounds.Start, int64(broker.NoTime)
	switch p.Timestamp {
	case earliestLocalOffset, latestTieredOffset, earliestPendingOffset:
		localStart, err := c.LocalLogStartOffset(ref)
		if err != nil {
			return err
		}
		nothingTiered := localStart == 0
		if nothingTiered && p.Timestamp != earliestLocalOffset {
			return nil
		}
		offset = max(bounds.Start, localStart)
		if p.Timestamp == latestTieredOffset {
			offset = localStart - 1
		}
	case earliestOffset: // offset is the log start offset already
	case latestOffset:
		out.Offset = int64(end)
		out.LeaderEpoch = c.Epoch()
		return nil
	default:
		if p.Timestamp == maxTimestampOffset {
			offset, timestamp, err = c.LatestRecord(ref)
		} else {
			offset, timestamp, err = c.OffsetForTime(ref, p.Timestamp)
		}
		noMatch := timestamp == broker.NoTime
		notVisibleYet := readCommitted && offset >= end
		if err != nil || noMatch || notVisibleYet {
			return err
		}
	}
	out.Offset, out.Timestamp = int64(offset), timestamp
	if r.Version >= 4 {
		out.LeaderEpoch = c.EpochAt(ref, offset)
	}
	return nil
}

// findOldStyleOffsets implements version 0 of ListOffsets, which returns a list of offsets before a timestamp, newest
// first. Clients use only the first element.
func findOldStyleOffsets(c *broker.Caller, ref broker.PartitionRef, p offsetQuery) ([]int64, error) {
	bounds, err := c.Bounds(ref)
	newest := bounds.End
	switch {
	case err != nil:
	case p.Timestamp == earliestOffset:
		newest = bounds.Start
	case p.Timestamp >= 0:
		newest, _, err = c.OffsetForTime(ref, p.Timestamp)
	}
	if err != nil {
		return nil, err
	}
	offsets := []int64{int64(newest)}
	if newest > bounds.Start {
		offsets = append(offsets, int64(bounds.Start))
	}
	return offsets[:min(len(offsets), int(p.MaxNumOffsets))], nil
}
