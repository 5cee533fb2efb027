package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
)

// ShareGroupHeartbeat lets a member join a share group, stay in it, or leave it (KIP-932). Required permission: read on
// the group, and describe on each topic that it names.
//
//   - Each member gets all partitions of its topics, with its first response.
//   - Membership does not survive a leader change, so members then join again.
//   - Direct topics are refused, because a consumer would fetch from their homes, and only the leader has the locks.
func init() {
	register(requestType{
		key: kmsg.ShareGroupHeartbeat, minVersion: 1, maxVersion: 1,
		handle: reply(shareGroupHeartbeat),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: group, member id, member epoch, rack, subscribed topics.
		layout: []field{text, text, fixed(4), text, values(text)},
	})
}

// shareGroupHeartbeat handles ShareGroupHeartbeat (KIP-932). A member is assigned all partitions of its topics.
func shareGroupHeartbeat(s *session, r *kmsg.ShareGroupHeartbeatRequest, resp *kmsg.ShareGroupHeartbeatResponse) error {
	for _, name := range r.SubscribedTopicNames {
		if t, err := s.caller.VisibleTopic(name); err == nil && s.caller.IsDirect(t.Partitions[0]) {
			resp.ErrorCode, resp.ErrorMessage = codeAndMessage(errDirectShare(name))
			return nil
		}
	}
	out, err := s.options.Coordinator.ShareHeartbeat(&s.caller, r.GroupID, &share.Heartbeat{
		Member:     r.MemberID,
		Epoch:      r.MemberEpoch,
		ClientID:   s.clientID,
		ClientHost: s.clientHost(),
		Rack:       r.RackID,
		Topics:     r.SubscribedTopicNames,
	})
	if err != nil {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		return nil
	}
	resp.MemberID = &r.MemberID
	resp.MemberEpoch = out.Epoch
	resp.HeartbeatIntervalMillis = int32(out.Interval.Milliseconds())
	if out.Topics != nil {
		resp.Assignment = new(kmsg.ShareGroupHeartbeatResponseAssignment)
	}
	for _, t := range out.Topics {
		// The topic may have been created after the member has subscribed to it.
		if found, err := s.caller.TopicByID(t.ID); err == nil && s.caller.IsDirect(found.Partitions[0]) {
			resp.Assignment = nil
			resp.ErrorCode, resp.ErrorMessage = codeAndMessage(errDirectShare(found.Name))
			return nil
		}
		indexes, err := s.allPartitions(t)
		if err != nil {
			return err
		}
		resp.Assignment.TopicPartitions = append(resp.Assignment.TopicPartitions,
			kmsg.ShareGroupHeartbeatResponseAssignmentTopicPartition{TopicID: t.ID, Partitions: indexes})
	}
	return nil
}

func errDirectShare(topic string) error {
	return errcode.New(errcode.InvalidRequest,
		"Kafka's share consumers cannot read the direct topic %q: use a consumer group, or a queue over HTTP", topic)
}

// allPartitions returns the partition indexes of t (0, 1, ...) for use in a response. It returns an error only if
// memory for the response cannot be reserved.
func (s *session) allPartitions(t assignor.Topic) ([]int32, error) {
	// Reserve memory for the slice and for its encoded form, at 4 bytes per index.
	if err := s.Meter.Take((1 + limit.GrowthFactor) * (assignedMemory + 4*int(t.Partitions))); err != nil {
		return nil, err
	}
	indexes := make([]int32, t.Partitions)
	for i := range indexes {
		indexes[i] = int32(i)
	}
	return indexes, nil
}
