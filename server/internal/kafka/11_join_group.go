package kafka

import (
	"cmp"
	"net"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/groups"
)

// JoinGroup lets a member take part in the next generation of a group. Right: read on the group.
//
//   - The answer follows when all members have joined. The group's leader gets all members.
func init() {
	register(api{
		key: kmsg.JoinGroup, min: 0, max: 8, answer: reply(joinGroup),
		layout: []field{text, fixed(4), fixed(4).since(1), text, text.since(5), text, structs(text, blob), text.since(8)},
	})
}

func joinGroup(s *session, r *kmsg.JoinGroupRequest, a *kmsg.JoinGroupResponse) error {
	host, _, _ := net.SplitHostPort(s.RemoteAddr().String())
	p := groups.Profile{
		Instance: orEmpty(r.InstanceID), ClientID: s.client, ClientHost: "/" + host,
		Session: time.Duration(r.SessionTimeoutMillis) * time.Millisecond, Rebalance: time.Duration(r.RebalanceTimeoutMillis) * time.Millisecond,
	}
	if r.Version == 0 {
		p.Rebalance = p.Session
	}
	for _, o := range r.Protocols {
		p.Protocols = append(p.Protocols, groups.Protocol{Name: o.Name, Metadata: slices.Clone(o.Metadata)})
	}
	group, member := r.Group, r.MemberID
	pending := s.options.Groups.Join(&s.caller, group, groups.JoinRequest{Profile: p, Member: member, Type: r.ProtocolType, Confirm: r.Version >= 4})
	out, refused := awaitGroup(s, r, pending)
	if refused == nil && out.Assigns {
		described, err := s.options.Groups.Describe(&s.caller, group)
		if err != nil {
			return err
		}
		refused = described[0].Err
		for _, m := range described[0].Members {
			a.Members = append(a.Members, kmsg.JoinGroupResponseMember{MemberID: m.ID, InstanceID: orNull(m.Instance), ProtocolMetadata: m.Metadata})
		}
	}
	a.ErrorCode, a.Generation, a.MemberID = code(refused), -1, cmp.Or(out.Member, member)
	if refused == nil {
		a.Generation, a.LeaderID, a.ProtocolType, a.Protocol = out.Generation, out.Leader, &out.Type, &out.Protocol
	}
	return nil
}

// awaitGroup frees the request, and waits for its answer.
func awaitGroup[R, T any](s *session, request *R, pending *coordinator.Pending[T]) (T, error) {
	*request = *new(R)
	s.dropFrame()
	s.Meter.FreeRequest()
	return pending.Wait(&s.caller)
}

// orNull returns a nullable string of a response.
func orNull(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}
