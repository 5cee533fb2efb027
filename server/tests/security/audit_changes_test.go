package security_test

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/servertest"
)

// auditedChange is a request with its argument as JSON, and the event and outcome that it must record.
type auditedChange struct{ request, argument, want string }

var auditedToken = api.HashToken("a token")

// auditedOperations has a call of each operation that changes something. They run in this order.
var auditedOperations = []auditedChange{
	{api.AddTopic.Name, `{"name":"new","partitions":1}`, "topic created succeeded"},
	{api.UpdateTopic.Name, `{"topic":"new","settings":{"retention.ms":"5"}}`, "settings changed succeeded"},
	{api.ChangeTopics.Name, `{"changes":[{"op":"grow","name":"new","partitions":2}]}`, "partitions added succeeded"},
	{api.RemoveTopic.Name, `{"topic":"new"}`, "topic deleted succeeded"},
	{api.UndeleteTopic.Name, `{"topic":"new"}`, "topic undeleted succeeded"},
	{api.RemoveTopic.Name, `{"topic":"new"}`, "topic deleted succeeded"},
	{api.PurgeTopic.Name, `{"topic":"new"}`, "topic purged succeeded"},
	{api.OpenSchedule.Name, `{"topic":"theirs"}`, "topic created succeeded"},
	{api.ChangeConfig.Name, `{"settings":{"max-downtime":"2d"}}`, "cluster settings changed succeeded"},
	{api.TrimPartition.Name, `{"topic":"theirs","partition":0,"before":1}`, "partition trimmed succeeded"},
	{api.TrimPartition.Name, `{"topic":"theirs","partition":0,"before":9}`, "partition trimmed failed"},
	{api.AcceptLoss.Name, `{"topic":"theirs","records":1}`, "loss accepted failed"},

	{api.AddUser.Name, `{"user":"u","password":"first secret"}`, "user added succeeded"},
	{api.SetPassword.Name, `{"user":"u","password":"second secret"}`, "password changed succeeded"},
	{api.ResetPassword.Name, `{"user":"u","password":"third secret"}`, "password changed succeeded"},
	{api.CreateACLs.Name, `{"principal":"User:u","acls":[{"permission":"read","on":"a"}]}`, "ACL created succeeded"},
	{api.DeleteACLs.Name, `{"principal":"User:u","acls":[{"permission":"read","on":"a"}]}`, "ACL deleted succeeded"},
	{api.AssignRole.Name, `{"user":"u","role":"r"}`, "role assigned succeeded"},
	{api.DeleteRole.Name, `{"role":"r"}`, "role deleted succeeded"},
	{api.UnassignRole.Name, `{"user":"u","role":"r"}`, "role unassigned failed"},
	{api.CreateToken.Name, fmt.Sprintf(`{"user":"u","hash":"%x"}`, auditedToken[:]), "token created succeeded"},
	{api.RevokeToken.Name, fmt.Sprintf(`{"user":"u","id":%q}`, auditedToken.ID()), "token revoked succeeded"},
	{"quota.set", `{"quotas":[{"prefix":"team.","name":"partitions","value":9}]}`, "quota set succeeded"},
	{api.ChangeUsers.Name, `{"changes":[{"op":"role.assign","user":"u","role":"s"}]}`, "role assigned succeeded"},
	{api.DeleteUser.Name, `{"user":"u"}`, "user deleted succeeded"},

	{api.ResetGroup.Name, `{"group":"g","create":true,"topics":["mine","theirs"],"to":"end"}`, "offsets set succeeded"},
	{api.DeleteGroupOffsets.Name, `{"group":"g","topic":"mine"}`, "offsets deleted succeeded"},
	{api.DeleteGroup.Name, `{"group":"g"}`, "group deleted succeeded"},
	{api.ResetGroup.Name, `{"group":"q","create":true,"share":true,"topic":"mine","to":"end"}`, "offsets set succeeded"},
	{api.AlterGroup.Name, `{"group":"q","settings":{"share.auto.offset.reset":"earliest"}}`, "group altered succeeded"},
	{api.RedriveJobs.Name, `{"group":"q"}`, "jobs redriven succeeded"},
	{api.ForgetJobs.Name, `{"group":"q"}`, "failed jobs forgotten succeeded"},
	{api.AbortTransaction.Name, `{"id":"open"}`, "transaction aborted succeeded"},

	{api.RegisterSchema.Name, `{"subject":"s","schema":"\"int\""}`, "schema registered succeeded"},
	{api.AlterSchemaSettings.Name, `{"compatibility":"FULL"}`, "schema settings changed succeeded"},
	{api.DeleteSubject.Name, `{"subject":"s"}`, "schema deleted succeeded"},

	{api.RaiseLevel.Name, currentLevelBody, "format level raised succeeded"},
	{api.ClaimBucket.Name, `{}`, "bucket claimed failed"},
	{api.AddNode.Name, `{"node":4,"address":"127.0.0.1:1"}`, "node added or replaced succeeded"},
	{api.RemoveNodes.Name, `{"nodes":[4]}`, "nodes removed succeeded"},
	{api.SwitchSite.Name, `{"nodes":[1,2,3]}`, "voters switched succeeded"},
	{api.Transfer.Name, `{"node":0}`, "leader changed succeeded"},
}

