package zuetest

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// limited returns a context that ends if the test hangs.
func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

func dial(t *testing.T, o client.Options, addresses ...string) *client.Client {
	c, err := client.Dial(limited(t), addresses, o)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func newKafka(t *testing.T, c *Cluster, options ...kgo.Opt) *kgo.Client {
	kafka, err := kgo.NewClient(append(options, kgo.SeedBrokers(c.Addrs()...), kgo.MetadataMinAge(10*time.Millisecond))...)
	require.NoError(t, err)
	t.Cleanup(kafka.Close)
	return kafka
}

func produce(t *testing.T, kafka *kgo.Client, topic, value string) error {
	return kafka.ProduceSync(limited(t), &kgo.Record{Topic: topic, Value: []byte(value)}).FirstErr()
}

func TestTopicsAreOnAllNodes(t *testing.T) {
	t.Parallel()
	c := Start(t, Nodes(3), Topic("orders", 4), Topic("payments", 1))
	require.Len(t, c.Addrs(), 3)
	for _, n := range c.local.Nodes {
		require.Equal(t, 1+4+1, n.Member.Status().Topics.Partitions, "node %d, with the topic default", n.ID)
	}
	_, err := dial(t, client.Options{}, c.Addrs()[2]).Topic(limited(t), "payments")
	require.NoError(t, err)
}

func TestUsers(t *testing.T) {
	t.Parallel()
	c := Start(t, Nodes(3), Topic("orders", 1), Topic("payments", 1),
		User("root", "secret 1"),
		User("shop", "secret 2", api.ACL{Permission: api.PermissionWrite, Pattern: "orders"}))
	for _, n := range c.local.Nodes {
		require.True(t, n.Member.Status().Security.AuthRequired, "node %d", n.ID)
	}
	shop := newKafka(t, c, kgo.SASL(scram.Auth{User: "shop", Pass: "secret 2"}.AsSha512Mechanism()))
	require.NoError(t, produce(t, shop, "orders", "a book"))
	require.ErrorIs(t, produce(t, shop, "payments", "9.99"), kerr.TopicAuthorizationFailed)
	users, err := dial(t, client.Options{User: "root", Password: "secret 1"}, c.Addrs()...).Users(limited(t))
	require.NoError(t, err)
	require.Len(t, users, 2)
}

// One producer continues while the leader ends and restarts, and then all nodes. A group reads each record once.
func TestRecordsSurvive(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*Cluster, int){"Stop": (*Cluster).Stop, "Crash": (*Cluster).Crash} {
		for _, nodes := range []int{1, 3} {
			t.Run(fmt.Sprint(name, nodes), func(t *testing.T) {
				t.Parallel()
				c := Start(t, Nodes(nodes), Topic("orders", 1))
				producer := newKafka(t, c)
				require.NoError(t, produce(t, producer, "orders", "0"))
				leader := c.Leader()
				end(c, leader)
				if nodes > 1 {
					require.NotEqual(t, leader, c.Leader())
				}
				c.Restart(leader)
				require.NoError(t, produce(t, producer, "orders", "1"))
				for n := range nodes {
					end(c, n+1)
				}
				for n := range nodes {
					c.Restart(n + 1)
				}
				require.NoError(t, produce(t, producer, "orders", "2"))

				consumer := newKafka(t, c, kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"))
				var values []string
				for len(values) < 3 {
					fetches := consumer.PollFetches(limited(t))
					require.NoError(t, fetches.Err())
					fetches.EachRecord(func(r *kgo.Record) { values = append(values, string(r.Value)) })
				}
				require.Equal(t, []string{"0", "1", "2"}, values)
			})
		}
	}
}

// Crashes hit appends that are in flight. Each acknowledged record stays at its offset.
func TestCrashUnderLoad(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 3} {
		t.Run(strconv.Itoa(nodes), func(t *testing.T) {
			t.Parallel()
			c := Start(t, Nodes(nodes))
			zue := dial(t, client.Options{}, c.Addrs()...)
			ctx, stop := context.WithCancel(limited(t))
			var load sync.WaitGroup
			defer load.Wait()
			defer stop()
			var acknowledged sync.Map
			progress := make(chan struct{})
			for writer := range 4 {
				load.Go(func() {
					for i := 0; ctx.Err() == nil; i++ {
						value := fmt.Sprint(writer, "-", i)
						if offset, err := zue.Append(ctx, nil, []byte(value)); err == nil {
							acknowledged.Store(value, offset)
							select {
							case progress <- struct{}{}:
							default:
							}
						}
					}
				})
			}
			for range 3 {
				select {
				case <-progress:
				case <-ctx.Done():
					t.Fatal("no append succeeds")
				}
				leader := c.Leader()
				c.Crash(leader)
				c.Restart(leader)
			}
			stop()
			load.Wait()
			c.Leader()
			ctx = limited(t)
			for value, offset := range acknowledged.Range {
				record, err := zue.Read(ctx, offset.(uint64))
				require.NoError(t, err)
				require.Equal(t, value, string(record.Value))
			}
		})
	}
}

func TestOnlyStopClosesTheLog(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 3} {
		scannedAfter := func(end func(*Cluster, int)) int64 {
			c := Start(t, Nodes(nodes), Topic("orders", 1))
			end(c, 1)
			log, err := storage.Open(c.node(1).Dir, storage.Options{ManualCommit: true})
			require.NoError(t, err)
			defer log.Close()
			return log.Recovery().Scanned
		}
		require.Zero(t, scannedAfter((*Cluster).Stop), "%d nodes", nodes)
		require.NotZero(t, scannedAfter((*Cluster).Crash), "%d nodes", nodes)
	}
}

