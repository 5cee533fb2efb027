//go:build buckets

package replication

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/seaweed"
)

// uploading is a cluster with a bucket.
type uploading struct {
	*cluster
	s3     *seaweed.Server
	prefix string
}

// newUploading starts a cluster that uploads and cleans all the time.
func newUploading(t *testing.T, s3 *seaweed.Server, prefix string, nodes int, flags ...string) *uploading {
	t.Cleanup(func() { s3.SetFaults(nil) })
	flags = append([]string{"--bucket", s3.Location(prefix), "--bucket-interval", "600ms", "--segment-size", "256KiB", "--segment-age", "2s",
		"--max-compaction-lag", "2s"}, flags...)
	c := newCluster(t, nodes, "", flags...)
	c.waitHealthy()
	return &uploading{c, s3, prefix}
}

// awaitBucket waits until the leader's status of the bucket satisfies a condition.
func (u *uploading) awaitBucket(what string, holds func(*api.BucketStatus) bool) {
	u.t.Helper()
	u.eventually(what, func() error {
		st, err := u.leader().status()
		if err == nil && !(st.Bucket.Uploading && holds(st.Bucket)) {
			err = fmt.Errorf("%+v", *st.Bucket)
		}
		return err
	})
}

// awaitUpload waits until the bucket has all records that are acknowledged now.
func (u *uploading) awaitUpload() {
	u.t.Helper()
	end, err := u.dial().Log().EndOffset(u.t.Context())
	require.NoError(u.t, err)
	u.awaitBucket("the upload", func(b *api.BucketStatus) bool { return b.EndOffset >= end && !b.NeedsBaseBackup })
}

// loseDisks kills all nodes, and deletes their data.
func (u *uploading) loseDisks() {
	for _, n := range u.nodes {
		n.Kill()
		n.Wipe()
		require.NotContains(u.t, n.Log.String(), seaweed.AccessKey)
		require.NotContains(u.t, n.Log.String(), seaweed.SecretKey)
	}
}

// restore restores the bucket, and starts a server with the result.
func (u *uploading) restore(flags ...string) *cluster {
	u.t.Helper()
	c := &cluster{t: u.t}
	c.connect = c.connectPastDoors
	n := c.add(nil)
	out, err := exec.Command(harness.Server, append([]string{"restore", u.s3.Location(u.prefix), n.Dir, "--node-id", "1"}, flags...)...).CombinedOutput()
	require.NoError(u.t, err, "%s", out)
	n.Start()
	c.waitHealthy()
	return c
}

// checkLoad checks that the bucket is undamaged, and that a restore has all acknowledged records of a load.
func (u *uploading) checkLoad(l *load) {
	u.t.Helper()
	l.check()
	want := u.leader().values()
	u.awaitUpload()
	u.loseDisks()
	verified, err := exec.Command(harness.Server, "verify", u.s3.Location(u.prefix)).CombinedOutput()
	require.NoError(u.t, err, "%s", verified)
	require.True(u.t, slices.Equal(want, u.restore().nodes[0].values()))
}

func TestBucket(t *testing.T) {
	s3 := seaweed.Start(t, t.TempDir())
	for i, test := range []struct {
		name string
		run  func(t *testing.T, s3 *seaweed.Server, prefix string)
	}{
		{"all disks are lost", testAllDisksLost}, {"faults", testBucketFaults}, {"the leader dies at each step", testLeaderDiesInUpload},
		{"outage fills the disk", testOutageOnSmallDisk}, {"two clusters", testTwoClusters}, {"idle", testIdleBucket},
	} {
		t.Run(test.name, func(t *testing.T) { test.run(t, s3, "test"+strconv.Itoa(i)) })
	}
}

// flaky makes a third of the requests fail in some way.
func flaky(*http.Request) seaweed.Fault {
	faults := []seaweed.Fault{{Status: 503}, {Status: 500, Stored: true}, {Cut: true}, {Delay: 300 * time.Millisecond}}
	if i := rand.IntN(3 * len(faults)); i < len(faults) {
		return faults[i]
	}
	return seaweed.Fault{}
}

