package server

import (
	"cmp"
	"net"
	"slices"
	"strings"
	"time"
	"unique"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/groups"
)

// groupError returns the code for an error of a request that concerns a group.
func (k *kafkaSession) groupError(err error) int16 {
	code, _ := k.server.kafkaError(err)
	switch code {
	case kerr.NotLeaderForPartition.Code, kerr.KafkaStorageError.Code:
		return kerr.NotCoordinator.Code // clients look for the coordinator, and try again
	case kerr.RequestTimedOut.Code, kerr.NotEnoughReplicas.Code:
		return kerr.CoordinatorNotAvailable.Code
	}
	return code
}

func text(s *string) string {
	if s == nil {
		return ""
	}
	return *s
}

// findCoordinator names the leader, which coordinates all groups.
func (k *kafkaSession) findCoordinator(r *kmsg.FindCoordinatorRequest, a *kmsg.FindCoordinatorResponse) {
	const group = 0
	b := k.brokers()
	a.NodeID, a.Port = -1, -1
	if r.CoordinatorType != group {
		a.ErrorCode, a.ErrorMessage = k.server.kafkaError(errTransactions)
		return
	}
	i := slices.IndexFunc(b.nodes, func(n broker) bool { return n.id == b.leader })
	if i < 0 {
		a.ErrorCode = kerr.CoordinatorNotAvailable.Code
		return
	}
	a.NodeID, a.Host, a.Port = b.nodes[i].id, b.nodes[i].host, b.nodes[i].port
}

// refuseNewerGroup refuses the protocol of KIP-848. If the server did not offer the request, librdkafka would look for another
// coordinator forever, without an error.
func (k *kafkaSession) refuseNewerGroup(_ *kmsg.ConsumerGroupHeartbeatRequest, a *kmsg.ConsumerGroupHeartbeatResponse) {
	a.ErrorCode, a.ErrorMessage = kerr.UnsupportedVersion.Code, new("Zue has only classic consumer groups: set group.protocol=classic")
}

func (k *kafkaSession) joinGroup(r *kmsg.JoinGroupRequest, a *kmsg.JoinGroupResponse) error {
	host, _, _ := net.SplitHostPort(k.conn.RemoteAddr().String())
	in := groups.JoinRequest{
		Group: r.Group, Member: r.MemberID, Instance: text(r.InstanceID), ClientID: k.client, ClientHost: "/" + host, Type: r.ProtocolType,
		Session: time.Duration(r.SessionTimeoutMillis) * time.Millisecond, Confirm: r.Version >= 4, Owner: k.owner(),
	}
	in.Rebalance = in.Session
	if r.Version >= 1 {
		in.Rebalance = time.Duration(r.RebalanceTimeoutMillis) * time.Millisecond
	}
	for i := range r.Protocols {
		in.Protocols = append(in.Protocols, groups.Protocol{Name: r.Protocols[i].Name, Metadata: slices.Clone(r.Protocols[i].Metadata)})
	}
	group := r.Group
	l, err := k.leading(wire.RightRead, group)
	out := groups.JoinResponse{Generation: -1, Member: r.MemberID}
	var leave func()
	if err == nil {
		leave, err = k.enter(k.server.limits.scans) // a join holds the group's lock for long, and ListGroups waits for it
	}
	if err == nil {
		answer := l.Join(&in)
		leave()
		*r = kmsg.JoinGroupRequest{}
		out, err = awaitGroup(k, answer)
	}
	var d groups.Description
	if out.Assigns {
		if err := k.takeForGroup(l, group); err != nil {
			return err
		}
		d, err = l.Describe(group)
	}
	a.ErrorCode, a.Generation, a.MemberID, a.LeaderID = k.groupError(err), out.Generation, out.Member, out.Leader
	if err == nil || a.Version < 7 {
		a.ProtocolType, a.Protocol = &out.Type, &out.Protocol
	}
	for i := range d.Members {
		m := kmsg.NewJoinGroupResponseMember()
		m.MemberID, m.ProtocolMetadata = d.Members[i].ID, d.Members[i].Metadata
		if d.Members[i].Instance != "" {
			m.InstanceID = &d.Members[i].Instance
		}
		a.Members = append(a.Members, m)
	}
	return nil
}

