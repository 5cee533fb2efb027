//go:build buckets

package direct_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// meteredBucket delays and counts the downloads of tiered objects.
type meteredBucket struct {
	bucket.Dir
	delay                     time.Duration
	bytes, requests, inFlight atomic.Int64
	overlapping               atomic.Int64 // requests that began while another one was in flight
}

// Get implements [bucket.Bucket].
func (b *meteredBucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if strings.HasPrefix(key, "tier/") {
		b.bytes.Add(length)
		b.requests.Add(1)
		if b.inFlight.Add(1) > 1 {
			b.overlapping.Add(1)
		}
		defer b.inFlight.Add(-1)
		<-time.After(b.delay)
	}
	return b.Dir.Get(ctx, key, offset, length)
}

// tieredTopic is the data of a stopped server, whose topic "t" has all its records in the bucket.
type tieredTopic struct {
	dir, bucketDir string
	records        int
}

// tieredServer serves a tieredTopic, and starts with an empty cache of 16 MiB.
type tieredServer struct {
	*server.Member
	addr   string
	bucket *meteredBucket
	client *client.Client
}

func (d tieredTopic) start(t *testing.T, delay time.Duration) tieredServer {
	b := &meteredBucket{Dir: bucket.Dir{Path: d.bucketDir}, delay: delay}
	o := server.MemberOptions{
		Dir: d.dir, Listener: harness.Listen(t).(*net.TCPListener), Backup: replication.Backup{Bucket: b},
	}
	o.Server.MaxMemory = 128 << 20
	o.Deadlines.Min = time.Second
	m, err := server.StartMember(o)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
	c, err := client.Dial(t.Context(), []string{m.Addr().String()}, client.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return tieredServer{m, m.Addr().String(), b, c}
}

// newTieredTopic appends one record to each partition in each round.
func newTieredTopic(t *testing.T, partitions, rounds, valueBytes int) tieredTopic {
	d := tieredTopic{t.TempDir(), t.TempDir(), partitions * rounds}
	s := d.start(t, 0)
	require.NoError(t, s.client.CreateTopics(t.Context(), partitions, "t"))
	k := servertest.KafkaClient(t, s.addr, kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()))
	for range rounds {
		var records []*kgo.Record
		for p := range int32(partitions) {
			records = append(records, &kgo.Record{Topic: "t", Partition: p, Value: make([]byte, valueBytes)})
		}
		require.NoError(t, k.ProduceSync(t.Context(), records...).FirstErr())
	}
	_, err := kadm.NewClient(k).AlterTopicConfigs(t.Context(), []kadm.AlterConfig{
		{Name: "remote.storage.enable", Value: new("true")}, {Name: "local.retention.ms", Value: new("0")}, {Name: "segment.ms", Value: new("1000")},
	}, "t")
	require.NoError(t, err)
	system := servertest.InstanceOf(s.Member).Broker.System()
	for p := range int32(partitions) {
		require.Eventually(t, func() bool {
			start, _ := system.LocalLogStartOffset(broker.Named("t", p))
			return start == uint64(rounds)
		}, harness.Timeout, 10*time.Millisecond)
	}
	require.NoError(t, s.Stop(t.Context()))
	return d
}

func (s tieredServer) partitions(t *testing.T) []*client.Partition {
	topic, err := s.client.Topic(t.Context(), "t")
	require.NoError(t, err)
	return topic.Partitions()
}

// tieredReads has a function for each way to read a number of records.
var tieredReads = map[string]func(t *testing.T, s tieredServer, records int){
	"http forwards":         readPages("oldest"),
	"http backwards":        readPages("newest"),
	"kafka":                 readWithKafka(),
	"kafka, small fetches":  readWithKafka(kgo.FetchMaxBytes(300 << 10)),
	"kafka, small portions": readWithKafka(kgo.FetchMaxPartitionBytes(16 << 10)),
	"zue": func(t *testing.T, s tieredServer, records int) {
		var from []client.Position
		for _, p := range s.partitions(t) {
			from = append(from, client.Position{Partition: p})
		}
		tail := s.client.TailInOrder(from, client.TailOptions{})
		defer tail.Close()
		for range records {
			require.True(t, tail.Next(t.Context()), tail.Err())
		}
	},
}

