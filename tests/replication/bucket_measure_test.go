//go:build buckets

package replication

import (
	"cmp"
	"context"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/seaweed"
)

// startRemote starts an S3 server that keeps its data in memory, because a real one does not share the node's disk.
// wrapper is as in [seaweed.Start].
func startRemote(t *testing.T, wrapper ...string) *seaweed.Server {
	harness.SkipUnlessMeasuring(t)
	dir, err := os.MkdirTemp("/dev/shm", "zue")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return seaweed.Start(t, dir, wrapper...)
}

// startSingle starts a server with a topic "load" of 100 partitions.
func startSingle(t *testing.T, s client.Settings, flags ...string) *cluster {
	c := &cluster{t: t}
	c.connect = c.connectPastDoors
	c.add(flags).Start()
	c.waitHealthy()
	require.NoError(t, c.dial().CreateTopicsWith(t.Context(), 100, s, "load"))
	return c
}

// TestCostOfUpload compares appends at 20 MB/s without a bucket, with one, and with a topic whose records all move
// there in objects of 2 MiB. Nodes clean such a topic, so it is also compared with one whose records expire. The S3
// server gets only idle processors, because a real one has its own.
func TestCostOfUpload(t *testing.T) {
	s3 := startRemote(t, "chrt", "--idle", "0")
	s3.Bypass()
	tiered := client.Settings{"remote.storage.enable": "true", "local.retention.ms": "0", "segment.bytes": "2097152"}
	var cpu, p99 [4][]float64
	for round := range 3 {
		for i, settings := range []client.Settings{nil, nil, {"retention.bytes": "1000000"}, tiered} {
			t.Run("", func(t *testing.T) {
				flags := []string{"--bucket", s3.Location(strconv.Itoa(4*round + i))}
				n := startSingle(t, settings, flags[:2*min(i, 1)]...).nodes[0]
				latencies := produceAt(t, n, 20, 33*time.Second)
				process := n.Cmd
				n.Stop() // it uploads the rest
				cpu[i] = append(cpu[i], (process.ProcessState.UserTime() + process.ProcessState.SystemTime()).Seconds())
				p99[i] = append(p99[i], latencies[len(latencies)*99/100].Seconds()*1000)
			})
		}
	}
	for i, name := range []string{"without a bucket", "with a bucket", "with retention", "tiered"} {
		t.Logf("%s: processor time %.2f s, ratio %.2f; p99 %.2f ms, ratio %.2f", name, cpu[i],
			middleOf(cpu[i])/middleOf(cpu[0]), p99[i], middleOf(p99[i])/middleOf(p99[0]))
		assert.LessOrEqual(t, middleOf(cpu[i]), 1.5*middleOf(cpu[0]))
	}
	assert.LessOrEqual(t, middleOf(p99[1]), 1.5*middleOf(p99[0]))
}

// TestSpeedOfRestore compares a restore of 2 GB with a download of the same objects to durable files.
func TestSpeedOfRestore(t *testing.T) {
	s3 := startRemote(t)
	s3.Bypass()
	n := startSingle(t, nil, "--bucket", s3.Location("zue")).nodes[0]
	produceAt(t, n, 100, 20*time.Second)
	n.Stop()
	n.Wipe()
	var plain, restore []float64
	for range 5 {
		start := time.Now()
		download(t, s3.Open("zue"), n.Dir)
		plain = append(plain, time.Since(start).Seconds())
		n.Wipe()
		start = time.Now()
		out, err := exec.Command(harness.Server, "restore", s3.Location("zue"), n.Dir).CombinedOutput()
		require.NoError(t, err, "%s", out)
		require.Contains(t, string(out), "before global offset 2000001")
		restore = append(restore, time.Since(start).Seconds())
		n.Wipe()
	}
	t.Logf("seconds: download %.2f, restore %.2f: ratio of the rates %.2f", plain, restore,
		middleOf(plain)/middleOf(restore))
	assert.GreaterOrEqual(t, middleOf(plain)/middleOf(restore), 0.5)
}

