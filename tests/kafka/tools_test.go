package kafka

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

const toolsPackage = "org.apache.kafka.tools."

var kafkaTools = map[string]*javaProgram{apache.New: newKafkaTools(apache.New), apache.Old: newKafkaTools(apache.Old)}

func newKafkaTools(version string) *javaProgram {
	return &javaProgram{
		name: "tools-" + version, classes: []string{"Shell"},
		artifacts: []string{"org.apache.kafka:kafka-tools:" + version, "org.apache.kafka:kafka_2.13:" + version, gson},
	}
}

func init() {
	programs = append(programs, program{
		name: "Kafka's tools", checks: "the output of the tools for topics, settings, records, groups, ACLs, the cluster, and speed",
		version: func(t *testing.T) string {
			return kafkaTools[apache.Old].longVersion(t) + ", " + kafkaTools[apache.New].version(t)
		},
	})
}

// toolClasses has the class of each script bin/kafka-NAME.sh.
var toolClasses = map[string]string{
	"acls": "AclCommand", "broker-api-versions": "BrokerApiVersionsCommand", "cluster": "ClusterTool", "configs": "ConfigCommand",
	"console-consumer": "consumer.ConsoleConsumer", "console-producer": "ConsoleProducer", "consumer-groups": "consumer.group.ConsumerGroupCommand",
	"consumer-perf-test": "ConsumerPerformance", "delete-records": "DeleteRecordsCommand", "features": "FeatureCommand",
	"get-offsets": "GetOffsetShell", "groups": "GroupsCommand", "leader-election": "LeaderElectionCommand", "log-dirs": "LogDirsCommand",
	"metadata-quorum": "MetadataQuorumCommand", "producer-perf-test": "ProducerPerformance",
	"reassign-partitions": "reassign.ReassignPartitionsCommand", "topics": "TopicCommand",
	"console-share-consumer": "consumer.ConsoleShareConsumer", "share-groups": "consumer.group.ShareGroupCommand",
}

// oldTools says what differs in Kafka 3.9: the class, and pairs of a new and an old flag.
var oldTools = map[string]struct{ class, flags string }{
	"acls":                {class: "kafka.admin.AclCommand"},
	"broker-api-versions": {class: "kafka.admin.BrokerApiVersionsCommand"},
	"cluster":             {flags: "--command-config --config"},
	"configs":             {class: "kafka.admin.ConfigCommand"},
	"console-consumer":    {flags: "--command-config --consumer.config --formatter-property --property"},
	"console-producer": {
		class: "kafka.tools.ConsoleProducer", flags: "--command-config --producer.config --reader-property --property",
	},
	"consumer-perf-test": {flags: "--command-config --consumer.config --num-records --messages"},
	"leader-election":    {flags: "--command-config --admin.config"},
	"producer-perf-test": {flags: "--command-config --producer.config"},
}

// terminal runs Kafka's tools for a test.
type terminal struct {
	*shell
	t                 *testing.T
	version, settings string
	stdin             string // for the next tool
}

// try runs a command line such as "topics $ --list". $ stands for the flags that connect to the cluster and
// authenticate.
func (s *terminal) try(line string) (output string, err error) {
	name, flags, _ := strings.Cut(line, " ")
	flags = strings.Replace(flags, "$",
		"--bootstrap-server "+strings.Join(s.cluster.servers, ",")+" --command-config "+s.settings, 1)
	class := toolsPackage + toolClasses[name]
	if old := oldTools[name]; s.version == apache.Old {
		class, flags = cmp.Or(old.class, class), strings.NewReplacer(strings.Fields(old.flags)...).Replace(flags)
	}
	r := s.run(s.t, s.stdin, class, strings.Fields(flags)...)
	s.stdin = ""
	if r.Code != 0 {
		err = fmt.Errorf("kafka-%s: exit code %d:\n%s%s", line, r.Code, r.Stdout, r.Stderr)
	}
	return regexp.MustCompile(`[ \t]+`).ReplaceAllString(r.Stdout, " "), err
}

// check runs a tool, and returns an error unless it succeeds and each pattern matches its output. In the output, a run
// of blanks counts as one space. ^ and $ match at each line.
func (s *terminal) check(line string, patterns ...string) error {
	output, err := s.try(line)
	for _, pattern := range patterns {
		if err == nil && !regexp.MustCompile("(?m)"+pattern).MatchString(output) {
			err = fmt.Errorf("kafka-%s: the output does not contain %s:\n%s", line, pattern, output)
		}
	}
	return err
}

