package security_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// matrixUser is the user whose permissions TestPermissionMatrix varies.
const matrixUser = "probe"

// matrixServer is a server on which TestPermissionMatrix tries one row at a time.
type matrixServer struct {
	node        *servertest.Node
	root, user  *matrixClient
	credentials []scram.Credential // of matrixUser, and of the users in fixtures
	revocations []auth.UserChange  // they take all permissions from matrixUser
	fixtures    int
}

func startMatrixServer(t *testing.T) *matrixServer {
	s := &matrixServer{credentials: scram.NewCredentials(servertest.PasswordOf(matrixUser))}
	s.node = servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.HTTP.Pprof = true
		o.Storage.Sync = storage.SyncNever()
		o.SecretFile = servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	}).Nodes[0]
	s.node.Dial().Append("a record in the topic default")
	s.changeUsers(t,
		auth.UserChange{
			Op: auth.UserAdd, Name: "root", Credentials: scram.NewCredentials(servertest.PasswordOf("root")),
		},
		auth.UserChange{Op: auth.UserAdd, Name: matrixUser, Credentials: s.credentials})
	s.root, s.user = s.connect(t, "root"), s.connect(t, matrixUser)
	s.newFixture(t).expand("$group $queue $transaction $role $subject") // another team, whose names must not leak
	return s
}

func (s *matrixServer) changeUsers(t *testing.T, changes ...auth.UserChange) {
	system := s.node.Instance().Broker.System()
	defer system.Meter.Close()
	require.NoError(t, s.node.Instance().Admin.Users.Change(&system, changes...))
}

// matrixFixture has the resources for one trial of a row. It creates each one when its variable is first used.
type matrixFixture struct {
	*matrixServer
	t      *testing.T
	values map[string]string // of the variables
}

func (s *matrixServer) newFixture(t *testing.T) *matrixFixture {
	s.fixtures++
	body := batch.Append(nil, []storage.Record{{Value: []byte("v")}}, 1)
	return &matrixFixture{s, t, map[string]string{
		"self":        matrixUser,
		"default":     "default",
		"cluster":     api.ClusterPattern,
		"wholeLog":    fmt.Sprint(wire.WholeLog),
		"protocol":    fmt.Sprint(wire.ProtocolVersion),
		"credentials": string(servertest.Marshaled(t, s.credentials)),
		"batch":       fmt.Sprintf(`"Body":%s,"Checksum":%d`, servertest.Marshaled(t, body), batch.Checksum(body)),
		"records":     kafkaRecordsJSON(t, body),
	}}
}

func kafkaRecordsJSON(t *testing.T, body []byte) string {
	return string(servertest.Marshaled(t, append(batch.AppendFrame(nil, 0, batch.Checksum(body), len(body)), body...)))
}

// setPermissions replaces the permissions of matrixUser. Each is like "read a", "deny read group:b" or "role c".
func (f *matrixFixture) setPermissions(permissions []string) {
	changes := f.revocations
	f.revocations = nil
	for _, text := range permissions {
		text, deny := strings.CutPrefix(text, "deny ")
		permission, on, _ := strings.Cut(text, " ")
		change := auth.UserChange{Op: auth.AssignRole, Name: matrixUser, Role: on}
		undo := auth.UnassignRole
		if permission != "role" {
			change = auth.UserChange{Op: auth.CreateACL, Principal: auth.Principal{Name: matrixUser}, Lenient: true}
			change.ACL = api.ACL{Pattern: on, Deny: deny}
			require.NoError(f.t, change.ACL.Permission.UnmarshalText([]byte(permission)))
			undo = auth.DeleteACL
		}
		changes = append(changes, change)
		change.Op = undo
		f.revocations = append(f.revocations, change)
	}
	f.changeUsers(f.t, changes...)
}

// expand replaces the variables in a text.
func (f *matrixFixture) expand(text string) string {
	return os.Expand(text, func(variable string) string {
		if f.values[variable] == "" {
			f.values[variable] = fmt.Sprintf("team%d-%s-x", f.fixtures, variable)
			f.create(variable)
		}
		return f.values[variable]
	})
}