// requireAudited checks that root's request appends two audit records, of which the second has this event and outcome.
func requireAudited(c *servertest.SecureCluster, change auditedChange, send func() (response string)) {
	c.T.Helper()
	before := len(c.AuditRecords(wire.AuditTopic))
	response := send()
	added := c.AuditRecords(wire.AuditTopic)[before:]
	if !assert.Len(c.T, added, 2, "%s: %s", change.request, response) {
		return
	}
	request, result := added[0], added[1]
	assert.Equal(c.T, change.want, fmt.Sprint(result.Event, " ", result.Outcome), response)
	require.Equal(c.T, audit.Requested, request.Outcome)
	require.Equal(c.T, request.ID, result.ID)
	require.Equal(c.T, "root", request.User)
	require.Regexp(c.T, `^127\.0\.0\.1:\d+$`, request.Client)
	require.NotEmpty(c.T, request.Details)
}

func openTransaction(c *servertest.SecureCluster, id string) {
	producer := c.Kafka("root", kgo.TransactionalID(id))
	require.NoError(c.T, producer.BeginTransaction())
	require.NoError(c.T, producer.ProduceSync(c.T.Context(), &kgo.Record{Topic: "default"}).FirstErr())
}

func hasChange(changes []auditedChange, request string) bool {
	return slices.ContainsFunc(changes, func(c auditedChange) bool { return c.request == request })
}

// HTTP runs the same handlers as Zue's protocol.
func TestEachChangingOperationIsAudited(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	for _, op := range c.Led.Instance().Broker.Operations() {
		if op.Name == api.Promote.Name {
			continue // only the new cluster can record it: see TestStandbyChecksPermissions
		}
		if op.Name == api.CancelScheduled.Name {
			continue // it appends tombstones, as any producer can, and the audit log has no appends
		}
		require.Equal(t, op.Changes(), hasChange(auditedOperations, op.Name), "add %s to auditedOperations", op.Name)
	}
	openTransaction(c, "open")
	p := c.ConnectAs(c.Followers(c.Led)[0], "root")
	requireAudited(c, auditedChange{want: "backup started succeeded"}, func() string {
		return fmt.Sprint(p.Snapshot())
	})
	p = c.ConnectAs(c.Led, "root")
	for _, change := range auditedOperations {
		requireAudited(c, change, func() string {
			p.Send(wire.CallRequest{Operation: change.request, Argument: []byte(change.argument)})
			return string(p.Frame().Payload)
		})
	}
	all := c.AuditRecords(wire.AuditTopic)
	require.Equal(t, map[string]any{"user": "root"}, all[0].Details, "the first user is recorded too")
	require.NotRegexp(t, fmt.Sprintf("(?i)secret|password of|salt|stored|%x", auditedToken[:]),
		string(servertest.Marshaled(t, all)))
}

const auditedACL = `{"ResourceType":"TOPIC","ResourceName":"a","ResourcePatternType":"LITERAL",
	"Principal":"User:reader","Host":"*","Operation":"READ","PermissionType":"ALLOW"}`

