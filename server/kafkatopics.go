package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
)

// brokers is what Kafka's clients learn about the nodes.
type brokers struct {
	id      string
	nodes   []broker
	leader  int32 // -1: unknown
	epoch   int32
	voters  []int32 // have a copy of each partition
	inSync  []int32
	quorum  int
	unknown error // why there is no leader
}

type broker struct {
	id   int32
	host string
	port int32
}

// brokers describes the cluster. The client reaches a server without an address as it has reached it now.
func (k *kafkaSession) brokers() brokers {
	st := wire.Status{}
	k.server.cluster.fill(&st, k.server.node, k.server.sync)
	c := st.Cluster
	b := brokers{id: c.ID, leader: int32(c.Leader), epoch: int32(c.Term), quorum: max(c.Quorum, 1)}
	for _, n := range liveNodes(c) {
		if host, port, err := net.SplitHostPort(cmp.Or(n.Address, k.conn.LocalAddr().String())); err == nil {
			number, _ := strconv.Atoi(port) // node addresses were checked
			b.nodes = append(b.nodes, broker{int32(n.Node), host, int32(number)})
		}
	}
	for _, v := range c.Voters {
		b.voters = append(b.voters, int32(v))
		if i := slices.IndexFunc(c.Replicas, func(r wire.ReplicaStatus) bool { return r.Node == v }); i < 0 || c.Replicas[i].InSync {
			b.inSync = append(b.inSync, int32(v))
		}
	}
	if b.leader == 0 || !slices.ContainsFunc(b.nodes, func(n broker) bool { return n.id == b.leader }) {
		b.leader, b.unknown = -1, kerr.LeaderNotAvailable
	}
	if i := slices.Index(b.voters, b.leader); i > 0 { // otherwise Kafka's tools want to move the leader to the first one
		b.voters[0], b.voters[i] = b.voters[i], b.voters[0]
	}
	return b
}

// metadataWait limits how long a node tries to catch up before it describes topics. kcat gives up after 5 s.
const metadataWait = 4 * time.Second

// catchUp waits until this node has a leader and all changes of topics. Clients ask any node about a topic that they have
// just changed, and kafka-go does not retry if the topic or its leader is missing.
func (k *kafkaSession) catchUp() {
	ctx, cancel := context.WithTimeout(k.server.waits, metadataWait)
	defer cancel()
	_, _ = k.server.node.Barrier(ctx) // after an error, the node answers with what it knows
}

// liveNodes leaves out nodes that are down, as Kafka does, because some calls of clients need an answer from each node. A
// node that reaches no majority may itself be cut off, so it names all nodes.
func liveNodes(c *wire.ClusterStatus) (live []wire.NodeStatus) {
	voters := 0
	for _, n := range c.Nodes {
		if n.Connected || n.Node == c.Leader {
			live = append(live, n)
		}
		if n.Connected && slices.Contains(c.Voters, n.Node) {
			voters++
		}
	}
	if voters <= len(c.Voters)/2 {
		return c.Nodes
	}
	return live
}