// testAllDisksLost deletes all disks while an exactly-once pipeline runs. Before, the bucket is flaky, leaders die,
// base backups are made and deleted, and the nodes compact the offsets and forget aborted transactions.
func testAllDisksLost(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 3, "--bucket-keep", "16s")
	cl := u.dial()
	require.NoError(t, cl.CreateTopics(t.Context(), pipelinePartitions, "in", "left", "right"))
	in, err := cl.Topic(t.Context(), "in")
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	var clients sync.WaitGroup
	defer clients.Wait()
	defer stop()
	for _, p := range in.Partitions() {
		clients.Go(func() {
			for ctx.Err() == nil {
				_, _ = p.Append(ctx, nil, make([]byte, 1000)) // the pipeline copies whatever arrives
			}
		})
	}
	var commits atomic.Int64
	offsetAsValue := func(r *kgo.Record) []byte { return strconv.AppendInt(nil, r.Offset, 10) }
	clients.Go(func() { u.runPipeline(ctx, &commits, offsetAsValue) })
	awaitCommits := func() {
		harness.AwaitCount(t, "commits", commits.Load()+40, commits.Load)
	}
	s3.SetFaults(flaky)
	for range 2 {
		awaitCommits()
		leader := u.leader()
		leader.Kill()
		awaitCommits()
		leader.Start()
		u.waitHealthy()
	}
	began := time.Now().UnixMilli()
	u.awaitBucket("a new base backup", func(b *api.BucketStatus) bool { return b.NewestBaseBackup.UnixMilli() > began })
	s3.SetFaults(func(r *http.Request) seaweed.Fault {
		if r.Method == http.MethodPost || r.Method == http.MethodDelete { // without deletions, the next moment stays restorable on a slow machine
			return seaweed.Fault{Status: 403}
		}
		return flaky(r)
	})
	awaitCommits()
	middle := time.Now()
	awaitCommits()
	least := committedOffsets(t, u.leader())
	u.awaitUpload()
	awaitCommits()
	u.loseDisks()
	stop()

	for i, offset := range checkPipeline(t, u.restore()) {
		require.GreaterOrEqual(t, offset, least[i])
	}
	for i, offset := range checkPipeline(t, u.restore("--until", middle.Format(time.RFC3339Nano))) {
		require.LessOrEqual(t, offset, least[i])
	}
}

// committedOffsets returns the offsets of the pipeline's group, by partition.
func committedOffsets(t *testing.T, n *node) (offsets [pipelinePartitions]int64) {
	k, err := kgo.NewClient(kgo.SeedBrokers(n.Address()))
	require.NoError(t, err)
	defer k.Close()
	committed, err := kadm.NewClient(k).FetchOffsets(t.Context(), "pipeline")
	require.NoError(t, err)
	for i, o := range committed["in"] {
		offsets[i] = o.At
	}
	return offsets
}

// checkPipeline checks that both outputs have exactly the records before the group's offsets, and returns these.
func checkPipeline(t *testing.T, c *cluster) [pipelinePartitions]int64 {
	offsets := committedOffsets(t, c.nodes[0])
	require.NotZero(t, slices.Max(offsets[:]))
	for _, topic := range []string{"left", "right"} {
		for i, offset := range offsets {
			var want strings.Builder
			for n := range offset {
				fmt.Fprintln(&want, n)
			}
			got := run(t, "consume", topic, "--partition", strconv.Itoa(i), "--nodes", c.nodes[0].Address())
			require.Zero(t, got.Code, got.Stderr)
			require.Equal(t, strings.TrimSpace(want.String()), got.Stdout, "%s, partition %d", topic, i)
		}
	}
	return offsets
}

