package server_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/oidc"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// startAndStop starts a single server, and stops it again. If it is exposed, it claims to listen beyond loopback.
func startAndStop(t *testing.T, dir string, exposed bool) error {
	o := server.MemberOptions{Dir: dir, Listener: harness.Listen(t).(server.Listener)}
	if exposed {
		o.Listener = exposedListener{o.Listener}
	}
	m, err := server.StartMember(o)
	if err != nil {
		return err
	}
	return m.Stop(t.Context())
}

func TestExposedServerCreatesNoParents(t *testing.T) {
	t.Parallel()
	parent := filepath.Join(t.TempDir(), "zue")
	require.ErrorContains(t, startAndStop(t, parent+"/data", true), parent+" does not exist")
	require.NoDirExists(t, parent)
	require.NoError(t, startAndStop(t, parent+"/data", false))
	require.NoError(t, startAndStop(t, parent+"/other/", true))
}

func TestLostSingleSignOnFlags(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	servertest.WriteFile(t, filepath.Join(dir, oidc.KeysFile), "{}")
	require.ErrorContains(t, startAndStop(t, dir, false), "--oidc-issuer")
	servertest.WriteFile(t, filepath.Join(dir, server.AuthRequiredFile), "")
	require.NoError(t, startAndStop(t, dir, false), "with users, the server stays closed")
}

// With the default instead of its former --bucket-keep, the server would delete the older backups.
func TestLostBucketKeep(t *testing.T) {
	t.Parallel()
	dir, b := t.TempDir(), bucket.Dir{Path: t.TempDir()}
	start := func(keep time.Duration) error {
		m, err := server.StartMember(server.MemberOptions{
			Dir: dir, Listener: harness.Listen(t).(server.Listener),
			Backup: replication.Backup{Bucket: b, BackupRetention: keep},
		})
		if err != nil {
			return err
		}
		return m.Stop(t.Context())
	}
	require.NoError(t, start(30*24*time.Hour))
	require.ErrorContains(t, start(0), "add --bucket-keep again")
	require.NoError(t, start(replication.DefaultBackupKeep))
	require.NoError(t, start(0))
}

// flakyBucket cannot be listed while it is down.
type flakyBucket struct {
	bucket.Bucket
	down atomic.Bool
}

// List implements [bucket.Bucket].
func (b *flakyBucket) List(ctx context.Context, dir, after string) ([]bucket.Object, error) {
	if b.down.Load() {
		return nil, io.ErrClosedPipe
	}
	return b.Bucket.List(ctx, dir, after)
}

// rolledBack returns a stopped single server whose disk is missing the effects of after.
func rolledBack(t *testing.T, b bucket.Bucket, before, after func(admin *client.Client)) *servertest.Node {
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Backup = replication.Backup{Bucket: b, Interval: 100 * time.Millisecond}
	}).Nodes[0]
	run := func(step func(*client.Client)) {
		step(servertest.Connect(t, n.Address, servertest.WithKey(t, n.Dir, nil)))
		n.AwaitBucket("the backup", func(b *api.BucketStatus) bool {
			return !b.NewestBaseBackup.IsZero() && b.LagSeconds == 0
		})
		n.Shutdown()
	}
	run(before)
	snapshot := t.TempDir()
	require.NoError(t, os.CopyFS(snapshot, os.DirFS(n.Dir)))
	n.Start()
	run(after)
	n.Dir = snapshot
	return n
}

func TestRolledBackServerServesOnlyItsKey(t *testing.T) {
	t.Parallel()
	ctx, old := t.Context(), bucket.Dir{Path: t.TempDir()}
	n := rolledBack(t, old, func(admin *client.Client) {
		require.NoError(t, admin.AddUser(ctx, "root", servertest.PasswordOf("root")))
		require.NoError(t, admin.AddUser(ctx, "eve", servertest.PasswordOf("eve")))
		require.NoError(t, admin.Grant(ctx, "User:eve", api.ACL{Permission: api.PermissionWrite, Pattern: "*"}))
	}, func(admin *client.Client) {
		require.NoError(t, admin.DeleteUser(ctx, "eve"))
	})
	appendAsEve := func() error {
		c, err := client.Dial(ctx, []string{n.Address},
			client.Options{User: "eve", Password: servertest.PasswordOf("eve"), NoRetry: true})
		if err != nil {
			return err
		}
		defer c.Close()
		_, err = c.Append(ctx, nil, []byte("v"))
		return err
	}
	moved := replication.Backup{Bucket: bucket.Dir{Path: t.TempDir()}, FormerBuckets: []bucket.Bucket{old}}
	// The first start finds out. Neither a restart without the bucket nor a new prefix makes the server forget.
	for _, backup := range []replication.Backup{{Bucket: old}, {}, moved} {
		if n.Member != nil {
			n.Shutdown()
		}
		n.Tune = func(o *server.MemberOptions) { o.Backup = backup }
		n.Start()
		require.ErrorContains(t, appendAsEve(), "rolled back")
		require.ErrorContains(t, n.Ready(), "rolled back")
		require.NoError(t, n.Alive())
		require.Contains(t, fmt.Sprint(n.Status().Warnings), "rolled back")
	}
	require.NoError(t, servertest.Connect(t, n.Address, servertest.WithKey(t, n.Dir, nil)).ClaimBucket(ctx, false))
	require.NoError(t, appendAsEve())
	require.NoError(t, n.Ready())
}

func TestRollbackIsFoundAfterAnOutage(t *testing.T) {
	t.Parallel()
	b := &flakyBucket{Bucket: bucket.Dir{Path: t.TempDir()}}
	appendOne := func(c *client.Client) {
		_, err := c.Append(t.Context(), nil, []byte("v"))
		require.NoError(t, err)
	}
	n := rolledBack(t, b, appendOne, appendOne)
	b.down.Store(true)
	n.Start()
	p := n.Dial()
	p.Append("the server cannot know yet")

	b.down.Store(false)
	n.AwaitBucket("the conflict", func(b *api.BucketStatus) bool { return b.Refused })
	p.Send(wire.ReadRequest{})
	p.Refused(wire.CodeOverloaded)
	code, text := servertest.Get(t, "http://"+n.Address+"/v1/topics/default/records")
	require.Equal(t, http.StatusServiceUnavailable, code)
	require.Contains(t, text, "rolled back")
}

func TestBucketOnTheLogsDisk(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1, tierTo(t.TempDir())).Nodes[0]
	_, page := servertest.Get(t, "http://"+n.Address+"/v1/cluster")
	require.Contains(t, page, "is no backup")
}

// exposedListener claims to listen on all addresses.
type exposedListener struct{ server.Listener }

func (exposedListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4zero} }

func TestUnprotectedWarning(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Listener = exposedListener{o.Listener}
	}).Nodes[0]
	const warning = "anyone who can connect can read and write"
	require.Eventually(t, func() bool {
		return strings.Contains(n.Log.String(), warning)
	}, servertest.Patience, time.Millisecond)
	require.Contains(t, n.Status().Warnings, server.UnprotectedWarning)
	_, page := servertest.Get(t, "http://"+n.Address+"/v1/cluster")
	require.Contains(t, page, warning)
	require.NoError(t,
		servertest.Connect(t, n.Address, servertest.WithKey(t, n.Dir, nil)).AddUser(t.Context(), "root", "password"))
	require.NotContains(t, n.Status().Warnings, server.UnprotectedWarning)
}
