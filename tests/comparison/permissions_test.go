package comparison

import (
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// resources are what a request of TestPermissions asks for. The topic has a record, and the group has committed an
// offset in it.
type resources struct {
	topic
	group string
}

// transactor returns a producer that the server does not know. It only makes requests.
func (r resources) transactor() *transactor { return &transactor{name: r.group} }

// permissionRequests has an ordinary request for each key that needs a right.
var permissionRequests = map[kmsg.Key]func(resources) kmsg.Request{
	kmsg.Produce: func(r resources) kmsg.Request { return produceRequest(r.topic, 0, encodeBatch(newBatch("a"))) },
	kmsg.Fetch: func(r resources) kmsg.Request {
		q, p := kmsg.NewPtrFetchRequest(), kmsg.NewFetchRequestTopicPartition()
		q.Topics = []kmsg.FetchRequestTopic{{
			Topic: r.name, TopicID: r.id, Partitions: []kmsg.FetchRequestTopicPartition{p},
		}}
		return q
	},
	kmsg.ListOffsets: func(r resources) kmsg.Request {
		p := []kmsg.ListOffsetsRequestTopicPartition{{CurrentLeaderEpoch: -1, Timestamp: -1, MaxNumOffsets: 1}}
		return &kmsg.ListOffsetsRequest{
			ReplicaID:     -1,
			TimeoutMillis: 60_000,
			Topics:        []kmsg.ListOffsetsRequestTopic{{Topic: r.name, Partitions: p}},
		}
	},
	kmsg.Metadata: func(r resources) kmsg.Request {
		return &kmsg.MetadataRequest{
			Topics:                 []kmsg.MetadataRequestTopic{{Topic: &r.name}},
			AllowAutoTopicCreation: true, IncludeClusterAuthorizedOperations: true, IncludeTopicAuthorizedOperations: true,
		}
	},
	kmsg.OffsetCommit: func(r resources) kmsg.Request {
		p := []kmsg.OffsetCommitRequestTopicPartition{{Offset: 1, LeaderEpoch: -1, Timestamp: -1}}
		return &kmsg.OffsetCommitRequest{
			Group: r.group, Generation: -1, RetentionTimeMillis: -1,
			Topics: []kmsg.OffsetCommitRequestTopic{{Topic: r.name, TopicID: r.id, Partitions: p}},
		}
	},
	kmsg.OffsetFetch: func(r resources) kmsg.Request {
		g := kmsg.NewOffsetFetchRequestGroup()
		g.Group, g.Topics = r.group, []kmsg.OffsetFetchRequestGroupTopic{{Topic: r.name, TopicID: r.id, Partitions: []int32{0}}}
		return &kmsg.OffsetFetchRequest{
			Group: r.group, Topics: []kmsg.OffsetFetchRequestTopic{{Topic: r.name, Partitions: []int32{0}}}, Groups: []kmsg.OffsetFetchRequestGroup{g},
		}
	},
	kmsg.FindCoordinator: func(r resources) kmsg.Request {
		return &kmsg.FindCoordinatorRequest{CoordinatorKey: r.group, CoordinatorKeys: []string{r.group}}
	},
	kmsg.JoinGroup: func(r resources) kmsg.Request {
		return &kmsg.JoinGroupRequest{
			Group: r.group, SessionTimeoutMillis: 10_000, RebalanceTimeoutMillis: 10_000, MemberID: "stranger", ProtocolType: "consumer",
			Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range"}},
		}
	},
	kmsg.Heartbeat: func(r resources) kmsg.Request {
		return &kmsg.HeartbeatRequest{Group: r.group, MemberID: "stranger"}
	},
	kmsg.LeaveGroup: func(r resources) kmsg.Request {
		return &kmsg.LeaveGroupRequest{
			Group: r.group, MemberID: "stranger", Members: []kmsg.LeaveGroupRequestMember{{MemberID: "stranger"}},
		}
	},
	kmsg.SyncGroup: func(r resources) kmsg.Request {
		return &kmsg.SyncGroupRequest{
			Group: r.group, MemberID: "stranger", ProtocolType: new("consumer"), Protocol: new("range"),
		}
	},
	kmsg.DescribeGroups: func(r resources) kmsg.Request {
		return &kmsg.DescribeGroupsRequest{Groups: []string{r.group}, IncludeAuthorizedOperations: true}
	},
	kmsg.ListGroups: func(resources) kmsg.Request { return &kmsg.ListGroupsRequest{} },
	kmsg.CreateTopics: func(r resources) kmsg.Request {
		return &kmsg.CreateTopicsRequest{
			TimeoutMillis: 60_000, ValidateOnly: true,
			Topics: []kmsg.CreateTopicsRequestTopic{{Topic: r.name + "2", NumPartitions: 1, ReplicationFactor: 1}},
		}
	},
	kmsg.DeleteTopics: func(r resources) kmsg.Request {
		return &kmsg.DeleteTopicsRequest{
			TimeoutMillis: 60_000,
			TopicNames:    []string{r.name},
			Topics:        []kmsg.DeleteTopicsRequestTopic{{Topic: &r.name}},
		}
	},
	kmsg.DeleteRecords: func(r resources) kmsg.Request {
		p := make([]kmsg.DeleteRecordsRequestTopicPartition, 1)
		return &kmsg.DeleteRecordsRequest{
			TimeoutMillis: 60_000, Topics: []kmsg.DeleteRecordsRequestTopic{{Topic: r.name, Partitions: p}},
		}
	},
	kmsg.InitProducerID: func(resources) kmsg.Request { return kmsg.NewPtrInitProducerIDRequest() },
	kmsg.OffsetForLeaderEpoch: func(r resources) kmsg.Request {
		p := []kmsg.OffsetForLeaderEpochRequestTopicPartition{{CurrentLeaderEpoch: -1}}
		return &kmsg.OffsetForLeaderEpochRequest{
			ReplicaID: -1, Topics: []kmsg.OffsetForLeaderEpochRequestTopic{{Topic: r.name, Partitions: p}},
		}
	},
	kmsg.AddPartitionsToTxn: func(r resources) kmsg.Request { return r.transactor().addPartitions(r.topic, 0) },
	kmsg.AddOffsetsToTxn:    func(r resources) kmsg.Request { return r.transactor().addGroup(r.group) },
	kmsg.EndTxn:             func(r resources) kmsg.Request { return r.transactor().end(commit) },
	kmsg.TxnOffsetCommit: func(r resources) kmsg.Request {
		return r.transactor().commitOffset(r.group, 1, r.topic, 0)
	},
	kmsg.DescribeTransactions: func(r resources) kmsg.Request { return describeTransactions(r.transactor().name) },
	kmsg.ListTransactions:     func(resources) kmsg.Request { return kmsg.NewPtrListTransactionsRequest() },
	kmsg.DescribeACLs:         func(r resources) kmsg.Request { return describeRequest(allOf(r.name)) },
	kmsg.CreateACLs: func(r resources) kmsg.Request {
		return &kmsg.CreateACLsRequest{Creations: []creation{allow(r.name, kmsg.ACLResourceTypeTopic, r.name, kmsg.ACLOperationRead)}}
	},
	kmsg.DeleteACLs: func(r resources) kmsg.Request {
		return &kmsg.DeleteACLsRequest{Filters: []filter{allOf(r.name)}}
	},
	kmsg.DescribeConfigs: func(r resources) kmsg.Request {
		names := []string{"cleanup.policy"}
		return &kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{
			{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: r.name, ConfigNames: names},
			{ResourceType: kmsg.ConfigResourceTypeBroker, ResourceName: "1", ConfigNames: names},
		}}
	},
	kmsg.AlterConfigs: func(r resources) kmsg.Request {
		return &kmsg.AlterConfigsRequest{ValidateOnly: true, Resources: []kmsg.AlterConfigsRequestResource{
			{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: r.name}, {
				ResourceType: kmsg.ConfigResourceTypeBroker, ResourceName: "1",
			},
		}}
	},
	kmsg.DescribeLogDirs: func(resources) kmsg.Request {
		return &kmsg.DescribeLogDirsRequest{Topics: []kmsg.DescribeLogDirsRequestTopic{}}
	},
	kmsg.CreatePartitions: func(r resources) kmsg.Request {
		return &kmsg.CreatePartitionsRequest{
			TimeoutMillis: 60_000, ValidateOnly: true, Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: r.name, Count: 2}},
		}
	},
	kmsg.DeleteGroups: func(r resources) kmsg.Request { return &kmsg.DeleteGroupsRequest{Groups: []string{r.group}} },
	kmsg.ElectLeaders: func(r resources) kmsg.Request {
		return &kmsg.ElectLeadersRequest{
			TimeoutMillis: 60_000, Topics: []kmsg.ElectLeadersRequestTopic{{Topic: r.name, Partitions: []int32{0}}},
		}
	},
	kmsg.UpdateFeatures: func(resources) kmsg.Request { return featureUpdate("metadata.version", 1, 33) },
	kmsg.IncrementalAlterConfigs: func(r resources) kmsg.Request {
		return &kmsg.IncrementalAlterConfigsRequest{ValidateOnly: true, Resources: []kmsg.IncrementalAlterConfigsRequestResource{
			{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: r.name}, {
				ResourceType: kmsg.ConfigResourceTypeBroker, ResourceName: "1",
			},
		}}
	},
	kmsg.AlterPartitionAssignments: func(r resources) kmsg.Request { return reassignment(r.name, 0, []int32{1}) },
	kmsg.ListPartitionReassignments: func(r resources) kmsg.Request {
		return &kmsg.ListPartitionReassignmentsRequest{
			TimeoutMillis: 60_000, Topics: []kmsg.ListPartitionReassignmentsRequestTopic{{Topic: r.name, Partitions: []int32{0}}},
		}
	},
	kmsg.OffsetDelete: func(r resources) kmsg.Request {
		p := make([]kmsg.OffsetDeleteRequestTopicPartition, 1)
		return &kmsg.OffsetDeleteRequest{
			Group: r.group, Topics: []kmsg.OffsetDeleteRequestTopic{{Topic: r.name, Partitions: p}},
		}
	},
	kmsg.DescribeClientQuotas: func(resources) kmsg.Request {
		return &kmsg.DescribeClientQuotasRequest{Components: []quotaFilter{{EntityType: "user", Match: new("nobody")}}}
	},
	kmsg.AlterClientQuotas: func(r resources) kmsg.Request {
		return alterQuota(quotaOp{Key: "producer_byte_rate", Value: 1}, quotaEntity{Type: "user", Name: &r.name})
	},
	kmsg.DescribeUserSCRAMCredentials: func(resources) kmsg.Request { return describeUsers("nobody") },
	kmsg.AlterUserSCRAMCredentials: func(r resources) kmsg.Request {
		return &kmsg.AlterUserSCRAMCredentialsRequest{Upsertions: []upsertion{credential(r.name, 1)}}
	},
	kmsg.DescribeQuorum: func(resources) kmsg.Request { return quorumRequest("__cluster_metadata", 0) },
	kmsg.DescribeCluster: func(resources) kmsg.Request {
		return &kmsg.DescribeClusterRequest{EndpointType: 1, IncludeClusterAuthorizedOperations: true}
	},
	kmsg.DescribeProducers: func(r resources) kmsg.Request {
		return &kmsg.DescribeProducersRequest{Topics: []kmsg.DescribeProducersRequestTopic{{Topic: r.name, Partitions: []int32{0}}}}
	},
	kmsg.ConsumerGroupHeartbeat: func(r resources) kmsg.Request {
		return &kmsg.ConsumerGroupHeartbeatRequest{ // it has the permissions if it learns that the assignor is unknown
			Group: r.group, MemberID: "stranger", MemberEpoch: 1, SubscribedTopicNames: []string{r.name}, ServerAssignor: new("x"),
		}
	},
	kmsg.ConsumerGroupDescribe: func(r resources) kmsg.Request {
		return &kmsg.ConsumerGroupDescribeRequest{Groups: []string{r.group}}
	},
	kmsg.ShareGroupHeartbeat: func(r resources) kmsg.Request { // a user with the permissions gets GROUP_ID_NOT_FOUND
		return &shareBeat{GroupID: r.group, MemberID: memberOf("stranger"), SubscribedTopicNames: []string{r.name}}
	},
	kmsg.ShareGroupDescribe: func(r resources) kmsg.Request {
		return &kmsg.ShareGroupDescribeRequest{GroupIDs: []string{r.group}}
	},
	kmsg.ShareFetch: func(r resources) kmsg.Request { // TestSharePermissions names topics
		return &shareFetch{GroupID: &r.group, MemberID: new(memberOf("stranger"))}
	},
	kmsg.ShareAcknowledge: func(r resources) kmsg.Request {
		return &shareAck{GroupID: &r.group, MemberID: new(memberOf("unknown")), ShareSessionEpoch: 1}
	},
	kmsg.DescribeShareGroupOffsets: func(r resources) kmsg.Request { return describeQueues(r.group, r.topic, 0) },
	kmsg.AlterShareGroupOffsets: func(r resources) kmsg.Request {
		return moveQueue(r.group+"-share", r.topic, 0, 0)
	},
	kmsg.DeleteShareGroupOffsets: func(r resources) kmsg.Request { return deleteQueues(r.group, r.topic) },
	kmsg.ListConfigResources: func(resources) kmsg.Request {
		return &kmsg.ListConfigResourcesRequest{ResourceTypes: []int8{4}}
	},
	kmsg.DescribeTopicPartitions: func(r resources) kmsg.Request {
		return &kmsg.DescribeTopicPartitionsRequest{
			ResponsePartitionLimit: 10, Topics: []kmsg.DescribeTopicPartitionsRequestTopic{{Topic: r.name}},
		}
	},
}

