package kafka

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

// The tests in this file run programs that Apache Kafka publishes for its own system tests.

const smokePackage = "org.apache.kafka.streams.tests."

var smokeArtifacts = []string{
	"org.apache.kafka:kafka-streams:" + apache.New,
	"org.apache.kafka:kafka-streams:" + apache.New + ":test",
	"org.apache.kafka:kafka-streams:" + apache.New + ":test-fixtures",
	"org.apache.kafka:kafka-clients:" + apache.New + ":test-fixtures",
}

var smokeDriver = &javaProgram{name: "smoke", classes: []string{"SmokeDriver"}, artifacts: smokeArtifacts}

// killLeadersDuring kills the leader when a program has done one, two and three fifths of its total work, and
// waits for the rest. The test fails unless some of the work is left when each leader is dead.
func (c *cluster) killLeadersDuring(total int, done func() int) {
	c.t.Helper()
	for fifths := 1; fifths <= 3; fifths++ {
		harness.AwaitCount(c.t, "records", total*fifths/5, done)
		restart := c.killLeader()
		doneAtKill := done()
		require.Less(c.t, doneAtKill, total, "the program had finished before the leader was killed")
		c.t.Logf("killed the leader after %d of %d records", doneAtKill, total)
		restart()
	}
	harness.AwaitCount(c.t, "records", total, done)
}

// lastNumber returns a function that finds the number in the last whole line that has the pattern, which must have one
// group. Without such a line, the number is 0.
func lastNumber(p *harness.Process, pattern string) func() int {
	compiled := regexp.MustCompile(pattern)
	return func() int {
		log := p.Log.String()
		for end := strings.LastIndexByte(log, '\n'); end > 0; {
			start := strings.LastIndexByte(log[:end], '\n')
			if match := compiled.FindStringSubmatch(log[start+1 : end]); match != nil {
				n, _ := strconv.Atoi(match[1]) // the group has only digits
				return n
			}
			end = start
		}
		return 0
	}
}

// awaitPrinted waits until a program has printed a text. Unlike Process.Await, it allows for the start of a JVM.
func awaitPrinted(t *testing.T, p *harness.Process, text string) {
	t.Helper()
	awaitStart(t, p, func() bool { return strings.Contains(p.Log.String(), text) })
}

// awaitSuccess waits until a program has exited by itself with code 0, and returns its output.
func awaitSuccess(t *testing.T, p *harness.Process) string {
	t.Helper()
	select {
	case <-p.Done:
	case <-oneCall(t).Done():
		t.Fatal("timed out waiting for the program to exit")
	}
	require.Zero(t, p.Cmd.ProcessState.ExitCode())
	return p.Log.String()
}

// requireLine fails unless a line of the output matches the pattern. It shows only the last lines, where the programs
// print their verdicts, and startJava shows more.
func requireLine(t *testing.T, output, pattern string) {
	t.Helper()
	require.True(t, regexp.MustCompile("(?m)"+pattern).MatchString(output),
		"the program has not printed %s; its output ends with:\n%s", pattern, output[max(0, len(output)-1000):])
}