func (s *terminal) expect(line string, patterns ...string) {
	s.t.Helper()
	require.NoError(s.t, s.check(line, patterns...))
}

// await is for output that is right only when a killed node has caught up.
func (s *terminal) await(line string, patterns ...string) {
	s.t.Helper()
	harness.Eventually(s.t, "the output", func() error { return s.check(line, patterns...) })
}

// produce creates a topic with the records a:1, b:2 and c:3.
func (s *terminal) produce(topic string) {
	s.t.Helper()
	s.expect("topics $ --create --topic " + topic)
	s.stdin = "a\t1\nb\t2\nc\t3\n"
	s.expect("console-producer $ --reader-property parse.key=true --topic " + topic)
}

// TestTools runs Kafka's command-line tools. It kills the leader before every third scenario, and with -long before
// each.
func TestTools(t *testing.T) {
	t.Parallel()
	scenarios := []struct {
		name string
		run  func(*terminal)
	}{
		{"topics", (*terminal).topics}, {"configs", (*terminal).configs}, {"records", (*terminal).records}, {"groups", (*terminal).groups},
		{"nodes", (*terminal).nodes}, {"replicas", (*terminal).replicas}, {"acls", (*terminal).acls}, {"speed", (*terminal).speed},
		{"consumers", (*terminal).consumers}, {"shares", (*terminal).shares},
	}
	for version, p := range kafkaTools {
		t.Run(version, func(t *testing.T) {
			if version == apache.Old {
				skipUnlessLong(t)
			}
			t.Parallel()
			c := newClusterWithUsers(t)
			s, settings := newShell(c, p, version), c.javaSettings(root.User, root.Pass)
			for i, scenario := range scenarios {
				t.Run(scenario.name, func(t *testing.T) {
					if *long || i%3 == 0 {
						s.interrupt()
					}
					scenario.run(&terminal{shell: s, t: t, version: version, settings: settings})
				})
			}
		})
	}
}

func (s *terminal) topics() {
	s.expect("topics $ --create --topic orders --partitions 2 --replication-factor 3 --config retention.ms=3600000",
		"^Created topic orders")
	s.expect("topics $ --create --topic orders --if-not-exists", `\A\z`)
	s.expect("topics $ --create --topic assigned --replica-assignment 1:2:3,2:3:1", "^Created topic assigned")
	s.expect("topics $ --alter --topic orders --partitions 3")
	s.await("topics $ --describe --topic orders",
		`^Topic: orders TopicId: [\w-]{22} PartitionCount: 3 ReplicationFactor: 3 Configs: .*retention.ms=3600000`,
		`Partition: 2 Leader: [123] Replicas: \d,\d,\d Isr: \d,\d,\d`)
	for _, problem := range []string{"under-replicated", "unavailable", "under-min-isr"} {
		s.await("topics $ --describe --"+problem+"-partitions", `\A\z`)
	}
	s.expect("topics $ --delete --topic assigned")
	s.expect("topics $ --list --topic assigned|orders", `\Aorders\n\z`)
	require.ErrorContains(s.t, s.check("topics $ --create --topic orders"), "already exists")
}

func (s *terminal) configs() {
	s.expect("topics $ --create --topic settings")
	s.expect("configs $ --alter --topic settings --add-config cleanup.policy=[compact,delete],retention.ms=60000",
		"^Completed updating")
	s.expect("configs $ --alter --topic settings --delete-config retention.ms", "^Completed updating")
	s.expect("configs $ --describe --topic settings",
		`are:\n cleanup.policy=compact,delete sensitive=false synonyms=\{DYNAMIC_TOPIC_CONFIG:cleanup.policy=compact,delete.*\n\z`)
	s.expect("configs $ --describe --topic settings --all", "^ message.timestamp.type=CreateTime ", "^ segment.bytes=")
	s.expect("configs $ --describe --entity-type topics", "^Dynamic configs for topic settings")
	s.expect("configs $ --describe --broker 2 --all", "^ node.id=2 ", "^ num.partitions=1 ")
	s.expect("configs $ --describe --entity-type brokers", "^Dynamic configs for broker 3")
	s.expect("configs $ --describe --entity-type clients", `\A\z`)

	const cluster = "configs $ --entity-type brokers --entity-default "
	s.expect(cluster+"--alter --add-config log.retention.ms=604800000", "^Completed updating")
	s.expect(cluster+"--describe", "^ log.retention.ms=604800000 .*DYNAMIC_DEFAULT_BROKER_CONFIG")
	s.expect("configs $ --describe --topic settings --all", "^ retention.ms=604800000 ")
	s.expect(cluster+"--alter --delete-config log.retention.ms", "^Completed updating")
	s.expect("configs $ --describe --topic settings --all", "^ retention.ms=-1 ")
}