// permissionUsers returns users with their ACLs. Each has one operation on the topics of all scripts, on their groups,
// or on the cluster. Requests for offsets need two permissions, so the users for topics have all permissions on groups,
// and the other way round.
func permissionUsers() (names []string, acls []creation) {
	const topic, group, cluster = kmsg.ACLResourceTypeTopic, kmsg.ACLResourceTypeGroup, kmsg.ACLResourceTypeCluster
	add := func(resource kmsg.ACLResourceType, operations ...kmsg.ACLOperation) {
		for _, operation := range operations {
			name := fmt.Sprint(resource, " ", operation)
			if names = append(names, name); resource == cluster {
				acls = append(acls, allow(name, cluster, "kafka-cluster", operation))
			} else {
				acls = append(acls, prefixed(allow(name, resource, "zz", operation)),
					prefixed(allow(name, topic+group-resource, "zz", kmsg.ACLOperationAll)))
			}
		}
	}
	for _, resource := range []kmsg.ACLResourceType{topic, group, cluster} {
		add(resource, kmsg.ACLOperationDescribe, kmsg.ACLOperationDescribeConfigs, kmsg.ACLOperationAlterConfigs)
	}
	add(topic, kmsg.ACLOperationRead, kmsg.ACLOperationWrite, kmsg.ACLOperationCreate, kmsg.ACLOperationAlter,
		kmsg.ACLOperationDelete)
	add(group, kmsg.ACLOperationRead, kmsg.ACLOperationDelete)
	add(cluster, kmsg.ACLOperationCreate, kmsg.ACLOperationAlter, kmsg.ACLOperationIdempotentWrite)
	return names, acls
}