// auditedKafkaRequests is like auditedOperations. The arguments have the fields of package kmsg.
var auditedKafkaRequests = []auditedChange{
	{"Metadata", `{"AllowAutoTopicCreation":true,"Topics":[{"Topic":"auto"}]}`, "topic created succeeded"},
	{"CreateTopics", `{"Topics":[{"Topic":"new","NumPartitions":1,"ReplicationFactor":-1}]}`, "topic created succeeded"},
	{"CreatePartitions", `{"Topics":[{"Topic":"new","Count":2}]}`, "partitions added succeeded"},
	{"AlterConfigs", `{"Resources":[{"ResourceType":"TOPIC","ResourceName":"new"}]}`, "settings replaced succeeded"},
	{"IncrementalAlterConfigs", `{"Resources":[{"ResourceType":"TOPIC","ResourceName":"new",
		"Configs":[{"Name":"retention.ms","Value":"5"}]}]}`, "settings changed succeeded"},
	{"DeleteTopics", `{"TopicNames":["new"],"Topics":[{"Topic":"new"}]}`, "topic deleted succeeded"},
	{"DeleteRecords", `{"Topics":[{"Topic":"theirs","Partitions":[{"Offset":1}]}]}`, "partition trimmed succeeded"},
	{"CreateACLs", `{"Creations":[` + auditedACL + `]}`, "ACL created succeeded"},
	{"DeleteACLs", `{"Filters":[` + auditedACL + `]}`, "ACL deleted succeeded"},
	{"AlterUserSCRAMCredentials", `{"Deletions":[{"Name":"writer","Mechanism":1}]}`, "credential deleted succeeded"},
	{"AlterClientQuotas", `{"Entries":[{"Entity":[{"Type":"user","Name":"reader"}],
		"Ops":[{"Key":"producer_byte_rate","Value":1e9}]}]}`, "quota set succeeded"},
	{"OffsetCommit", `{"Group":"g","Topics":[{"Topic":"mine","Partitions":[{}]},{"Topic":"auto","Partitions":[{}]}]}`,
		"offsets set succeeded"},
	{"LeaveGroup", `{"Group":"live","Members":[{"InstanceID":"gone"},{"InstanceID":"a"}]}`, "members removed succeeded"},
	{"OffsetDelete", `{"Group":"g","Topics":[{"Topic":"mine","Partitions":[{}]}]}`, "offsets deleted succeeded"},
	{"DeleteGroups", `{"Groups":["g"]}`, "group deleted succeeded"},
	{"AlterShareGroupOffsets", `{"GroupID":"q","Topics":[{"Topic":"mine","Partitions":[{}]}]}`, "offsets set succeeded"},
	{"DeleteShareGroupOffsets", `{"GroupID":"q","Topics":[{"Topic":"mine"}]}`, "offsets deleted succeeded"},
	{"InitProducerID", `{"TransactionalID":"open","TransactionTimeoutMillis":1000}`, "transaction aborted succeeded"},
}

// unauditedKafkaRequests matches the requests that make no administrative change.
var unauditedKafkaRequests = regexp.MustCompile(strings.Join([]string{
	"Describe|^List|Fetch$|^ApiVersions|^FindCoordinator|^OffsetForLeaderEpoch|^SASL",   // they only read
	"^Produce|Heartbeat$|^JoinGroup|^SyncGroup|^ShareAcknowledge|Txn$|^TxnOffsetCommit", // the work of applications
	"^ElectLeaders|^AlterPartitionAssignments|^AlterReplicaLogDirs|^UpdateFeatures",     // they have no effect in Zue
}, "|"))

func TestEachChangingKafkaRequestIsAudited(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	openTransaction(c, "open")
	member := c.Kafka("root", kgo.ConsumerGroup("live"), kgo.InstanceID("a"), kgo.ConsumeTopics("mine"))
	require.NoError(t, member.PollFetches(t.Context()).Err())
	leader := c.Kafka("root").Broker(int(c.Led.ID))
	versions, err := kmsg.NewPtrApiVersionsRequest().RequestWith(t.Context(), c.Kafka("root"))
	require.NoError(t, err)
	keys := map[string]int16{}
	for _, k := range versions.ApiKeys {
		name := kmsg.NameForKey(k.ApiKey)
		keys[name] = k.ApiKey
		require.NotEqual(t, unauditedKafkaRequests.MatchString(name), hasChange(auditedKafkaRequests, name),
			"add %s to auditedKafkaRequests", name)
	}
	for _, change := range auditedKafkaRequests {
		request := kmsg.RequestForKey(keys[change.request])
		require.NoError(t, json.Unmarshal([]byte(change.argument), request))
		requireAudited(c, change, func() string {
			response, err := leader.Request(t.Context(), request)
			require.NoError(t, err)
			return string(servertest.Marshaled(t, response))
		})
	}
	require.Contains(t, servertest.AuditSummaries(c.ReadAudit(wire.AuditTopic)),
		"root: members removed requested map[count:1 group:live members:a]")
}