func (s *terminal) records() {
	s.produce("letters")
	const consume = "console-consumer $ --topic letters --from-beginning --formatter-property print.key=true --formatter-property print.offset=true"
	s.expect(consume+" --max-messages 3", `\AOffset:0 a 1\nOffset:1 b 2\nOffset:2 c 3\n\z`)
	s.expect("console-consumer $ --topic letters --partition 0 --offset 1 --max-messages 1", `\A2\n\z`)
	offsets := writeFile(s.t, `{"version": 1, "partitions": [{"topic": "letters", "partition": 0, "offset": 2}]}`)
	s.expect("delete-records $ --offset-json-file "+offsets, "^partition: letters-0 low_watermark: 2$")
	s.expect(consume+" --max-messages 1", `\AOffset:2 c 3\n\z`)
	for time, offset := range map[string]string{"earliest": "2", "latest": "3", "1": "2"} {
		s.expect("get-offsets $ --topic letters --time "+time, `\Aletters:0:`+offset+`\n\z`)
	}
	s.await("log-dirs $ --describe --topic-list letters", `(.*"partition":"letters-0","size":[1-9]){3}`)
}

func (s *terminal) groups() {
	s.produce("bills")
	const group = "consumer-groups $ --timeout 60000 --group billing "
	const consume = "console-consumer $ --topic bills --group billing --from-beginning --max-messages "
	s.expect(consume+"2", `\A1\n2\n\z`)
	s.expect("consumer-groups $ --timeout 60000 --list --state empty", "^billing Empty")
	s.expect(group+"--describe", "^billing bills 0 2 3 1 ")
	s.expect(group+"--describe --state", `^billing 127.0.0.1:\d+ \(\d\) .*Empty 0`)
	if s.version == apache.New {
		s.expect("groups $ --list", "^billing Classic consumer")
	}
	const formatter = toolsPackage + "consumer.OffsetsMessageFormatter"
	idleMillis := 1000
	harness.Eventually(s.t, "the committed offset", func() error {
		idleMillis *= 2 // the tool's timeout includes authenticating and joining a group, which take seconds on a busy machine
		line := fmt.Sprintf("console-consumer $ --topic __consumer_offsets --from-beginning --timeout-ms %d --formatter %s", idleMillis, formatter)
		return s.check(line, `"group":"billing","topic":"bills","partition":0.*"offset":2,`)
	})
	s.expect(group+"--reset-offsets --topic bills --shift-by -1 --execute", "billing bills 0 1")
	s.expect(consume+"2", `\A2\n3\n\z`)
	s.expect(group+"--reset-offsets --all-topics --to-datetime 2020-01-01T00:00:00.000 --execute", "billing bills 0 0")
	s.expect(group+"--delete", "was successful")
	s.expect(group+"--reset-offsets --topic bills --to-latest --execute", "billing bills 0 3")
	s.expect(group+"--delete-offsets --topic bills", "bills 0 Successful")
	s.expect(consume+"1", `\A1\n\z`)
}

// consumers is for a group with the consumer protocol.
func (s *terminal) consumers() {
	if s.version == apache.Old {
		s.t.Skip("the protocol is only a preview in Kafka 3.9")
	}
	s.groupConfigs()
	s.produce("parcels")
	const group = "consumer-groups $ --timeout 60000 --group shipping "
	const consume = "console-consumer $ --command-property group.protocol=consumer --topic parcels --group shipping --from-beginning --max-messages "
	s.expect(consume+"2", `\A1\n2\n\z`)
	s.expect("groups $ --list", "^shipping Consumer consumer")
	s.describeMember(group)
	s.await(group+"--describe --state", `^shipping 127.0.0.1:\d+ \(\d\) uniform Empty 0`)
	s.expect(group+"--reset-offsets --topic parcels --shift-by -1 --execute", "shipping parcels 0 1")
	s.expect(consume+"2", `\A2\n3\n\z`)
	s.expect(group+"--delete-offsets --topic parcels", "parcels 0 Successful")
	s.expect(consume+"1", `\A1\n\z`)
	s.expect(group+"--delete", "was successful")
	s.expect("groups $ --list --group-type consumer", `\AGROUP TYPE PROTOCOL ?\n\z`)
}

