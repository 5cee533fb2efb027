package server_test

import (
	"context"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness"
)

// startWithBucket starts a new single server, and stops it again.
func startWithBucket(t *testing.T, b bucket.Bucket) error {
	m, err := server.StartMember(server.MemberOptions{
		Dir: t.TempDir(), Listener: harness.Listen(t).(*net.TCPListener), Backup: replication.Backup{Bucket: b},
	})
	if err != nil {
		return err
	}
	return m.Stop(context.Background())
}

func TestNewServerRefusesBucketWithBackupsOfClient(t *testing.T) {
	t.Parallel()
	_, s, log := servertest.Start(t, storage.Options{})
	s.Append(t, storage.Record{Value: []byte("a")})
	snap, err := log.Snapshot(core.BackupState)
	require.NoError(t, err)
	defer snap.Release()
	b := bucket.Dir{Path: t.TempDir()}
	contents, err := repository.List(t.Context(), b, repository.Transfer{})
	require.NoError(t, err)
	_, _, err = contents.WriteBaseBackup(t.Context(), repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt},
		repository.BaseBackupOptions{Time: time.Now()})
	require.NoError(t, err)

	err = startWithBucket(t, b)
	require.ErrorIs(t, err, repository.ErrForeign)
	require.ErrorContains(t, err, "--former-bucket")
	require.ErrorContains(t, err, "--join")
}

// stuckBucket is like a directory on a file server that is down: Put ignores its context until released is closed.
type stuckBucket struct {
	bucket.Dir
	released chan struct{}
}

// Put implements [bucket.Bucket].
func (b stuckBucket) Put(context.Context, string, int64, func(io.Writer) error) error {
	<-b.released
	return io.ErrClosedPipe
}

func TestStuckBucketDoesNotBlockTheStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := stuckBucket{released: make(chan struct{})}
		defer close(b.released)
		o := server.MemberOptions{Dir: t.TempDir(), Backup: replication.Backup{Bucket: b}}
		require.ErrorContains(t, server.CheckBucket(o), "no response within 10s")
	})
}
