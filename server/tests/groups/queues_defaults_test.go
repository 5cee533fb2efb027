package groups_test

import (
	"fmt"
	"net"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// shareMember is a Kafka share consumer with a session on a connection of its own.
type shareMember struct {
	t     *testing.T
	conn  net.Conn
	group string
	topic kmsg.ShareFetchRequestTopic
	epoch int32
}

func newShareMember(t *testing.T, addr, group, topic string) *shareMember {
	topics, err := kadm.NewClient(servertest.KafkaClient(t, addr)).ListTopics(t.Context(), topic)
	require.NoError(t, err)
	m := &shareMember{t: t, conn: servertest.Dial(t, addr), group: group}
	m.topic.TopicID = topics[topic].ID
	for i := range int32(len(topics[topic].Partitions)) {
		m.topic.Partitions = append(m.topic.Partitions, kmsg.ShareFetchRequestTopicPartition{Partition: i})
	}
	return m
}

// pollAndCommit fetches up to 100 records, accepts them in a second request, and adds their number to counts.
func (m *shareMember) pollAndCommit(counts map[int]int) {
	fetched := servertest.AskKafka[*kmsg.ShareFetchResponse](m.t, m.conn, &kmsg.ShareFetchRequest{
		GroupID: &m.group, MemberID: new("m"), ShareSessionEpoch: m.epoch, MaxBytes: 1 << 20, MaxRecords: 100,
		Topics: []kmsg.ShareFetchRequestTopic{m.topic},
	})
	require.Zero(m.t, fetched.ErrorCode)
	accepted := kmsg.ShareAcknowledgeRequestTopic{TopicID: m.topic.TopicID}
	for _, topic := range fetched.Topics {
		for _, p := range topic.Partitions {
			acks := kmsg.ShareAcknowledgeRequestTopicPartition{Partition: p.Partition}
			for _, r := range p.AcquiredRecords {
				counts[int(p.Partition)] += int(r.LastOffset - r.FirstOffset + 1)
				acks.AcknowledgementBatches = append(acks.AcknowledgementBatches,
					kmsg.ShareAcknowledgeRequestTopicPartitionAcknowledgementBatch{
						FirstOffset: r.FirstOffset, LastOffset: r.LastOffset, AcknowledgeTypes: []int8{1},
					})
			}
			accepted.Partitions = append(accepted.Partitions, acks)
		}
	}
	require.Zero(m.t, servertest.AskKafka[*kmsg.ShareAcknowledgeResponse](m.t, m.conn, &kmsg.ShareAcknowledgeRequest{
		GroupID: &m.group, MemberID: new("m"), ShareSessionEpoch: m.epoch + 1,
		Topics: []kmsg.ShareAcknowledgeRequestTopic{accepted},
	}).ErrorCode)
	m.epoch += 2
}

// Only the first two partitions of each topic have records.
func TestEveryPartitionOfAQueueGetsItsShare(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	require.NoError(t, servertest.ConfigureGroup(t, servertest.KafkaClient(t, n.Address), longLocks,
		"share.auto.offset.reset=earliest"))
	for _, c := range []struct{ partitions, workers int }{{2, 1}, {30, 3}} {
		topic := fmt.Sprint("jobs", c.partitions)
		for _, partition := range n.Dial().Create(topic, uint32(c.partitions))[:2] {
			n.AppendBatch(partition, compressedJobs(t, 5000, 1))
		}
		var members []*shareMember
		for range c.workers {
			members = append(members, newShareMember(t, n.Address, "g", topic))
		}
		overKafka, overHTTP := map[int]int{}, map[int]int{}
		for i := range 6 {
			members[i%len(members)].pollAndCommit(overKafka)
		}
		for range 10 {
			overHTTP[int(a.Receive(topic, 1, "0s")[0].Record.Partition)]++
		}
		require.Equal(t, map[int]int{0: 300, 1: 300}, overKafka, topic)
		require.Equal(t, map[int]int{0: 5, 1: 5}, overHTTP, topic)
	}
}

func TestAbortedJobsNeverRun(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a, k := servertest.NewAPI(t, addr), servertest.KafkaClient(t, addr, kgo.TransactionalID("t"),
		kgo.DefaultProduceTopic("default"))
	require.NoError(t, k.BeginTransaction())
	require.NoError(t, k.ProduceSync(t.Context(), kgo.StringRecord("aborted")).FirstErr())
	a.Put("default", 0, "behind the transaction")
	waiting := a.Want(http.StatusOK, "POST /v1/queues/g/receive", `{"topic":"default","from":"start"}`)
	require.Contains(t, waiting, `"deliveries":[]`)
	require.Contains(t, waiting, `"delayed":2`, "a worker must not take the queue for finished")
	require.NoError(t, k.EndTransaction(t.Context(), kgo.TryAbort))
	require.Equal(t, []string{"behind the transaction#1"}, servertest.ShownJobs(a.Receive("default", 9, "60s")))
}

func TestWhereAQueueBegins(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a, k := servertest.NewAPI(t, addr), servertest.KafkaClient(t, addr)
	servertest.CreateTopics(t, k, nil, "a", "b", "c")
	for _, topic := range []string{"a", "b", "c"} {
		a.Put(topic, 0, topic)
	}
	require.Equal(t, []string{"a#1"}, servertest.ShownJobs(jobsOf(a, "new", `{"topic":"a"}`)))
	require.Empty(t, jobsOf(a, "other", `{"topic":"a","from":"end"}`))

	counts := map[int]int{}
	newShareMember(t, addr, "members", "a").pollAndCommit(counts)
	require.Empty(t, counts, "Kafka's clients begin at the end")
	require.Empty(t, jobsOf(a, "members", `{"topic":"a"}`), "the group has a position")
	require.Equal(t, []string{"b#1"}, servertest.ShownJobs(jobsOf(a, "members", `{"topic":"b"}`)), "a further topic")

	require.NoError(t, servertest.ConfigureGroup(t, k, longLocks))
	require.Equal(t, []string{"b#1"}, servertest.ShownJobs(jobsOf(a, "g", `{"topic":"b"}`)),
		"the group had only settings")
	require.NoError(t, servertest.ConfigureGroup(t, k, "share.auto.offset.reset=latest"))
	require.Empty(t, jobsOf(a, "g", `{"topic":"c"}`))
}

func TestDeadLetterLeavesOutACopyThatDoesNotFit(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a, k := servertest.NewAPI(t, n.Address), servertest.KafkaClient(t, n.Address,
		kgo.ProducerBatchCompression(kgo.GzipCompression()))
	servertest.CreateTopics(t, k, map[string]*string{"max.message.bytes": new("10000")}, "jobs", "dead")
	require.NoError(t, servertest.ConfigureGroup(t, k,
		"errors.deadletterqueue.topic.name=dead", "errors.deadletterqueue.copy.record.enable=true"))
	require.NoError(t, k.ProduceSync(t.Context(), &kgo.Record{Topic: "jobs", Value: make([]byte, 100_000)}).FirstErr())
	a.Put("jobs", 0, "small")
	a.Settle(http.StatusOK, "reject", "", a.Receive("jobs", 2, "0s")...)
	require.Empty(t, n.Instance().Groups.UnwrittenDeadLetters())
	deadLetters := a.Want(http.StatusOK, "GET /v1/topics/dead/records", "")
	require.Equal(t, []string{"", "small"}, servertest.Decoded[servertest.Page](t, deadLetters).Values())
	require.Regexp(t, `(?s)errors.offset".{0,9}"0".*errors.offset".{0,9}"1"`, deadLetters)
}