// usersAdded has a *sync.Once for each *target.
var usersAdded sync.Map

// TestPermissions compares the whole responses to a user without permissions. In the newest version of each request, it
// also compares the error codes for users with one permission each.
func TestPermissions(t *testing.T) {
	t.Parallel()
	names, acls := permissionUsers()
	for key, request := range permissionRequests {
		t.Run(key.Name(), func(t *testing.T) {
			compare(t, withUsers, key, func(s *script) {
				once, _ := usersAdded.LoadOrStore(s.target, new(sync.Once))
				once.(*sync.Once).Do(func() {
					credentials := []upsertion{credential("nobody", 1)}
					for _, name := range names {
						credentials = append(credentials, credential(name, 1))
					}
					s.setCredentials(credentials...)
					s.createACLs(acls...)
					s.until("producer ids", func() int16 {
						return s.send(kmsg.NewPtrInitProducerIDRequest()).(*kmsg.InitProducerIDResponse).ErrorCode
					})
				})
				r := s.resources("a")
				s.as("nobody").ask("nobody", request(r))
				s.as("nobody").ask("nobody, missing", request(resources{s.missing(), s.name("missing")}))
				for i := 0; i < len(names) && s.version == s.target.versions[key][1]; i++ {
					if key == kmsg.DeleteTopics || key == kmsg.DeleteGroups || key == kmsg.OffsetDelete {
						r = s.resources(fmt.Sprint("a", i))
					}
					s.add(names[i], outcome(s.labels.describe(s.as(names[i]).send(request(r)))))
				}
			})
		})
	}
}

