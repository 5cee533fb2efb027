package security_test

import (
	"crypto/pbkdf2"
	"crypto/sha512"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/servertest"
)

func TestKafkaAuthentication(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, true)
	withPlain := func(password string) kgo.Opt {
		return kgo.SASL(plain.Auth{User: "reader", Pass: password}.AsMechanism())
	}
	old := kversion.Stable()
	old.SetMaxKeyVersion(int16(kmsg.SASLHandshake), 0)
	require.NoError(t, c.Kafka("reader", kgo.MaxVersions(old)).Ping(ctx))
	require.NoError(t, c.Kafka("", withPlain(servertest.PasswordOf("reader"))).Ping(ctx))
	require.NoError(t, c.Kafka("",
		kgo.SASL(scram.Auth{User: "reader", Pass: servertest.PasswordOf("reader")}.AsSha512Mechanism())).Ping(ctx))
	require.ErrorIs(t, c.Kafka("", withPlain("wrong")).Ping(ctx), kerr.SaslAuthenticationFailed)
	require.ErrorIs(t, c.Kafka("stranger").Ping(ctx), kerr.SaslAuthenticationFailed)

	c = servertest.StartSecure(t, 1, false)
	require.NoError(t, c.Kafka("reader").Ping(ctx))
	require.ErrorIs(t, c.Kafka("", withPlain(servertest.PasswordOf("reader"))).Ping(ctx), kerr.UnsupportedSaslMechanism)
}

