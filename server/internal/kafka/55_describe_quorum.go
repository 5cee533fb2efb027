package kafka

import (
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// DescribeQuorum describes the voters and learners, as the leader knows them. Right: describe on the cluster.
//
//   - The offsets are global ones: Zue's one log has the records of all topics, not only metadata.
func init() {
	register(requestType{key: kmsg.DescribeQuorum, min: 0, max: 2, answer: reply(describeQuorum), layout: []field{structs(text, structs(fixed(4)))}})
}

// quorumTopic is Kafka's name for the log of its quorum.
const quorumTopic = "__cluster_metadata"

type replicaState = kmsg.DescribeQuorumResponseTopicPartitionReplicaState

func describeQuorum(s *session, r *kmsg.DescribeQuorumRequest, a *kmsg.DescribeQuorumResponse) error {
	q, err := s.caller.Quorum()
	if errors.Is(err, errcode.ClusterForbidden) {
		a.ErrorCode, a.ErrorMessage = codeAndText(err)
		return nil
	}
	if len(r.Topics) != 1 || r.Topics[0].Topic != quorumTopic || len(r.Topics[0].Partitions) != 1 || r.Topics[0].Partitions[0].Partition != 0 {
		err = kerr.UnknownTopicOrPartition
	}
	a.ErrorMessage = new("")
	for _, t := range r.Topics {
		out := kmsg.DescribeQuorumResponseTopic{Topic: t.Topic}
		for _, in := range t.Partitions {
			p := kmsg.DescribeQuorumResponseTopicPartition{Partition: in.Partition}
			p.ErrorCode, p.ErrorMessage = codeAndText(err)
			if err == nil {
				p = quorumPartition(&q)
			}
			out.Partitions = append(out.Partitions, p)
		}
		a.Topics = append(a.Topics, out)
	}
	for _, n := range s.nodes(q.Nodes) {
		if err == nil && slices.Contains(q.Voters, uint16(n.NodeID)) {
			listeners := []kmsg.DescribeQuorumResponseNodeListener{{Name: "CONTROLLER", Host: n.Host, Port: uint16(n.Port)}}
			a.Nodes = append(a.Nodes, kmsg.DescribeQuorumResponseNode{NodeID: n.NodeID, Listeners: listeners})
		}
	}
	return nil
}

func quorumPartition(q *broker.Quorum) kmsg.DescribeQuorumResponseTopicPartition {
	now := time.Now().UnixMilli()
	p := kmsg.DescribeQuorumResponseTopicPartition{
		ErrorMessage: new(""), LeaderID: int32(q.Node), LeaderEpoch: int32(q.Term), HighWatermark: int64(q.Committed),
		CurrentVoters: []replicaState{{ReplicaID: int32(q.Node), LogEndOffset: int64(q.End), LastFetchTimestamp: now, LastCaughtUpTimestamp: now}},
	}
	for _, r := range q.Replicas {
		state := replicaState{ReplicaID: int32(r.Node), LogEndOffset: -1, LastFetchTimestamp: -1, LastCaughtUpTimestamp: -1}
		if r.Lag != nil {
			state.LogEndOffset, state.LastFetchTimestamp = int64(r.End), now-r.LastContactMillis
		}
		if r.InSync { // the leader does not remember when the other members were
			state.LastCaughtUpTimestamp = state.LastFetchTimestamp
		}
		if r.Kind == "voter" {
			p.CurrentVoters = append(p.CurrentVoters, state)
		} else {
			p.Observers = append(p.Observers, state)
		}
	}
	return p
}
