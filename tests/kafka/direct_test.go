package kafka

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
	"github.com/zue-log/zue/tests/harness/s3mock"
)

// TestDirectTopicsWithFaults lets all clients produce to direct topics and consume them, while the leader is killed,
// and then while a follower is killed and the bucket is unmounted.
func TestDirectTopicsWithFaults(t *testing.T) {
	bucket, empty, link := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "bucket")
	mount := func(dir string) {
		require.NoError(t, os.Symlink(dir, link+".new"))
		require.NoError(t, os.Rename(link+".new", link))
	}
	mount(bucket)
	c := newClusterOf(t, 3, "--bucket", "file://"+link+"/", "--bucket-interval", "1s")
	clients := slices.Clone(clients)
	for i, d := range clients { // consecutive topics have different homes
		if d.name == "kcat" { // the nodes that are alive close its connections after failed uploads
			clients[i].client = kcat{patient: true}
		}
		_, err := c.admin.CreateTopic(t.Context(), 1, -1, map[string]*string{"storage": new("direct")}, d.name)
		require.NoError(t, err)
		d.prepare(t) // before the timeout begins
	}
	killFollowerAndBucket := func(begun func()) {
		leader := c.leader()
		follower := c.nodes[(leader+1)%len(c.nodes)]
		before := c.metric(leader, "zue_direct_failures_total")
		mount(empty)
		begun()
		follower.Kill()
		c.eventually("failed uploads", func(context.Context) error {
			if failures := c.metric(leader, "zue_direct_failures_total") - before; failures < 5 {
				return fmt.Errorf("only %d have failed", failures)
			}
			return nil
		})
		mount(bucket)
		follower.Start()
	}
	produceDuringFaults(t, c, clients, [kills]outage{c.leaderOutage, killFollowerAndBucket})
	folders, err := os.ReadDir(filepath.Join(bucket, "direct"))
	require.NoError(t, err)
	require.NotEmpty(t, folders)
}

// newMeasuredDirect returns a cluster whose bucket is about as far away as S3, and which has the direct topic "direct".
// Each sync of its nodes takes syncTime.
func newMeasuredDirect(t *testing.T, nodes int, partitions int32, syncTime time.Duration) *cluster {
	harness.SkipUnlessMeasuring(t)
	store := s3mock.Start(t, "key")
	store.SetEnvironment(t)
	store.Delay.Store(new(func(r *http.Request) time.Duration {
		if r.Method == http.MethodPut {
			return 100 * time.Millisecond
		}
		return 30 * time.Millisecond
	}))
	strace, err := exec.LookPath("strace")
	require.NoError(t, err)
	const syncs = "fsync,fdatasync,msync,pwritev2"
	c := newStoppedCluster(t, nodes, "--bucket", "s3://zue/direct")
	for _, n := range c.nodes {
		n.Launch = func(cmd *exec.Cmd) error {
			cmd.Path = strace
			cmd.Args = append([]string{
				strace, "--daemonize", "--follow-forks", "--seccomp-bpf", "--output", os.DevNull,
				"--trace", syncs, "--inject", fmt.Sprintf("%s:delay_enter=%v", syncs, syncTime),
			}, cmd.Args...)
			return cmd.Start()
		}
	}
	c.start()
	_, err = c.admin.CreateTopic(t.Context(), partitions, -1, map[string]*string{"storage": new("direct")}, "direct")
	require.NoError(t, err)
	require.NoError(t, c.client.ProduceSync(t.Context(), &kgo.Record{Topic: "direct"}).FirstErr())
	return c
}

// TestDirectLatencyOfLibrdkafka sends 5,000 records a second with librdkafka's defaults, which make a request for each
// partition every 5 ms. It measures the time until a consumer has a record.
func TestDirectLatencyOfLibrdkafka(t *testing.T) {
	for _, size := range []struct{ nodes, partitions int }{{3, 1}, {3, 12}, {1, 12}} {
		t.Run(fmt.Sprintf("%+v", size), func(t *testing.T) {
			const perMillisecond, records = 5, 75_000
			c := newMeasuredDirect(t, size.nodes, int32(size.partitions), 10*time.Millisecond)
			consumer := c.newClient(kgo.ConsumeTopics("direct"))
			require.NoError(t, consumer.PollFetches(t.Context()).Err())
			cmd, errs := runKcat(t.Context(), c.servers, "-P", "-t", "direct", "-K", ":")
			in, err := cmd.StdinPipe()
			require.NoError(t, err)
			require.NoError(t, cmd.Start())
			go func() {
				defer in.Close()
				for i, began := 0, time.Now(); i < records; i++ {
					time.Sleep(time.Until(began.Add(time.Duration(i/perMillisecond) * time.Millisecond)))
					if _, err := fmt.Fprintf(in, "%d:%0100d\n", i, i); err != nil {
						return
					}
				}
			}()
			var latencies []time.Duration
			for len(latencies) < records {
				ctx, cancel := context.WithTimeout(t.Context(), harness.Timeout)
				fetches := consumer.PollFetches(ctx)
				cancel()
				require.NoError(t, fetches.Err(), "%s", errs)
				fetches.EachRecord(func(r *kgo.Record) { latencies = append(latencies, time.Since(r.Timestamp)) })
				require.Less(t, slices.Max(latencies), time.Second, "after %d records", len(latencies))
			}
			require.NoError(t, cmd.Wait(), "%s", errs)
			slices.Sort(latencies)
			t.Logf("median %v, longest %v", latencies[len(latencies)/2], latencies[len(latencies)-1])
		})
	}
}

// TestDirectBurstOfJava sends 40 MB to one partition with Java's defaults, with which a record times out after two
// minutes.
func TestDirectBurstOfJava(t *testing.T) {
	c := newMeasuredDirect(t, 3, 1, time.Millisecond)
	tools := kafkaTools[apache.New]
	tools.build(t)
	out, err := apache.Java(tools.classpath(), toolsPackage+"ProducerPerformance", "--bootstrap-server", c.servers[0],
		"--topic", "direct", "--num-records", "40000", "--record-size", "1000", "--throughput", "-1").CombinedOutput()
	require.NoError(t, err, "%.2000s", out)
	require.EqualValues(t, 1+40_000, c.bounds("direct")[0][1], "%.2000s", out)
	bundles := 0
	for i := range c.nodes {
		bundles += c.metric(i, "zue_direct_bundles_total")
	}
	t.Logf("%d bundles; %s", bundles, regexp.MustCompile(`40000 records sent.*`).Find(out))
	findings, _ := exec.Command(harness.Client, "doctor", "--nodes", c.servers[0]).CombinedOutput() // they are the point
	require.Regexp(t, `the producer "perf-producer-client" .* batch\.size`, string(findings))
}