// TestPermissionsOnMissingTopics asks for topics that do not exist, with one permission each.
func TestPermissionsOnMissingTopics(t *testing.T) {
	compare(t, withUsers, kmsg.DescribeTopicPartitions, func(s *script) { // it has only one version
		for _, operation := range []kmsg.ACLOperation{
			kmsg.ACLOperationDescribe, kmsg.ACLOperationCreate, kmsg.ACLOperationDelete,
		} {
			user, existing := s.name(operation.String()), s.topic(operation.String(), 1)
			s.setCredentials(credential(user, 1))
			s.createACLs(prefixed(allow(user, kmsg.ACLResourceTypeTopic, s.name(""), operation)))
			c, missing := s.as(user), resources{topic: s.missing()}
			ask := func(name string, r kmsg.Request) {
				s.add(fmt.Sprint(operation, ": ", name), outcome(s.labels.describe(c.send(r))))
			}
			ask("Metadata that creates", permissionRequests[kmsg.Metadata](missing))
			ask("Metadata by id", &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{TopicID: existing.id}}})
			ask("DeleteTopics", permissionRequests[kmsg.DeleteTopics](missing))
			ask("DeleteTopics by id", &kmsg.DeleteTopicsRequest{
				TimeoutMillis: 60_000, Topics: []kmsg.DeleteTopicsRequestTopic{{TopicID: existing.id}},
			})
		}
	})
}

