package kafka

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	zue "github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// commitsRecords has the clients whose members commit the offset after their last record, and not their position. With
// Kafka, too, they show a lag if a partition ends with a transaction marker.
var commitsRecords = []string{
	"franz-go", "sarama", "sarama-1.38", "kafka-go", "kafkajs", "confluent-kafka-go", "confluent-kafka-go-1.4",
}

// TestGaps lets each client read a gapTopic with each isolation level. It must get exactly the remaining records, and
// reach the end of each partition without spinning.
func TestGaps(t *testing.T) {
	t.Parallel()
	const shareClient = "confluent-kafka-python"
	external := fmt.Sprint("127.0.0.1:", harness.FreePorts(t, 1)[0])
	proxy := startFetchProxy(t, external)
	c := newClusterOf(t, 1, "--min-deadline=1s", "--clean-interval=200ms", "--external-listen", external,
		"--external-advertise", proxy.address)
	var names []string
	for _, level := range []string{committedLevel, uncommittedLevel} {
		names = append(names, shareClient+"_"+level)
		for _, d := range clients {
			if level == uncommittedLevel || !d.uncommitted {
				names = append(names, d.name+"_"+level)
			}
		}
	}
	for _, topic := range createGapTopics(c, names) {
		t.Run(topic.name, func(t *testing.T) {
			t.Parallel()
			g := &gapGroup{group: &group{cluster: *c, name: topic.name}, topic: topic, proxy: proxy}
			g.t = t
			g.clientName, g.level, _ = strings.Cut(topic.name, "_")
			if g.clientName == shareClient {
				g.testShareConsumer()
			} else {
				g.testConsumer()
			}
		})
	}
}

// createGapTopics returns when the cleaner has made the gaps.
func createGapTopics(c *cluster, names []string) (topics []*gapTopic) {
	native, err := zue.Dial(c.t.Context(), c.servers, zue.Options{})
	require.NoError(c.t, err)
	defer native.Close()
	for _, name := range names {
		topics = append(topics, importGapTopic(c.t, native, name))
	}
	for _, cause := range []gapCause{byCompaction, byCompactedBatch, byCleanedAbort} {
		produceGaps(c, topics, cause)
	}
	setDeadlines := func(millis string) {
		require.NoError(c.t, native.AlterTopics(c.t.Context(), zue.Settings{"max.compaction.lag.ms": millis, "segment.ms": millis}, names...))
	}
	setDeadlines("1000")
	c.eventually("the cleaner", func(context.Context) error { return c.find(removedKey) })
	setDeadlines("86400000")
	produceGaps(c, topics, byFreshAbort)
	return topics
}

// gapGroup reads a gapTopic with one member.
type gapGroup struct {
	*group
	topic             *gapTopic
	proxy             *fetchProxy
	clientName, level string
}