func TestKafkaPermissions(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, true)
	require.NoError(t, c.Kafka("writer").ProduceSync(ctx, &kgo.Record{Topic: "mine"}).FirstErr())
	member := c.Kafka("reader", kgo.ConsumerGroup("g"), kgo.ConsumeTopics("mine"))
	require.Equal(t, "record of mine", string(member.PollFetches(ctx).Records()[0].Value))
	require.NoError(t, member.CommitUncommittedOffsets(ctx))
	member.Close()

	reader := c.Kafka("reader")
	refused := func(want *kerr.Error, requests ...kmsg.Request) {
		t.Helper()
		for _, r := range requests { // straight to the node, or the client would give up after the metadata
			a, err := reader.SeedBrokers()[0].Request(ctx, r)
			require.NoError(t, err)
			require.Regexp(t, fmt.Sprintf(`ErrorCode:%d\b`, want.Code), fmt.Sprintf("%+v", a), "%T", r)
		}
	}
	const theirs = "theirs"
	commit := func(topic string) kmsg.Request {
		return &kmsg.OffsetCommitRequest{
			Group:      "g",
			Generation: -1,
			Topics:     []kmsg.OffsetCommitRequestTopic{{Topic: topic, Partitions: make([]kmsg.OffsetCommitRequestTopicPartition, 1)}},
		}
	}
	for _, topic := range []string{theirs, wire.UsersTopic, wire.OffsetsTopic} {
		refused(kerr.TopicAuthorizationFailed, commit(topic),
			&kmsg.FetchRequest{
				MaxBytes: 1 << 20,
				Topics:   []kmsg.FetchRequestTopic{{Topic: topic, Partitions: make([]kmsg.FetchRequestTopicPartition, 1)}},
			},
			&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}},
			&kmsg.DescribeTopicPartitionsRequest{Topics: []kmsg.DescribeTopicPartitionsRequestTopic{{Topic: topic}}},
			&kmsg.DescribeProducersRequest{Topics: []kmsg.DescribeProducersRequestTopic{{Topic: topic, Partitions: []int32{0}}}},
			servertest.EpochEndRequest(topic, -1, 0),
			&kmsg.ListOffsetsRequest{Topics: []kmsg.ListOffsetsRequestTopic{{
				Topic: topic, Partitions: make([]kmsg.ListOffsetsRequestTopicPartition, 1),
			}}},
			&kmsg.OffsetFetchRequest{
				Group: "g", Topics: []kmsg.OffsetFetchRequestTopic{{Topic: topic, Partitions: []int32{0}}},
			},
			&kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{{
				ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic,
			}}})
	}
	refused(kerr.TopicAuthorizationFailed, servertest.ProduceRequest("mine", servertest.ProducedBy(t, 1, 0)),
		&kmsg.DeleteTopicsRequest{Topics: []kmsg.DeleteTopicsRequestTopic{{Topic: new("mine")}}},
		&kmsg.AlterConfigsRequest{Resources: []kmsg.AlterConfigsRequestResource{{
			ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "mine",
		}}},
		&kmsg.CreateTopicsRequest{Topics: []kmsg.CreateTopicsRequestTopic{{Topic: "mind", NumPartitions: 1, ReplicationFactor: 1}}},
		&kmsg.CreatePartitionsRequest{Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: "mine", Count: 2}}},
		&kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
			ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "mine",
		}}},
		&kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{{
			Topic: "mine", Partitions: make([]kmsg.DeleteRecordsRequestTopicPartition, 1),
		}}})
	refused(kerr.TopicAuthorizationFailed,
		&kmsg.MetadataRequest{AllowAutoTopicCreation: true, Topics: []kmsg.MetadataRequestTopic{{Topic: new("mind")}}})
	all, err := kadm.NewClient(c.Kafka("root")).ListTopics(ctx)
	require.NoError(t, err)
	hidden, err := (&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{TopicID: all[theirs].ID}}}).RequestWith(ctx, reader.SeedBrokers()[0])
	require.NoError(t, err)
	require.Equal(t, kerr.TopicAuthorizationFailed.Code, hidden.Topics[0].ErrorCode)
	require.Nil(t, hidden.Topics[0].Topic)
	refused(kerr.ClusterAuthorizationFailed, &kmsg.ListConfigResourcesRequest{},
		&kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{{ResourceType: kmsg.ConfigResourceTypeBroker}}},
		&kmsg.AlterConfigsRequest{Resources: []kmsg.AlterConfigsRequestResource{{ResourceType: kmsg.ConfigResourceTypeBroker}}})
	refused(kerr.ClusterAuthorizationFailed, &kmsg.InitProducerIDRequest{},
		&kmsg.DescribeACLsRequest{ResourceType: 1, ResourcePatternType: 1, Operation: 1, PermissionType: 1},
		&kmsg.CreateACLsRequest{Creations: []kmsg.CreateACLsRequestCreation{{
			ResourceType: 2, ResourcePatternType: 3, Operation: 2, PermissionType: 3,
		}}},
		&kmsg.DeleteACLsRequest{Filters: []kmsg.DeleteACLsRequestFilter{{
			ResourceType: 1, ResourcePatternType: 1, Operation: 1, PermissionType: 1,
		}}},
		&kmsg.AlterReplicaLogDirsRequest{Dirs: []kmsg.AlterReplicaLogDirsRequestDir{
			{Topics: []kmsg.AlterReplicaLogDirsRequestDirTopic{{Topic: "mine", Partitions: []int32{0}}}},
		}},
		&kmsg.DescribeLogDirsRequest{}, &kmsg.DescribeQuorumRequest{}, &kmsg.ElectLeadersRequest{}, &kmsg.AlterPartitionAssignmentsRequest{},
		&kmsg.ListPartitionReassignmentsRequest{}, &kmsg.DescribeClientQuotasRequest{}, &kmsg.DescribeUserSCRAMCredentialsRequest{},
		&kmsg.UpdateFeaturesRequest{},
		&kmsg.AlterUserSCRAMCredentialsRequest{Deletions: []kmsg.AlterUserSCRAMCredentialsRequestDeletion{{Name: "reader", Mechanism: 1}}})
	_, err = reader.SeedBrokers()[0].Request(ctx, commit("mine")) // only a group that exists gets responses for partitions
	require.NoError(t, err)
	require.NoError(t, c.Root.Grant(ctx, "User:reader", api.ACL{Permission: api.PermissionDelete, Pattern: "group:g"}))
	refused(kerr.TopicAuthorizationFailed, &kmsg.OffsetDeleteRequest{Group: "g", Topics: []kmsg.OffsetDeleteRequestTopic{
		{Topic: theirs, Partitions: make([]kmsg.OffsetDeleteRequestTopicPartition, 1)},
	}})
	topics, err := kadm.NewClient(reader).ListTopicsWithInternal(ctx)
	require.NoError(t, err)
	require.Equal(t, []string{"mine"}, topics.Names())

	require.NoError(t,
		c.Root.Grant(ctx, "User:reader", api.ACL{Permission: api.PermissionAdmin, Pattern: "group:g", Deny: true}))
	refused(kerr.GroupAuthorizationFailed, commit("mine"), &kmsg.JoinGroupRequest{Group: "g"}, &kmsg.FindCoordinatorRequest{CoordinatorKey: "g"},
		&kmsg.SyncGroupRequest{Group: "g", ProtocolType: new(""), Protocol: new("")},
		&kmsg.HeartbeatRequest{Group: "g"}, &kmsg.LeaveGroupRequest{Group: "g"}, &kmsg.OffsetFetchRequest{Group: "g"},
		&kmsg.DescribeGroupsRequest{Groups: []string{"g"}}, &kmsg.DeleteGroupsRequest{Groups: []string{"g"}}, &kmsg.OffsetDeleteRequest{Group: "g"},
		&kmsg.ConsumerGroupDescribeRequest{Groups: []string{"g"}})
}

