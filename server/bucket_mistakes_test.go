package server_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// These tests play an operator's mistakes on whole servers. Package upload has more variants of each.

// tierTo makes a server tier its records to a directory at once.
func tierTo(path string) func(*server.MemberOptions) {
	return func(o *server.MemberOptions) {
		o.Deadlines.Min = 300 * time.Millisecond
		o.Backup = replication.Backup{Bucket: bucket.Dir{Path: path}, Interval: 100 * time.Millisecond}
	}
}

// appendTiered appends 100 records that are due for tiering.
func appendTiered(n *servertest.Node) {
	c := n.AdminClient()
	settings := client.Settings{"remote.storage.enable": "true", "local.retention.ms": "1", "segment.ms": "1"}
	require.NoError(n.T, c.AlterTopics(n.T.Context(), settings, "default"))
	n.Dial().Batch(servertest.Encoded(0, strings.Fields(strings.Repeat("value ", 100))...))
}

func awaitTiered(n *servertest.Node, end uint64) {
	n.T.Helper()
	n.AwaitBucket("tiering", func(b *api.BucketStatus) bool { return b.Tier.EndOffset == end && b.LagSeconds == 0 })
}

func requireReadable(n *servertest.Node, first, end uint64) {
	p := n.Dial()
	for offset := first; offset < end; offset++ {
		require.Equal(n.T, "value", p.Value(offset))
	}
}

func TestNodesWithDifferentBuckets(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { tierTo(o.Dir + "-bucket")(o) })
	c.AwaitWhole(0)
	leader := c.Leader()
	appendTiered(leader)
	c.AwaitWhole(100)
	for _, n := range c.Nodes {
		n.AwaitLogged("the nodes see different buckets")
		n.AwaitBucket("the gauge", func(b *api.BucketStatus) bool { return b.Differs })
	}
	leader.Shutdown()
	require.NoError(t, os.RemoveAll(leader.Dir+"-bucket"))
	for _, n := range c.Followers(leader) {
		require.Zero(t, n.Status().Bucket.Tier.Objects)
		requireReadable(n, 0, 100)
	}
}

func TestMinorityWithAnotherBucket(t *testing.T) {
	t.Parallel()
	shared := t.TempDir()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		tierTo(shared)(o)
		if o.Self == 3 {
			tierTo(o.Dir + "-bucket")(o)
		}
	})
	c.AwaitWhole(0)
	c.MakeLeader(c.Nodes[0])
	appendTiered(c.Nodes[0])
	awaitTiered(c.Nodes[1], 100)
	requireReadable(c.Nodes[1], 0, 100)
	c.Nodes[2].AwaitLogged("the nodes see different buckets")
	require.Contains(t, fmt.Sprint(c.Nodes[2].Status().Warnings), "the nodes see different buckets")
	awaitTiered(c.Nodes[0], 100)
	require.ErrorContains(t, c.Nodes[0].AdminClient().Remove(t.Context(), 1, 2), "the only copy of some records")
}

func TestClonedServer(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, tierTo(t.TempDir()))
	original := c.Nodes[0]
	appendTiered(original)
	awaitTiered(original, 100)
	original.Shutdown()
	listener := harness.Listen(t)
	clone := &servertest.Node{
		Cluster: c, ID: 1, Address: listener.Addr().String(), Dir: t.TempDir(), Log: &harness.Output{},
	}
	c.Nodes = append(c.Nodes, clone)
	require.NoError(t, os.CopyFS(clone.Dir, os.DirFS(original.Dir)))
	original.Start()
	appendTiered(original)
	awaitTiered(original, 200)

	clone.StartOn(listener)
	clone.Shutdown()
	clone.Start()
	for _, n := range c.Nodes {
		n.AwaitLogged("two servers use this prefix")
		require.True(t, n.Status().Bucket.Refused)
		require.Contains(t, n.Status().Bucket.Problem, "zue-client cluster claim-bucket")
	}
	requireReadable(original, 0, 200)
	require.ErrorContains(t, clone.Ready(), "serves only its admin key")

	admin := servertest.Connect(t, clone.Address, servertest.WithKey(t, clone.Dir, nil))
	refusal := admin.ClaimBucket(t.Context(), true)
	require.ErrorContains(t, refusal, "restart it with a new prefix")
	require.NotContains(t, fmt.Sprint(refusal, clone.Ready()), " ... ", "the advice must fit into a message")
	clone.Shutdown()
	require.NoError(t, original.AdminClient().ClaimBucket(t.Context(), false))
	appendTiered(original)
	awaitTiered(original, 300)
}

func TestRestartWithoutTheShare(t *testing.T) {
	t.Parallel()
	share := filepath.Join(t.TempDir(), "share")
	n := servertest.StartCluster(t, 1, tierTo(share)).Nodes[0]
	appendTiered(n)
	awaitTiered(n, 100)
	n.Shutdown()
	require.NoError(t, os.Rename(share, share+"-unmounted"))

	n.Start()
	appendTiered(n)
	n.AwaitLogged("this is not the bucket that the cluster used before")
	require.ErrorContains(t, n.AdminClient().ClaimBucket(t.Context(), false), "offsets 0 to 99 of default/0")
	require.NoDirExists(t, share)
	requireReadable(n, 100, 200)

	require.NoError(t, os.Rename(share+"-unmounted", share))
	awaitTiered(n, 200)
	requireReadable(n, 0, 200)
}

func TestBucketInsideDataDirectory(t *testing.T) {
	dir, link := t.TempDir(), filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink(dir, link))
	for _, path := range []string{dir, dir + "/a/b", link + "/bucket"} {
		o := server.MemberOptions{Dir: dir, Backup: replication.Backup{Bucket: bucket.Dir{Path: path}}}
		require.ErrorContains(t, server.CheckBucket(o), "inside the data directory")
	}
	require.NoError(t, server.CheckOutsideDataDir(dir, bucket.Dir{Path: dir + "-bucket"}))
}

func TestForgottenBucketFlag(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1, tierTo(t.TempDir())).Nodes[0]
	n.AwaitBucket("a base backup", func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() })
	for _, intended := range []bool{false, true} {
		n.Shutdown()
		n.Tune = func(o *server.MemberOptions) { o.Server.NoBucket = intended }
		n.Start()
		require.Equal(t, !intended, strings.Contains(fmt.Sprint(n.Status().Warnings), "started without --bucket"))
	}
}
