package kafka

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

// move is an import from a real Kafka. Its tests do not run in parallel with others, because Kafka needs both cores of
// a small machine.
type move struct {
	t           *testing.T
	kafka       *apache.Kafka
	source, zue *cluster // the source has no nodes
	flags       []string // for each command
}

// newMove starts a Kafka that compacts and saves trims soon, and whose retention runs only at its start.
func newMove(t *testing.T, zue *cluster, auth []kgo.Opt, settings ...string) *move {
	settings = append(settings, "log.cleaner.backoff.ms=200", "log.retention.check.interval.ms=86400000", "log.initial.task.delay.ms=0",
		"log.flush.start.offset.checkpoint.interval.ms=200", "group.initial.rebalance.delay.ms=0",
		"auto.create.topics.enable=false")
	k := apache.Start(t, apache.New, settings...)
	t.Cleanup(k.Stop)
	source := &cluster{t: t, servers: []string{k.Address}, auth: auth}
	source.client = source.newClient()
	source.admin = kadm.NewClient(source.client)
	source.eventually("Kafka", source.client.Ping)
	return &move{t: t, kafka: k, source: source, zue: zue}
}

func (m *move) args(command string, flags []string) []string {
	args := []string{"import", command, "--nodes", strings.Join(m.zue.servers, ","), "--timeout", "1m"}
	if command == "abort" {
		args = append(args, "--yes")
	} else {
		args = append(args, "--from", m.kafka.Address)
	}
	return slices.Concat(args, m.flags, flags)
}

// succeeds runs a command, and returns all its output.
func (m *move) succeeds(command string, flags ...string) string {
	m.t.Helper()
	r := harness.RunClient(m.t, nil, m.args(command, flags)...)
	require.Zero(m.t, r.Code, "%s%s", r.Stdout, r.Stderr)
	return r.Stdout + r.Stderr
}

// fails runs a command that must fail with a message.
func (m *move) fails(pattern, command string, flags ...string) string {
	m.t.Helper()
	r := harness.RunClient(m.t, nil, m.args(command, flags)...)
	require.Regexp(m.t, pattern, r.Stdout+r.Stderr)
	require.Equal(m.t, 1, r.Code, "%s%s", r.Stdout, r.Stderr)
	return r.Stdout + r.Stderr
}

func (m *move) start(command string, flags ...string) *harness.Process {
	return harness.Start(m.t, exec.Command(harness.Client, m.args(command, flags)...))
}

// create creates a topic in the source. Each setting is "name=value".
func (m *move) create(topic string, partitions int32, settings ...string) {
	configs := map[string]*string{}
	for _, s := range settings {
		name, value, _ := strings.Cut(s, "=")
		configs[name] = &value
	}
	m.source.eventually("a new topic", func(ctx context.Context) error {
		_, err := m.source.admin.CreateTopic(ctx, partitions, 1, configs, topic)
		return err
	})
	m.source.bounds(topic) // waits for the leaders
}

// producer returns a client that sends one batch to a partition for each call of send.
func (c *cluster) producer(opts ...kgo.Opt) *kgo.Client {
	return c.newClient(append(opts, kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ManualFlushing(), kgo.UnknownTopicRetries(-1),
		kgo.MetadataMinAge(100*time.Millisecond))...)
}

// send produces n records with few keys, and with all kinds of null and empty fields.
func (c *cluster) send(producer *kgo.Client, topic string, partition int32, n int) {
	c.t.Helper()
	for range n {
		r := &kgo.Record{
			Topic:     topic,
			Partition: partition,
			Key:       fmt.Append(nil, "key", rand.N(20)),
			Timestamp: time.Now().Add(-rand.N(time.Hour)),
		}
		r.Value = [][]byte{nil, {}, fmt.Appendf(nil, "%0100d", rand.Int()), []byte("value")}[rand.N(4)]
		r.Headers = []kgo.RecordHeader{{Key: "null"}, {Key: "", Value: []byte{}}, {Key: "h", Value: r.Key}}[:rand.N(4)]
		producer.Produce(c.t.Context(), r, func(_ *kgo.Record, err error) { assert.NoError(c.t, err) })
	}
	require.NoError(c.t, producer.Flush(oneCall(c.t)))
}

