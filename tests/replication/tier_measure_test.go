package replication

import (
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

// TestSpeedOfTieredRead compares one consumer of a tiered partition of 2 GB with a download of its objects, 16 at a time. Each request to the
// bucket takes 30 ms. The consumer has the default settings of franz-go, and the server is restarted before each round.
func TestSpeedOfTieredRead(t *testing.T) {
	s3 := startRemote(t)
	u := &uploading{startSingle(t, nil, "--bucket", s3.Location("zue"), "--segment-age", "30s"), s3, "zue"}
	n := u.newCounted("tiered", 1, client.Settings{"remote.storage.enable": "true", "local.retention.ms": "0"})
	n.produce(2_000_000)
	n.awaitTiered()
	u.awaitUpload()
	u.eventually("the removal from the disk", func() error {
		st, err := u.nodes[0].status()
		require.NoError(t, err)
		return errorUnless(st.LiveBytes+st.DeadBytes < 100<<20, "the log is large")
	})
	s3.SetFaults(func(*http.Request) seaweed.Fault { return seaweed.Fault{Delay: 30 * time.Millisecond} })
	objects, remote := u.tiered(), s3.Open("zue")
	var plain, consumer, first []float64
	for range 5 {
		began := time.Now()
		var group errgroup.Group
		group.SetLimit(16)
		for _, o := range objects {
			group.Go(func() error {
				body, err := remote.Get(t.Context(), o.Key, 0, -1)
				if err != nil {
					return err
				}
				defer body.Close()
				_, err = io.CopyBuffer(struct{ io.Writer }{io.Discard}, body, make([]byte, 256<<10))
				return err
			})
		}
		require.NoError(t, group.Wait())
		plain = append(plain, time.Since(began).Seconds())

		u.nodes[0].Stop()
		u.nodes[0].Start()
		u.waitHealthy()
		began = time.Now()
		k := u.kafka(kgo.ConsumeTopics("tiered"))
		for next := int64(0); next < n.ends[0]; {
			fetches := k.PollFetches(t.Context())
			require.NoError(t, fetches.Err())
			if next == 0 {
				first = append(first, time.Since(began).Seconds()*1000)
			}
			next += int64(fetches.NumRecords())
		}
		consumer = append(consumer, time.Since(began).Seconds())
		k.Close()
	}
	t.Logf("seconds: download %.2f, consumer %.2f: ratio of the rates %.2f", plain, consumer, middleOf(plain)/middleOf(consumer))
	t.Logf("first record in ms, from the creation of the client: %.0f", first)
	assert.GreaterOrEqual(t, middleOf(plain)/middleOf(consumer), 0.7)
	assert.Less(t, slices.Max(first), 200.0)
}

// TestRequestsOfTiering counts the requests for objects and bases at 1 MB/s in 100 tiered partitions. An object takes hours to fill, so the test
// is a model: segments and objects are 128 times smaller, and time passes 384 times as fast. The other requests are as in TestRequestsToBucket.
func TestRequestsOfTiering(t *testing.T) {
	const (
		speed, rate = 384, 3 // MB/s
		month       = 30 * 24 * time.Hour
		pieces      = float64(month/(10*time.Second) + month/(5*time.Minute)) // and heads
		// Four surveys a day list a week's pieces, and a month's objects twice, a thousand at a time. They read up to 170 manifests.
		surveys = 120 * ((7*8640+2*1e6*30*86400/(128<<20))/1000 + 170 + 10)
	)
	s3 := startRemote(t)
	scaled := func(d time.Duration) string { return (d / speed).Round(time.Millisecond).String() }
	settings := client.Settings{"remote.storage.enable": "true", "local.retention.ms": "9375", "segment.bytes": "1048576"} // an hour
	n := startSingle(t, settings, "--bucket", s3.Location("zue"), "--bucket-interval", "100ms", "--segment-size", "512KiB",
		"--bucket-keep", scaled(48*time.Hour), "--segment-age", scaled(24*time.Hour), "--clean-interval", scaled(10*time.Second)).nodes[0]
	produceAt(t, n, rate, 6*time.Hour/speed)
	var objects, bases atomic.Int64
	s3.SetFaults(func(r *http.Request) seaweed.Fault {
		if strings.Contains(r.URL.Path, "/tier/") {
			objects.Add(1)
		} else if r.Method == http.MethodPut && (strings.Contains(r.URL.Path, "/segments/") || strings.Contains(r.URL.Path, "/base/")) {
			bases.Add(1)
		}
		return seaweed.Fault{}
	})
	produceAt(t, n, rate, 24*time.Hour/speed)
	total := float64(30*(objects.Load()+bases.Load())) + pieces + surveys
	t.Logf("%.0f requests a month: %d for objects, %d for bases, %.0f for pieces, %.0f for surveys", total, 30*objects.Load(), 30*bases.Load(), pieces, surveys)
	assert.Less(t, total, 400_000.0)
}
