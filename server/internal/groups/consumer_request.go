package groups

import (
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
)

// maxTopicNames limits the total size of the topic names in a subscription, including a 2-byte length for each.
const maxTopicNames = 1 << 20

// ConsumerRequest is a ConsumerGroupHeartbeat request (KIP-848). It must pass [ConsumerRequest.Check] before it is
// given to the state machine, which may keep its slices.
type ConsumerRequest struct {
	Member string
	// Epoch is the last member epoch that the member has received, or JoinEpoch, LeaveEpoch or StaticLeaveEpoch.
	Epoch                int32
	ClientID, ClientHost string
	// The member counts against the memory quota of Owner. Pattern matches only topics that User may describe.
	Owner, User string
	// TopicsVersion grows when partitions are created or deleted. It is never 0, and must be read before the request
	// computes an assignment.
	TopicsVersion uint64
	// CheckTopic returns an error unless User may describe a topic. The machine calls it when the request upgrades a
	// classic group.
	CheckTopic func(name string) error

	// These fields are nil if they have not changed since the last request.
	Instance, Rack, Assignor *string
	// Rebalance is how long the member may take to give up partitions.
	Rebalance *time.Duration
	Topics    []string
	Pattern   *string
	// Owned has the partitions that the member reads.
	Owned []assignor.Partition

	// These fields are set only if the request was converted from a classic member's JoinGroup.
	classic        *classicState
	classicSession time.Duration
}

// Check validates the request, and sorts and deduplicates its lists. It does not check the syntax of Pattern. Where
// Kafka has the same rule, the error message is Kafka's.
func (r *ConsumerRequest) Check(group string) error {
	slices.Sort(r.Topics)
	slices.SortFunc(r.Owned, assignor.Compare)
	r.Topics = slices.Clone(slices.Compact(r.Topics)) // the state machine must not keep the longer array alive
	r.Owned = slices.Compact(r.Owned)
	for _, id := range []struct {
		name  string
		value *string
	}{{"MemberId", &r.Member}, {"GroupId", &group}, {"InstanceId", r.Instance}, {"RackId", r.Rack}} {
		switch {
		case id.value == nil:
		case strings.TrimSpace(*id.value) == "":
			return errcode.New(errcode.InvalidRequest, "%s can't be empty.", id.name)
		case !validName(*id.value):
			return errcode.New(errcode.InvalidRequest, "%s can have at most %d bytes of UTF-8.", id.name, maxName)
		}
	}
	if problem := r.problem(); problem != "" {
		return errcode.New(errcode.InvalidRequest, "%s", problem)
	}
	if r.Assignor != nil && assignors[*r.Assignor] == nil {
		return errcode.New(errcode.UnknownAssignor,
			"ServerAssignor %s is not supported. Supported assignors: uniform, range.", *r.Assignor)
	}
	return nil
}

// problem says why the fields of a request do not suit its epoch, or are too long. It returns "" for a valid request.
func (r *ConsumerRequest) problem() string {
	switch joins := r.Epoch == JoinEpoch; {
	case joins && r.Rebalance == nil:
		return "RebalanceTimeoutMs must be provided in first request."
	case joins && (r.Owned == nil || len(r.Owned) > 0):
		return "TopicPartitions must be empty when (re-)joining."
	case joins && r.Topics == nil && r.Pattern == nil:
		return "Either SubscribedTopicNames or SubscribedTopicRegex must be non-null when (re-)joining."
	case r.Epoch == StaticLeaveEpoch && r.Instance == nil:
		return "InstanceId can't be null."
	case r.Epoch < StaticLeaveEpoch:
		return "MemberEpoch is invalid."
	case namesBytes(r.Topics) > maxTopicNames:
		return "SubscribedTopicNames can have at most 1 MiB: subscribe to a pattern."
	}
	return ""
}

// namesBytes returns the encoded size of topic names, including a 2-byte length for each.
func namesBytes(names []string) (n int) {
	for _, name := range names {
		n += 2 + len(name)
	}
	return n
}

// hasAllFields reports whether a heartbeat carries the member's full state instead of only changes. Clients send a full
// heartbeat after an error, and expect their assignment in the response.
func (r *ConsumerRequest) hasAllFields() bool {
	return r.Rebalance != nil && (r.Topics != nil || r.Pattern != nil) && r.Owned != nil
}