func (s *terminal) groupConfigs() {
	const configs = "configs $ --entity-type groups --entity-name shipping "
	s.expect(configs+"--alter --add-config consumer.heartbeat.interval.ms=200,consumer.session.timeout.ms=50000",
		"^Completed updating")
	s.expect(configs+"--alter --delete-config consumer.session.timeout.ms", "^Completed updating")
	s.expect(configs+"--describe",
		`are:\n consumer.heartbeat.interval.ms=200 sensitive=false synonyms=\{DYNAMIC_GROUP_CONFIG:.*\n\z`)
	s.expect(configs+"--describe --all", "^ consumer.session.timeout.ms=45000 ")
	s.expect("configs $ --entity-type groups --describe",
		`^Dynamic configs for group shipping are:\n consumer.heartbeat.interval.ms=200 `)
	require.ErrorContains(s.t, s.check(configs+"--alter --add-config consumer.session.timeout.ms=1"),
		"InvalidConfigurationException")
}

// describeMember runs the tools while the group shipping has a member, which commits nothing.
func (s *terminal) describeMember(group string) {
	member := s.cluster.newClient(kgo.ConsumerGroup("shipping"), kgo.ConsumeTopics("parcels"), kgo.ServerSideBalancer(), kgo.DisableAutoCommit(),
		kgo.ClientID("packer"))
	defer member.Close()
	s.await(group+"--describe --state --verbose", `^shipping 127.0.0.1:\d+ \(\d\) uniform Stable [1-9]\d* [1-9]\d* 1`)
	s.expect("consumer-groups $ --timeout 60000 --list --type consumer --state stable",
		`\AGROUP TYPE STATE ?\nshipping Consumer Stable ?\n\z`)
	s.expect(group+"--describe --offsets", `^shipping parcels 0 2 3 1 \S+ /127.0.0.1 packer`)
	s.expect(group+"--describe --members --verbose",
		`^shipping \S+ /127.0.0.1 packer 1 [1-9]\d* parcels:0 [1-9]\d* parcels:0`)
	for flags, refusal := range map[string]string{
		"--delete":                         "GroupNotEmptyException",
		"--delete-offsets --topic parcels": "actively subscribed",
		"--reset-offsets --topic parcels --to-latest --execute": "the current state is Stable",
	} {
		output, err := s.try(group + flags)
		require.Contains(s.t, fmt.Sprint(output, err), refusal)
	}
}

// shares is for a share group.
func (s *terminal) shares() {
	if s.version == apache.Old {
		s.t.Skip("Kafka 3.9 has no share groups")
	}
	s.shareConfigs()
	s.produce("tasks")
	const group = "share-groups $ --timeout 60000 --group crew "
	const consume = "console-share-consumer $ --command-property max.poll.records=1 --topic tasks --group crew --max-messages "
	s.expect(consume+"1 --formatter-property print.delivery=true", `\ADelivery:1 1\n\z`)
	s.expect(consume+"1 --reject", `\A2\n\z`)
	s.expect("console-consumer $ --topic failed-tasks --partition 0 --offset 0 --max-messages 1 --formatter-property print.headers=true",
		`__dlq.errors.offset:1,__dlq.errors.group:crew,.* 2$`)
	s.expect("groups $ --list --share", `\AGROUP TYPE PROTOCOL ?\ncrew Share share ?\n\z`)
	s.expect("share-groups $ --timeout 60000 --list", `\Acrew\n\z`)
	s.expect(group+"--describe --offsets", `^crew tasks 0 2 1 ?$`)
	s.describeSharer(group)
	s.await(group+"--describe --state", `^crew 127.0.0.1:\d+ \(\d\) Empty 0`)
	s.expect(group+"--reset-offsets --topic tasks --to-latest --execute", "crew tasks 0 3")
	s.expect(group+"--describe", `^crew tasks 0 3 0 ?$`)
	s.expect(group+"--reset-offsets --all-topics --to-datetime 2020-01-01T00:00:00.000 --execute", "crew tasks 0 0")
	s.expect(consume+"3", `\A1\n2\n3\n\z`)
	s.expect(group+"--delete-offsets --topic tasks", "tasks Successful")
	s.expect(consume+"1", `\A1\n\z`)
	s.expect(group+"--delete", "was successful")
	s.expect("groups $ --list --group-type share", `\AGROUP TYPE PROTOCOL ?\n\z`)
}

