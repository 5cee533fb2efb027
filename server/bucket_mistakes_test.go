package server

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
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// These tests play an operator's mistakes on whole servers. Package upload has more variants of each.

// tierTo makes a server tier its records to a directory at once.
func tierTo(path string) func(*MemberOptions) {
	return func(o *MemberOptions) {
		o.Deadlines.Min = 300 * time.Millisecond
		o.Backup = replication.Backup{Bucket: bucket.Dir{Path: path}, Interval: 100 * time.Millisecond}
	}
}

func (n *testNode) adminClient() *client.Client {
	c, err := client.Dial(n.t.Context(), []string{n.addr}, client.Options{})
	require.NoError(n.t, err)
	n.t.Cleanup(func() { _ = c.Close() })
	return c
}

// appendTiered appends 100 records that are due for tiering.
func (n *testNode) appendTiered() {
	c := n.adminClient()
	settings := client.Settings{"remote.storage.enable": "true", "local.retention.ms": "1", "segment.ms": "1"}
	require.NoError(n.t, c.AlterTopics(n.t.Context(), settings, "default"))
	n.dial().batch(encoded(0, strings.Fields(strings.Repeat("value ", 100))...))
}

func (n *testNode) awaitBucket(what string, holds func(*api.BucketStatus) bool) {
	n.t.Helper()
	n.eventually(what, func() error {
		if b := n.Status().Bucket; !holds(b) {
			return fmt.Errorf("node %d: %+v", n.id, b)
		}
		return nil
	})
}

func (n *testNode) awaitTiered(end uint64) {
	n.t.Helper()
	n.awaitBucket("tiering", func(b *api.BucketStatus) bool { return b.Tier.EndOffset == end && b.LagSeconds == 0 })
}

// awaitLogged waits until the node has logged a text.
func (n *testNode) awaitLogged(text string) {
	n.t.Helper()
	n.awaitBucket("the log line "+text, func(*api.BucketStatus) bool { return strings.Contains(n.log.String(), text) })
}

func (n *testNode) requireReadable(first, end uint64) {
	p := n.dial()
	for offset := first; offset < end; offset++ {
		require.Equal(n.t, "value", p.value(offset))
	}
}

func TestNodesWithDifferentBuckets(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, func(o *MemberOptions) { tierTo(o.Dir + "-bucket")(o) })
	c.whole(0)
	leader := c.leader()
	leader.appendTiered()
	c.whole(100)
	for _, n := range c.nodes {
		n.awaitLogged("the nodes see different buckets")
		n.awaitBucket("the gauge", func(b *api.BucketStatus) bool { return b.Differs })
	}
	leader.stop()
	require.NoError(t, os.RemoveAll(leader.dir+"-bucket"))
	for _, n := range c.followers(leader) {
		require.Zero(t, n.Status().Bucket.Tier.Objects)
		n.requireReadable(0, 100)
	}
}

func TestMinorityWithAnotherBucket(t *testing.T) {
	t.Parallel()
	shared := t.TempDir()
	c := startCluster(t, 3, func(o *MemberOptions) {
		o.Conf.Static = true
		tierTo(shared)(o)
		if o.Self == 3 {
			tierTo(o.Dir + "-bucket")(o)
		}
	})
	c.whole(0)
	c.nodes[0].appendTiered()
	c.nodes[1].awaitTiered(100)
	c.nodes[1].requireReadable(0, 100)
	c.nodes[2].awaitLogged("the nodes see different buckets")
	require.Contains(t, fmt.Sprint(c.nodes[2].Status().Warnings), "the nodes see different buckets")
	c.nodes[0].awaitTiered(100)
	require.ErrorContains(t, c.nodes[0].adminClient().Remove(t.Context(), 1, 2), "the only copy of some records")
}

func TestClonedServer(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, tierTo(t.TempDir()))
	original := c.nodes[0]
	original.appendTiered()
	original.awaitTiered(100)
	original.stop()
	listener := harness.Listen(t)
	clone := &testNode{testCluster: c, id: 1, addr: listener.Addr().String(), dir: t.TempDir(), log: &harness.Output{}}
	c.nodes = append(c.nodes, clone)
	require.NoError(t, os.CopyFS(clone.dir, os.DirFS(original.dir)))
	original.start()
	original.appendTiered()
	original.awaitTiered(200)

	clone.startOn(listener)
	clone.stop()
	clone.start()
	for _, n := range c.nodes {
		n.awaitLogged("two servers use this prefix")
		require.True(t, n.Status().Bucket.Refused)
		require.Contains(t, n.Status().Bucket.Problem, "zue-client cluster claim-bucket")
	}
	original.requireReadable(0, 200)
	require.ErrorContains(t, clone.Ready(), "serves only its admin key")

	admin := connect(t, clone.addr, withKey(t, clone.dir, nil))
	refusal := admin.ClaimBucket(t.Context(), true)
	require.ErrorContains(t, refusal, "restart it with a new prefix")
	require.NotContains(t, fmt.Sprint(refusal, clone.Ready()), " ... ", "the advice must fit into a message")
	clone.stop()
	require.NoError(t, original.adminClient().ClaimBucket(t.Context(), false))
	original.appendTiered()
	original.awaitTiered(300)
}

func TestRestartWithoutTheShare(t *testing.T) {
	t.Parallel()
	share := filepath.Join(t.TempDir(), "share")
	n := startCluster(t, 1, tierTo(share)).nodes[0]
	n.appendTiered()
	n.awaitTiered(100)
	n.stop()
	require.NoError(t, os.Rename(share, share+"-unmounted"))

	n.start()
	n.appendTiered()
	n.awaitLogged("this is not the bucket that the cluster used before")
	require.ErrorContains(t, n.adminClient().ClaimBucket(t.Context(), false), "offsets 0 to 99 of default/0")
	require.NoDirExists(t, share)
	n.requireReadable(100, 200)

	require.NoError(t, os.Rename(share+"-unmounted", share))
	n.awaitTiered(200)
	n.requireReadable(0, 200)
}

func TestBucketInsideDataDirectory(t *testing.T) {
	dir, link := t.TempDir(), filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink(dir, link))
	for _, path := range []string{dir, dir + "/a/b", link + "/bucket"} {
		m := &Member{opts: MemberOptions{Dir: dir, Backup: replication.Backup{Bucket: bucket.Dir{Path: path}}}}
		require.ErrorContains(t, m.checkBucket(), "inside the data directory")
	}
	require.NoError(t, checkOutsideDataDir(dir, bucket.Dir{Path: dir + "-bucket"}))
}

func TestForgottenBucketFlag(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1, tierTo(t.TempDir())).nodes[0]
	n.awaitBucket("a base backup", func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() })
	for _, intended := range []bool{false, true} {
		n.stop()
		n.tune = func(o *MemberOptions) { o.Server.NoBucket = intended }
		n.start()
		require.Equal(t, !intended, strings.Contains(fmt.Sprint(n.Status().Warnings), "started without --bucket"))
	}
}