func readPages(order string) func(*testing.T, tieredServer, int) {
	return func(t *testing.T, s tieredServer, records int) {
		a := servertest.NewAPI(t, s.addr)
		for cursor := ""; records > 0; {
			page := a.Page("/v1/topics/t/records?limit=100&cut=1&order=" + order + cursor)
			records -= len(page.Records)
			cursor = "&cursor=" + page.Cursor
			require.EqualValues(t, records, page.Remaining)
		}
	}
}

func readWithKafka(options ...kgo.Opt) func(*testing.T, tieredServer, int) {
	return func(t *testing.T, s tieredServer, records int) {
		k := servertest.KafkaClient(t, s.addr,
			append([]kgo.Opt{kgo.ConsumeTopics("t"), kgo.KeepRetryableFetchErrors()}, options...)...)
		for records > 0 {
			fetches := k.PollFetches(t.Context())
			require.NoError(t, fetches.Err())
			records -= fetches.NumRecords()
		}
	}
}

// tieredSearches has a function for each way to search all partitions.
var tieredSearches = map[string]func(t *testing.T, s tieredServer){
	"ListOffsets":   listOffsetsAt(1),
	"max timestamp": listOffsetsAt(-3),
	"group reset": func(t *testing.T, s tieredServer) {
		var offsets kadm.Offsets
		offsets.AddOffset("t", 0, 0, -1)
		require.NoError(t,
			kadm.NewClient(servertest.KafkaClient(t, s.addr)).CommitAllOffsets(t.Context(), "g", offsets))
		servertest.NewAPI(t, s.addr).Want(http.StatusOK, "POST /v1/groups/g/reset",
			`{"to":"2001-01-01T00:00:00Z","topic":"t","dry_run":true}`)
	},
	"zue by time": func(t *testing.T, s tieredServer) {
		_, err := s.client.OffsetsForTime(t.Context(), s.partitions(t), time.UnixMilli(1))
		require.NoError(t, err)
	},
	"http since": func(t *testing.T, s tieredServer) {
		require.Len(t, servertest.NewAPI(t, s.addr).
			Page("/v1/topics/t/records?limit=1&order=oldest&since=2001-01-01T00:00:00Z").Records, 1)
	},
}

func listOffsetsAt(ms int64) func(*testing.T, tieredServer) {
	return func(t *testing.T, s tieredServer) {
		k := servertest.KafkaClient(t, s.addr, kgo.RequestRetries(0), kgo.RequestTimeoutOverhead(time.Minute))
		listed, err := kadm.NewClient(k).ListOffsetsAfterMilli(t.Context(), ms, "t")
		require.NoError(t, err)
		require.NoError(t, listed.Error())
		listed.Each(func(o kadm.ListedOffset) { require.Positive(t, o.Timestamp) })
	}
}

func TestTieredReadsDownloadLittle(t *testing.T) {
	for _, size := range []struct{ partitions, rounds, valueBytes int }{{101, 140, 4000}, {1000, 8, 4000}, {60, 2, 500_000}} {
		t.Run(fmt.Sprint(size.partitions), func(t *testing.T) {
			d := newTieredTopic(t, size.partitions, size.rounds, size.valueBytes)
			for name, read := range tieredReads {
				t.Run(name, func(t *testing.T) {
					s := d.start(t, 0)
					read(t, s, d.records)
					ratio := float64(s.bucket.bytes.Load()) / float64(d.records*size.valueBytes)
					t.Logf("%.2f bytes for each byte, in %d requests", ratio, s.bucket.requests.Load())
					require.LessOrEqual(t, ratio, 3.0)
				})
			}
		})
	}
}

func TestTieredSearchesOverlap(t *testing.T) {
	d := newTieredTopic(t, 48, 70, 4000)
	for name, search := range tieredSearches {
		t.Run(name, func(t *testing.T) {
			s := d.start(t, 100*time.Millisecond)
			began := time.Now()
			search(t, s)
			t.Logf("%v, %d requests", time.Since(began), s.bucket.requests.Load())
			require.Greater(t, s.bucket.overlapping.Load(), s.bucket.requests.Load()/2)
		})
	}
}

func TestSlowBucketFailsNoClient(t *testing.T) {
	const delay = 4 * time.Second
	for name, read := range tieredReads {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newTieredTopic(t, 3, 2, 100)
			read(t, d.start(t, delay), d.records)
		})
	}
	for name, search := range tieredSearches {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			search(t, newTieredTopic(t, 3, 2, 100).start(t, delay))
		})
	}
}