// fixtureName matches the names of the resources of all fixtures.
var fixtureName = regexp.MustCompile(`team\d+-\w+-x`)

// resolve replaces the variables in a row, and the wildcards in its HTTP route.
func (f *matrixFixture) resolve(r matrixRow) matrixRow {
	r.name = strings.NewReplacer("{topic}", "$topic", "{group}", "$queue",
		"{subject}", "$subject", "{version}", "1", "{id}", "$schemaID").Replace(r.name)
	for _, text := range []*string{&r.name, &r.request, &r.listed, &r.revealed} {
		*text = f.expand(*text)
	}
	return r
}

// matrixNouns has the reference page's words for the variables on which a row can need a permission.
var matrixNouns = map[string]string{
	"$cluster": "the cluster", "$transaction": "the transactional id", "$newTransaction": "the transactional id",

	"$topic": "the topic", "$new": "the new topic", "$any": "any topic", "$default": "the topic `default`",
	"$deleted": "the former name", "$dead": "the dead-letter topic", "$results": "the topics of the appends",

	"$schedule": "the topic's schedule topic",

	"$group": "the group", "$queue": "the group", "$consumers": "the group", "$classic": "the group",
	"$workers": "the group", "$source": "the other group",

	"$subject": "the subject", "$referenced": "each referenced subject",
}

// create creates the resource for a variable. The variable's value is already a new name.
func (f *matrixFixture) create(variable string) {
	it := f.values[variable]
	switch variable {
	case "new", "newTransaction", "any": // they do not exist
	case "topic", "dead", "results": // a topic with one record
		f.call("topic.create", `{"name":"`+it+`"}`)
		f.must((*matrixClient).sendToRoute, "POST /v1/topics/"+it+"/records", `{"records":[{"value":"v"}]}`)
	case "schedule":
		f.values[variable] = f.expand("$topic") + api.ScheduleSuffix
		f.call("schedule.open", `{"topic":"$topic"}`)
	case "deleted":
		f.call("topic.create", `{"name":"$deleted"}`)
		f.call("topic.delete", `{"topic":"$deleted"}`)
	case "group", "source": // an empty group with an offset in $topic
		f.call("group.reset", `{"group":"`+it+`","topic":"$topic","to":"earliest","create":true}`)
	case "queue": // an empty share group that reads $topic
		f.call("group.reset", `{"group":"$queue","topic":"$topic","to":"earliest","create":true,"share":true}`)
		f.call("group.alter", `{"group":"$queue","settings":{"errors.deadletterqueue.topic.name":"$dead"}}`)
	case "consumers": // this group and the next two have a member that reads $topic
		f.ask("ConsumerGroupHeartbeat", `{"Group":"$consumers","MemberID":"m","RebalanceTimeoutMillis":60000,
			"SubscribedTopicNames":["$topic"],"Topics":[]}`)
	case "workers":
		f.ask("ShareGroupHeartbeat", `{"GroupID":"$workers","MemberID":"m","SubscribedTopicNames":["$topic"]}`)
	case "subject", "referenced": // one version, and settings of its own
		f.call("schema.register", `{"subject":"`+it+`",$schema}`)
		f.call("schema.alter", `{"subject":"`+it+`","compatibility":"NONE","mode":"READWRITE"}`)
	case "classic":
		f.joinClassicGroup()
	case "transaction":
		f.beginTransaction()
	case "user":
		f.call("user.add", `{"user":"$user","credentials":$credentials}`)
	case "admin":
		f.call("user.add", `{"user":"$admin","credentials":$credentials}`)
		f.call("role.assign", `{"user":"$admin","role":"zue-admin"}`)
	case "role":
		f.call("acl.create", `{"principal":"Role:$role","acls":[{"permission":"read","on":"a"}]}`)
		f.call("role.assign", `{"user":"$user","role":"$role"}`)
	default:
		f.values[variable] = f.compute(variable)
	}
}