// awaitGroup waits for the answer of a group, without the memory of the request, and only while the client is connected.
// The caller must not refer to the request any more.
func awaitGroup[T any](k *kafkaSession, answer groups.Answer[T]) (T, error) {
	k.dropFrame()
	k.freeRequest()
	ctx, cancel := k.watch(k.server.waits)
	defer cancel()
	return answer.Wait(ctx)
}

// takeForGroup takes the memory for an answer with all members of a group.
func (k *kafkaSession) takeForGroup(l *leading, group string) error {
	_, size := l.Size(group)
	return k.take(growthFactor * int(size))
}

func (k *kafkaSession) syncGroup(r *kmsg.SyncGroupRequest, a *kmsg.SyncGroupResponse) error {
	assignments := map[string][]byte{}
	for i := range r.GroupAssignment {
		assignments[r.GroupAssignment[i].MemberID] = slices.Clone(r.GroupAssignment[i].MemberAssignment)
	}
	l, err := k.leading(wire.RightRead, r.Group)
	if err == nil {
		answer := l.Sync(r.Group, r.MemberID, text(r.InstanceID), r.Generation, assignments)
		*r = kmsg.SyncGroupRequest{}
		var out groups.SyncResponse
		out, err = awaitGroup(k, answer)
		a.ProtocolType, a.Protocol, a.MemberAssignment = &out.Type, &out.Protocol, out.Assignment
	}
	if a.MemberAssignment == nil {
		a.MemberAssignment = []byte{}
	}
	a.ErrorCode = k.groupError(err)
	return k.take(2 * len(a.MemberAssignment))
}

func (k *kafkaSession) heartbeat(r *kmsg.HeartbeatRequest, a *kmsg.HeartbeatResponse) {
	l, err := k.leading(wire.RightRead, r.Group)
	if err == nil {
		err = l.Heartbeat(r.Group, r.MemberID, text(r.InstanceID), r.Generation)
	}
	a.ErrorCode = k.groupError(err)
}

func (k *kafkaSession) leaveGroup(r *kmsg.LeaveGroupRequest, a *kmsg.LeaveGroupResponse) {
	l, err := k.leading(wire.RightRead, r.Group)
	if err == nil && r.Version < 3 {
		err = l.Leave(r.Group, r.MemberID, "")
	}
	a.ErrorCode = k.groupError(err)
	for i := range r.Members {
		m := kmsg.NewLeaveGroupResponseMember()
		m.MemberID, m.InstanceID = r.Members[i].MemberID, r.Members[i].InstanceID
		if err == nil {
			m.ErrorCode = k.groupError(l.Leave(r.Group, m.MemberID, text(m.InstanceID)))
		}
		a.Members = append(a.Members, m)
	}
}

// commitOffsets stores the offsets of a group. All of them are in one entry.
func (k *kafkaSession) commitOffsets(r *kmsg.OffsetCommitRequest, a *kmsg.OffsetCommitResponse) {
	l, err := k.leading(wire.RightRead, r.Group)
	by := committer{r.MemberID, text(r.InstanceID), r.Generation}
	if err == nil {
		// The first check refuses a long name before each record copies it. It also ensures that the save of this
		// generation has begun, so that commit can wait for it.
		err = l.MayCommit(r.Group, by.member, by.instance, by.generation, nil)
	}
	offsets, owner := map[uint32]offset{}, unique.Make(k.owner())
	for i := range r.Topics {
		t := kmsg.NewOffsetCommitResponseTopic()
		t.Topic = r.Topics[i].Topic
		for _, p := range r.Topics[i].Partitions {
			out := kmsg.NewOffsetCommitResponseTopicPartition()
			out.Partition = p.Partition
			number, unknown := k.partition(wire.RightRead, t.Topic, p.Partition)
			if unknown == nil && len(text(p.Metadata)) > maxOffsetMetadata {
				unknown = kerr.OffsetMetadataTooLarge
			}
			if out.ErrorCode = k.groupError(unknown); unknown == nil {
				offsets[number] = offset{next: p.Offset, epoch: p.LeaderEpoch, metadata: text(p.Metadata), owner: owner}
			}
			t.Partitions = append(t.Partitions, out)
		}
		a.Topics = append(a.Topics, t)
	}
	if err == nil {
		err = l.commit(r.Group, by, offsets, k.take)
	}
	for i := range a.Topics {
		for j := range a.Topics[i].Partitions {
			p := &a.Topics[i].Partitions[j]
			p.ErrorCode = cmp.Or(p.ErrorCode, k.groupError(err))
		}
	}
}