func (s *terminal) shareConfigs() {
	const configs = "configs $ --entity-type groups --entity-name crew "
	s.expect("topics $ --create --topic failed-tasks")
	s.expect(configs+"--alter --add-config share.auto.offset.reset=earliest,share.heartbeat.interval.ms=200,"+
		"errors.deadletterqueue.topic.name=failed-tasks,errors.deadletterqueue.copy.record.enable=true",
		"^Completed updating")
	s.expect(configs+"--describe", "^ share.auto.offset.reset=earliest ",
		"^ errors.deadletterqueue.topic.name=failed-tasks ")
	s.expect(configs+"--describe --all", "^ share.delivery.count.limit=5 ", "^ share.record.lock.duration.ms=30000 ")
	require.ErrorContains(s.t, s.check(configs+"--alter --add-config share.isolation.level=x"),
		"InvalidConfigurationException")
}

// describeSharer runs the tools while the group crew has a member, which never polls.
func (s *terminal) describeSharer(group string) {
	member := s.cluster.newClient(kgo.ShareGroup("crew"), kgo.ConsumeTopics("tasks"), kgo.ShareMaxRecordsStrict(),
		kgo.ClientID("digger"))
	defer member.Close()
	s.await(group+"--describe --state --verbose", `^crew 127.0.0.1:\d+ \(\d\) Stable [1-9]\d* [1-9]\d* 1`)
	s.expect("share-groups $ --timeout 60000 --list --state stable", `\AGROUP STATE ?\ncrew Stable ?\n\z`)
	s.expect(group+"--describe --members --verbose", `^crew \S+ /127.0.0.1 digger 1 [1-9]\d* tasks:0`)
	for flags, refusal := range map[string]string{
		"--delete":                       "not EMPTY",
		"--delete-offsets --topic tasks": "has members",
		"--reset-offsets --topic tasks --to-latest --execute": "is not empty",
	} {
		output, err := s.try(group + flags)
		require.Contains(s.t, fmt.Sprint(output, err), refusal)
	}
}

func (s *terminal) nodes() {
	s.expect("metadata-quorum $ describe --status", `^ClusterId: \S+`, "^LeaderId: [123]$",
		`^CurrentVoters: (.*"id": \d){3}`)
	s.await("metadata-quorum $ describe --replication", `^\d \S+ [1-9]\d* 0 .* Leader`,
		`(^\d \S+ [1-9]\d* 0 .* Follower ?\n){2}`)
	s.expect("cluster cluster-id $", `^Cluster ID: \S+$`)
	if s.version == apache.New {
		s.await("cluster list-endpoints $", `(^\d 127.0.0.1 \d+ .*\n){3}`)
	}
	s.expect("features $ describe", `^Feature: metadata.version .*FinalizedVersionLevel: (UNKNOWN )?[1-9]`)
	s.await("broker-api-versions $", `(?s)(\(id: \d .*?Produce\(0\): \d to \d+ \[usable: \d+\].*){3}`)
}

func (s *terminal) replicas() {
	s.expect("topics $ --create --topic moved --replica-assignment 1:2:3")
	s.expect("leader-election $ --election-type preferred --topic moved --partition 0",
		"^Valid replica already elected for partitions moved-0")
	s.expect("leader-election $ --election-type preferred --all-topic-partitions")
	topics := writeFile(s.t, `{"topics": [{"topic": "moved"}]}`)
	generate := "reassign-partitions $ --generate --broker-list 1,2,3 --topics-to-move-json-file " + topics
	s.await(generate, `^Proposed .*\n.*"topic":"moved","partition":0,"replicas":\[\d,\d,\d\]`)
	plans, err := s.try(generate)
	require.NoError(s.t, err)
	// The plan has the current order of the replicas, because --verify compares the order, and Zue does not store one.
	current := regexp.MustCompile(`\{.*`).FindString(plans)
	reassign := "reassign-partitions $ --reassignment-json-file " + writeFile(s.t, current)
	s.expect(reassign+" --execute", "^Successfully started partition reassignment for moved-0")
	s.expect(reassign+" --verify", "^Reassignment of partition moved-0 is completed")
	s.expect("reassign-partitions $ --list", "^No partition reassignments found")
}

