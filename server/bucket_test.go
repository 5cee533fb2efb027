package server

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness"
)

// startWithBucket starts a new single server, and stops it again.
func startWithBucket(t *testing.T, b bucket.Bucket) error {
	m, err := StartMember(MemberOptions{Dir: t.TempDir(), Listener: harness.Listen(t).(*net.TCPListener), Backup: replication.Backup{Bucket: b}})
	if err != nil {
		return err
	}
	return m.Stop(context.Background())
}

func TestNewServerRefusesBucketWithBackupsOfClient(t *testing.T) {
	_, s, log := start(t, storage.Options{})
	s.append(t, storage.Record{Value: []byte("a")})
	snap, err := log.Snapshot(core.BackupState)
	require.NoError(t, err)
	defer snap.Release()
	b := bucket.Dir{Path: t.TempDir()}
	contents, err := repository.Survey(t.Context(), b, repository.Transfer{})
	require.NoError(t, err)
	_, _, err = contents.WriteBase(t.Context(), repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt}, repository.BaseOptions{Time: time.Now()})
	require.NoError(t, err)

	require.ErrorIs(t, startWithBucket(t, b), repository.ErrForeign)
}