// maxOffsetMetadata is the maximum length of the text that a client commits with an offset.
const maxOffsetMetadata = 4096

// fetchOffsets returns the offsets of a group. It waits for a barrier, so that a leader that was deposed without noticing it
// cannot send a group back.
func (k *kafkaSession) fetchOffsets(r *kmsg.OffsetFetchRequest, a *kmsg.OffsetFetchResponse) error {
	_, err := k.server.node.Barrier(k.server.waits)
	var l *leading
	if err == nil {
		l, err = k.leading(wire.RightDescribe, r.Group) // after the barrier: otherwise the node might have been deposed in the meantime
	}
	if err != nil && err != kerr.GroupAuthorizationFailed {
		err = kerr.NotCoordinator // clients do not expect other errors
	}
	if a.ErrorCode = k.groupError(err); err != nil && r.Version >= 2 {
		return nil
	}
	var committed *groupOffsets
	if err == nil {
		committed = l.lookup(r.Group)
	}
	topics := r.Topics
	if topics == nil {
		leave, err := k.enter(k.server.limits.scans)
		if err != nil {
			return err
		}
		defer leave()
		if err := k.take(committed.len() * answeredMemory); err != nil {
			return err
		}
		topics = slices.DeleteFunc(k.committedTopics(committed), func(t kmsg.OffsetFetchRequestTopic) bool {
			return !k.caller.May(wire.RightDescribe, t.Topic)
		})
	}
	size := 0 // of the strings in the answer
	for i := range topics {
		t := kmsg.NewOffsetFetchResponseTopic()
		t.Topic, t.Partitions = topics[i].Topic, make([]kmsg.OffsetFetchResponseTopicPartition, 0, len(topics[i].Partitions))
		found, _ := k.server.node.Catalog().Lookup(t.Topic)
		allowed := k.caller.May(wire.RightDescribe, t.Topic)
		for _, partition := range topics[i].Partitions {
			p := kmsg.NewOffsetFetchResponseTopicPartition()
			p.Partition, p.Offset, p.LeaderEpoch, p.Metadata, p.ErrorCode = partition, -1, -1, new(""), a.ErrorCode
			if !allowed {
				p.ErrorCode = kerr.TopicAuthorizationFailed.Code
			} else if partition >= 0 && int(partition) < len(found.Partitions) {
				if o, ok := committed.get(found.Partitions[partition]); ok {
					p.Offset, p.LeaderEpoch, *p.Metadata = o.next, o.epoch, o.metadata
				}
			}
			t.Partitions, size = append(t.Partitions, p), size+len(*p.Metadata)
		}
		a.Topics, size = append(a.Topics, t), size+len(t.Topic)
	}
	return k.take(growthFactor * size)
}

// committedTopics returns all partitions with these offsets, by their topics.
func (k *kafkaSession) committedTopics(offsets *groupOffsets) (topics []kmsg.OffsetFetchRequestTopic) {
	if offsets.len() == 0 {
		return nil
	}
	for t := range allTopics(k.server.node.Catalog(), "") {
		in := kmsg.OffsetFetchRequestTopic{Topic: t.Name}
		for i, number := range t.Partitions {
			if _, ok := offsets.get(number); ok {
				in.Partitions = append(in.Partitions, int32(i))
			}
		}
		if len(in.Partitions) > 0 {
			topics = append(topics, in)
		}
	}
	return topics
}

