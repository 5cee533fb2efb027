package kafka

import (
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/errcode"
)

// DescribeQuorum describes the voters and learners, as the leader knows them. Required permission: describe on the
// cluster.
//
//   - The offsets count the records of all topics, because Zue replicates records and metadata in a single log.
func init() {
	register(requestType{
		key: kmsg.DescribeQuorum, minVersion: 0, maxVersion: 2,
		handle: reply(describeQuorum),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(text, structs(fixed(4)))},
	})
}

// quorumTopic is the name of the KRaft metadata log in Kafka.
const quorumTopic = "__cluster_metadata"

type replicaState = kmsg.DescribeQuorumResponseTopicPartitionReplicaState

// describeQuorum handles DescribeQuorum. It presents Zue's Raft log as KRaft's metadata partition,
// __cluster_metadata-0.
func describeQuorum(s *session, r *kmsg.DescribeQuorumRequest, resp *kmsg.DescribeQuorumResponse) error {
	q, err := s.options.Nodes.Quorum(&s.caller)
	if errors.Is(err, errcode.ClusterForbidden) {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		return nil
	}
	namesQuorumLog := len(r.Topics) == 1 && r.Topics[0].Topic == quorumTopic &&
		len(r.Topics[0].Partitions) == 1 && r.Topics[0].Partitions[0].Partition == 0
	if !namesQuorumLog {
		err = kerr.UnknownTopicOrPartition
	}
	resp.ErrorMessage = new("")
	for _, t := range r.Topics {
		out := kmsg.DescribeQuorumResponseTopic{Topic: t.Topic}
		for _, in := range t.Partitions {
			p := kmsg.DescribeQuorumResponseTopicPartition{Partition: in.Partition}
			p.ErrorCode, p.ErrorMessage = codeAndMessage(err)
			if err == nil {
				p = quorumPartition(&q)
			}
			out.Partitions = append(out.Partitions, p)
		}
		resp.Topics = append(resp.Topics, out)
	}
	for _, n := range s.advertisedNodes(q.Nodes) {
		if err == nil && slices.Contains(q.Voters, uint16(n.NodeID)) {
			listeners := []kmsg.DescribeQuorumResponseNodeListener{
				{Name: "CONTROLLER", Host: n.Host, Port: uint16(n.Port)},
			}
			resp.Nodes = append(resp.Nodes, kmsg.DescribeQuorumResponseNode{NodeID: n.NodeID, Listeners: listeners})
		}
	}
	return nil
}

// quorumPartition presents the leader's view of replication as the metadata partition of a DescribeQuorum response.
func quorumPartition(q *admin.Quorum) kmsg.DescribeQuorumResponseTopicPartition {
	now := time.Now().UnixMilli()
	p := kmsg.DescribeQuorumResponseTopicPartition{
		ErrorMessage: new(""), LeaderID: int32(q.Node), LeaderEpoch: int32(q.Term), HighWatermark: int64(q.Committed),
		CurrentVoters: []replicaState{
			{ReplicaID: int32(q.Node), LogEndOffset: int64(q.End), LastFetchTimestamp: now, LastCaughtUpTimestamp: now},
		},
	}
	for _, r := range q.Replicas {
		state := replicaState{
			ReplicaID:             int32(r.Node),
			LogEndOffset:          -1,
			LastFetchTimestamp:    -1,
			LastCaughtUpTimestamp: -1,
		}
		// Lag is nil if the leader does not know where the replica's log ends.
		if r.Lag != nil {
			state.LogEndOffset, state.LastFetchTimestamp = int64(r.End), now-r.LastContactMillis
		}
		// The leader does not record when a lagging replica was last caught up.
		if r.InSync {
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
