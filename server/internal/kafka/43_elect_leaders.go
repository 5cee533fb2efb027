package kafka

import (
	"cmp"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
)

// ElectLeaders is validated, but has no effect. Required permission: alter on the cluster.
//
//   - The leader of the cluster is the preferred leader of each partition, so no election is needed.
//   - Only a majority of the voters can elect a leader. There are no unclean elections.
func init() {
	register(requestType{
		key: kmsg.ElectLeaders, minVersion: 0, maxVersion: 2,
		handle: reply(electLeaders),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: election type, topics with their partitions, timeout.
		layout: []field{fixed(1).since(1), structs(text, values(fixed(4))), fixed(4)},
	})
}

// The values of ElectionType in an ElectLeaders request.
const (
	preferredElection = 0
	uncleanElection   = 1
)

// electLeaders handles ElectLeaders without electing anyone, because the Raft leader leads all partitions. Each
// partition gets ELECTION_NOT_NEEDED or, if the cluster has no leader, the error that no leader is available.
func electLeaders(s *session, r *kmsg.ElectLeadersRequest, resp *kmsg.ElectLeadersResponse) error {
	inventory, requestErr := s.inventory(api.PermissionAlter)
	allTopics := r.Topics == nil
	hasTopics := allTopics || len(r.Topics) > 0
	validType := r.ElectionType == preferredElection || r.ElectionType == uncleanElection
	if requestErr == nil && hasTopics && !validType {
		requestErr = fmt.Errorf("%w: type of election %d: must be 0 or 1", kerr.InvalidRequest, r.ElectionType)
	}
	resp.ErrorCode = errorCode(requestErr)
	outcome := kerr.ElectionNotNeeded
	if cluster := s.clusterView(); cluster.leaderErr != nil && r.ElectionType == preferredElection {
		outcome = kerr.PreferredLeaderNotAvailable
	} else if cluster.leaderErr != nil {
		outcome = kerr.EligibleLeadersNotAvailable
	}
	if allTopics && requestErr == nil {
		return electAll(s, inventory, outcome, resp)
	}
	for _, t := range r.Topics {
		out := kmsg.ElectLeadersResponseTopic{Topic: t.Topic}
		for _, index := range t.Partitions {
			err := requestErr
			if err == nil {
				err = cmp.Or(checkPartitionExists(inventory, t.Topic, index), error(outcome))
			}
			p := kmsg.ElectLeadersResponseTopicPartition{Partition: index}
			p.ErrorCode, p.ErrorMessage = codeAndMessage(err)
			out.Partitions = append(out.Partitions, p)
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}

// electAll fills in the response to an ElectLeaders request for all topics. Every partition gets the error code of
// outcome, except that partitions are omitted if outcome is ELECTION_NOT_NEEDED.
func electAll(s *session, inventory *admin.Inventory, outcome *kerr.Error, resp *kmsg.ElectLeadersResponse) error {
	// Visiting many topics is slow, so each user may run only a few such requests at once.
	leave, err := s.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	for t := range inventory.Topics() {
		if outcome == kerr.ElectionNotNeeded {
			t.Partitions = nil
		}
		// Reserve memory for the response, capped at what one request may use.
		if err := s.Meter.Take(min(metadataMemory(t.Name, len(t.Partitions)), s.Meter.Remaining())); err != nil {
			return err
		}
		out := kmsg.ElectLeadersResponseTopic{Topic: t.Name}
		for i := range t.Partitions {
			out.Partitions = append(out.Partitions, kmsg.ElectLeadersResponseTopicPartition{
				Partition: int32(i),
				ErrorCode: outcome.Code,
			})
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}