// listGroups lists the groups that this node coordinates. Clients ask all nodes, so a follower answers with an empty list.
func (k *kafkaSession) listGroups(r *kmsg.ListGroupsRequest, a *kmsg.ListGroupsResponse) error {
	l, err := k.server.leading()
	if err != nil {
		if b := k.brokers(); b.unknown != nil || b.leader == int32(k.server.cluster.self) {
			a.ErrorCode = kerr.CoordinatorLoadInProgress.Code // clients try again
		}
		return nil
	}
	if err := k.take((l.Count() + l.countKnown()) * answeredMemory); err != nil {
		return err
	}
	slices.Sort(r.StatesFilter)
	active, size := l.List(), 0 // sorted by name
	all := slices.Clone(active)
	for _, name := range l.known() {
		if _, found := slices.BinarySearchFunc(active, name, func(d groups.Description, name string) int { return strings.Compare(d.Name, name) }); !found {
			all = append(all, groups.Description{Name: name, State: groups.Empty, Type: "consumer"})
		}
	}
	for _, d := range all {
		if !k.users.MayUseGroup(k.caller, wire.RightDescribe, d.Name) {
			continue
		}
		if _, wanted := slices.BinarySearch(r.StatesFilter, string(d.State)); wanted || len(r.StatesFilter) == 0 {
			size += len(d.Name) + len(d.Type)
			a.Groups = append(a.Groups, kmsg.ListGroupsResponseGroup{Group: d.Name, ProtocolType: d.Type, GroupState: string(d.State)})
		}
	}
	return k.take(growthFactor * size)
}

func (k *kafkaSession) describeGroups(r *kmsg.DescribeGroupsRequest, a *kmsg.DescribeGroupsResponse) error {
	slices.Sort(r.Groups)
	for _, name := range slices.Compact(r.Groups) {
		out := kmsg.NewDescribeGroupsResponseGroup()
		out.Group = name
		var d groups.Description
		l, err := k.leading(wire.RightDescribe, name)
		if err == nil {
			if err := k.takeForGroup(l, name); err != nil {
				return err
			}
			d, err = l.Describe(name)
		}
		if out.ErrorCode = k.groupError(err); err == nil {
			if d.State == groups.Dead && l.lookup(name).len() > 0 {
				d.State, d.Type = groups.Empty, "consumer"
			}
			out.State, out.ProtocolType, out.Protocol = string(d.State), d.Type, d.Protocol
		}
		for i := range d.Members {
			in, m := &d.Members[i], kmsg.NewDescribeGroupsResponseGroupMember()
			m.MemberID, m.ClientID, m.ClientHost, m.ProtocolMetadata, m.MemberAssignment = in.ID, in.ClientID, in.ClientHost, in.Metadata, in.Assignment
			if in.Instance != "" {
				m.InstanceID = &in.Instance
			}
			out.Members = append(out.Members, m)
		}
		a.Groups = append(a.Groups, out)
	}
	return nil
}

// deleteGroups deletes the offsets of groups without members.
func (k *kafkaSession) deleteGroups(r *kmsg.DeleteGroupsRequest, a *kmsg.DeleteGroupsResponse) {
	for _, name := range r.Groups {
		out := kmsg.NewDeleteGroupsResponseGroup()
		out.Group, out.ErrorCode = name, k.groupError(k.deleteOffsets(name))
		a.Groups = append(a.Groups, out)
	}
}

func (k *kafkaSession) deleteOffsets(group string) error {
	l, err := k.leading(wire.RightRead, group)
	if err != nil {
		return err
	}
	if err := k.memory.Err(); err != nil { // the request has taken too long
		return err
	}
	if members, _ := l.Size(group); members > 0 {
		return kerr.NonEmptyGroup
	}
	leave, err := k.enter(k.server.limits.scans)
	if err != nil {
		return err
	}
	defer leave()
	return l.deleteGroup(group, func(offsets *groupOffsets) error {
		for _, t := range k.committedTopics(offsets) {
			if !k.caller.May(wire.RightRead, t.Topic) {
				return kerr.GroupAuthorizationFailed
			}
		}
		return nil
	})
}