// TestSharePermissions sends requests that need an existing share group. The users have all permissions on the group,
// and one or none on the topic.
func TestSharePermissions(t *testing.T) {
	compare(t, withUsers, kmsg.ShareGroupHeartbeat, func(s *script) { // it has only one version
		for _, operation := range []kmsg.ACLOperation{
			kmsg.ACLOperationAlterConfigs, kmsg.ACLOperationDescribe, kmsg.ACLOperationRead,
		} {
			name := operation.String()
			user, w := s.name(name), s.newWorker(name, "a", s.queue(name, 1))
			s.setCredentials(credential(user, 1))
			s.createACLs(allow(user, kmsg.ACLResourceTypeTopic, w.topic.name, operation),
				allow(user, kmsg.ACLResourceTypeGroup, user, kmsg.ACLOperationAll))
			w.client = s.as(user)
			ask := func(what string, r kmsg.Request) { s.add(name+": "+what, outcome(s.labels.describe(w.send(r)))) }
			ask("fetch", w.fetch(1))
			ask("acknowledge", w.acknowledge(acks(0, 0, accept)))
			ask("acknowledge in a fetch", w.poll(acks(0, 0, gap)))
			ask("describe", &kmsg.ShareGroupDescribeRequest{GroupIDs: []string{user}})
			ask("all offsets", describeQueues(user, w.topic))
			w.finish()
			ask("delete offsets", deleteQueues(user, w.topic))
		}
	})
}

func (s *script) as(user string) *client {
	c := s.dial("client")
	c.auth = authenticateAs(user)
	return c
}

func (s *script) resources(name string) resources {
	r := resources{s.topic(name, 1), s.name(name)}
	s.produce(r.topic, 0, "a")
	s.with(kmsg.OffsetCommit, 8, func() {
		s.until("a commit", func() int16 {
			return s.send(permissionRequests[kmsg.OffsetCommit](r)).(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode
		})
	})
	return r
}

// outcome keeps of a response the error codes, the authorized operations, and which topics and groups it has.
func outcome(a flatResponse) flatResponse {
	for path, fields := range a {
		maps.DeleteFunc(fields, func(name, _ string) bool {
			return !strings.HasSuffix(name, "ErrorCode") && !strings.HasSuffix(name, "AuthorizedOperations")
		})
		listed := (strings.HasPrefix(path, "Topics[") || strings.HasPrefix(path, "Groups[")) && !strings.Contains(path, ".")
		if len(fields) == 0 && path != root && !listed {
			delete(a, path)
		}
	}
	return a
}
