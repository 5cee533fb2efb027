package comparison

import (
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

func TestApiVersions(t *testing.T) {
	compare(t, plain, kmsg.ApiVersions, func(s *script) {
		ask := func(name, software, version string, cluster *string, node int32) {
			a := s.send(&kmsg.ApiVersionsRequest{
				ClientSoftwareName: software, ClientSoftwareVersion: version, ClusterID: cluster, NodeID: node,
			}).(*kmsg.ApiVersionsResponse)
			// compare checks the versions of each request. The epoch of Kafka's features is an offset.
			a.ApiKeys = slices.DeleteFunc(a.ApiKeys, func(k kmsg.ApiVersionsResponseApiKey) bool {
				return k.ApiKey != int16(kmsg.ApiVersions)
			})
			a.FinalizedFeaturesEpoch = min(a.FinalizedFeaturesEpoch, 0)
			if name != "ordinary" {
				a.SupportedFeatures, a.FinalizedFeatures = nil, nil
			}
			s.expect(name, a)
		}
		ask("ordinary", "some-client", "1.0", nil, -1)
		for _, text := range []string{
			"", "a", "a b", "-a", "a.", "a_b", "ä", "a\n", "1.2-rc.3", strings.Repeat("a", 1000),
		} {
			ask(fmt.Sprintf("name %.10q", text), text, "1", nil, -1)
			ask(fmt.Sprintf("version %.10q", text), "a", text, nil, -1)
		}
		id := s.send(&kmsg.DescribeClusterRequest{EndpointType: 1}).(*kmsg.DescribeClusterResponse).ClusterID
		ask("this node", "a", "1", &id, 1)
		ask("another node", "a", "1", &id, 2)
		ask("negative node", "a", "1", &id, -2)
		ask("another cluster", "a", "1", new("other"), 1)
		ask("empty cluster", "a", "1", new(""), 1)
		ask("only the cluster", "a", "1", &id, -1)
		ask("only the node", "a", "1", nil, 1)
	})
}

// rawResponse is the response to bytes that need not be a request.
type rawResponse struct {
	Closed bool
	Start  []byte // the correlation id, and the next two bytes
	Length int    // only of a refusal
}

// TestHeaders sends requests with unknown keys and versions, and malformed ones.
func TestHeaders(t *testing.T) {
	compare(t, plain, kmsg.ListPartitionReassignments, func(s *script) { // it has only one version
		send := func(name string, b []byte) {
			c := s.dial("raw")
			defer c.close()
			c.write(b)
			frame := c.read()
			a := rawResponse{Closed: frame == nil, Start: frame[:min(len(frame), 6)]}
			if strings.HasSuffix(string(a.Start), "\x00\x23") {
				a.Length = len(frame)
			}
			s.expect(name, a)
		}
		frame := func(key, version int16, rest string) []byte {
			b := binary.BigEndian.AppendUint32(nil, uint32(8+len(rest)))
			b = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(b, uint16(key)), uint16(version))
			return append(append(b, 0xff, 0, 0, 7), rest...)
		}
		const anonymous, listGroups, apiVersions = "\xff\xff", 16, 18
		for _, key := range []int16{4, 5, 6, 7, 52, 200, 255} {
			send(fmt.Sprint("key ", key), frame(key, 0, anonymous))
		}
		for _, version := range []int16{-1, 99, 32767} {
			send(fmt.Sprint("version ", version), frame(listGroups, version, anonymous+"\x00\x01\x01\x00"))
			send(fmt.Sprint("ApiVersions ", version), frame(apiVersions, version, anonymous+"\x00"))
		}
		send("null client", frame(listGroups, 0, anonymous))
		send("empty client", frame(listGroups, 0, "\x00\x00"))
		send("long client", frame(listGroups, 0, "\x7f\xff"+strings.Repeat("a", 32767)))
		send("client that is no text", frame(listGroups, 0, "\x00\x02\xff\x00"))
		send("client of length -2", frame(listGroups, 0, "\xff\xfe"))
		send("client beyond the end", frame(listGroups, 0, "\x00\x09a"))
		send("no client", frame(listGroups, 0, ""))
		send("bytes after the end", frame(listGroups, 0, anonymous+"more"))
		send("bytes after the last tags", frame(listGroups, 3, anonymous+"\x00\x00more"))
		send("unknown tag in the header", frame(listGroups, 3, anonymous+"\x01\x09\x01a\x00"))
		send("unknown tag in the body", frame(listGroups, 3, anonymous+"\x00\x01\x09\x01a"))
		send("tag beyond the end", frame(listGroups, 3, anonymous+"\x01\x09\x7fa"))
		send("no tags", frame(listGroups, 3, anonymous))
		send("no body", frame(listGroups, 4, anonymous+"\x00"))
		send("list beyond the end", frame(int16(kmsg.DescribeGroups), 0, anonymous+"\x7f\xff\xff\xff"))
		send("null list", frame(int16(kmsg.DescribeGroups), 0, anonymous+"\xff\xff\xff\xff"))
		send("null string", frame(int16(kmsg.FindCoordinator), 0, anonymous+"\xff\xff"))
		send("ApiVersions without a body", frame(apiVersions, 3, anonymous+"\x00"))
		send("short frame", []byte{0, 0, 0, 4, 0, 18, 0, 0})
	})
}

