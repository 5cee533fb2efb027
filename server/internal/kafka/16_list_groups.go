package kafka

import (
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/limit"
)

// ListGroups lists the groups that this node coordinates, and on which the client has the right describe.
//
//   - Clients ask all nodes, so a follower answers with an empty list.
func init() {
	register(api{key: kmsg.ListGroups, min: 0, max: 4, answer: reply(listGroups), layout: []field{values(text).since(4)}})
}

func listGroups(s *session, r *kmsg.ListGroupsRequest, a *kmsg.ListGroupsResponse) error {
	all, err := s.options.Groups.List(&s.caller)
	if errors.Is(err, fault.NotCoordinator) {
		if s.brokers().unknown != nil || s.caller.CheckLeader() == nil {
			a.ErrorCode = kerr.CoordinatorLoadInProgress.Code // clients try again
		}
		return nil
	}
	if err != nil {
		return err
	}
	slices.Sort(r.StatesFilter)
	size := 0
	for _, d := range all {
		if _, wanted := slices.BinarySearch(r.StatesFilter, string(d.State)); wanted || len(r.StatesFilter) == 0 {
			size += len(d.Name) + len(d.Type)
			a.Groups = append(a.Groups, kmsg.ListGroupsResponseGroup{Group: d.Name, ProtocolType: d.Type, GroupState: string(d.State)})
		}
	}
	return s.Meter.Take(limit.GrowthFactor * size)
}
