package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
)

// ShareGroupHeartbeat lets a member join a share group, stay in it, or leave it (KIP-932). Right: read on the group, and describe on each
// topic that it names.
//
//   - Each member gets all partitions of its topics, with its first answer.
//   - A new leader knows no members, so they join again.
func init() {
	register(requestType{
		key: kmsg.ShareGroupHeartbeat, min: 1, max: 1, answer: reply(shareGroupHeartbeat),
		layout: []field{text, text, fixed(4), text, values(text)},
	})
}

func shareGroupHeartbeat(s *session, r *kmsg.ShareGroupHeartbeatRequest, a *kmsg.ShareGroupHeartbeatResponse) error {
	out, err := s.options.Coordinator.ShareHeartbeat(&s.caller, r.GroupID, &share.Heartbeat{
		Member: r.MemberID, Epoch: r.MemberEpoch, ClientID: s.client, ClientHost: s.clientHost(), Rack: r.RackID, Topics: r.SubscribedTopicNames,
	})
	if err != nil {
		a.ErrorCode, a.ErrorMessage = codeAndText(err)
		return nil
	}
	a.MemberID, a.MemberEpoch, a.HeartbeatIntervalMillis = &r.MemberID, out.Epoch, int32(out.Interval.Milliseconds())
	if out.Topics != nil {
		a.Assignment = new(kmsg.ShareGroupHeartbeatResponseAssignment)
	}
	for _, t := range out.Topics {
		indexes, err := s.allPartitions(t)
		if err != nil {
			return err
		}
		a.Assignment.TopicPartitions = append(a.Assignment.TopicPartitions,
			kmsg.ShareGroupHeartbeatResponseAssignmentTopicPartition{TopicID: t.ID, Partitions: indexes})
	}
	return nil
}

// allPartitions returns the indexes of a topic's partitions for an answer. The error is that of the meter.
func (s *session) allPartitions(t assignor.Topic) ([]int32, error) {
	if err := s.Meter.Take((1 + limit.GrowthFactor) * (assignedMemory + 4*int(t.Partitions))); err != nil {
		return nil, err
	}
	indexes := make([]int32, t.Partitions)
	for i := range indexes {
		indexes[i] = int32(i)
	}
	return indexes, nil
}
