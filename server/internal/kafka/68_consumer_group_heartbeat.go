package kafka

import (
	"crypto/rand"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
)

// ConsumerGroupHeartbeat lets a member join a group, stay in it, or leave it, and gives it its partitions (KIP-848).
// Required permission: read on the group, and describe on each topic that it names. A pattern matches the topics that
// the client may describe.
//
//   - A join upgrades a classic group (docs/internals/mixed-groups.md). Unlike in Kafka, that needs describe on the
//     topics of all members.
//   - The response repeats the assignment until the member reports it. docs/internals/consumer-protocol.md has the
//     other rules.
func init() {
	register(requestType{
		key: kmsg.ConsumerGroupHeartbeat, minVersion: 0, maxVersion: 1,
		handle: reply(consumerGroupHeartbeat),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{
			text,                                 // group
			text,                                 // member id
			fixed(4),                             // member epoch
			text,                                 // instance id
			text,                                 // rack
			fixed(4),                             // rebalance timeout
			values(text),                         // subscribed topics
			text.since(1),                        // subscribed pattern
			text,                                 // assignor
			structs(fixed(16), values(fixed(4))), // owned partitions
		},
	})
}

// assignedMemory is an upper bound for the bytes that one assigned partition adds to a heartbeat response. It is the
// encoded length of a topic with a single partition.
const assignedMemory = 22

// consumerGroupHeartbeat handles ConsumerGroupHeartbeat (KIP-848).
func consumerGroupHeartbeat(
	s *session, r *kmsg.ConsumerGroupHeartbeatRequest, resp *kmsg.ConsumerGroupHeartbeatResponse,
) error {
	in := groups.ConsumerRequest{
		Member: r.MemberID, Epoch: r.MemberEpoch, ClientID: s.clientID, ClientHost: s.clientHost(),
		Instance: r.InstanceID,
		Rack:     r.RackID,
		Assignor: r.ServerAssignor,
		Topics:   r.SubscribedTopicNames,
		Pattern:  r.SubscribedTopicRegex,
	}
	// From version 1 on, the client generates its own member id.
	if r.Version == 0 && r.MemberEpoch == groups.JoinEpoch && r.MemberID == "" {
		in.Member = rand.Text()
	}
	if r.RebalanceTimeoutMillis != -1 {
		in.Rebalance = new(time.Duration(r.RebalanceTimeoutMillis) * time.Millisecond)
	}
	// A null list means that the owned partitions are unchanged, so keep it distinct from an empty list.
	if r.Topics != nil {
		in.Owned = []assignor.Partition{}
	}
	for _, t := range r.Topics {
		for _, index := range t.Partitions {
			in.Owned = append(in.Owned, assignor.Partition{Topic: t.TopicID, Index: index})
		}
	}
	out, err := s.options.Coordinator.ConsumerHeartbeat(&s.caller, r.Group, &in)
	if err != nil {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		return nil
	}
	resp.MemberID = &in.Member
	resp.MemberEpoch = out.Epoch
	resp.HeartbeatIntervalMillis = int32(out.Interval.Milliseconds())
	if out.Assignment != nil {
		resp.Assignment = new(kmsg.ConsumerGroupHeartbeatResponseAssignment)
	}
	for id, indexes := range assignor.ByTopic(out.Assignment) {
		resp.Assignment.Topics = append(resp.Assignment.Topics, kmsg.ConsumerGroupHeartbeatResponseAssignmentTopic{
			TopicID:    id,
			Partitions: indexes,
		})
	}
	// Count the response against the memory limit.
	return s.Meter.Take(limit.GrowthFactor * assignedMemory * len(out.Assignment))
}