// bounds returns the start and the end of each partition of a topic.
func (c *cluster) bounds(topic string) (bounds [][2]int64) {
	c.t.Helper()
	c.eventually("the bounds of "+topic, func(ctx context.Context) error {
		fresh := c.newClient() // the old one may remember fewer partitions
		defer fresh.Close()
		starts, err := kadm.NewClient(fresh).ListStartOffsets(ctx, topic)
		if err != nil || starts.Error() != nil {
			return fmt.Errorf("%v, %v", err, starts.Error())
		}
		ends, err := kadm.NewClient(fresh).ListEndOffsets(ctx, topic)
		if err != nil || ends.Error() != nil {
			return fmt.Errorf("%v, %v", err, ends.Error())
		}
		bounds = make([][2]int64, len(ends[topic]))
		ends.Each(func(o kadm.ListedOffset) {
			bounds[o.Partition] = [2]int64{starts[topic][o.Partition].Offset, o.Offset}
		})
		return nil
	})
	return bounds
}

// contents describes the committed records of a topic, by partition. Its consumer must reach the end of each one.
// It shows codec 0 for all records of a trimmed partition.
func (c *cluster) contents(topic string) map[int32][]string {
	c.t.Helper()
	unread, records := map[int32]int64{}, map[int32][]string{}
	bounds := c.bounds(topic)
	for partition, b := range bounds {
		if b[0] < b[1] {
			unread[int32(partition)] = b[1] - 1
		}
	}
	consumer := c.newClient(kgo.ConsumeTopics(topic), readCommitted, kgo.KeepControlRecords())
	defer consumer.Close()
	for ctx := oneCall(c.t); len(unread) > 0; {
		fetches := consumer.PollFetches(ctx)
		require.NoError(c.t, ctx.Err(), "%s does not contain the last offsets %v", topic, unread)
		for r := range fetches.RecordsAll() {
			codec := r.Attrs.CompressionType()
			if bounds[r.Partition][0] > 0 { // if a trim has cut a batch, the import may store the rest uncompressed
				codec = 0
			}
			if !r.Attrs.IsControl() {
				records[r.Partition] = append(records[r.Partition], fmt.Sprintf("codec %d; offset %d, time %d of type %d: %#v",
					codec, r.Offset, r.Timestamp.UnixMilli(), r.Attrs.TimestampType(), []any{r.Key, r.Value, r.Headers}))
			}
			if r.Offset >= unread[r.Partition] {
				delete(unread, r.Partition)
			}
		}
	}
	return records
}

func (m *move) requireEqual(topics ...string) {
	m.t.Helper()
	for _, topic := range topics {
		require.Equal(m.t, m.source.bounds(topic), m.zue.bounds(topic), topic)
		require.Equal(m.t, m.source.contents(topic), m.zue.contents(topic), topic)
	}
}

// awaitCopy waits until a topic has the same bounds on both sides.
func (m *move) awaitCopy(topic string) {
	m.t.Helper()
	harness.Eventually(m.t, "the copy of "+topic, func() error {
		if want, got := m.source.bounds(topic), m.zue.bounds(topic); !slices.Equal(want, got) {
			return fmt.Errorf("it has %v, not %v", got, want)
		}
		return nil
	})
}

func (m *move) trim(topic string, partition int32, before int64) {
	var offsets kadm.Offsets
	offsets.AddOffset(topic, partition, before, -1)
	deleted, err := m.source.admin.DeleteRecords(oneCall(m.t), offsets)
	require.NoError(m.t, err)
	require.NoError(m.t, deleted.Error())
}

