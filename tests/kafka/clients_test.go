// Package kafka tests Zue with the clients that programs use for Kafka. docs/reference/kafka.md has the results.
package kafka

import (
	"context"
	"math/rand/v2"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

// client is one of Kafka's clients. Topics have one partition.
type client interface {
	createTopic(ctx context.Context, servers []string, topic string) error
	// produce sends records until the channel is closed, and returns when the servers have acknowledged all of them.
	produce(ctx context.Context, servers []string, topic, codec string, records <-chan record) error
	// consume returns the first n records of a topic. It waits for them.
	consume(ctx context.Context, servers []string, topic string, n int) ([]record, error)
	// produceAs authenticates over TLS, and sends one record.
	produceAs(ctx context.Context, l *authConfig, topic string) error
	// member returns the process of a member of a group: see members_test.go.
	member(m membership) *exec.Cmd
	// version returns the version that runs.
	version(t *testing.T) string
}

// tested is a client with what it can do.
type tested struct {
	name       string
	client     client
	codecs     []string
	idempotent bool
	// regroups says that the producer forms new batches when it retries, so that a broker cannot recognise the retry
	// (IBM/sarama#1070, #1430). Such a client does not produce while a test kills the leader or deletes the topic.
	regroups  bool
	setsTimes bool     // records have their times from the client, not from the test
	terse     bool     // it does not report why the server has refused it
	needs     []string // a command that succeeds if the client is installed
	long      bool     // it runs only with -long

	uncommitted bool // it does not have read_committed
	movable     bool // the leader sends its replays to followers
}

var clients = []tested{
	{name: "franz-go", client: franz{}, codecs: allCodecs, idempotent: true, movable: true},
	{name: "sarama", client: driver{"installed/new", "sarama"}, codecs: allCodecs, idempotent: true},
	{
		name:       "sarama-1.38",
		client:     driver{"installed/old", "sarama"},
		codecs:     allCodecs[:4],
		idempotent: true,
		regroups:   true,
		terse:      true,
	},
	{name: "kafka-go", client: segmentio{}, codecs: allCodecs},
	{
		name:       "confluent-kafka-go",
		client:     driver{"installed/new", "confluent"},
		codecs:     allCodecs,
		idempotent: true,
		movable:    true,
	},
	{
		name:       "confluent-kafka-go-1.4",
		client:     driver{"installed/old", "confluent"},
		codecs:     allCodecs,
		idempotent: true,
		terse:      true,
	},
	{name: "kcat", client: kcat{}, codecs: allCodecs, idempotent: true, setsTimes: true, needs: []string{"kcat", "-V"}},
	{
		name: "kafkajs", client: driver{"node", "driver/kafkajs.js"}, codecs: allCodecs[:2], idempotent: true,
		needs: []string{"node", "-e", "require('kafkajs')"},
	},
	kafkaPython("kafka-python", "3.0.13"),
	kafkaPython("kafka-python-2.3", "2.3.3"),
	kafkaPython("kafka-python-2.0", "2.0.2"),
	{
		name:       "java",
		client:     newJavaClient(apache.New),
		movable:    true,
		codecs:     allCodecs,
		idempotent: true,
		needs:      []string{"which", "javac", "mvn"},
	},
	{
		name:       "java-3.9",
		client:     newJavaClient(apache.Old),
		movable:    true,
		codecs:     allCodecs,
		idempotent: true,
		needs:      []string{"which", "javac", "mvn"},
		long:       true,
	},
}

func clientNamed(name string) *tested {
	return &clients[slices.IndexFunc(clients, func(d tested) bool { return d.name == name })]
}

func init() {
	for _, d := range clients {
		codecs, records := "all codecs", "each record at least once"
		if len(d.codecs) < len(allCodecs) {
			codecs = strings.Join(d.codecs[1:], ", ")
		}
		if d.idempotent {
			records = "each record exactly once"
		}
		if d.regroups {
			records = "consumes each record once, but does not produce while leaders are killed"
		}
		programs = append(programs, program{name: d.name, checks: "groups, authentication, " + codecs + "; " + records, version: func(t *testing.T) string {
			d.skipIfMissing(t)
			return d.client.version(t)
		}})
	}
}

// allCodecs has the names of the codecs by their numbers in a batch.
var allCodecs = []string{"none", "gzip", "snappy", "lz4", "zstd"}

// record is a record of a test.
type record struct {
	Key, Value []byte // may be nil
	Headers    []header
	Millis     int64 // since 1970
}

type header struct {
	Key   string
	Value []byte
}

// newRecords returns records with various keys and values, and the same headers, because kcat has one list for all.
func newRecords() (records []record) {
	random := rand.NewChaCha8([32]byte{25})
	headers := []header{{"trace", []byte("zue-\xff\x01")}, {"trace", []byte("again")}}
	start := time.Now().Add(-time.Hour).UnixMilli()
	for i := range 200 {
		key, value := make([]byte, 1+i%20), make([]byte, 1+i)
		_, _ = random.Read(key) // never fails
		_, _ = random.Read(value)
		value = append(value, strings.Repeat("compressible ", i)...)
		switch i % 50 {
		case 10:
			key = nil
		case 20:
			value = nil
		}
		records = append(records, record{key, value, headers, start + int64(i)})
	}
	return records
}

// TestCodecs creates topics with each client, produces records with each codec, and consumes them.
func TestCodecs(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	t.Run("clients", func(t *testing.T) { // waits for parallel tests
		for _, tested := range clients {
			t.Run(tested.name, func(t *testing.T) {
				t.Parallel()
				tested.skipIfMissing(t)
				for _, codec := range tested.codecs {
					t.Run(codec, func(t *testing.T) { tested.checkCodec(t, c, codec) })
				}
			})
		}
	})
}

// oneCall returns the context for one call of a client. Each call may start a process, which takes long on a busy
// machine.
func oneCall(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

func (d *tested) checkCodec(t *testing.T, c *cluster, codec string) {
	topic := d.name + "." + codec
	require.NoError(t, d.client.createTopic(oneCall(t), c.servers, topic))
	want := newRecords()
	require.NoError(t, d.client.produce(oneCall(t), c.servers, topic, codec, channelOf(want)))
	stored, codecs, err := fetchAll(oneCall(t), c.servers, topic, len(want))
	require.NoError(t, err)
	if d.setsTimes {
		for i := range want {
			assert.WithinDuration(t, time.Now(), time.UnixMilli(stored[i].Millis), timeout)
			want[i].Millis = stored[i].Millis
		}
	}
	requireEqual(t, want, stored)
	require.Contains(t, codecs, codec) // clients do not compress a batch that would grow

	got, err := d.client.consume(oneCall(t), c.servers, topic, len(want))
	require.NoError(t, err)
	requireEqual(t, want, got)
}

// requireEqual compares records one by one, so that a failure shows only the first difference.
func requireEqual(t *testing.T, want, got []record) {
	t.Helper()
	require.Len(t, got, len(want))
	for i := range want {
		require.Equal(t, want[i], got[i], "record %d", i)
	}
}

func (d *tested) skipIfMissing(t *testing.T) {
	if d.long {
		skipUnlessLong(t)
	}
	if !d.prepare(t) {
		harness.Missing(t, "%s is not installed: %s fails", d.name, strings.Join(d.needs, " "))
	}
}

func channelOf(records []record) <-chan record {
	to := make(chan record, len(records))
	for _, r := range records {
		to <- r
	}
	close(to)
	return to
}

// prepare builds the client if it is Java's, and reports whether the test can use it.
func (d *tested) prepare(t *testing.T) bool {
	missing := len(d.needs) > 0 && exec.Command(d.needs[0], d.needs[1:]...).Run() != nil
	if missing || d.long && !*long {
		return false
	}
	if java, ok := d.client.(javaClient); ok {
		java.program.build(t)
	}
	return true
}
