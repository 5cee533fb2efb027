package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
)

// SyncGroup returns a member's assignment. Required permission: read on the group.
//
//   - The group's leader sends the assignments of all members. The other members wait for it.
//   - A member that does not send this request within the rebalance timeout is removed.
func init() {
	register(requestType{
		key: kmsg.SyncGroup, minVersion: 0, maxVersion: 5,
		handle: reply(syncGroup),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: group, generation, member id, instance id, protocol type, protocol, assignments.
		layout: []field{text, fixed(4), text, text.since(3), text.since(5), text.since(5), structs(text, blob)},
	})
}

// syncGroup handles SyncGroup. It blocks until the group's leader has sent the assignments, and returns this member's.
func syncGroup(s *session, r *kmsg.SyncGroupRequest, resp *kmsg.SyncGroupResponse) error {
	if r.Version >= 5 && (r.ProtocolType == nil || r.Protocol == nil) {
		resp.ErrorCode = errorCode(errcode.InconsistentProtocol)
		return nil
	}
	sync := groups.SyncRequest{
		Sender: groups.Sender{ID: r.MemberID, Instance: r.InstanceID, Generation: r.Generation},
		Type:   r.ProtocolType, Protocol: r.Protocol, Assignments: map[string][]byte{},
	}
	for _, o := range r.GroupAssignment {
		sync.Assignments[o.MemberID] = slices.Clone(o.MemberAssignment)
	}
	out, err := awaitGroup(s, r, s.options.Coordinator.Sync(&s.caller, r.Group, sync))
	resp.ErrorCode = errorCode(err)
	if err == nil {
		resp.ProtocolType, resp.Protocol, resp.MemberAssignment = &out.Type, &out.Protocol, out.Assignment
	}
	// Count the response against the memory limit.
	return s.Meter.Take(2 * len(resp.MemberAssignment))
}