// fill gives the source a topic for each kind of gap.
func (m *move) fill() {
	s, plain := m.source, m.source.producer()
	m.create("codecs", 5, "max.message.bytes=2000000", "remote.log.copy.disable=false")
	for i, codec := range []kgo.CompressionCodec{
		kgo.NoCompression(),
		kgo.GzipCompression(),
		kgo.SnappyCompression(),
		kgo.Lz4Compression(),
		kgo.ZstdCompression(),
	} {
		producer := s.producer(kgo.ProducerBatchCompression(codec))
		for range 20 {
			s.send(producer, "codecs", int32(i), 100)
		}
	}
	m.create("trimmed", 4, "message.timestamp.type=LogAppendTime")
	for partition, before := range []int64{100, 150, 200} { // between batches, in a batch, and at the end
		s.send(plain, "trimmed", int32(partition), 100)
		s.send(plain, "trimmed", int32(partition), 100)
		m.trim("trimmed", int32(partition), before)
	}

	m.create("transactions", 1)
	producers := []*kgo.Client{s.producer(kgo.TransactionalID("a")), s.producer(kgo.TransactionalID("b"))}
	for _, commits := range [][]kgo.TransactionEndTry{
		{false, false}, {true, false}, {false, true}, {true, true}, {false, false},
	} {
		for _, p := range producers {
			require.NoError(m.t, p.BeginTransaction())
		}
		for _, p := range slices.Concat(producers, []*kgo.Client{plain}, producers) {
			s.send(p, "transactions", 0, 3)
		}
		for i, p := range producers {
			require.NoError(m.t, p.EndTransaction(oneCall(m.t), commits[i]))
		}
	}

	m.create("compacted", 1, "cleanup.policy=compact", "segment.ms=1", "min.cleanable.dirty.ratio=0")
	s.send(plain, "compacted", 0, 1000)
	harness.Eventually(m.t, "Kafka's compaction", func() error {
		require.NoError(m.t, s.client.ProduceSync(oneCall(m.t), &kgo.Record{Topic: "compacted", Key: []byte("newest"), Value: []byte("v")}).FirstErr())
		if n := len(s.contents("compacted")[0]); n > 500 {
			return fmt.Errorf("%d records remain", n)
		}
		return nil
	})
	s.send(plain, "compacted", 0, 30)
}

// lastValues is like contents, with only the last record of each key in partition 0. It omits the codec, which
// compaction can change.
func (c *cluster) lastValues(topic string) map[string]string {
	last := map[string]string{}
	for _, r := range c.contents(topic)[0] {
		_, fields, _ := strings.Cut(r, ": ")
		key, _, _ := strings.Cut(fields, "}, ")
		_, last[key], _ = strings.Cut(r, "; ")
	}
	return last
}

// TestImport moves a cluster with all kinds of gaps, while it is in use, and while importers and leaders are killed.
func TestImport(t *testing.T) {
	m := newMove(t, newCluster(t), nil)
	m.fill()
	plan := m.succeeds("plan")
	require.Regexp(t, `\ntrimmed +4 +150 +150 +\d.* KiB\n`, plan)
	require.Contains(t, plan, "would copy 4 topics with 11 partitions")
	require.Contains(t, plan, "- passwords")

	for range 3 { // it needs about 10 s at this rate
		importers := []*harness.Process{m.start("run", "--rate", "30KiB"), m.start("run", "--rate", "30KiB")}
		importers[0].Await(`copied \d+ record`)
		restart := m.zue.killLeader()
		for _, p := range importers {
			_ = p.End(syscall.SIGKILL) // its error says "killed"
		}
		restart()
	}
	followers := []*harness.Process{m.start("run", "--follow"), m.start("run", "--follow")}
	m.awaitCopy("codecs")
	m.zue.killLeader()()
	m.create("later", 1)
	m.source.send(m.source.producer(), "later", 0, 10)
	m.awaitCopy("later")
	_, err := m.source.admin.UpdatePartitions(oneCall(t), 2, "later")
	require.NoError(t, err)
	m.source.bounds("later")
	m.source.send(m.source.producer(), "later", 1, 10)
	m.awaitCopy("later")
	for _, p := range followers {
		require.NoError(t, p.End(syscall.SIGINT), "%s", p.Log)
	}
	refused := m.zue.newClient().ProduceSync(oneCall(t), &kgo.Record{Topic: "later"}).FirstErr()
	require.ErrorIs(t, refused, kerr.PolicyViolation)

	m.refuseToFinish()
	next := m.consumeSome()
	var trial kadm.Offsets // of a consumer that has tried Zue
	trial.AddOffset("transactions", 0, 1, -1)
	trial.AddOffset("codecs", 0, 7, -1)
	require.NoError(t, m.zue.admin.CommitAllOffsets(oneCall(t), "shop", trial))
	m.create("latest", 1)
	finish := m.start("finish", "--quiet-for", "1ms", "--rate", "60KiB", "--timeout", "2m")
	finish.Await(`compared \d+ record`)
	m.kafka.Crash(t, func(string) {}) // the comparison must continue with the next leader epoch
	<-finish.Done
	finished := finish.Log.String()
	require.Contains(t, finished, "the offsets of 1 group")
	require.Contains(t, finished, "finished 6 topics")
	m.requireEqual("codecs", "trimmed", "transactions", "later", "latest")
	require.Equal(t, m.source.lastValues("compacted"), m.zue.lastValues("compacted"))
	m.requireSettings("compacted", "cleanup.policy=compact", "segment.ms=1", "retention.ms=604800000")

	committed, err := m.zue.admin.FetchOffsets(oneCall(t), "shop")
	require.NoError(t, err)
	require.Len(t, committed.Sorted(), 1)
	require.EqualValues(t, -1, committed.Sorted()[0].LeaderEpoch)
	consumer := m.zue.newClient(kgo.ConsumerGroup("shop"), kgo.ConsumeTopics("transactions"), readCommitted)
	first := consumer.PollRecords(oneCall(t), 1)
	require.NoError(t, first.Err())
	require.Equal(t, next, first.Records()[0].Offset)
	require.NoError(t, consumer.CommitUncommittedOffsets(oneCall(t)))
	require.Equal(t, "the import is already finished\n", m.succeeds("finish"))
	m.source.send(m.source.producer(), "latest", 0, 1)
	m.fails("latest/0 ends at offset 1 in the source, but at 0 in Zue", "finish")
	require.Contains(t, m.succeeds("abort"), "deleted 0 topics")
	for _, topic := range []string{"transactions", "trimmed"} {
		r, err := m.zue.newClient(kgo.RecordPartitioner(kgo.ManualPartitioner())).ProduceSync(oneCall(t), &kgo.Record{Topic: topic}).First()
		require.NoError(t, err)
		require.Equal(t, m.source.bounds(topic)[0][1], r.Offset)
	}
}