// download copies the archived segments of a bucket to a new directory, 16 at a time.
func download(t *testing.T, b bucket.Bucket, dir string) {
	require.NoError(t, os.Mkdir(dir, 0o700))
	objects, err := b.List(t.Context(), "log", "")
	require.NoError(t, err)
	var group errgroup.Group
	group.SetLimit(16)
	for i, o := range objects {
		group.Go(func() error {
			body, err := b.Get(t.Context(), o.Key, 0, -1)
			if err != nil {
				return err
			}
			defer body.Close()
			f, err := os.Create(filepath.Join(dir, strconv.Itoa(i)))
			if err != nil {
				return err
			}
			_, err = io.Copy(f, body)
			return cmp.Or(err, f.Sync(), f.Close())
		})
	}
	require.NoError(t, group.Wait())
}

// TestRequestsToBucket counts the requests at 1 MB/s, and then while the server is idle. It computes the requests of
// base backups and listings, which are rare.
func TestRequestsToBucket(t *testing.T) {
	const (
		month    = 30 * 24 * time.Hour
		duration = 5 * time.Minute
		segments = 1e6 * 30 * 86400 / (64 << 20) // each one is sent for a base backup, and again if cleaning has changed it
		// Four garbage collections a day list and delete a week's archived segments and a month's segments, a thousand
		// at a time, and read up to 170 manifests.
		listingRequests = 120 * ((7*8640+segments)/1000 + 170 + 10)
		scrubs          = 7*8640 + segments // each object once a month
	)
	s3 := startRemote(t)
	c := startSingle(t, nil, "--bucket", s3.Location("zue"))
	u := &uploading{c, s3, "zue"}
	u.awaitBucket("the first base", func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() })
	before := s3.Requests.Load()
	produceAt(t, c.nodes[0], 1, duration)
	seen := s3.Requests.Load() - before
	total := float64(seen*int64(month/duration)) + 2*segments + listingRequests + scrubs
	t.Logf("%d requests in %v; %.0f a month, with %.0f for base backups and %.0f for listings", seen, duration, total,
		2*segments, listingRequests)
	assert.Less(t, total, 1_150_000.0) // most are reads that check the bucket, which cost a tenth of an upload

	<-time.After(time.Minute)
	before = s3.Requests.Load()
	<-time.After(time.Minute)
	assert.LessOrEqual(t, s3.Requests.Load(), before+2,
		"an idle minute has one check of the claims and of the last archived segment")
}

// TestAgeOfUpload measures how long acknowledged records are not in the bucket, with 30 ms for each request, while
// leaders are killed just before they would upload.
func TestAgeOfUpload(t *testing.T) {
	s3 := startRemote(t)
	c := newDirectCluster(t, "--bucket", s3.Location("zue"))
	c.waitHealthy()
	u, direct := &uploading{c, s3, "zue"}, s3.Direct("zue")
	u.awaitBucket("the first base", func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() })
	s3.SetFaults(func(*http.Request) seaweed.Fault { return seaweed.Fault{Delay: 30 * time.Millisecond} })
	ctx, stop := context.WithCancel(t.Context())
	var watcher sync.WaitGroup
	var oldest time.Duration
	cl := c.dial()
	watcher.Go(func() {
		var acknowledged []time.Time // by offset
		for stored := uint64(0); ctx.Err() == nil; <-time.After(100 * time.Millisecond) {
			if offset, err := cl.Append(ctx, nil, []byte("a")); err == nil {
				acknowledged = append(acknowledged, slices.Repeat([]time.Time{time.Now()}, int(offset)+1-len(acknowledged))...)
			}
			if contents, err := repository.List(ctx, direct, repository.Transfer{}); err == nil && stored < uint64(len(acknowledged)) {
				oldest, stored = max(oldest, time.Since(acknowledged[stored])), contents.Ranges()[0].End.Offset
			}
		}
	})
	for range 5 {
		u.awaitBucket("an archived segment", func(b *api.BucketStatus) bool { return b.LagSeconds < 5 })
		u.awaitBucket("the next archived segment", func(b *api.BucketStatus) bool { return b.LagSeconds > 9.7 })
		leader := c.leader()
		leader.Kill()
		c.leader()
		leader.Start()
		c.waitHealthy()
	}
	u.awaitUpload()
	stop()
	watcher.Wait()
	t.Logf("the oldest record that the bucket lacked: %v", oldest)
	assert.Less(t, oldest, 15*time.Second)
}
