package cluster

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
)

// Each problem is found, and nothing else.
func TestExamine(t *testing.T) {
	t.Parallel()
	now := time.Now()
	healthy := func(poll *statusPoll) {
		for i := range poll.Nodes {
			poll.Nodes[i].Received = now
			poll.Nodes[i].Status.Host = api.HostStatus{
				Now:          now,
				FreeBytes:    50,
				DiskBytes:    100,
				ReserveBytes: 1,
				MaxFiles:     1000,
				Settings:     map[string]string{"sync": "always"},
			}
		}
	}
	require.Empty(t, fixed(healthy).Problems())
	lag := uint64(5000)
	for _, c := range []struct {
		change  func(poll *statusPoll)
		urgent  bool
		problem string
	}{
		{func(poll *statusPoll) { down(poll, 3) }, true,
			"node 3 does not respond (connection refused): start it, or check its address"},
		{func(poll *statusPoll) { poll.Nodes[1].Status.Warnings = []string{"it rains"} }, true, "node 2: it rains"},
		{func(poll *statusPoll) { poll.Nodes[1].Status.Host.FreeBytes = 8 }, false, "node 2: the disk has only 8 B of 100 B left, and is full at 1 B: shorten the retention of large topics, trim them, or use a larger disk"},
		{func(poll *statusPoll) { poll.Nodes[1].Status.Host.FreeBytes = 3 }, true, "node 2: the disk has only 3 B of 100 B left, and is full at 1 B: shorten the retention of large topics, trim them, or use a larger disk"},
		{func(poll *statusPoll) { poll.Nodes[1].Status.Host.ReserveBytes = 26 }, true, "node 2: the disk has only 50 B of 100 B left, and is full at 26 B: shorten the retention of large topics, trim them, or use a larger disk"},
		{func(poll *statusPoll) { poll.Nodes[0].Status.Host.MaxFiles = 50 }, false, "node 1: it may open only 50 files, and needs up to 100: raise the limit (ulimit -n, or LimitNOFILE in its systemd unit)"},
		{func(poll *statusPoll) {
			poll.Nodes[0].Status.Limits = []api.LimitStatus{
				{Name: "a"},
				{Name: "b", Count: 1, SecondsAgo: 4000},
				{Name: "c", Count: 3, SecondsAgo: 61.5, Problem: "it is tight"},
			}
		}, false, "node 1: it is tight (limit c: 3 times since the start, last 1m1s ago)"},
		{func(poll *statusPoll) { poll.Nodes[2].Status.Host.Settings["retention-age"] = "1s" }, true,
			"--retention-age differs: 1s on node 3; not set on node 1, 2: use the same value on all nodes"},
		{
			func(poll *statusPoll) { poll.Nodes[0].Status.Erasure.OldDirectories = []string{"/d/old/superseded-1"} }, false,
			`node 1: /d/old/superseded-1 may have the only copy of acknowledged records: before you delete it, read them with "zue-server restore", or after a promotion with "zue-server leftovers"`,
		},
		{func(poll *statusPoll) { poll.Nodes[2].Status.Version = "0.8.9" }, false,
			"the version differs: 0.8.9 on node 3; 0.9.0 on node 1, 2: install the same release on all nodes"},
		{func(poll *statusPoll) { poll.Nodes[2].Status.Host.Settings = map[string]string{"sync": "never"} }, false,
			"--sync differs: always on node 1, 2; never on node 3: use the same value on all nodes"},
		{func(poll *statusPoll) { poll.Nodes[2].Status.Host.Settings["quorum in cluster.conf"] = "3" }, false,
			"quorum in cluster.conf differs: 3 on node 3; not set on node 1, 2: use the same value on all nodes"},
		{func(poll *statusPoll) { poll.Nodes[1].Received = poll.Nodes[1].Received.Add(time.Hour) }, false,
			"the clocks of the nodes differ by 1h: set up a time service such as chrony on all of them"},
		{func(poll *statusPoll) {
			poll.Leader.Cluster.Replicas[0].InSync, poll.Leader.Cluster.Replicas[0].Lag = false, &lag
		}, false, "node 2 is behind by 5000 records: if this lasts, look at its disk and its network"},
	} {
		found := fixed(func(poll *statusPoll) {
			healthy(poll)
			c.change(poll)
		}).Problems()
		require.Equal(t, []health.Problem{{Urgent: c.urgent, Text: c.problem}}, found)
	}
}

