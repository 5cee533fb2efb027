package kafka

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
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