// refuseToFinish tries to finish with an open transaction, and with a producer.
func (m *move) refuseToFinish() {
	open := m.source.producer(kgo.TransactionalID("open"), kgo.TransactionTimeout(10*time.Minute))
	require.NoError(m.t, open.BeginTransaction())
	m.source.send(open, "transactions", 0, 5)
	require.Contains(m.t, m.succeeds("run"), "the lag is 5 offsets")
	m.fails("open transaction in transactions/0", "finish")
	require.NoError(m.t, open.EndTransaction(oneCall(m.t), kgo.TryCommit))
	m.source.contents("transactions") // waits for the marker

	producer := m.source.producer()
	finish := m.start("finish", "--quiet-for", "10s")
	stop := every(m.t, 20*time.Millisecond, func(context.Context) { m.source.send(producer, "later", 0, 1) })
	<-finish.Done
	stop()
	require.Contains(m.t, finish.Log.String(), "the source still grows: the end of later/0")
}

// consumeSome lets the group "shop" commit some records in the source, and returns the offset of the next one. Its
// commits have a leader epoch.
func (m *move) consumeSome() (next int64) {
	consumer := m.source.newClient(kgo.ConsumerGroup("shop"), kgo.ConsumeTopics("transactions"), readCommitted,
		kgo.DisableAutoCommit())
	var records []*kgo.Record
	for ctx := oneCall(m.t); len(records) < 13; {
		require.NoError(m.t, ctx.Err())
		records = append(records, consumer.PollFetches(ctx).Records()...)
	}
	records[11].LeaderEpoch = 1000
	require.NoError(m.t, consumer.CommitRecords(oneCall(m.t), records[11]))
	m.fails(fmt.Sprintf(`group "shop" has members in the source, and has not committed offset %d`, records[12].Offset),
		"finish", "--quiet-for", "1ms")
	consumer.Close()
	return records[12].Offset
}

func (m *move) requireSettings(topic string, want ...string) {
	m.t.Helper()
	described, err := m.zue.admin.DescribeTopicConfigs(oneCall(m.t), topic)
	require.NoError(m.t, err)
	var own []string
	for _, c := range described[0].Configs {
		if c.Source == kmsg.ConfigSourceDynamicTopicConfig {
			own = append(own, c.Key+"="+c.MaybeValue())
		}
	}
	require.Subset(m.t, own, want)
}

