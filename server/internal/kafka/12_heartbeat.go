package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/groups"
)

// Heartbeat keeps a member in its group, or tells it to join again. Required permission: read on the group.
func init() {
	register(requestType{
		key: kmsg.Heartbeat, min: 0, max: 4, handle: reply(heartbeat),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{text, fixed(4), text, text.since(3)},
	})
}

func heartbeat(s *session, r *kmsg.HeartbeatRequest, resp *kmsg.HeartbeatResponse) error {
	resp.ErrorCode = code(s.options.Coordinator.Heartbeat(&s.caller, r.Group, groups.Sender{
		ID:         r.MemberID,
		Instance:   r.InstanceID,
		Generation: r.Generation,
	}))
	return nil
}
