package kafka

import (
	"crypto/rand"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
)

// ConsumerGroupHeartbeat lets a member join a group, stay in it, or leave it, and gives it its partitions (KIP-848). Right: read on the
// group, and describe on each topic that it names. A pattern matches the topics that the client may describe.
//
//   - A join upgrades a classic group (docs/internals/mixed-groups.md). Unlike in Kafka, that needs describe on the topics of all members.
//   - The answer repeats the assignment until the member reports it. docs/internals/consumer-protocol.md has the other rules.
func init() {
	register(requestType{
		key: kmsg.ConsumerGroupHeartbeat, min: 0, max: 1, answer: reply(consumerGroupHeartbeat),
		layout: []field{text, text, fixed(4), text, text, fixed(4), values(text), text.since(1), text, structs(fixed(16), values(fixed(4)))},
	})
}

// assignedMemory is the length, in bytes, of a topic with one partition in an answer. No partition needs more.
const assignedMemory = 22

func consumerGroupHeartbeat(s *session, r *kmsg.ConsumerGroupHeartbeatRequest, a *kmsg.ConsumerGroupHeartbeatResponse) error {
	in := groups.ConsumerRequest{
		Member: r.MemberID, Epoch: r.MemberEpoch, ClientID: s.client, ClientHost: s.clientHost(),
		Instance: r.InstanceID, Rack: r.RackID, Assignor: r.ServerAssignor, Topics: r.SubscribedTopicNames, Pattern: r.SubscribedTopicRegex,
	}
	if r.Version == 0 && r.MemberEpoch == groups.JoinEpoch && r.MemberID == "" { // later versions leave the id to the client
		in.Member = rand.Text()
	}
	if r.RebalanceTimeoutMillis != -1 {
		in.Rebalance = new(time.Duration(r.RebalanceTimeoutMillis) * time.Millisecond)
	}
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
		a.ErrorCode, a.ErrorMessage = codeAndText(err)
		return nil
	}
	a.MemberID, a.MemberEpoch, a.HeartbeatIntervalMillis = &in.Member, out.Epoch, int32(out.Interval.Milliseconds())
	if out.Assignment != nil {
		a.Assignment = new(kmsg.ConsumerGroupHeartbeatResponseAssignment)
	}
	for id, indexes := range assignor.ByTopic(out.Assignment) {
		a.Assignment.Topics = append(a.Assignment.Topics, kmsg.ConsumerGroupHeartbeatResponseAssignmentTopic{TopicID: id, Partitions: indexes})
	}
	return s.Meter.Take(limit.GrowthFactor * assignedMemory * len(out.Assignment))
}