// TestImportSurvivesSource kills Kafka while the import follows it, and finishes without it.
func TestImportSurvivesSource(t *testing.T) {
	m := newMove(t, newClusterOf(t, 1), nil)
	m.create("orders", 1)
	m.source.send(m.source.producer(), "orders", 0, 10)
	follower := m.start("run", "--follow")
	m.awaitCopy("orders")
	var offsets kadm.Offsets
	offsets.AddOffset("orders", 0, 7, -1)
	m.source.eventually("a commit", func(ctx context.Context) error {
		return m.source.admin.CommitAllOffsets(ctx, "shop", offsets)
	})
	harness.Eventually(t, "the copy of the group", func() error {
		copied, err := m.zue.admin.FetchOffsets(oneCall(t), "shop")
		if o, _ := copied.Lookup("orders", 0); o.At != 7 {
			return fmt.Errorf("it has %v, with error %v", copied, err)
		}
		return nil
	})
	want := m.source.contents("orders")
	m.fails("the source still accepts connections", "finish", "--without-source")

	m.kafka.Stop()
	m.fails("import finish --without-source", "finish")
	r := harness.RunClient(t, nil, "import", "finish", "--without-source", "--nodes", m.zue.servers[0])
	require.Zero(t, r.Code, "%s%s", r.Stdout, r.Stderr)
	t.Log(r.Stdout)
	require.Equal(t, want, m.zue.contents("orders"))
	appended, err := m.zue.newClient().ProduceSync(oneCall(t), &kgo.Record{Topic: "orders"}).First()
	require.NoError(t, err)
	require.EqualValues(t, 10, appended.Offset)
	first := m.zue.newClient(kgo.ConsumerGroup("shop"), kgo.ConsumeTopics("orders")).PollRecords(oneCall(t), 1)
	require.NoError(t, first.Err())
	require.EqualValues(t, 7, first.Records()[0].Offset)
	require.NoError(t, follower.End(syscall.SIGINT), "%s", follower.Log)
}

// TestImportNoticesChanges changes the source behind the importer's back.
func TestImportNoticesChanges(t *testing.T) {
	m := newMove(t, newClusterOf(t, 1, "--clean-interval", "1s"), nil)
	topics := []string{"recreated", "deleted", "expired", "shorter", "regrown", "taken"}
	for _, topic := range topics {
		m.create(topic, 1)
		m.source.send(m.source.producer(), topic, 0, 10)
	}
	m.create("uncompacted", 1, "cleanup.policy=compact")
	m.zue.createTopic("taken", 1)
	m.fails("no topic of the source is selected", "run", "--topics", "taken,deleted")
	self := harness.RunClient(t, nil, "import", "plan", "--nodes", m.zue.servers[0], "--from", m.zue.servers[0])
	require.Contains(t, self.Stderr, "--from is the same cluster as --nodes")
	m.fails("would be refused:\n- topic taken: Zue has another topic", "plan")
	m.fails("topic taken: Zue has another topic", "run")
	m.requireEqual(topics[:5]...)

	_, err := m.source.admin.DeleteTopics(oneCall(t), "recreated", "deleted")
	require.NoError(t, err)
	m.create("recreated", 1)
	_, err = m.source.admin.AlterTopicConfigs(oneCall(t),
		[]kadm.AlterConfig{{Op: kadm.DeleteConfig, Name: "cleanup.policy"}}, "uncompacted")
	require.NoError(t, err)
	m.source.send(m.source.producer(), "recreated", 0, 20)
	m.source.send(m.source.producer(), "expired", 0, 10)
	m.kafka.Crash(t, func(dir string) {
		for _, partition := range []string{"shorter-0", "regrown-0"} {
			require.NoError(t, os.Truncate(filepath.Join(dir, partition, "00000000000000000000.log"), 0))
		}
	})
	m.source.bounds("expired")
	m.trim("expired", 0, 15)
	m.source.bounds("regrown")
	m.source.send(m.source.producer(), "regrown", 0, 20)

	m.flags = []string{"--exclude", "taken"}
	output := m.fails("topic recreated: the source has deleted it, and created it again", "run")
	require.Contains(t, output, "topic deleted: the source has deleted it")
	require.Contains(t, output, "the source has removed the offsets 10 to 14 of expired/0 before they were copied")
	require.Contains(t, output, "topic shorter: the source has truncated partition 0 to offset 0")
	require.Contains(t, output, "topic regrown: partition 0 differs from the source")
	require.Contains(t, output, "topic uncompacted: the source no longer compacts it")
	require.Contains(t, output, "the lag is 0 offsets, without 5 topics")
	require.Equal(t, [][2]int64{{0, 10}}, m.zue.bounds("regrown"))
	m.fails("topic recreated", "finish")

	require.Contains(t, m.succeeds("abort", "--topics", "re.*|deleted|shorter|un.*"), "deleted 5 topics")
	require.Contains(t, m.succeeds("finish", "--quiet-for", "1ms"), "finished 5 topics")
	m.requireEqual("recreated", "expired", "shorter", "regrown")

	m.refuseLargeRecord()
	m.expireOldRecords()
}