func testBucketFaults(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 3)
	l := u.startLoad(2)
	u.awaitUpload()
	for _, fault := range []seaweed.Fault{
		{Status: 503}, {Status: 403}, {Status: 500, Stored: true}, {Delay: 2 * time.Second},
	} {
		s3.SetFaults(func(*http.Request) seaweed.Fault { return fault })
		u.awaitBucket("lag", func(b *api.BucketStatus) bool {
			require.NotContains(t, b.Problem, seaweed.AccessKey)
			return b.LagSeconds > 2*b.IntervalSeconds && (fault.Status == 0 || strings.Contains(b.Problem, strconv.Itoa(fault.Status)))
		})
		l.waitAppends(100)
		if fault.Status == 503 { // all nodes restart during the outage
			for _, n := range u.nodes {
				n.Kill()
				n.Start()
			}
			u.waitHealthy()
			l.waitAppends(100)
			require.Contains(t, u.followerWarnings(), "has not been able to use the bucket")
		}
		s3.SetFaults(nil)
		u.awaitUpload()
	}
	u.eventually("a later check", func() error {
		return errorUnless(!strings.Contains(u.followerWarnings(), "bucket"), u.followerWarnings())
	})
	s3.SetFaults(flaky)
	u.checkLoad(l)
	require.Len(t, u.listing().Restorable, 1, "cleaning has waited, so there is no gap")
}

func (u *uploading) followerWarnings() string {
	st, err := u.nodes[u.leader().ID%len(u.nodes)].status()
	require.NoError(u.t, err)
	return strings.Join(st.Warnings, "\n")
}

// listing is the output of "zue-client backup list".
type listing struct {
	Bytes       int64
	BaseBackups []struct{ Bytes int64 } `json:"base_backups"`
	Restorable  []struct{}              `json:"restore_windows"`
}

func (u *uploading) listing() (l listing) {
	r := run(u.t, "backup", "list", u.s3.Location(u.prefix), "--json")
	require.Zero(u.t, r.Code, r.Stderr)
	require.NoError(u.t, json.Unmarshal([]byte(r.Stdout), &l))
	return l
}

func testLeaderDiesInUpload(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 3, "--bucket-keep", "2s")
	l := u.startLoad(2)
	for _, step := range []string{"PUT /log/", "PUT /head/", "PUT /segments/", "PUT /base/", "POST "} {
		for _, stored := range []bool{false, true} {
			method, dir, _ := strings.Cut(step, " ")
			leader := u.leader()
			process, done := leader.Process, new(atomic.Bool)
			kill := func() {
				if done.CompareAndSwap(false, true) {
					_ = process.Cmd.Process.Kill() // it runs
				}
			}
			s3.SetFaults(func(r *http.Request) seaweed.Fault {
				switch {
				case r.Method != method || !strings.Contains(r.URL.Path, dir):
					return seaweed.Fault{}
				case stored:
					return seaweed.Fault{After: kill}
				}
				return seaweed.Fault{Before: kill, Status: 500}
			})
			u.eventually(step, func() error { return errorUnless(done.Load(), "no such request") })
			s3.SetFaults(nil)
			leader.Kill()
			leader.Start()
			u.waitHealthy()
		}
	}
	u.checkLoad(l)
}

// The bucket is down while many times the size of the disk is appended and expires.
func testOutageOnSmallDisk(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 1, "--clean-interval", "100ms")
	n := u.nodes[0]
	n.Kill()
	u.prefix += "-small"
	n.Flags[1] = s3.Location(u.prefix)
	n.StartOnDisk("32m")
	u.waitHealthy()
	cl := u.dial()
	require.NoError(t, cl.CreateTopicsWith(t.Context(), 1, client.Settings{"retention.bytes": "1000000"}, "short"))
	short, err := cl.Topic(t.Context(), "short")
	require.NoError(t, err)
	_, err = cl.Append(t.Context(), nil, []byte("before the outage"))
	require.NoError(t, err)
	u.awaitUpload()
	s3.SetFaults(func(*http.Request) seaweed.Fault { return seaweed.Fault{Status: 503} })
	for i := range 1000 {
		u.eventually("free space", func() error { // the test appends faster than a node cleans
			_, err := short.Partitions()[0].Append(t.Context(), nil, make([]byte, 100_000))
			return err
		})
		_, err := cl.Append(t.Context(), nil, strconv.AppendInt(nil, int64(i), 10))
		require.True(t, err == nil || codeOf(err) == wire.CodeLogFull, "%v", err)
	}
	want := run(t, "consume", "default", "--nodes", n.Address()).Stdout
	s3.SetFaults(nil)
	u.awaitUpload()
	u.loseDisks()
	require.Len(t, u.listing().Restorable, 2, "before and after the gap")
	require.Equal(t, want, run(t, "consume", "default", "--nodes", u.restore().nodes[0].Address()).Stdout)
}