func (g *gapGroup) testConsumer() {
	clientNamed(g.clientName).skipIfMissing(g.t)
	described, err := g.admin.ListTopics(g.t.Context(), g.name)
	require.NoError(g.t, err)
	g.proxy.watch(g.name, described[g.name].ID)
	var starts kadm.Offsets
	for _, p := range g.topic.partitions {
		if p.shape[0] == '^' {
			starts.AddOffset(g.name, p.index, gapLength/2, -1)
			p.processed = max(p.processed, gapLength/2)
		}
	}
	g.eventually("the first offsets", func(ctx context.Context) error {
		return g.admin.CommitAllOffsets(ctx, g.name, starts)
	})

	member := g.startMember(membership{[]string{g.proxy.address}, g.name, longSession, g.level}.command(g.clientName))
	g.eventually("the records", g.checkRecords)
	g.eventually("the end of each partition", g.checkPositions)
	g.eventually("the commits", g.checkCommits)
	fetches := func() int { return g.proxy.stats(g.name).total }
	harness.AwaitCount(g.t, "idle fetches", fetches()+2, fetches)
	stats := g.proxy.stats(g.name)
	g.t.Logf("%d fetches, %d of them without a wait", stats.total, stats.hurried)
	require.LessOrEqual(g.t, stats.hurried, 2*len(g.topic.partitions), "the client spins") // kafka-go fetches each partition by itself

	var records []*kgo.Record // a client that has gone too far would miss them
	for _, p := range g.topic.partitions {
		records = append(records, g.topic.nextRecord(p))
	}
	producer := g.newClient(kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(g.t, producer.ProduceSync(oneCall(g.t), records...).FirstErr())
	g.eventually("the records after the gaps", g.checkRecords)
	g.eventually("the commits after the gaps", g.checkCommits)
	g.stop(member)
}

func (g *gapGroup) checkRecords(context.Context) error {
	var got []string
	for line := range strings.Lines(g.outputs[0].String()) {
		value := strings.TrimSuffix(line, "\n")
		if g.level == committedLevel || value != string(byFreshAbort) {
			got = append(got, value)
		}
	}
	slices.Sort(got)
	if want := slices.Sorted(slices.Values(g.topic.values)); !slices.Equal(got, want) {
		return fmt.Errorf("got %q, want %q", got, want)
	}
	return nil
}

// checkPositions checks that the client fetches at the end of each partition.
func (g *gapGroup) checkPositions(context.Context) (err error) {
	// With Fetch 4 and read_uncommitted, sarama advances by one offset after each wait. Its application cannot see that
	// position.
	creeps := g.clientName == "sarama-1.38" && g.level == uncommittedLevel
	positions := g.proxy.stats(g.name).positions
	for _, p := range g.topic.partitions {
		position := positions[p.index]
		inLastGap := p.processed < position && position < p.end
		if position == p.end || creeps && inLastGap {
			continue
		}
		err = errors.Join(err, fmt.Errorf("%s is fetched at %d, and ends at %d", p, position, p.end))
	}
	return err
}

func (g *gapGroup) checkCommits(ctx context.Context) error {
	offsets, err := g.admin.FetchOffsets(ctx, g.name)
	for _, p := range g.topic.partitions {
		want := p.end
		if slices.Contains(commitsRecords, g.clientName) {
			want = p.processed
		}
		if got := max(offsets[g.name][p.index].At, 0); got < want || got > p.end {
			err = errors.Join(err, fmt.Errorf("%s is committed at %d, want %d", p, got, want))
		}
	}
	return err
}

// testShareConsumer is for a member of a share group, whose position the server keeps.
func (g *gapGroup) testShareConsumer() {
	skipWithoutConfluentPython(g.t)
	journal, err := os.Open(writeFile(g.t, ""))
	require.NoError(g.t, err)
	defer journal.Close()
	shared := &shareGroup{consumerGroup: consumerGroup{group: g.group, journal: journal}}
	g.configureGroup(g.name, map[string]any{
		"share.auto.offset.reset": "earliest", "share.isolation.level": g.level, "share.delivery.count.limit": 2,
	})
	member, _ := driver{"python3", "driver/share_member.py", confluentPython}.command(context.Background(), g.servers,
		journal.Name(), g.name, "member")
	g.startMember(member)
	mayShowAborted := map[string]bool{}
	for _, p := range g.topic.partitions {
		g.sent += int(p.end)
		mayShowAborted[fmt.Sprint(p.index)] = g.level == uncommittedLevel && p.cause == byFreshAbort
	}
	shared.awaitNoBacklog()
	g.stop(member)
	var delivered []string
	for _, e := range shared.events() {
		if e.kind != "delivered" {
			continue
		}
		delivered = append(delivered, e.partition)
		if index, _, _ := strings.Cut(e.partition, "@"); !mayShowAborted[index] {
			require.Contains(g.t, g.topic.values, e.partition)
		}
	}
	require.Subset(g.t, delivered, g.topic.values)
}
