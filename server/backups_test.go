package server_test

import (
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
)

func TestBackupsWithoutABucket(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	require.Regexp(t, `^{"location":"","listed":"[^"]+","restore_windows":\[\],"base_backups":\[\],"problems":\[\]}`,
		servertest.NewAPI(t, addr).Want(http.StatusOK, "GET /v1/backups", ""))
}

func TestBackupsOfABucket(t *testing.T) {
	b := &servertest.WatchedBucket{Dir: bucket.Dir{Path: t.TempDir()}}
	o := server.MemberOptions{Backup: replication.Backup{Bucket: b}}
	servertest.InAPIBubble(t, o, func(t *testing.T, a *servertest.APIBubble) {
		time.Sleep(time.Minute)
		appended := time.Now()
		a.Put("default", 0, "v")
		time.Sleep(time.Minute)
		backups := servertest.GetJSON[api.Backups](a.API, "/v1/backups")
		require.Equal(t, b.String(), backups.Location)
		require.NotEmpty(t, backups.Cluster)
		require.Empty(t, backups.Problems)
		require.Len(t, backups.BaseBackups, 1)
		require.Positive(t, backups.BaseBackups[0].Bytes)
		require.Len(t, backups.RestoreWindows, 1)
		require.Equal(t, backups.BaseBackups[0].Time, backups.RestoreWindows[0].From)
		require.WithinRange(t, appended, backups.RestoreWindows[0].From, backups.RestoreWindows[0].Until)

		b.Down.Store(true)
		require.Equal(t, backups, servertest.GetJSON[api.Backups](a.API, "/v1/backups"), "the listing is reused")
		time.Sleep(server.ListingLifetime)
		require.Contains(t, a.Want(http.StatusServiceUnavailable, "GET /v1/backups", ""), "cannot list the bucket")
		before := b.Listings.Load()
		a.Want(http.StatusServiceUnavailable, "GET /v1/backups", "")
		require.Equal(t, before, b.Listings.Load(), "the failure is reused too")

		b.Down.Store(false)
		time.Sleep(server.ListingLifetime)
		require.Empty(t, servertest.GetJSON[api.Backups](a.API, "/v1/backups").Problems)
		time.Sleep(server.ListingLifetime)
		require.NoError(t, os.RemoveAll(filepath.Join(b.Path, "segments")))
		backups = servertest.GetJSON[api.Backups](a.API, "/v1/backups")
		require.NotEmpty(t, backups.Problems)
		require.True(t, backups.BaseBackups[0].Damaged)
		require.Empty(t, backups.RestoreWindows)
	})
}

func TestFollowerListsBackupsWithoutAQuorum(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, withBucket(t))
	led := c.Leader()
	led.Dial().Append("v")
	awaitBackup(led)
	follower := c.Followers(led)[0]
	stopNodes(c.Followers(follower)...)
	require.NotEmpty(t,
		servertest.GetJSON[api.Backups](servertest.NewAPI(t, follower.Address), "/v1/backups").RestoreWindows)
}