// TestPublishedSmokeTest runs StreamsSmokeTest with two instances and exactly_once_v2. Its driver produces numbers, and
// then checks the windowed aggregates, the joins and the suppressed results against them.
func TestPublishedSmokeTest(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	classpath, c := apache.Classpath(t, smokeArtifacts...), newCluster(t)
	for topic := range strings.FieldsSeq(
		"data fk echo min min-raw min-suppressed max sum sws-raw sws-suppressed dif cnt avg tagg") {
		c.createTopic(topic, 3)
	}
	smokeDriver.build(t)
	servers := strings.Join(c.servers, ",")
	start := func() *harness.Process {
		settings := fmt.Sprintf("bootstrap.servers=%s\nprocessing.guarantee=exactly_once_v2\nstate.dir=%s\n",
			servers, t.TempDir())
		return startJava(t, classpath, smokePackage+"StreamsSmokeTest", writeFile(t, settings), "process")
	}
	instances := []*harness.Process{start(), start()}
	for _, instance := range instances {
		awaitPrinted(t, instance, "REBALANCING -> RUNNING")
	}

	// The driver expects all its records in one window, and the windows end at midnight UTC.
	const day = 24 * time.Hour
	if untilMidnight := time.Until(time.Now().Truncate(day).Add(day)); untilMidnight < timeout {
		<-time.After(untilMidnight)
	}
	driver := startJava(t, smokeDriver.classpath(), "SmokeDriver", servers)
	awaitPrinted(t, driver, "records produced")
	c.killLeadersDuring(20_000, lastNumber(driver, `(\d+) records produced`))

	verdict := awaitSuccess(t, driver)
	requireLine(t, verdict, "^recordGenerated=20000\nrecordProcessed=20000\nALL-RECORDS-DELIVERED$")
	requireLine(t, verdict, "^SUCCESS$")
	for _, instance := range instances {
		require.False(t, strings.Contains(instance.Log.String(), "FATAL"), "an instance has failed")
	}
}

// TestPublishedRelationalSmokeTest runs RelationalSmokeTest with exactly_once_v2. Its driver produces articles and
// comments, and then checks their foreign-key join and the number of comments on each article.
func TestPublishedRelationalSmokeTest(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	classpath, c := apache.Classpath(t, smokeArtifacts...), newCluster(t)
	for _, topic := range []string{"in-article", "in-comment", "out-augmented-article", "out-augmented-comment"} {
		c.createTopic(topic, 3)
	}
	start := func(mode string, args ...string) *harness.Process {
		const class = smokePackage + "RelationalSmokeTest"
		command := []string{"-Dorg.slf4j.simpleLogger.log." + class + "=info", class, mode, strings.Join(c.servers, ",")}
		return startJava(t, classpath, append(command, args...)...)
	}
	// A second instance would not share the work, because each one chooses a random application id.
	awaitPrinted(t, start("application", "instance", "exactly_once_v2", "classic", t.TempDir()), "Streams has started")
	driver := start("driver")
	awaitPrinted(t, driver, "sent in-")
	c.killLeadersDuring(11_000, func() int { return strings.Count(driver.Log.String(), "sent in-") })

	verdict := awaitSuccess(t, driver)
	requireLine(t, verdict, `Evaluation passed \(1000/1000\) articles and \(10000/10000\) comments$`)
	requireLine(t, verdict, "Smoke test complete: passed$")
}

// TestPublishedCopier runs TransactionalMessageCopier, which aborts a third of its transactions. The committed output
// must have each record of the input once and in order.
func TestPublishedCopier(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	for mode, flags := range map[string][]string{"assigned": nil, "subscribed": {"--group-mode", "--use-group-metadata"}} {
		t.Run(mode, func(t *testing.T) {
			classpath := apache.Classpath(t, kafkaTools[apache.New].artifacts...)
			g := newGroup(t, newCluster(t), "input")
			g.createTopic("output", 1)
			const total = 20_000
			var input []*kgo.Record
			for i := range total {
				input = append(input, kgo.StringRecord(strconv.Itoa(i)))
			}
			require.NoError(t, g.producer.ProduceSync(oneCall(t), input...).FirstErr())

			copier := startJava(t, classpath, append([]string{
				toolsPackage + "TransactionalMessageCopier", "--broker-list", strings.Join(g.servers, ","),
				"--input-topic", "input", "--input-partition", "0", "--output-topic", "output", "--consumer-group", "copiers",
				"--transactional-id", "copier", "--transaction-size", "50", "--enable-random-aborts",
			}, flags...)...)
			awaitPrinted(t, copier, "ProcessLoop")
			g.killLeadersDuring(total, lastNumber(copier, `"totalProcessed":(\d+)`))
			requireLine(t, awaitSuccess(t, copier), `"stage":"ShutdownComplete".*"remaining":0\b`)

			// This record follows all that the copier has written, so that a duplicate at the end is noticed too.
			last := &kgo.Record{Topic: "output", Value: []byte(strconv.Itoa(total))}
			require.NoError(t, g.producer.ProduceSync(oneCall(t), last).FirstErr())
			require.Greater(t, last.Offset, int64(total), "no transaction was aborted")
			reader, ctx := g.newClient(kgo.ConsumeTopics("output"), readCommitted), oneCall(t)
			for next := 0; next <= total; {
				require.NoError(t, ctx.Err(), "read %d records", next)
				for r := range reader.PollFetches(ctx).RecordsAll() {
					require.Equal(t, strconv.Itoa(next), string(r.Value), "at offset %d", r.Offset)
					next++
				}
			}
		})
	}
}

