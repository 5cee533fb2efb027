//go:build faults

package replication

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// recordsPerMB is the number of records in a megabyte, for both [produceAt] and [sites.fill].
const recordsPerMB = 1000

// startLoadSite starts the first site, with a topic "load" that keeps all its records.
func startLoadSite(t *testing.T, network topology, partitions int, flags ...string) *sites {
	s := newSites(t, network, flags...)
	s.bootstrap()
	forever := client.Settings{"retention.bytes": "-1"}
	require.NoError(t, s.dial().CreateTopicsWith(t.Context(), partitions, forever, "load"))
	return s
}

// fill appends records of 1,000 bytes to the partitions of "load" as fast as possible. It returns the log's end offset.
func (s *sites) fill(megabytes, partitions int) uint64 {
	const recordsPerBatch = 32
	ctx, k, value := s.t.Context(), s.kafka(kgo.SeedBrokers(s.first[0].Address())), make([]byte, 1000)
	rand.Read(value)
	for i := range megabytes * recordsPerMB {
		r := &kgo.Record{Topic: "load", Partition: int32(i / recordsPerBatch % partitions), Value: value}
		k.Produce(ctx, r, func(_ *kgo.Record, err error) { assert.NoError(s.t, err) })
	}
	require.NoError(s.t, k.Flush(ctx))
	return s.leader(s.first...).currentStatus().CommittedOffset
}

// TestStandbyLatency compares the latency of appends to three voters without a standby, and with a standby that is
// distant, too slow, or down. The four clusters take turns, because the machine may get slower or faster meanwhile.
func TestStandbyLatency(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	const rounds, megabytesPerSecond = 5, 5
	variants := []struct {
		name               string
		hasStandby, isDown bool
		linkBytesPerSecond int
	}{
		{name: "no standby"},
		{name: "standby at 100 ms", hasStandby: true},
		{name: "link of 0.25 MB/s", hasStandby: true, linkBytesPerSecond: 250_000},
		{name: "standby is down", hasStandby: true, isDown: true},
	}
	var clusters []*sites
	for _, v := range variants {
		network := topology{Servers: 4, SecondSite: 4, RoundTrip: siteRoundTrip, BytesPerSecond: v.linkBytesPerSecond}
		s := startLoadSite(t, network, 100)
		if v.hasStandby {
			s.join(s.second[0], s.first[0], "--standby")
		}
		if v.isDown {
			s.hosts.cut(t, siteLink, true)
			s.second[0].Kill()
		}
		clusters = append(clusters, s)
	}
	medians, p99s := make([][]float64, len(variants)), make([][]float64, len(variants))
	for round := range rounds {
		for turn := range variants {
			i := (round + turn) % len(variants)
			took := produceAt(t, clusters[i].leader(clusters[i].first...), megabytesPerSecond, 2*time.Second)
			medians[i] = append(medians[i], took[len(took)/2].Seconds()*1000)
			p99s[i] = append(p99s[i], took[len(took)*99/100].Seconds()*1000)
		}
	}
	// If the ranges are wide, the machine was too busy for a comparison.
	summarize := func(millis []float64) string {
		return fmt.Sprintf("%.1f ms (%.1f to %.1f)", middleOf(millis), slices.Min(millis), slices.Max(millis))
	}
	for i, v := range variants {
		t.Logf("result: %-18s median %s, p99 %s", v.name, summarize(medians[i]), summarize(p99s[i]))
	}
}

// TestStandbyThroughput measures the three ways in which records reach a standby behind 100 ms of round trip: in a
// state transfer, as they are appended, and from the leader's disk after the standby was down.
func TestStandbyThroughput(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	const backlogMB, steadyMBPerSecond, steadyTime = 400, 20, 15 * time.Second
	s := startLoadSite(t, topology{Servers: 4, SecondSite: 4, RoundTrip: siteRoundTrip}, 100,
		"--clean-interval", "500ms")
	standby := s.second[0]

	end := s.fill(backlogMB, 100)
	s.cleanBeyond(t, end)
	standby.Start()
	standby.currentStatus()
	add := s.command(s.first[0], "cluster", "add", strconv.Itoa(standby.ID), standby.Address(), "--standby")
	require.NoError(t, s.hosts.all[0].start(add))
	t.Logf("result: state transfer: %.1f MB/s", backlogMB/standby.timeToCatchUp(end).Seconds())
	require.NoError(t, add.Wait())

	leader := s.awaitRoles(s.first, s.second)
	began := time.Now()
	produceAt(t, leader, steadyMBPerSecond, steadyTime)
	ended := time.Now()
	end = leader.currentStatus().CommittedOffset
	standby.awaitOffset(end)
	t.Logf("result: steady appends of %.1f MB/s: the standby has the last record after %.2f s",
		steadyMBPerSecond*steadyTime.Seconds()/ended.Sub(began).Seconds(), time.Since(ended).Seconds())

	standby.Stop()
	end = s.fill(backlogMB, 100)
	standby.Start()
	t.Logf("result: catching up through Raft: %.1f MB/s", backlogMB/standby.timeToCatchUp(end).Seconds())
}

// cleanBeyond makes the first site clean a segment after an offset, so that a new node needs a state transfer.
func (s *sites) cleanBeyond(t *testing.T, offset uint64) {
	f := s.startFlood(t, "expired", client.Settings{"retention.ms": "1000", "retention.bytes": "-1"})
	defer f.end()
	s.leader(s.first...).awaitStatus("cleaning", func(st api.Status) bool { return st.FirstHashOffset >= offset })
}

// timeToCatchUp returns how long a node's log takes to reach an offset, from the node's first contact with the leader.
func (n *node) timeToCatchUp(end uint64) time.Duration {
	n.awaitStatus("a leader", func(st api.Status) bool { return st.Cluster.Leader != 0 })
	began := time.Now()
	n.awaitOffset(end)
	return time.Since(began)
}

// TestStandbyPromotionTime measures "cluster promote" for logs of several sizes. The first site is a single server
// without a delay, which fills the standby fastest. It vanishes without a response, so the command has to wait for it.
func TestStandbyPromotionTime(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	for _, size := range []struct{ megabytes, partitions int }{{1, 1}, {3000, 1}, {3000, 10_000}} {
		name := fmt.Sprintf("megabytes=%d,partitions=%d", size.megabytes, size.partitions)
		t.Run(name, func(t *testing.T) {
			s := startLoadSite(t, topology{Servers: 2, SecondSite: 2}, size.partitions)
			lost, standby := s.first[0], s.second[0]
			s.join(standby, lost, "--standby", "--force")
			standby.awaitOffset(s.fill(size.megabytes, size.partitions))

			s.hosts.cut(t, lost.ID, true)
			lost.Kill()
			lostAt := time.Now()
			standby.awaitStatus("the links to fail", func(st api.Status) bool { return !st.Standby.ReachesCluster })
			began := time.Now()
			s.operate(standby, "cluster", "promote", strconv.Itoa(standby.ID))
			promoted := time.Since(began)
			k := s.kafka(kgo.SeedBrokers(standby.Address()))
			require.NoError(t, k.ProduceSync(t.Context(), &kgo.Record{Topic: "load"}).FirstErr())
			t.Logf("result: %s: promote takes %.1f s, and %.1f s with the first append; noticing the loss took %.1f s",
				name, promoted.Seconds(), time.Since(began).Seconds(), began.Sub(lostAt).Seconds())
		})
	}
}