func TestOnlyStopAnswers(t *testing.T) {
	t.Parallel()
	responseAfter := func(end func(*Cluster, int)) []byte {
		c := Start(t)
		conn, err := net.Dial("tcp", c.Addrs()[0])
		require.NoError(t, err)
		defer conn.Close()
		// The response to the first fetch shows that the node is reading. The second one waits, because the log has no
		// records.
		fetch := wire.FetchRequest{MaxBytes: 1000, MinBytes: 1, Partitions: []wire.FetchPartition{{}}}
		requests := fetch.AppendTo(nil)
		fetch.WaitMillis = 60_000
		_, err = conn.Write(fetch.AppendTo(requests))
		require.NoError(t, err)
		first, err := wire.NewDecoder(conn, 1000).Read()
		require.NoError(t, err)
		require.Equal(t, wire.TypeFetchResponse, first.Type)
		end(c, 1)
		response, _ := io.ReadAll(conn) // a crash may reset the connection
		return response
	}
	require.NotEmpty(t, responseAfter((*Cluster).Stop))
	require.Empty(t, responseAfter((*Cluster).Crash))
}

func TestCrashTransfersNoLeadership(t *testing.T) {
	t.Parallel()
	var c *Cluster
	t.Run("cluster", func(t *testing.T) {
		c = Start(t, Nodes(3))
		c.Crash(c.Leader())
	})
	require.Contains(t, c.log.String(), errCrashed.Error())
	require.NotRegexp(t, "leadership (not )?transferred", c.log.String())
}

func TestPortStaysReserved(t *testing.T) {
	t.Parallel()
	c := Start(t)
	c.Crash(1)
	_, err := net.Dial("tcp", c.Addrs()[0])
	require.ErrorIs(t, err, syscall.ECONNREFUSED)

	port, err := net.ResolveTCPAddr("tcp", c.Addrs()[0])
	require.NoError(t, err)
	_, err = (&net.Dialer{LocalAddr: port}).Dial("tcp", Start(t).Addrs()[0])
	require.ErrorIs(t, err, syscall.EADDRINUSE)
}

// The test leaves one node running with a client, one stopped, and one crashed. It is not parallel, because it counts
// descriptors.
func TestCleansUp(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	descriptors := func() int {
		open, err := os.ReadDir("/dev/fd")
		require.NoError(t, err)
		return len(open)
	}
	before := descriptors()
	var c *Cluster
	var left net.Conn
	t.Run("cluster", func(t *testing.T) {
		c = Start(t, Nodes(3), Topic("orders", 1), User("root", "secret"))
		c.Stop(1)
		c.Crash(2)
		var err error
		left, err = net.Dial("tcp", c.Addrs()[2])
		require.NoError(t, err)
	})
	require.NoError(t, left.Close())
	require.Equal(t, before, descriptors())
	require.NoDirExists(t, filepath.Dir(c.local.SecretFile))
}

// fatalTB keeps the message of Fatalf.
type fatalTB struct {
	testing.TB
	message string
}

func (f *fatalTB) Fatalf(format string, args ...any) {
	f.message = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestMisuse(t *testing.T) {
	t.Parallel()
	crashed := func(t testing.TB) *Cluster {
		c := Start(t)
		c.Crash(1)
		return c
	}
	for want, misuse := range map[string]func(testing.TB){
		"Nodes(0): must be between 1 and 9": func(t testing.TB) { Start(t, Nodes(0)) },
		`Topic("a b", 1): `:                 func(t testing.TB) { Start(t, Topic("a b", 1)) },
		`User("root"): `:                    func(t testing.TB) { Start(t, User("root", "")) },
		"the first user has all permissions": func(t testing.TB) {
			Start(t, User("a", "b", api.ACL{Permission: api.PermissionRead, Pattern: "*"}))
		},
		"node 0: must be between 1 and 1": func(t testing.TB) { Start(t).Stop(0) },
		"node 1 is running":               func(t testing.TB) { Start(t).Restart(1) },
		"node 1 is not running":           func(t testing.TB) { crashed(t).Stop(1) },
		"only 0 of 1 node are running":    func(t testing.TB) { crashed(t).Leader() },
	} {
		tb := &fatalTB{TB: t}
		var test sync.WaitGroup
		test.Go(func() { misuse(tb) })
		test.Wait()
		require.Contains(t, tb.message, want)
	}
}

// cleanupTB collects the functions of Cleanup, so that a benchmark can end each cluster before it starts the next one.
type cleanupTB struct {
	testing.TB
	cleanups []func()
}

func (c *cleanupTB) Cleanup(f func()) { c.cleanups = append(c.cleanups, f) }

// BenchmarkStart reports the median time of Start. ns/op is the mean, and includes the end of the cluster.
func BenchmarkStart(b *testing.B) {
	for _, kind := range []struct {
		name    string
		options []Option
	}{
		{"one", nil},
		{"one with a topic", []Option{Topic("orders", 4)}},
		{"one with a user", []Option{User("root", "secret")}},
		{"three", []Option{Nodes(3)}},
	} {
		b.Run(kind.name, func(b *testing.B) {
			var times []time.Duration
			for b.Loop() {
				tb, start := &cleanupTB{TB: b}, time.Now()
				Start(tb, kind.options...)
				times = append(times, time.Since(start))
				for _, cleanup := range slices.Backward(tb.cleanups) {
					cleanup()
				}
			}
			slices.Sort(times)
			b.ReportMetric(times[len(times)/2].Seconds()*1000, "median-ms")
		})
	}
}