// refuseLargeRecord checks that a record of more than 10 MiB stops only its topic.
func (m *move) refuseLargeRecord() {
	m.create("size-large", 1, "max.message.bytes=20000000")
	m.create("size-small", 1)
	producer := m.source.newClient(kgo.ProducerBatchMaxBytes(20<<20), kgo.ProducerBatchCompression(kgo.NoCompression()))
	records := []*kgo.Record{{Topic: "size-large", Value: make([]byte, 11<<20)}, {Topic: "size-small"}}
	require.NoError(m.t, producer.ProduceSync(oneCall(m.t), records...).FirstErr())
	m.fails("topic size-large: partition 0: .* leave it out with --exclude", "run", "--topics", "size-.*")
	m.requireEqual("size-small")
}

// expireOldRecords checks that imported records keep their age, and that a group which needs them gets a warning.
func (m *move) expireOldRecords() {
	m.create("old", 1, "retention.ms=3600000")
	produce := func(c *cluster, age time.Duration) {
		require.NoError(m.t, c.newClient().ProduceSync(oneCall(m.t), &kgo.Record{Topic: "old", Timestamp: time.Now().Add(-age)}).FirstErr())
	}
	produce(m.source, 3*time.Hour)
	produce(m.source, 2*time.Hour)
	produce(m.source, 0)
	for group, at := range map[string]int64{"behind": 1, "current": 2} {
		var offsets kadm.Offsets
		offsets.AddOffset("old", 0, at, -1)
		m.source.eventually("a commit", func(ctx context.Context) error {
			return m.source.admin.CommitAllOffsets(ctx, group, offsets)
		})
	}
	require.Contains(m.t, m.succeeds("plan", "--topics", "old"),
		`topic old: group "behind" has not read records beyond the retention`)
	require.NotContains(m.t, m.succeeds("finish", "--topics", "old", "--quiet-for", "1ms", "--allow-expired"),
		`group "current"`)
	produce(m.zue, 3*time.Hour)
	harness.Eventually(m.t, "the expiry", func() error {
		if bounds := m.zue.bounds("old")[0]; bounds != [2]int64{2, 4} {
			return fmt.Errorf("the bounds are %v", bounds)
		}
		return nil
	})
}

// TestImportStreams moves an application of Kafka Streams with exactly_once_v2. Its counts must continue in Zue,
// whether an instance keeps its directory, or restores its state from the imported changelogs.
func TestImportStreams(t *testing.T) {
	skipUnlessLong(t)
	m, dir := newMove(t, newCluster(t), nil), t.TempDir()
	for _, topic := range streamsTopics {
		m.create(topic, 3)
	}
	s := &shop{cluster: m.source, start: time.Now().Add(-time.Hour)}
	work := func(dir string, sales int) *harness.Process {
		application := streamsJob.start(t, strings.Join(s.servers, ","), dir, "exactly_once_v2")
		for range sales {
			s.sell()
			s.awaitStreams("Rome", 0)
			s.awaitTable("counts", s.countsAsText())
		}
		_ = application.End(syscall.SIGTERM) // Java's exit code says so
		return application
	}
	s.move("Rome")
	follower := m.start("run", "--follow")
	work(dir, 3)
	require.NoError(t, follower.End(syscall.SIGINT), "%s", follower.Log)
	s.sell() // the application finds these in Zue
	harness.Eventually(t, "the end of the members' sessions", func() error {
		if r := harness.RunClient(t, nil, m.args("finish", nil)...); r.Code != 0 {
			require.Contains(t, r.Stderr, `group "shop" has members in the source`)
			return fmt.Errorf("%s", r.Stderr)
		}
		return nil
	})

	s.cluster = m.zue
	work(dir, 1)
	require.Regexp(t, `restored [1-9]\d* records of counts`, work(t.TempDir(), 1).Log.String())
	counted := 0
	for _, records := range m.zue.contents("counts") {
		counted += len(records)
	}
	require.Equal(t, s.orders, counted)
}

func (s *shop) countsAsText() map[string]string {
	text := map[string]string{}
	for customer, n := range s.counts() {
		text[customer] = fmt.Sprint(n)
	}
	return text
}
