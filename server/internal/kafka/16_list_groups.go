package kafka

import (
	"errors"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// ListGroups lists the groups that this node coordinates and that the user may describe. A user with the describe
// permission on the cluster sees all groups.
//
//   - Clients ask all nodes, so a follower responds with an empty list.
func init() {
	register(requestType{
		key: kmsg.ListGroups, minVersion: 0, maxVersion: 5,
		handle: reply(listGroups),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: states, types.
		layout: []field{values(text).since(4), values(text).since(5)},
	})
}

// listGroups handles ListGroups, with its optional filters for type and state.
func listGroups(s *session, r *kmsg.ListGroupsRequest, resp *kmsg.ListGroupsResponse) error {
	all, err := s.options.Coordinator.List(&s.caller)
	if errors.Is(err, errcode.NotCoordinator) {
		resp.ErrorCode = s.nonCoordinatorListCode()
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
		wantedType := len(types) == 0 || types[d.Kind.String()]
		wantedState := len(states) == 0 || states[strings.ToLower(string(d.State))]
		if wantedType && wantedState {
			size += len(d.Name) + len(d.Type)
			resp.Groups = append(resp.Groups, kmsg.ListGroupsResponseGroup{
				Group: d.Name, ProtocolType: d.Type, GroupState: string(d.State), GroupType: d.Kind.String(),
			})
		}
	}
	// Count the response against the memory limit.
	return s.Meter.Take(limit.GrowthFactor * size)
}

// nonCoordinatorListCode returns the error code for ListGroups or ListTransactions on a node that is not acting as the
// coordinator. Clients ask all nodes, so a follower returns 0 and an empty list. The client must retry if there is no
// leader, or if this node is the leader but has not loaded its groups yet.
func (s *session) nonCoordinatorListCode() int16 {
	noLeader := s.clusterView().leaderErr != nil
	if noLeader || s.caller.CheckLeader() == nil {
		return kerr.CoordinatorLoadInProgress.Code // clients try again
	}
	return 0
}