func TestKafkaACLs(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	admin := kadm.NewClient(c.Kafka("root"))
	acls := func(pattern kadm.ACLPattern, topic string) *kadm.ACLBuilder {
		return kadm.NewACLs().Topics(topic).ResourcePatternType(pattern).Operations(kadm.OpRead)
	}
	create := func(b *kadm.ACLBuilder) error {
		created, err := admin.CreateACLs(ctx, b)
		require.NoError(t, err)
		return created[0].Err
	}
	require.NoError(t, create(acls(kadm.ACLPatternPrefixed, "the").Allow("User:reader")))
	p := c.ConnectAs(c.Led, "reader")
	p.Send(wire.PartitionReadRequest{Partition: c.Partitions["theirs"]})
	require.Equal(t, wire.TypeReadResponse, p.Frame().Type)
	for _, b := range []*kadm.ACLBuilder{
		acls(kadm.ACLPatternLiteral, "a").Deny("User:reader").DenyHosts("db.example"),
		acls(kadm.ACLPatternLiteral, "theirs").Allow("User:*").Deny("Group:writers"),
	} {
		require.ErrorIs(t, create(b), kerr.InvalidRequest)
	}
	filter := acls(kadm.ACLPatternMatch, "theirs").Allow().AllowHosts()
	described, err := admin.DescribeACLs(ctx, filter)
	require.NoError(t, err)
	require.Equal(t, kadm.DescribedACLs{{
		Principal: "User:reader", Host: "*", Type: kmsg.ACLResourceTypeTopic, Name: "the", Pattern: kadm.ACLPatternPrefixed,
		Operation: kadm.OpRead, Permission: kmsg.ACLPermissionTypeAllow,
	}}, described[0].Described)
	deleted, err := admin.DeleteACLs(ctx, filter)
	require.NoError(t, err)
	require.Len(t, deleted[0].Deleted, 1)
	p.Send(wire.PartitionReadRequest{Partition: c.Partitions["theirs"]})
	p.Refused(wire.CodeForbidden)
}

