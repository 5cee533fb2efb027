package kafka

import (
	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/groups"
)

// OffsetDelete deletes a group's offsets in some partitions. Right: read on the group (Kafka asks for delete), and on each topic.
//
//   - A group with members must be a group of consumers. It keeps its offsets in the topics that they subscribe to.
//   - A group without members ends with its last offset. Kafka keeps it for a while.
func init() {
	register(api{key: kmsg.OffsetDelete, min: 0, max: 0, answer: reply(offsetDelete), layout: []field{text, structs(text, structs(fixed(4)))}})
}

func offsetDelete(s *session, r *kmsg.OffsetDeleteRequest, a *kmsg.OffsetDeleteResponse) error {
	var offsets []coordinator.Offset
	for _, t := range r.Topics {
		for _, p := range t.Partitions {
			offsets = append(offsets, coordinator.Offset{Partition: broker.Named(t.Topic, p.Partition)})
		}
	}
	a.ErrorCode = code(s.options.Groups.DeleteOffsets(&s.caller, r.Group, offsets, keepSubscribed))
	if a.ErrorCode != 0 {
		return nil
	}
	for _, t := range r.Topics {
		topic := kmsg.OffsetDeleteResponseTopic{Topic: t.Topic}
		for i, p := range t.Partitions {
			topic.Partitions = append(topic.Partitions, kmsg.OffsetDeleteResponseTopicPartition{Partition: p.Partition, ErrorCode: code(offsets[i].Err)})
		}
		a.Topics, offsets = append(a.Topics, topic), offsets[len(t.Partitions):]
	}
	return nil
}

// keepSubscribed sets Err for the offsets in topics that the members subscribe to. As in Kafka, these are all topics if a
// subscription cannot be read, or the group has not chosen its protocol yet.
func keepSubscribed(group groups.Description, offsets []coordinator.Offset) error {
	if len(group.Members) > 0 && group.Type != "consumer" {
		return fault.GroupNotEmpty
	}
	subscribed := map[string]bool{} // only topics of the request, which has paid for the memory
	for i := range offsets {
		subscribed[offsets[i].Partition.Topic()] = false
	}
	unreadable := false
	for _, m := range group.Members {
		b := kbin.Reader{Src: m.Metadata}
		b.Int16() // the version; in each one, the topics come next
		for range b.ArrayLen() {
			topic := b.String()
			if _, asked := subscribed[topic]; asked {
				subscribed[topic] = true
			}
		}
		unreadable = unreadable || !b.Ok()
	}
	for i := range offsets {
		o := &offsets[i]
		if o.Err == nil && (unreadable || subscribed[o.Partition.Topic()]) {
			o.Err = kerr.GroupSubscribedToTopic
		}
	}
	return nil
}
