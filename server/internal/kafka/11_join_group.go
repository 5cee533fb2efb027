package kafka

import (
	"errors"
	"net"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
)

// JoinGroup lets a member take part in the next generation of a group. Required permission: read on the group.
//
//   - The response is sent once all members have joined. The group's leader gets the list of members.
//   - A static member that restarts with other topics causes a rebalance. In Kafka, it keeps its old partitions.
//   - If the group uses the consumer protocol (KIP-848), the response is immediate (docs/internals/mixed-groups.md).
//     Unlike in Kafka, the member then needs the describe permission on its topics.
func init() {
	register(requestType{
		key: kmsg.JoinGroup, minVersion: 0, maxVersion: 9,
		handle: reply(joinGroup),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{
			text,                // group
			fixed(4),            // session timeout
			fixed(4).since(1),   // rebalance timeout
			text,                // member id
			text.since(5),       // instance id
			text,                // protocol type
			structs(text, blob), // protocols
			text.since(8),       // reason
		},
	})
}

// joinRequest converts a JoinGroup request for the coordinator. The result does not refer to the request's buffer.
func joinRequest(s *session, r *kmsg.JoinGroupRequest) groups.JoinRequest {
	profile := groups.Profile{
		Instance: r.InstanceID, ClientID: s.clientID, ClientHost: s.clientHost(),
		Session:   time.Duration(r.SessionTimeoutMillis) * time.Millisecond,
		Rebalance: time.Duration(r.RebalanceTimeoutMillis) * time.Millisecond,
	}
	if r.Version == 0 {
		profile.Rebalance = profile.Session
	}
	for _, o := range r.Protocols {
		profile.Protocols = append(profile.Protocols, groups.Protocol{Name: o.Name, Metadata: slices.Clone(o.Metadata)})
	}
	return groups.JoinRequest{
		Profile: profile,
		Member:  r.MemberID,
		Type:    r.ProtocolType,
		// Newer clients can rejoin with the member id that they are given (KIP-394), and can be told to skip the
		// assignment (KIP-814).
		RequireKnownMemberID: r.Version >= 4,
		CanSkip:              r.Version >= 9,
	}
}

// joinGroup handles JoinGroup. It blocks until the group's next generation begins, or the member is refused.
func joinGroup(s *session, r *kmsg.JoinGroupRequest, resp *kmsg.JoinGroupResponse) error {
	// Copy these now, because awaitGroup zeroes r.
	group, member := r.Group, r.MemberID
	pending := s.options.Coordinator.Join(&s.caller, group, joinRequest(s, r))
	joined, joinErr := awaitGroup(s, r, pending)
	// The group's leader computes the assignment, so it gets the list of members.
	if joinErr == nil && joined.Member == joined.Leader {
		described, err := s.options.Coordinator.Describe(&s.caller, group)
		if err != nil {
			return err
		}
		joinErr = described[0].Err
		members := described[0].Members
		if joinErr == nil && described[0].Kind != groups.Classic { // the group was upgraded since the generation began
			members, joinErr = nil, errcode.Rebalancing
		}
		for _, m := range members {
			if !m.New { // skip members that joined after the generation began
				resp.Members = append(resp.Members, kmsg.JoinGroupResponseMember{
					MemberID:         m.ID,
					InstanceID:       m.Instance,
					ProtocolMetadata: m.Metadata,
				})
			}
		}
	}
	resp.ErrorCode = errorCode(joinErr)
	resp.Generation = -1
	resp.MemberID = joined.Member
	if joinErr == nil {
		resp.Generation, resp.LeaderID, resp.SkipAssignment = joined.Generation, joined.Leader, joined.Skip
		resp.ProtocolType = &joined.Type
		resp.Protocol = orNull(joined.Protocol)
		return nil
	}
	idStillUsable := !errors.Is(joinErr, errcode.UnknownMember) && !errors.Is(joinErr, errcode.GroupForbidden)
	if joined.Member == "" && idStillUsable {
		resp.MemberID = member // some clients take their id from each response
	}
	return nil
}

// clientHost returns the client's IP address as Kafka shows it for a group member, such as "/10.0.0.1".
func (s *session) clientHost() string {
	host, _, _ := net.SplitHostPort(s.RemoteAddr().String())
	return "/" + host
}

// awaitGroup waits for the coordinator's response to a JoinGroup or SyncGroup request. A rebalance can take long, so it
// first zeroes the request and releases its memory.
func awaitGroup[R, T any](s *session, request *R, pending *coordinator.Pending[T]) (T, error) {
	*request = *new(R)
	s.dropFrame()
	s.Meter.FreeRequest()
	return pending.Wait(&s.caller)
}

// orNull converts s to a nullable string of Kafka's protocol, in which "" becomes null.
func orNull(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}
