package kafka

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
)

// OffsetFetch returns some or all offsets of a group. Right: describe on the group, and on each topic.
//
//   - A partition without an offset, or an unknown one, has the offset -1.
func init() {
	register(api{key: kmsg.OffsetFetch, min: 0, max: 7, answer: reply(offsetFetch), layout: []field{text, structs(text, values(fixed(4))), fixed(1).since(7)}})
}

func offsetFetch(s *session, r *kmsg.OffsetFetchRequest, a *kmsg.OffsetFetchResponse) error {
	none := groups.Offset{Next: -1, Epoch: -1}
	var offsets []coordinator.Offset
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			offsets = append(offsets, coordinator.Offset{Partition: broker.Named(t.Topic, p), Offset: none})
		}
	}
	var refused, err error
	if r.Topics == nil {
		offsets, refused, err = s.options.Groups.FetchAll(&s.caller, r.Group)
	} else {
		refused = s.options.Groups.Fetch(&s.caller, r.Group, offsets)
	}
	if errors.Is(refused, fault.CoordinatorUnavailable) {
		refused = fault.NotCoordinator // clients do not expect the other error
	}
	a.ErrorCode = code(refused)
	if err != nil || refused != nil && r.Version >= 2 {
		return err
	}
	size := 0 // of the strings in the answer
	for i := range offsets {
		o := &offsets[i]
		if refused != nil {
			o.Offset = none
		}
		if !errors.Is(o.Err, fault.TopicForbidden) {
			o.Err = refused
		}
		if i == 0 || o.Partition.Topic() != offsets[i-1].Partition.Topic() {
			a.Topics = append(a.Topics, kmsg.OffsetFetchResponseTopic{Topic: o.Partition.Topic()})
			size += len(o.Partition.Topic())
		}
		t := &a.Topics[len(a.Topics)-1]
		t.Partitions = append(t.Partitions, kmsg.OffsetFetchResponseTopicPartition{
			Partition: o.Partition.Index(), Offset: o.Next, LeaderEpoch: o.Epoch, Metadata: &o.Metadata, ErrorCode: code(o.Err),
		})
		size += len(o.Metadata)
	}
	return s.Meter.Take(limit.GrowthFactor * size)
}