func testTwoClusters(t *testing.T, s3 *seaweed.Server, prefix string) {
	first := newUploading(t, s3, prefix, 1)
	l := first.startLoad(1)
	first.awaitUpload()

	manual := s3.Location(prefix + "-manual")
	require.Zero(t, run(t, "backup", manual, "--nodes", first.nodes[0].Address()).Code)
	require.Contains(t, run(t, "backup", s3.Location(prefix), "--nodes", first.nodes[0].Address()).Stderr,
		"it belongs to cluster")
	require.Contains(t, run(t, "backup", "s3:/typo", "--nodes", first.nodes[0].Address()).Stderr,
		"must be s3://name/prefix")
	for location, refusal := range map[string]string{
		s3.Location(prefix): "it belongs to cluster", manual: "backups that zue-client has made",
	} {
		single := harness.NewNode(t, 1, "--bucket", location)
		single.Start()
		first.eventually("a refusal", func() error {
			return errorUnless(strings.Contains(single.Log.String(), refusal), single.Log.String())
		})
		require.NoDirExists(t, single.Dir)
	}

	second := newCluster(t, 3, "", "--bucket", s3.Location(prefix))
	for _, n := range second.nodes {
		second.eventually("a refusal", func() error {
			return errorUnless(strings.Contains(n.Log.String(), "does not start a new cluster"), n.Log.String())
		})
	}
	first.checkLoad(l)

	out, err := exec.Command(harness.Server, "restore", s3.Location(prefix), t.TempDir(), "--before-deletion-of", "mistyped").CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "wait for --bucket-interval")
}

// An idle cluster ends with one base, and then writes nothing.
func testIdleBucket(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 3, "--bucket-keep", "2s")
	cl := u.dial()
	require.NoError(t, cl.CreateTopics(t.Context(), 1, "secrets"))
	secrets, err := cl.Topic(t.Context(), "secrets")
	require.NoError(t, err)
	_, err = secrets.Partitions()[0].Append(t.Context(), nil, []byte("to be erased"))
	require.NoError(t, err)
	u.awaitUpload()
	require.NoError(t, cl.DeleteTopics(t.Context(), "secrets"))
	var reads atomic.Int64 // since the last change
	s3.SetFaults(func(r *http.Request) seaweed.Fault {
		if reads.Add(1); r.Method != http.MethodGet {
			reads.Store(0)
		}
		return seaweed.Fault{}
	})
	direct := s3.Direct(prefix)
	u.eventually("the erasure", func() error {
		if reads.Load() < 100 {
			return errors.New("the bucket still changes")
		}
		var all []string
		for _, dir := range []string{"head", "base", "segments", "log", "check"} {
			objects, err := direct.List(t.Context(), dir, "")
			require.NoError(t, err)
			for _, o := range objects {
				body, err := direct.Get(t.Context(), o.Key, 0, -1)
				if err != nil {
					return err
				}
				data, err := io.ReadAll(body)
				if _ = body.Close(); err != nil || strings.Contains(string(data), "to be erased") || dir == "log" || dir == "check" {
					return fmt.Errorf("%s is still there (%v)", o.Key, err)
				}
				all = append(all, o.Key)
			}
		}
		l := u.listing()
		const trailerBytes = 9
		return errorUnless(len(l.BaseBackups) == 1 && l.Bytes == l.BaseBackups[0].Bytes+int64(len(all)-2)*trailerBytes,
			fmt.Sprint(all))
	})
}
