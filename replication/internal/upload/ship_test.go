package upload

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// leader is a single server with a bucket. It implements only the methods of Node that Ship needs.
type leader struct {
	Node
	t      *testing.T
	log    *storage.Log
	core   *core.Core
	bucket bucket.Bucket
}

func (*leader) Term() uint64                            { return 1 }
func (*leader) Barrier(context.Context) (uint64, error) { return 0, nil }

func startLeader(t *testing.T) *leader {
	log, err := storage.Open("data", storage.Options{FS: vfs.NewMem(), ManualCommit: true, SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, log.Close()) })
	c, err := core.New(core.Config{
		Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, ElectionTicks: 10, ReportTicks: 10, TimeoutTicks: 100,
		Log: log, Rand: rand.New(rand.NewPCG(1, 1)),
	})
	require.NoError(t, err)
	l := &leader{t: t, log: log, core: c, bucket: bucket.Dir{Path: t.TempDir()}}
	l.finishWrites()
	return l
}

func (l *leader) finishWrites() {
	for out := l.core.Ready(); len(out.Writes) > 0; out = l.core.Ready() {
		for _, w := range out.Writes {
			require.NoError(l.t, w.Begin(l.log))
			l.core.Written(w, w.Finish(l.log))
		}
	}
}

func (l *leader) appendRecord() {
	body := batch.Append(nil, []batch.Record{{Value: []byte("value")}}, 1)
	a := core.NewAppend([]core.Batch{{Checksum: batch.Checksum(body)}}, body)
	l.core.Append(&a)
	l.finishWrites()
	require.NoError(l.t, a.Err)
}

func (l *leader) contents() *repository.Contents {
	c, err := repository.Survey(l.t.Context(), l.bucket, repository.Transfer{})
	require.NoError(l.t, err)
	return c
}

func (l *leader) writeBase() {
	snap, err := l.log.Snapshot(core.BackupState)
	require.NoError(l.t, err)
	defer snap.Release()
	_, _, err = l.contents().WriteBase(l.t.Context(), repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt},
		repository.BaseOptions{Cluster: repository.Cluster(l.core.Status().Cluster), Time: time.Unix(1e9, 0)})
	require.NoError(l.t, err)
}

// The previous leader has completed a base backup, but has uploaded neither the entries before its end nor the head. The next leader must
// upload these entries, or no restore could end between the two base backups. (Found by the simulator, seed 4080.)
func TestNewLeaderFillsGapBeforeBase(t *testing.T) {
	l := startLeader(t)
	for range 2 {
		l.appendRecord()
		l.appendRecord()
		l.writeBase()
	}
	l.appendRecord()
	require.Len(t, l.contents().Ranges(), 2)

	u := New(Options{
		Config: Config{Bucket: l.bucket}, Log: l.log, Node: l, Now: func() time.Duration { return 0 }, Logger: slog.New(slog.DiscardHandler),
	})
	u.Ship(t.Context(), true)
	require.NoError(t, u.Status().Err)
	ranges := l.contents().Ranges()
	require.Len(t, ranges, 1)
	require.Equal(t, l.log.LastPlace(), ranges[0].End)
}