func TestDescribeCluster(t *testing.T) {
	compare(t, plain, kmsg.DescribeCluster, func(s *script) {
		s.ask("ordinary", &kmsg.DescribeClusterRequest{EndpointType: 1})
		s.ask("with all", &kmsg.DescribeClusterRequest{
			EndpointType: 1, IncludeClusterAuthorizedOperations: true, IncludeFencedBrokers: true,
		})
		for _, endpoint := range []int8{-1, 0, 2, 3} {
			s.ask(fmt.Sprint("endpoint ", endpoint),
				&kmsg.DescribeClusterRequest{EndpointType: endpoint, IncludeClusterAuthorizedOperations: true})
		}
	})
}

func TestDescribeLogDirs(t *testing.T) {
	type asked = []kmsg.DescribeLogDirsRequestTopic
	compare(t, plain, kmsg.DescribeLogDirs, func(s *script) {
		ask := func(name string, topics asked) {
			a := s.send(&kmsg.DescribeLogDirsRequest{Topics: topics}).(*kmsg.DescribeLogDirsResponse)
			for i := range a.Dirs { // these depend on the machine
				d := &a.Dirs[i]
				d.Dir, d.TotalBytes, d.UsableBytes = d.Dir[:1], min(d.TotalBytes, 1), min(d.UsableBytes, 1)
				d.Topics = slices.DeleteFunc(d.Topics, func(t kmsg.DescribeLogDirsResponseDirTopic) bool {
					return !strings.HasPrefix(t.Topic, s.name(""))
				})
			}
			s.expect(name, a)
		}
		orders, compacted := s.topic("orders", 2), s.topic("compacted", 1, "cleanup.policy=compact")
		for _, t := range []topic{orders, compacted} {
			s.produce(t, 0, "a", "b")
			s.produce(t, 0, "c")
		}
		ask("all", nil)
		ask("none", asked{})
		ask("one", asked{{Topic: orders.name, Partitions: []int32{0}}})
		ask("no partitions", asked{{Topic: orders.name}})
		ask("unknown partitions", asked{{Topic: orders.name, Partitions: []int32{-1, 1, 2}}})
		ask("unknown topics", asked{
			{Topic: s.missing().name, Partitions: []int32{0}}, {Topic: "", Partitions: []int32{0}}, {Topic: "a b"},
		})
		ask("twice",
			asked{{Topic: orders.name, Partitions: []int32{0, 0}}, {Topic: orders.name, Partitions: []int32{1, 0}}})
	})
}

func quorumRequest(topic string, partitions ...int32) *kmsg.DescribeQuorumRequest {
	t := kmsg.DescribeQuorumRequestTopic{Topic: topic}
	for _, p := range partitions {
		t.Partitions = append(t.Partitions, kmsg.DescribeQuorumRequestTopicPartition{Partition: p})
	}
	return &kmsg.DescribeQuorumRequest{Topics: []kmsg.DescribeQuorumRequestTopic{t}}
}

func TestDescribeQuorum(t *testing.T) {
	const log = "__cluster_metadata"
	compare(t, plain, kmsg.DescribeQuorum, func(s *script) {
		s.produce(s.topic("orders", 1), 0, "a")
		a := s.send(quorumRequest(log, 0)).(*kmsg.DescribeQuorumResponse)
		p := &a.Topics[0].Partitions[0]
		p.HighWatermark, p.CurrentVoters[0].LogEndOffset = min(p.HighWatermark, 1), min(p.CurrentVoters[0].LogEndOffset, 1)
		p.LeaderEpoch = min(p.LeaderEpoch, 0)
		for _, n := range a.Nodes {
			n.Listeners[0].Port = min(n.Listeners[0].Port, 1)
		}
		s.expect("ordinary", a)
		s.ask("no topics", &kmsg.DescribeQuorumRequest{})
		s.ask("no partitions", quorumRequest(log))
		s.ask("another topic", quorumRequest(s.name("orders"), 0))
		s.ask("another partition", quorumRequest(log, 1))
		s.ask("partition twice", quorumRequest(log, 0, 0))
		s.ask("topic twice", &kmsg.DescribeQuorumRequest{Topics: slices.Repeat(quorumRequest(log, 0).Topics, 2)})
	})
}

