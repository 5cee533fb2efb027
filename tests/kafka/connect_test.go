package kafka

import (
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

var connectors = &javaProgram{
	name: "connect", classes: []string{"Connectors"}, artifacts: []string{"org.apache.kafka:connect-runtime:" + apache.New},
}

func init() {
	programs = append(programs, program{
		name: "Kafka Connect", checks: "two workers with a source and a sink, which crash and restart; at least once, and a source with exactly once",
		version: connectors.longVersion,
	})
}

// connect is a cluster of Kafka Connect with the connectors of java/Connectors.java.
type connect struct {
	*cluster
	exactlyOnce string             // exactly.once.source.support
	workers     []*harness.Process // including ended workers
	url         string             // of the newest worker
}

// TestConnect copies numbers from a source to a sink while leaders are killed, and a worker. Then a new worker takes
// over. It must find the connectors and their offsets in Zue.
func TestConnect(t *testing.T) { runConnect(t, "disabled") }

// TestConnectExactlyOnce is TestConnect with a source that must write each number once.
func TestConnectExactlyOnce(t *testing.T) {
	c := runConnect(t, "enabled")
	reader, seen := c.newClient(kgo.ConsumeTopics("numbers"), readCommitted), map[string]bool{}
	for ctx := oneCall(t); len(seen) < 2*2100; {
		require.NoError(t, ctx.Err())
		for r := range reader.PollFetches(ctx).RecordsAll() {
			require.True(t, r.Attrs.IsTransactional())
			require.False(t, seen[string(r.Value)], "%s is doubled", r.Value)
			seen[string(r.Value)] = true
		}
	}
}

func runConnect(t *testing.T, exactlyOnce string) *connect {
	skipUnlessLong(t)
	t.Parallel()
	connectors.build(t)
	c := &connect{cluster: newCluster(t), exactlyOnce: exactlyOnce}
	first := c.startWorker()
	second := c.startWorker()
	c.countTo(1000)
	// The source must create the topic. The sink would create it with one partition, which only one worker reads.
	c.request("GET", "/connectors/source/offsets", "", `"number":`)
	c.request("PUT", "/connectors/sink/config",
		`{"connector.class": "Connectors$Printer", "tasks.max": 2, "topics": "numbers"}`, `"name":"sink"`)
	for _, worker := range c.workers {
		worker.Await("sink got")
	}
	c.killLeader()()
	c.awaitNumbers(1000)

	c.countTo(2000)
	first.Await(`sink got \d-11\d\d`)
	_ = first.End(syscall.SIGKILL) // its error says "killed"
	c.killLeader()()
	c.awaitNumbers(2000)

	_ = second.End(syscall.SIGTERM) // its error names the signal
	third := c.startWorker()
	c.killLeader()()
	c.countTo(2100)
	c.awaitNumbers(2100)
	require.Equal(t, 2*100, strings.Count(third.Log.String(), "sink got"), "no repetitions after a clean stop")
	for _, name := range []string{"source", "sink"} {
		c.request("GET", "/connectors/"+name+"/status", "", `(.*"state":"RUNNING"){3}`)
	}
	return c
}

func (c *connect) startWorker() *harness.Process {
	c.url = fmt.Sprint("http://127.0.0.1:", harness.FreePorts(c.t, 1)[0])
	classpath := connectors.classpath() + ":java" // for META-INF
	worker := startJava(c.t, classpath, "org.apache.kafka.connect.cli.ConnectDistributed", writeFile(c.t, fmt.Sprintf(`
bootstrap.servers=%s
listeners=%s
group.id=connect
plugin.discovery=service_load
config.storage.topic=connect-configs
offset.storage.topic=connect-offsets
status.storage.topic=connect-status
key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter
offset.flush.interval.ms=500
scheduled.rebalance.max.delay.ms=0
consumer.session.timeout.ms=10000
consumer.isolation.level=read_committed
exactly.once.source.support=%s
`, strings.Join(c.servers, ","), c.url, c.exactlyOnce)))
	c.workers = append(c.workers, worker)
	awaitStart(c.t, worker, func() bool { return c.try("GET", "/health", "", `"healthy"`) == nil })
	return worker
}

// request repeats a request to the newest worker until the response matches a pattern. Workers refuse requests during a
// rebalance.
func (c *connect) request(method, path, body, pattern string) {
	c.t.Helper()
	harness.Eventually(c.t, method+" "+path, func() error { return c.try(method, path, body, pattern) })
}

func (c *connect) try(method, path, body, pattern string) error {
	r, err := http.NewRequestWithContext(c.t.Context(), method, c.url+path, strings.NewReader(body))
	require.NoError(c.t, err)
	r.Header.Set("Content-Type", "application/json")
	response, err := http.DefaultClient.Do(r)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err == nil && !regexp.MustCompile(pattern).Match(content) {
		err = fmt.Errorf("%s does not contain %s", content, pattern)
	}
	return err
}

// countTo creates the source, or changes its last number. Connect creates the topic.
func (c *connect) countTo(last int) {
	c.request("PUT", "/connectors/source/config", fmt.Sprintf(`{"connector.class": "Connectors$Numbers", "tasks.max": 2, "last": %d,
		"topic.creation.default.partitions": 4, "topic.creation.default.replication.factor": 3}`, last),
		`"name":"source"`)
}

// awaitNumbers waits until the sink has got each number of both tasks, and both connectors have stored their offsets.
func (c *connect) awaitNumbers(last int) {
	c.t.Helper()
	want := map[string]string{}
	for i := range 2 * last {
		number := fmt.Sprint(i%2, "-", i/2+1)
		want[number] = number
	}
	c.awaitTable("numbers", want)
	harness.Eventually(c.t, "the sink", func() error {
		got := map[string]string{}
		for _, worker := range c.workers {
			for _, line := range regexp.MustCompile(`sink got (.*)`).FindAllStringSubmatch(worker.Log.String(), -1) {
				got[line[1]] = line[1]
			}
		}
		return includes(got, want)
	})
	c.request("GET", "/connectors/source/offsets", "", fmt.Sprintf(`(.*"number":%d\b){2}`, last))
	sink := group{cluster: *c.cluster, name: "connect-sink"}
	sink.awaitCommitted(2 * last)
}