// TestPublishedShareConsumer runs two instances of VerifiableShareConsumer. They must get each record, and Zue must not
// confirm the acceptance of a record twice.
func TestPublishedShareConsumer(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	classpath := apache.Classpath(t, kafkaTools[apache.New].artifacts...)
	g := &shareGroup{consumerGroup: consumerGroup{group: newGroup(t, newCluster(t), "jobs")}}
	for g.sent < 12_000 {
		g.produce()
	}
	settings := writeFile(t, "max.poll.records=5\n")
	start := func(mode string) *harness.Process {
		return startJava(t, classpath, toolsPackage+"VerifiableShareConsumer", "--bootstrap-server",
			strings.Join(g.servers, ","), "--topic", g.name, "--group-id", g.name, "--offset-reset-strategy", "earliest",
			"--acknowledgement-mode", mode, "--command-config", settings, "--verbose")
	}
	consumers := []*harness.Process{start("sync"), start("async")}
	for _, consumer := range consumers {
		awaitPrinted(t, consumer, "offset_reset_strategy_set")
	}
	g.killLeadersDuring(g.sent, func() (deliveries int) {
		for _, consumer := range consumers {
			deliveries += strings.Count(consumer.Log.String(), "record_data")
		}
		return deliveries
	})
	g.awaitNoBacklog()

	delivered, accepted := map[int]bool{}, map[string]bool{}
	for _, consumer := range consumers {
		_ = consumer.End(syscall.SIGTERM) // its error names the signal
		requireLine(t, consumer.Log.String(), `(?s)"shutdown_requested".*"shutdown_complete"`)
		for record, value := range verifiedRecords(consumer, "record_data") {
			n := recordNumber(t, record)
			require.Equal(t, strconv.Itoa(n), value, "the value of %s", record)
			delivered[n] = true
		}
		for _, record := range confirmedAcceptances(consumer) {
			require.False(t, accepted[record], "%s was accepted twice", record)
			accepted[record] = true
		}
	}
	require.Equal(t, g.sent, len(delivered), "the number of delivered records")
	require.NotEmpty(t, accepted) // not all, because a killed leader may have accepted records without responding
	t.Logf("%d of %d acceptances were confirmed", len(accepted), g.sent)
}

// confirmedAcceptances returns the records, such as "2@17", that VerifiableShareConsumer has acknowledged with success.
func confirmedAcceptances(consumer *harness.Process) (records []string) {
	for line := range strings.Lines(consumer.Log.String()) {
		var e struct {
			Name       string
			Success    bool
			Partitions []struct {
				Partition int
				Offsets   []int
			}
		}
		if json.Unmarshal([]byte(line), &e) != nil || e.Name != "offsets_acknowledged" || !e.Success {
			continue
		}
		for _, p := range e.Partitions {
			for _, offset := range p.Offsets {
				records = append(records, fmt.Sprint(p.Partition, "@", offset))
			}
		}
	}
	return records
}