func TestElectLeaders(t *testing.T) {
	type asked = []kmsg.ElectLeadersRequestTopic
	compare(t, plain, kmsg.ElectLeaders, func(s *script) {
		orders := s.topic("orders", 2).name
		for _, election := range []int8{0, 1, 2, -1} {
			request := func(topics asked) *kmsg.ElectLeadersRequest {
				return &kmsg.ElectLeadersRequest{ElectionType: election, Topics: topics, TimeoutMillis: 60_000}
			}
			name := fmt.Sprintf("type %d, ", election)
			all := s.send(request(nil)).(*kmsg.ElectLeadersResponse)
			all.Topics = slices.DeleteFunc(all.Topics,
				func(t kmsg.ElectLeadersResponseTopic) bool { return t.Topic != orders })
			s.expect(name+"all", all)
			s.ask(name+"none", request(asked{}))
			s.ask(name+"partitions", request(asked{{Topic: orders, Partitions: []int32{0, 1, 1, 2, -1}}}))
			s.ask(name+"no partitions", request(asked{{Topic: orders}}))
			s.ask(name+"twice",
				request(asked{{Topic: orders, Partitions: []int32{0}}, {Topic: orders, Partitions: []int32{1}}}))
			s.ask(name+"unknown", request(asked{
				{Topic: s.missing().name, Partitions: []int32{0}}, {Topic: "a b", Partitions: []int32{0}},
			}))
		}
	})
}

func reassignment(topic string, partition int32, replicas []int32) *kmsg.AlterPartitionAssignmentsRequest {
	topics := []kmsg.AlterPartitionAssignmentsRequestTopic{
		{
			Topic:      topic,
			Partitions: []kmsg.AlterPartitionAssignmentsRequestTopicPartition{{Partition: partition, Replicas: replicas}},
		},
	}
	return &kmsg.AlterPartitionAssignmentsRequest{
		TimeoutMillis: 60_000, AllowReplicationFactorChange: true, Topics: topics,
	}
}

func TestAlterPartitionReassignments(t *testing.T) {
	compare(t, plain, kmsg.AlterPartitionAssignments, func(s *script) {
		orders := s.topic("orders", 1).name
		for _, replicas := range [][]int32{{1}, {}, {2}, {1, 2}, {1, 1}, {-1}} {
			r := reassignment(orders, 0, replicas)
			s.ask(fmt.Sprint("replicas ", replicas), r)
			r.AllowReplicationFactorChange = false
			s.ask(fmt.Sprint("as many replicas ", replicas), r)
		}
		s.ask("cancel", reassignment(orders, 0, nil))
		s.ask("unknown partition", reassignment(orders, 1, []int32{1}))
		s.ask("negative partition", reassignment(orders, -1, nil))
		s.ask("unknown topic", reassignment(s.missing().name, 0, []int32{2}))
		s.ask("illegal topic", reassignment("a b", 0, []int32{1}))
		r := reassignment(orders, 0, []int32{1})
		r.Topics = append(r.Topics, r.Topics[0], kmsg.AlterPartitionAssignmentsRequestTopic{Topic: s.missing().name})
		s.ask("twice, and no partitions", r)
		s.ask("no topics", &kmsg.AlterPartitionAssignmentsRequest{TimeoutMillis: 60_000})
	})
}

func TestListPartitionReassignments(t *testing.T) {
	type asked = []kmsg.ListPartitionReassignmentsRequestTopic
	compare(t, plain, kmsg.ListPartitionReassignments, func(s *script) {
		orders := s.topic("orders", 1).name
		s.send(reassignment(orders, 0, []int32{1}))
		ask := func(name string, topics asked) {
			s.ask(name, &kmsg.ListPartitionReassignmentsRequest{TimeoutMillis: 60_000, Topics: topics})
		}
		ask("all", nil)
		ask("none", asked{})
		ask("partitions", asked{{Topic: orders, Partitions: []int32{0, 0, 1, -1}}, {Topic: orders}})
		ask("unknown", asked{{Topic: s.missing().name, Partitions: []int32{0}}, {Topic: ""}})
	})
}