func TestKafkaACLsOnTransactionalIDs(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	admin := kadm.NewClient(c.Kafka("root"))
	acls := func(pattern kadm.ACLPattern, id string) *kadm.ACLBuilder {
		return kadm.NewACLs().TransactionalIDs(id).ResourcePatternType(pattern).Operations(kadm.OpWrite).Allow("User:reader").AllowHosts()
	}
	created, err := admin.CreateACLs(ctx, acls(kadm.ACLPatternPrefixed, "job-"))
	require.NoError(t, err)
	require.NoError(t, created[0].Err)
	described, err := admin.DescribeACLs(ctx, acls(kadm.ACLPatternMatch, "job-1"))
	require.NoError(t, err)
	require.Equal(t, kadm.DescribedACLs{{
		Principal: "User:reader", Host: "*", Type: kmsg.ACLResourceTypeTransactionalId, Name: "job-", Pattern: kadm.ACLPatternPrefixed,
		Operation: kadm.OpWrite, Permission: kmsg.ACLPermissionTypeAllow,
	}}, described[0].Described)
	require.NoError(t, c.Root.Revoke(ctx, "User:reader", api.ACL{
		Permission: api.PermissionWrite, Pattern: "transaction:job-*",
	}))
}

// A user of Kafka's tools has only the mechanism that was set, and the ACLs that were created before it. Any node makes
// the changes.
func TestKafkaUsers(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	for _, n := range c.Nodes {
		user := fmt.Sprint("user ", n.Address)
		ask := func(r kmsg.Request) string {
			root := servertest.KafkaClient(t, n.Address,
				kgo.SASL(scram.Auth{User: "root", Pass: servertest.PasswordOf("root")}.AsSha512Mechanism()))
			a, err := root.SeedBrokers()[0].Request(ctx, r)
			require.NoError(t, err)
			return fmt.Sprintf("%+v", a)
		}
		require.Contains(t, ask(&kmsg.CreateACLsRequest{Creations: []kmsg.CreateACLsRequestCreation{{
			ResourceType: kmsg.ACLResourceTypeTopic, ResourceName: "theirs", ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral,
			Principal: "User:" + user, Host: "*", Operation: kmsg.ACLOperationRead, PermissionType: kmsg.ACLPermissionTypeAllow,
		}}}), "ErrorCode:0")
		salt := []byte("a salt that is longer than Zue's")
		salted, err := pbkdf2.Key(sha512.New, "secret", salt, 4096, sha512.Size)
		require.NoError(t, err)
		require.Contains(t, ask(&kmsg.AlterUserSCRAMCredentialsRequest{Upsertions: []kmsg.AlterUserSCRAMCredentialsRequestUpsertion{
			{Name: user, Mechanism: 2, Iterations: 4096, Salt: salt, SaltedPassword: salted},
		}}), "ErrorCode:0")

		credentials := scram.Auth{User: user, Pass: "secret"}
		require.NoError(t, servertest.KafkaClient(t, n.Address, kgo.SASL(credentials.AsSha512Mechanism())).Ping(ctx))
		require.ErrorIs(t, servertest.KafkaClient(t, n.Address, kgo.SASL(credentials.AsSha256Mechanism())).Ping(ctx),
			kerr.SaslAuthenticationFailed)
		conn := servertest.Dial(t, n.Address)
		require.NoError(t, wire.Authenticate(conn, user, "secret"))
		p := servertest.PeerOn(t, conn)
		p.Send(wire.PartitionReadRequest{Partition: c.Partitions["theirs"]})
		require.Equal(t, wire.TypeReadResponse, p.Frame().Type)

		require.Contains(t, ask(&kmsg.AlterUserSCRAMCredentialsRequest{
			Deletions: []kmsg.AlterUserSCRAMCredentialsRequestDeletion{{Name: user, Mechanism: 2}},
		}), "ErrorCode:0")
		p.Send(wire.PartitionReadRequest{Partition: c.Partitions["theirs"]})
		p.Refused(wire.CodeUnauthenticated)
	}
}
