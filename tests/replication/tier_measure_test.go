//go:build buckets

package replication

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness/seaweed"
)

// TestSpeedOfTieredRead compares one consumer of a tiered partition of 2 GB with a download of its objects, 16 at a
// time. Each request to the bucket takes 30 ms. The consumer has the default settings of franz-go. Without a limit for
// each connection, the processors decide: the S3 server, the proxy, the node and the consumer share them. So the test
// also reads a local partition.
func TestSpeedOfTieredRead(t *testing.T) {
	s3 := startRemote(t)
	u := &uploading{startSingle(t, nil, "--bucket", s3.Location("zue"), "--segment-age", "20s"), s3, "zue"}
	tiered, local := u.newCounted("tiered", 1, client.Settings{"remote.storage.enable": "true", "local.retention.ms": "0"}), u.newCounted("local", 1, nil)
	tiered.produce(2_000_000)
	tiered.awaitTiered()
	local.produce(2_000_000)
	u.awaitUpload()
	for _, rate := range []int{16_000_000, 0} {
		t.Run(fmt.Sprint(rate, " B/s"), func(t *testing.T) {
			s3.SetFaults(func(*http.Request) seaweed.Fault {
				return seaweed.Fault{Delay: 30 * time.Millisecond, Rate: rate}
			})
			var plain, remote, disk, first []float64
			for range 3 {
				plain = append(plain, u.timeDownload())
				u.nodes[0].Stop() // this empties its cache
				u.nodes[0].Start()
				u.waitHealthy()
				one, all := tiered.timeConsumer()
				first, remote = append(first, one*1000), append(remote, all)
				_, all = local.timeConsumer()
				disk = append(disk, all)
			}
			t.Logf("seconds: download %.2f, tiered %.2f, local %.2f: ratio of the rates %.2f", plain, remote, disk,
				middleOf(plain)/middleOf(remote))
			t.Logf("first record in ms, from the creation of the client: %.0f", first)
			if rate > 0 {
				assert.GreaterOrEqual(t, middleOf(plain)/middleOf(remote), 0.7)
			}
			assert.Less(t, slices.Max(first), 200.0)
		})
	}
}

// timeDownload returns the seconds for a download of all tiered objects, which it discards.
func (u *uploading) timeDownload() float64 {
	objects, remote, began := u.tiered(), u.s3.Open(u.prefix), time.Now()
	var group errgroup.Group
	group.SetLimit(16)
	for _, o := range objects {
		group.Go(func() error {
			body, err := remote.Get(u.t.Context(), o.Key, 0, -1)
			if err != nil {
				return err
			}
			defer body.Close()
			_, err = io.CopyBuffer(struct{ io.Writer }{io.Discard}, body, make([]byte, 256<<10))
			return err
		})
	}
	require.NoError(u.t, group.Wait())
	return time.Since(began).Seconds()
}

// timeConsumer returns the seconds until a new consumer has the first record, and all records.
func (n *counted) timeConsumer() (first, all float64) {
	began, k := time.Now(), n.kafka(kgo.ConsumeTopics(n.name))
	defer k.Close()
	for next := int64(0); next < n.ends[0]; {
		fetches := k.PollFetches(n.t.Context())
		require.NoError(n.t, fetches.Err())
		first, next = cmp.Or(first, time.Since(began).Seconds()), next+int64(fetches.NumRecords())
	}
	return first, time.Since(began).Seconds()
}

// TestRequestsOfTiering counts the requests for objects and base backups at 1 MB/s in 100 tiered partitions. An object
// takes hours to fill, so the test is a model: segments and objects are 128 times smaller, and time passes 384 times as
// fast. The other requests are as in TestRequestsToBucket.
func TestRequestsOfTiering(t *testing.T) {
	const (
		speed, rate      = 384, 3 // MB/s
		month            = 30 * 24 * time.Hour
		archivedSegments = 3 * float64(month/(10*time.Second)+month/(5*time.Minute))               // and heads; each follows reads of the claim and the last archived segment
		checks           = 2*float64(month/time.Minute) + 7*8640 + 7*2200 + 1e6*30*86400/(128<<20) // listings of the claims, and the scrub
		// A listing covers a week's archived segments and segments, and a month's objects twice, a thousand at a time.
		listings = (7*8640+7*2200+2*1e6*30*86400/(128<<20))/1000 + 10
	)
	s3 := startRemote(t)
	scaled := func(d time.Duration) string { return (d / speed).Round(time.Millisecond).String() }
	settings := client.Settings{"remote.storage.enable": "true", "local.retention.ms": "9375", "segment.bytes": "1048576"} // an hour
	n := startSingle(t, settings, "--bucket", s3.Location("zue"), "--bucket-interval", "100ms", "--segment-size", "512KiB",
		"--bucket-keep", scaled(48*time.Hour), "--segment-age", scaled(24*time.Hour), "--clean-interval", scaled(10*time.Second)).nodes[0]
	produceAt(t, n, rate, 6*time.Hour/speed)
	var objects, segments, baseBackups atomic.Int64
	s3.SetFaults(func(r *http.Request) seaweed.Fault {
		switch put := r.Method == http.MethodPut; {
		case strings.Contains(r.URL.Path, "/tier/"):
			objects.Add(1)
		case put && strings.Contains(r.URL.Path, "/writer/"):
			objects.Add(5) // a round also reads the claim, and lists the claims three times
		case put && strings.Contains(r.URL.Path, "/segments/"):
			segments.Add(1)
		case put && strings.Contains(r.URL.Path, "/base/"):
			baseBackups.Add(1)
		}
		return seaweed.Fault{}
	})
	produceAt(t, n, rate, 24*time.Hour/speed)
	listingRequests := 4 * 30 * (listings + float64(7*baseBackups.Load())) // each one reads a week's manifests
	total := float64(30*(objects.Load()+segments.Load()+baseBackups.Load())) + archivedSegments + listingRequests + checks
	t.Logf("%.0f requests a month: %d for objects, %d for segments, %d for manifests, %.0f for archived segments, %.0f for listings",
		total, 30*objects.Load(), 30*segments.Load(), 30*baseBackups.Load(), archivedSegments, listingRequests)
	assert.Less(t, total, 1_300_000.0)
}