// compute returns the value of a variable that is not a name.
func (f *matrixFixture) compute(variable string) string {
	switch variable {
	case "schema":
		return fmt.Sprintf(`"schema":%q`, servertest.FixedSchema(f.fixtures))
	case "schemaID":
		return fmt.Sprint(servertest.Decoded[api.Schema](f.t, f.call("schema.version", `{"subject":"$subject"}`)).ID)
	case "number":
		return fmt.Sprint(f.lookUp("$topic").Partitions[0])
	case "resultsNumber":
		return fmt.Sprint(f.lookUp("$results").Partitions[0])
	case "topicID":
		system := f.node.Instance().Broker.System()
		return string(servertest.Marshaled(f.t, system.TopicID(f.lookUp("$topic"))))
	case "producerID":
		described := f.ask("DescribeTransactions", `{"TransactionalIDs":["$transaction"]}`)
		return fmt.Sprint(
			servertest.Decoded[kmsg.DescribeTransactionsResponse](f.t, described).TransactionStates[0].ProducerID)
	case "transactionalRecords":
		body := servertest.ProducedBy(f.t, servertest.Decoded[int64](f.t, f.expand("$producerID")), 0)
		body[1] |= 0x10 // the attribute "transactional"
		return kafkaRecordsJSON(f.t, body)
	case "appendFrame":
		r := frameRow[wire.BatchAppendRequest]("", `{"Batches":[{"Partition":$number,$batch}]}`)
		return string(encodeFrameRow(f.t, f.resolve(r)))
	case "receipt":
		received := f.must((*matrixClient).sendToRoute, "POST /v1/queues/$queue/receive", `{"topic":"$topic"}`)
		return servertest.Decoded[struct{ Deliveries []servertest.Job }](f.t, received).Deliveries[0].Receipt
	case "token":
		return servertest.Decoded[api.CreatedToken](f.t, f.call("token.create", `{"user":"$user"}`)).ID
	case "ownToken":
		return servertest.Decoded[api.CreatedToken](f.t, f.call("token.create", `{"user":"$self"}`)).ID
	}
	f.t.Fatalf("there is no variable $%s", variable)
	return ""
}

func (f *matrixFixture) lookUp(name string) broker.Topic {
	system := f.node.Instance().Broker.System()
	topic, err := system.Topic(f.expand(name))
	require.NoError(f.t, err)
	return topic
}

func (f *matrixFixture) beginTransaction() {
	f.ask("InitProducerID", `{"TransactionalID":"$transaction","TransactionTimeoutMillis":600000}`)
	f.ask("AddPartitionsToTxn", `{`+ofProducer+`,`+partitionList+`}`)
}

func (f *matrixFixture) joinClassicGroup() {
	joined := f.ask("JoinGroup", `{"Version":3,"Group":"$classic","SessionTimeoutMillis":60000,
		"RebalanceTimeoutMillis":60000,"ProtocolType":"consumer","Protocols":[{"Name":"range"}]}`)
	member := servertest.Decoded[kmsg.JoinGroupResponse](f.t, joined)
	assignment := kmsg.ConsumerMemberAssignment{
		Topics: []kmsg.ConsumerMemberAssignmentTopic{{Topic: f.expand("$topic"), Partitions: []int32{0}}},
	}
	f.ask("SyncGroup", fmt.Sprintf(`{"Version":3,"Group":"$classic","Generation":%d,"MemberID":%[2]q,
		"GroupAssignment":[{"MemberID":%[2]q,"MemberAssignment":%[3]s}]}`,
		member.Generation, member.MemberID, servertest.Marshaled(f.t, assignment.AppendTo(nil))))
}

// must sends a request as an administrator, and returns the response.
func (f *matrixFixture) must(send matrixSender, name, request string) string {
	response := send(f.root, f.t, f.resolve(row(name, "", request)))
	require.Equal(f.t, outcomeServed, response.outcome, "%s: %s", name, response.text)
	return response.text
}

func (f *matrixFixture) call(operation, argument string) string {
	return f.must((*matrixClient).sendOverHTTP, operation, argument)
}

func (f *matrixFixture) ask(kafkaRequest, fields string) string {
	return f.must((*matrixClient).sendKafka, kafkaRequest, fields)
}
