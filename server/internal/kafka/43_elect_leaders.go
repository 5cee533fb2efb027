package kafka

import (
	"cmp"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// ElectLeaders changes nothing. Right: alter on the cluster.
//
//   - The leader of the cluster is the preferred leader of each partition, so no election is needed.
//   - Only a majority of the voters can elect a leader. There are no unclean elections.
func init() {
	register(requestType{
		key: kmsg.ElectLeaders, min: 0, max: 2, answer: reply(electLeaders),
		layout: []field{fixed(1).since(1), structs(text, values(fixed(4))), fixed(4)},
	})
}

// The types of elections.
const (
	preferredElection = 0
	uncleanElection   = 1
)

func electLeaders(s *session, r *kmsg.ElectLeadersRequest, a *kmsg.ElectLeadersResponse) error {
	inventory, refused := s.inventory(api.PermissionAlter)
	empty := r.Topics != nil && len(r.Topics) == 0
	if refused == nil && !empty && r.ElectionType != preferredElection && r.ElectionType != uncleanElection {
		refused = fmt.Errorf("%w: type of election %d: must be 0 or 1", kerr.InvalidRequest, r.ElectionType)
	}
	a.ErrorCode = code(refused)
	outcome := kerr.ElectionNotNeeded
	if b := s.brokers(); b.unknown != nil && r.ElectionType == preferredElection {
		outcome = kerr.PreferredLeaderNotAvailable
	} else if b.unknown != nil {
		outcome = kerr.EligibleLeadersNotAvailable
	}
	if r.Topics == nil && refused == nil {
		return electAll(s, inventory, outcome, a)
	}
	for _, t := range r.Topics {
		out := kmsg.ElectLeadersResponseTopic{Topic: t.Topic}
		for _, index := range t.Partitions {
			err := refused
			if err == nil {
				err = cmp.Or(checkPartition(inventory, t.Topic, index), error(outcome))
			}
			p := kmsg.ElectLeadersResponseTopicPartition{Partition: index}
			p.ErrorCode, p.ErrorMessage = codeAndText(err)
			out.Partitions = append(out.Partitions, p)
		}
		a.Topics = append(a.Topics, out)
	}
	return nil
}

// electAll lists all topics, with the partitions that need an election.
func electAll(s *session, inventory *broker.Inventory, outcome *kerr.Error, a *kmsg.ElectLeadersResponse) error {
	leave, err := s.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	for t := range inventory.Topics() {
		if outcome == kerr.ElectionNotNeeded {
			t.Partitions = nil
		}
		if err := s.Meter.Take(min(metadataMemory(t.Name, len(t.Partitions)), s.Meter.FreeSpace())); err != nil {
			return err
		}
		out := kmsg.ElectLeadersResponseTopic{Topic: t.Name}
		for i := range t.Partitions {
			out.Partitions = append(out.Partitions, kmsg.ElectLeadersResponseTopicPartition{Partition: int32(i), ErrorCode: outcome.Code})
		}
		a.Topics = append(a.Topics, out)
	}
	return nil
}
