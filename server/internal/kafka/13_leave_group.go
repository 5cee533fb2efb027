package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/groups"
)

// LeaveGroup removes members from a group. Required permission: read on the group.
func init() {
	register(requestType{
		key: kmsg.LeaveGroup, minVersion: 0, maxVersion: 5,
		handle: reply(leaveGroup),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: group, member id, members.
		layout: []field{text, text.until(2), structs(text, text, text.since(5)).since(3)},
	})
}

// leaveGroup handles LeaveGroup. Before version 3, a request has a single member, whose error is that of the response.
func leaveGroup(s *session, r *kmsg.LeaveGroupRequest, resp *kmsg.LeaveGroupResponse) error {
	single := r.Version < 3
	if single {
		r.Members = []kmsg.LeaveGroupRequestMember{{MemberID: r.MemberID}}
	}
	var members []groups.Sender
	for _, m := range r.Members {
		members = append(members, groups.Sender{ID: m.MemberID, Instance: m.InstanceID})
	}
	memberErrs, err := s.options.Coordinator.Leave(&s.caller, r.Group, members)
	if err == nil && single {
		err = memberErrs[0]
	}
	resp.ErrorCode = errorCode(err)
	if err != nil {
		return nil
	}
	for i, m := range r.Members {
		resp.Members = append(resp.Members, kmsg.LeaveGroupResponseMember{
			MemberID:   m.MemberID,
			InstanceID: m.InstanceID,
			ErrorCode:  errorCode(memberErrs[i]),
		})
	}
	return nil
}