// metadata answers requests for the nodes and for topics, which it creates if the client wants that.
func (k *kafkaSession) metadata(r *kmsg.MetadataRequest, a *kmsg.MetadataResponse) error {
	k.catchUp()
	b := k.brokers()
	a.ClusterID, a.ControllerID = &b.id, b.leader
	for _, n := range b.nodes {
		a.Brokers = append(a.Brokers, kmsg.MetadataResponseBroker{NodeID: n.id, Host: n.host, Port: n.port})
	}
	topics := k.server.node.Catalog()
	var names []string
	for i := range r.Topics {
		if r.Topics[i].Topic != nil {
			names = append(names, *r.Topics[i].Topic)
		}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	created := k.autoCreate(r, names)
	wanted := slices.Values(names)
	if all := r.Topics == nil || r.Version == 0 && len(r.Topics) == 0; all {
		leave, err := k.enter(k.server.limits.scans)
		if err != nil {
			return err
		}
		defer leave()
		wanted = k.describable()
	}
	if err := k.takeForMetadata(wanted); err != nil {
		return err
	}
	names = slices.Collect(wanted)
	a.Topics = make([]kmsg.MetadataResponseTopic, 0, len(names))
	for _, name := range names {
		t := kmsg.NewMetadataResponseTopic()
		t.Topic = &name
		t.IsInternal = name == offsetsTopic
		found, exists := topics.Lookup(name)
		if !k.caller.May(wire.RightDescribe, name) {
			t.ErrorCode, found = kerr.TopicAuthorizationFailed.Code, catalog.Topic{}
		} else if !exists {
			t.ErrorCode, _ = k.server.kafkaError(cmp.Or(created[name], error(kerr.UnknownTopicOrPartition)))
		}
		t.Partitions = make([]kmsg.MetadataResponseTopicPartition, 0, len(found.Partitions))
		for i := range found.Partitions {
			p := kmsg.NewMetadataResponseTopicPartition()
			p.ErrorCode, _ = k.server.kafkaError(b.unknown)
			p.Partition, p.Leader, p.LeaderEpoch, p.Replicas, p.ISR = int32(i), b.leader, b.epoch, b.voters, b.inSync
			t.Partitions = append(t.Partitions, p)
		}
		a.Topics = append(a.Topics, t)
	}
	return nil
}

// describable returns the names of all topics that the client may describe, in order.
func (k *kafkaSession) describable() iter.Seq[string] {
	return func(yield func(string) bool) {
		for t := range allTopics(k.server.node.Catalog(), "") {
			if k.caller.May(wire.RightDescribe, t.Name) && !yield(t.Name) {
				return
			}
		}
	}
}

// takeForMetadata takes the memory for the descriptions of topics. It takes at most what a request may have, because
// --max-partitions bounds them, too. Otherwise a user with many topics could keep others from listing theirs.
func (k *kafkaSession) takeForMetadata(names iter.Seq[string]) error {
	size := 0
	for name := range names {
		if t, exists := k.server.node.Catalog().Lookup(name); exists && k.caller.May(wire.RightDescribe, name) {
			size += kafkaTopicMemory + textFactor*len(name) + len(t.Partitions)*kafkaPartitionMemory
		}
	}
	return k.take(min(size, int(k.server.limits.plan.request)-k.requestBytes))
}

// Approximate memory, in bytes, for a topic and for a partition in the answer to a metadata request.
const (
	kafkaTopicMemory     = 200
	kafkaPartitionMemory = 250
)

// autoCreate creates the topics that do not exist. It returns the reasons why it has not created some.
func (k *kafkaSession) autoCreate(r *kmsg.MetadataRequest, names []string) map[string]error {
	if k.server.opts.NoAutoCreate || r.Version >= 4 && !r.AllowAutoTopicCreation {
		return nil
	}
	var m wire.TopicChangeRequest
	for _, name := range names {
		if _, exists := k.server.node.Catalog().Lookup(name); !exists && name != offsetsTopic && k.caller.May(wire.RightAdmin, name) && len(m.Changes) < wire.MaxTopics {
			m.Changes = append(m.Changes, wire.TopicChange{Op: wire.TopicOp(catalog.Create), Name: name, Partitions: 1})
		}
	}
	if len(m.Changes) == 0 {
		return nil
	}
	refused, err := k.limitChanges(m, k.changeOnLeader)
	errs := map[string]error{}
	for i, c := range m.Changes {
		switch {
		case err != nil:
			errs[c.Name] = kerr.LeaderNotAvailable // clients try again
		case refused[i] != nil && refused[i].Code != wire.CodeTopicExists:
			errs[c.Name] = refused[i]
		}
	}
	return errs
}

// describeCluster answers requests for the nodes.
func (k *kafkaSession) describeCluster(_ *kmsg.DescribeClusterRequest, a *kmsg.DescribeClusterResponse) {
	b := k.brokers()
	a.ClusterID, a.ControllerID = b.id, b.leader
	for _, n := range b.nodes {
		a.Brokers = append(a.Brokers, kmsg.DescribeClusterResponseBroker{NodeID: n.id, Host: n.host, Port: n.port})
	}
}

// change makes one change of a topic. Clients send changes of settings to any node, and other changes to the controller,
// which is the leader.
func (k *kafkaSession) change(c wire.TopicChange) error {
	if err := k.caller.Check(wire.RightAdmin, c.Name); err != nil {
		return err
	}
	if c.Name == offsetsTopic {
		return errInternal
	}
	if err := k.memory.Err(); err != nil { // the request has taken too long
		return err
	}
	refused, err := k.limitChanges(wire.TopicChangeRequest{Changes: []wire.TopicChange{c}}, k.changeOnLeader)
	if code, _ := k.server.kafkaError(err); code == kerr.NotLeaderForPartition.Code {
		return kerr.NotController // clients try again
	}
	if err == nil && refused[0] != nil {
		err = refused[0]
	}
	return err
}

func (k *kafkaSession) createTopics(r *kmsg.CreateTopicsRequest, a *kmsg.CreateTopicsResponse) error {
	if err := k.take(len(r.Topics) * kafkaSettingsMemory); err != nil {
		return err
	}
	b := k.brokers()
	for i := range r.Topics {
		in, out := &r.Topics[i], kmsg.NewCreateTopicsResponseTopic()
		c := wire.TopicChange{Op: wire.TopicOp(catalog.Create), Name: in.Topic, Partitions: uint32(in.NumPartitions)}
		err := b.checkReplicas(int(in.ReplicationFactor))
		if in.NumPartitions == -1 {
			c.Partitions = 1
		}
		if len(in.ReplicaAssignment) > 0 {
			err = errAssignment
		} else if c.Partitions == 0 || c.Partitions > catalog.MaxPartitions {
			err = fmt.Errorf("%w: %d partitions: must be 1 to %d", kerr.InvalidPartitions, in.NumPartitions, catalog.MaxPartitions)
		}
		for _, s := range in.Configs {
			if err == nil {
				err = b.addSetting(&c, s.Name, s.Value)
			}
		}
		if err == nil && r.ValidateOnly {
			err = k.checkNewTopic(in.Topic)
		} else if err == nil {
			err = k.change(c)
		}
		out.Topic = in.Topic
		out.ErrorCode, out.ErrorMessage = k.server.kafkaError(err)
		if err == nil {
			out.NumPartitions, out.ReplicationFactor = int32(c.Partitions), int16(len(b.voters))
			out.Configs = k.createdSettings(&b, c.Settings)
		}
		a.Topics = append(a.Topics, out)
	}
	return nil
}

// errAssignment refuses a choice of nodes for a partition.
var errAssignment = fmt.Errorf("%w: each node has a copy of each partition", kerr.InvalidReplicaAssignment)

// checkNewTopic checks the name of a new topic. An empty catalog decides whether it is valid.
func (k *kafkaSession) checkNewTopic(name string) error {
	if err := k.caller.Check(wire.RightAdmin, name); err != nil {
		return err
	}
	if _, exists := k.server.node.Catalog().Lookup(name); exists {
		return kerr.TopicAlreadyExists
	}
	_, errs := catalog.New(DefaultMaxPartitions, catalog.DefaultPolicy).Change([]catalog.Change{{Op: catalog.Create, Name: name, Partitions: 1}})
	if errors.Is(errs[0], catalog.ErrInvalid) {
		return errs[0]
	}
	return nil
}

// checkReplicas refuses a replication factor that the cluster cannot keep.
func (b *brokers) checkReplicas(factor int) error {
	if factor == -1 || factor > 0 && factor <= len(b.voters) {
		return nil
	}
	return fmt.Errorf("%w: %d copies of a partition are impossible: each of the %d voters has one", kerr.InvalidReplicationFactor, factor, len(b.voters))
}

func (k *kafkaSession) deleteTopics(r *kmsg.DeleteTopicsRequest, a *kmsg.DeleteTopicsResponse) {
	for _, name := range r.TopicNames {
		out := kmsg.NewDeleteTopicsResponseTopic()
		out.Topic = &name
		out.ErrorCode, out.ErrorMessage = k.server.kafkaError(k.change(wire.TopicChange{Op: wire.TopicOp(catalog.Delete), Name: name}))
		a.Topics = append(a.Topics, out)
	}
}

func (k *kafkaSession) createPartitions(r *kmsg.CreatePartitionsRequest, a *kmsg.CreatePartitionsResponse) {
	for i := range r.Topics {
		in, out := &r.Topics[i], kmsg.NewCreatePartitionsResponseTopic()
		out.Topic = in.Topic
		t, exists := k.server.node.Catalog().Lookup(in.Topic)
		err := k.caller.Check(wire.RightAdmin, in.Topic)
		switch {
		case err != nil:
		case !exists:
			err = kerr.UnknownTopicOrPartition
		case int(in.Count) <= len(t.Partitions):
			err = fmt.Errorf("%w: the topic has %d partitions", kerr.InvalidPartitions, len(t.Partitions))
		case len(in.Assignment) > 0:
			err = errAssignment
		case !r.ValidateOnly:
			err = k.change(wire.TopicChange{Op: wire.TopicOp(catalog.Grow), Name: in.Topic, Partitions: uint32(in.Count)})
		}
		out.ErrorCode, out.ErrorMessage = k.server.kafkaError(err)
		a.Topics = append(a.Topics, out)
	}
}

// deleteRecords removes the records before an offset; -1 means all.
func (k *kafkaSession) deleteRecords(r *kmsg.DeleteRecordsRequest, a *kmsg.DeleteRecordsResponse) {
	for i := range r.Topics {
		t := kmsg.NewDeleteRecordsResponseTopic()
		t.Topic = r.Topics[i].Topic
		for _, p := range r.Topics[i].Partitions {
			out := kmsg.NewDeleteRecordsResponseTopicPartition()
			out.Partition, out.LowWatermark = p.Partition, -1
			first, err := k.trimTo(t.Topic, p.Partition, p.Offset)
			if out.ErrorCode, _ = k.server.kafkaError(err); err == nil {
				out.LowWatermark = int64(first)
			}
			t.Partitions = append(t.Partitions, out)
		}
		a.Topics = append(a.Topics, t)
	}
}

func (k *kafkaSession) trimTo(topic string, partition int32, offset int64) (first uint64, err error) {
	if topic == offsetsTopic {
		return 0, errInternal
	}
	number, err := k.partition(wire.RightAdmin, topic, partition)
	if err != nil {
		return 0, err
	}
	e, err := k.server.extent(number)
	if err = cmp.Or(err, k.memory.Err(), k.permitOnFullDisk()); err != nil {
		return 0, err
	}
	before := uint64(offset)
	if offset == -1 {
		before = e.End
	} else if offset < 0 || before > e.End {
		return 0, kerr.OffsetOutOfRange
	}
	err = k.server.node.Append(k.server.aborted, core.NewStarts(0, catalog.Start{Partition: number, Offset: before}))
	if errors.Is(err, core.ErrNotLeader) {
		return 0, kerr.NotLeaderForPartition
	}
	if err == nil {
		e, err = k.server.extent(number)
	}
	return e.Start, err
}
