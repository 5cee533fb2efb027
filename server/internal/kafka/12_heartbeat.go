package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/groups"
)

// Heartbeat keeps a member in its group, or tells it to join again. Required permission: read on the group.
func init() {
	register(requestType{
		key: kmsg.Heartbeat, minVersion: 0, maxVersion: 4,
		handle: reply(heartbeat),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: group, generation, member id, instance id.
		layout: []field{text, fixed(4), text, text.since(3)},
	})
}

func heartbeat(s *session, r *kmsg.HeartbeatRequest, resp *kmsg.HeartbeatResponse) error {
	resp.ErrorCode = errorCode(s.options.Coordinator.Heartbeat(&s.caller, r.Group, groups.Sender{
		ID:         r.MemberID,
		Instance:   r.InstanceID,
		Generation: r.Generation,
	}))
	return nil
}