// featureUpdate returns a request with one update for each level. It sets ValidateOnly, which version 0 does not have.
func featureUpdate(feature string, kind int8, levels ...int16) *kmsg.UpdateFeaturesRequest {
	r := &kmsg.UpdateFeaturesRequest{TimeoutMillis: 60_000, ValidateOnly: true}
	for _, level := range levels {
		u := kmsg.UpdateFeaturesRequestFeatureUpdate{
			Feature: feature, MaxVersionLevel: level, AllowDowngrade: kind > 1, UpgradeType: kind,
		}
		r.FeatureUpdates = append(r.FeatureUpdates, u)
	}
	return r
}

func TestUpdateFeatures(t *testing.T) {
	compare(t, plain, kmsg.UpdateFeatures, func(s *script) {
		const feature, level = "metadata.version", 33
		s.ask("none", featureUpdate(feature, 1))
		for _, kind := range []int8{1, 2, 3, 0, 4, -1} {
			s.ask(fmt.Sprintf("same level, type %d", kind), featureUpdate(feature, kind, level))
		}
		for _, other := range []int16{-1, 0, level - 1, 1000} {
			s.ask(fmt.Sprintf("level %d", other), featureUpdate(feature, 1, other))
		}
		for _, name := range []string{"kraft.version", "unknown", "", strings.Repeat("x", 1000)} {
			s.ask(fmt.Sprintf("%.20q off", name), featureUpdate(name, 2, 0))
			s.ask(fmt.Sprintf("%.20q at level 9", name), featureUpdate(name, 1, 9))
		}
		s.ask("twice, wrong first", featureUpdate(feature, 1, 1000, level))
		s.ask("twice, wrong last", featureUpdate(feature, 1, level, 1000))
		both := featureUpdate("unknown", 1, 1)
		both.FeatureUpdates = append(both.FeatureUpdates, featureUpdate(feature, 1, level).FeatureUpdates...)
		s.ask("one of two is wrong", both)
		if s.version >= 1 {
			s.ask("another level that Kafka supports", featureUpdate("transaction.version", 2, 1))
		}
	})
}

func TestDescribeClientQuotas(t *testing.T) {
	type component = kmsg.DescribeClientQuotasRequestComponent
	compare(t, plain, kmsg.DescribeClientQuotas, func(s *script) {
		ask := func(name string, components ...component) {
			s.ask(name, &kmsg.DescribeClientQuotasRequest{Components: components})
		}
		ask("all")
		s.ask("strict", &kmsg.DescribeClientQuotasRequest{Strict: true})
		for _, entity := range []string{"user", "client-id", "ip", "", "other"} {
			for _, match := range []kmsg.QuotasMatchType{0, 1, 2, 3, -1} {
				ask(fmt.Sprintf("%q, match %d", entity, match), component{EntityType: entity, MatchType: match})
				ask(fmt.Sprintf("%q, match %d with a name", entity, match),
					component{EntityType: entity, MatchType: match, Match: new(s.name("a"))})
			}
			ask(fmt.Sprintf("user and %q", entity), component{EntityType: "user", MatchType: 2},
				component{EntityType: entity, MatchType: 2})
		}
	})
}

func TestAlterReplicaLogDirs(t *testing.T) {
	compare(t, plain, kmsg.AlterReplicaLogDirs, func(s *script) {
		orders := s.topic("orders", 2).name
		own := s.send(&kmsg.DescribeLogDirsRequest{Topics: []kmsg.DescribeLogDirsRequestTopic{}}).(*kmsg.DescribeLogDirsResponse).Dirs[0].Dir
		move := func(dir, topic string, partitions ...int32) kmsg.AlterReplicaLogDirsRequestDir {
			return kmsg.AlterReplicaLogDirsRequestDir{
				Dir: dir, Topics: []kmsg.AlterReplicaLogDirsRequestDirTopic{{Topic: topic, Partitions: partitions}},
			}
		}
		ask := func(name string, dirs ...kmsg.AlterReplicaLogDirsRequestDir) {
			s.ask(name, &kmsg.AlterReplicaLogDirsRequest{Dirs: dirs})
		}
		ask("nothing")
		ask("no partitions", move(own, orders))
		ask("own directory", move(own, orders, 0, 1, 2, -1))
		ask("unknown topic", move(own, s.missing().name, 0))
		ask("other directories", move("/other", orders, 0, 2), move("", orders, 1))
		ask("twice", move("/other", orders, 0), move(own, orders, 0, 0))
	})
}