func TestExamineTransactions(t *testing.T) {
	t.Parallel()
	examine := func(st api.TransactionsStatus, absent ...int) (text string) {
		poll := fixed(func(poll *statusPoll) {
			poll.Leader.Transactions, poll.Nodes[0].Dialed = st, "one:9001"
			for _, node := range absent {
				down(poll, node)
			}
		})
		for _, p := range poll.Problems() {
			text += p.Text
		}
		return text
	}
	open := func(id string, seconds float64) api.TransactionsStatus {
		return api.TransactionsStatus{Oldest: &api.OpenTransaction{
			ID: id, AgeSeconds: seconds, TimeoutSeconds: 3600, Partitions: 2,
		}}
	}
	require.Empty(t, examine(open("flink-0-7", 660)))
	require.Equal(t, `transaction "flink-0-7" has been open for 16m, with a timeout of 1h, and holds back the readers of 2 partitions: `+
		`restart its application, or discard its records with "zue-client transaction abort flink-0-7 --nodes one:9001"`, examine(open("flink-0-7", 960)))
	require.Contains(t, examine(open("a; reboot", 960)), `abort <id> --nodes one:9001"`)
	require.Contains(t, examine(open("", 960)), "zue-client transaction list")

	require.Empty(t, examine(api.TransactionsStatus{AbortedRanges: 30, MaxAbortedRanges: 100}))
	many := api.TransactionsStatus{AbortedRanges: 60, MaxAbortedRanges: 100}
	require.Contains(t, examine(many), "before there are 100: look for a client")
	require.Contains(t, examine(many, 3), "before there are 100: start node 3")
}

func TestExamineCleaningBesideTransactions(t *testing.T) {
	t.Parallel()
	examine := func(st api.TransactionsStatus, erasure api.ErasureStatus) string {
		found := fixed(func(poll *statusPoll) { poll.Leader.Transactions, poll.Nodes[1].Status.Erasure = st, erasure }).Problems()
		require.Len(t, found, 1)
		return found[0].Text
	}
	open := api.TransactionsStatus{Oldest: &api.OpenTransaction{AgeSeconds: 20}}
	require.Contains(t, examine(open, api.ErasureStatus{OverdueSeconds: 10}), "zue-client transaction list")
	require.Contains(t, examine(open, api.ErasureStatus{TombstoneSeconds: 10}), "zue-client transaction list")
	require.Contains(t, examine(open, api.ErasureStatus{OverdueSeconds: 30}), "faster disk",
		"the delay is older than the transaction")
}

func TestExamineSlowTopics(t *testing.T) {
	t.Parallel()
	examine := func(reason string, overdue float64) string {
		erasure := api.ErasureStatus{
			OverdueSeconds: overdue, SlowTopics: []api.SlowTopic{{Name: "orders", Reason: reason}},
		}
		return fmt.Sprint(fixed(func(poll *statusPoll) { poll.Nodes[1].Status.Erasure = erasure }).Problems())
	}
	require.Contains(t, examine(api.SlowStuck, 0), `topic "orders" has a compressed batch`)
	require.Equal(t, "[]", examine(api.SlowManyKeys, 0))
	require.Contains(t, examine(api.SlowManyKeys, 10), `topic "orders" is expensive to compact, because its keys`)
}

// tests/monitoring has the faults that a real server can show quickly.
func TestExamineBucket(t *testing.T) {
	t.Parallel()
	examine := func(b api.BucketStatus) []health.Problem {
		b.Location, b.IntervalSeconds, b.Uploading, b.NewestBaseBackup = "s3://b", 15, true, time.Unix(1, 0)
		return fixed(func(poll *statusPoll) { poll.Leader.Bucket, poll.Nodes[1].Status.Bucket = &b, &api.BucketStatus{} }).Problems()
	}
	require.Empty(t, examine(api.BucketStatus{LagSeconds: 14, NeedsBaseBackup: true}))
	require.Equal(t, []health.Problem{{
		Urgent: true, Text: "the upload to the bucket s3://b lags by 20s: if this lasts, check the speed of the bucket and the network, or raise --bucket-interval",
	}}, examine(api.BucketStatus{LagSeconds: 20}))
	require.Equal(t, []health.Problem{{Text: "a restore from the bucket s3://b would be missing the last 20s, until a new base backup is uploaded: let it finish"}},
		examine(api.BucketStatus{LagSeconds: 20, NeedsBaseBackup: true}))
	require.Equal(t, []health.Problem{{
		Urgent: true, Text: "the leader uploads nothing to the bucket s3://b: another history",
	}},
		examine(api.BucketStatus{Refused: true, Problem: "another history"}))
	require.Empty(t, examine(api.BucketStatus{Tier: api.TierStatus{LagSeconds: 299, BacklogBytes: 1 << 30}}))
	require.Equal(t, []health.Problem{{Text: "tiering has lagged for 5m, and 1.0 GiB wait on the disks: check the speed of the bucket and the network"}},
		examine(api.BucketStatus{Tier: api.TierStatus{LagSeconds: 300, BacklogBytes: 1 << 30}}))
}

// A server with tiered records in a local directory has grown to three nodes, of which the new ones have empty
// directories at that path.
func TestOnlyNodeWithTheBucketMustStay(t *testing.T) {
	poll := fixed(func(*statusPoll) {})
	for i, n := range poll.Nodes {
		n.Status.Bucket = &api.BucketStatus{Uploading: i == 0, Differs: true, Tier: api.TierStatus{Objects: 1}}
	}
	require.Contains(t, strings.Join(poll.Obstacles(1), ";"), "the only copy of some records")
	require.Empty(t, poll.OnlyAccessToBucket(2, 3))
	poll.Nodes[1].Status.Bucket.Differs = false
	require.Empty(t, poll.OnlyAccessToBucket(1))
	require.NotEmpty(t, poll.OnlyAccessToBucket(1, 2))
}
