package kafka

import (
	"errors"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// ListGroups lists the groups that this node coordinates, and on which the client has the right describe.
// The same right on the cluster shows all groups.
//
//   - Clients ask all nodes, so a follower answers with an empty list.
func init() {
	register(requestType{key: kmsg.ListGroups, min: 0, max: 5, answer: reply(listGroups), layout: []field{values(text).since(4), values(text).since(5)}})
}

func listGroups(s *session, r *kmsg.ListGroupsRequest, a *kmsg.ListGroupsResponse) error {
	all, err := s.options.Coordinator.List(&s.caller)
	if errors.Is(err, errcode.NotCoordinator) {
		a.ErrorCode = s.codeWithoutList()
		return nil
	}
	if err != nil {
		return err
	}
	types, states := map[string]bool{}, map[string]bool{}
	for _, t := range r.TypesFilter {
		types[strings.ToLower(t)] = true
	}
	for _, state := range r.StatesFilter {
		states[strings.ToLower(strings.TrimSpace(state))] = true
	}
	size := 0
	for _, d := range all {
		wantedType, wantedState := len(types) == 0 || types[d.Kind.String()], len(states) == 0 || states[strings.ToLower(string(d.State))]
		if wantedType && wantedState {
			size += len(d.Name) + len(d.Type)
			a.Groups = append(a.Groups, kmsg.ListGroupsResponseGroup{
				Group: d.Name, ProtocolType: d.Type, GroupState: string(d.State), GroupType: d.Kind.String(),
			})
		}
	}
	return s.Meter.Take(limit.GrowthFactor * size)
}

// codeWithoutList returns the code for a list that the coordinator could not give. It is 0 on a follower, whose list is empty.
func (s *session) codeWithoutList() int16 {
	if s.brokers().unknown != nil || s.caller.CheckLeader() == nil {
		return kerr.CoordinatorLoadInProgress.Code // clients try again
	}
	return 0
}