func (s *terminal) acls() {
	const acls = "acls $ --allow-principal User:shop --topic carts "
	s.expect("topics $ --create --topic carts")
	s.expect("configs $ --alter --user shop --add-config SCRAM-SHA-256=[password=secret]", "^Completed updating")
	s.expect("configs $ --describe --user shop", "'shop' are SCRAM-SHA-256=iterations=4096")
	s.expect("configs $ --alter --user shop --add-config producer_byte_rate=1048576", "^Completed updating")
	s.expect("configs $ --describe --user shop", "producer_byte_rate=1048576")
	s.expect(acls + "--add --producer")
	s.expect(acls + "--add --consumer --group checkout")
	s.expect("acls $ --list --topic carts", `principal=User:shop, host=\*, operation=WRITE, permissionType=ALLOW`,
		"operation=READ")

	s.cluster.awaitUser(scram.Auth{User: "shop", Pass: "secret"})
	shop := *s
	shop.settings = s.cluster.javaSettings("shop", "secret")
	shop.await("topics $ --list", `\Acarts\n\z`)
	shop.stdin = "a book\n"
	shop.expect("console-producer $ --topic carts --sync")
	shop.expect("console-consumer $ --topic carts --group checkout --from-beginning --max-messages 1", `\Aa book\n\z`)

	s.expect(acls + "--remove --force --producer --consumer --group checkout")
	shop.await("topics $ --list", `\A\s*\z`)
	s.expect("configs $ --alter --user shop --delete-config SCRAM-SHA-256", "^Completed updating")
}

func (s *terminal) speed() {
	s.expect("topics $ --create --topic speed --partitions 3")
	s.expect("producer-perf-test --command-config "+s.settings+" --topic speed --num-records 5000 --record-size 100 --throughput -1",
		"^5000 records sent")
	s.expect("consumer-perf-test $ --topic speed --num-records 5000 --timeout 60000",
		`^[^,]+, [^,]+, 0.4768, [^,]+, 5000, `)
}

// TestVerifiable runs the producer and the consumer of Kafka's system tests while two leaders are killed. The consumer
// must get each acknowledged record at its offset.
func TestVerifiable(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	c, classpath := newCluster(t), apache.Classpath(t, kafkaTools[apache.New].artifacts...)
	c.createTopic("verified", 3)
	start := func(class string, flags ...string) *harness.Process {
		args := []string{
			toolsPackage + class, "--bootstrap-server", strings.Join(c.servers, ","), "--topic", "verified",
		}
		tool := startJava(t, classpath, append(args, flags...)...)
		awaitStart(t, tool, func() bool { return strings.Contains(tool.Log.String(), "startup_complete") })
		return tool
	}
	producer, consumer := start("VerifiableProducer", "--throughput", "200"), start("VerifiableConsumer", "--group-id",
		"g", "--verbose")
	for kills := 0; ; kills++ {
		acknowledged := func() int { return len(verifiedRecords(producer, "producer_send_success")) }
		harness.AwaitCount(t, "acknowledgements", acknowledged()+500, acknowledged)
		if kills == 2 {
			break
		}
		c.killLeader()()
	}
	_ = producer.End(syscall.SIGTERM) // its error names the signal
	acknowledged := verifiedRecords(producer, "producer_send_success")
	harness.Eventually(t, "the consumer", func() error {
		return includes(verifiedRecords(consumer, "record_data"), acknowledged)
	})
}

// verifiedRecords returns the values in the events of a verifiable tool, by partition and offset.
func verifiedRecords(tool *harness.Process, event string) map[string]string {
	values := map[string]string{}
	for line := range strings.Lines(tool.Log.String()) {
		var e struct {
			Name, Value       string
			Partition, Offset int
		}
		if json.Unmarshal([]byte(line), &e) == nil && e.Name == event {
			values[fmt.Sprint(e.Partition, "@", e.Offset)] = e.Value
		}
	}
	return values
}
