package records_test

import (
	"bytes"
	"crypto/rand"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

func TestSnapshotOverTheWire(t *testing.T) {
	t.Parallel()
	addr, s, log := servertest.Start(t, storage.Options{SegmentBytes: storage.MinSegmentBytes})
	value := make([]byte, 5000)
	for range 20 {
		s.Append(t, storage.Record{Value: value})
	}
	p := servertest.NewPeer(t, addr)
	p.Send(wire.SnapshotReadRequest{Length: 1})
	require.Contains(t, p.Refused(wire.CodeInvalidMessage), "without a snapshot request")

	m := p.Snapshot()
	require.EqualValues(t, 20, m.End)
	s.Append(t, storage.Record{Value: value}) // not in the snapshot
	dir := t.TempDir()
	for i, f := range m.Files {
		half := uint32(f.Size / 2)
		p.Send(wire.SnapshotReadRequest{File: uint32(i), Length: half})
		p.Send(wire.SnapshotReadRequest{File: uint32(i), Offset: uint64(half), Length: uint32(f.Size) - half})
		var b []byte
		for range 2 {
			response := p.Frame()
			require.Equal(t, wire.TypeSnapshotReadResponse, response.Type)
			b = append(b, response.Payload...)
		}
		require.EqualValues(t, f.Size, len(b))
		require.NoError(t, os.WriteFile(filepath.Join(dir, f.Name), b, 0o600))
	}
	report, err := inspect.Verify(t.Context(), vfs.OS{}, dir, inspect.Options{Batches: true})
	require.NoError(t, err)
	require.Empty(t, report.Damage)
	require.EqualValues(t, 20, report.Records)
	c, err := storage.Open(dir, storage.Options{ManualCommit: true, ReadOnly: true})
	require.NoError(t, err)
	defer c.Close()
	_, err = core.ReadIdentity(c.State().Data)
	require.ErrorIs(t, err, core.ErrBackup)
	require.Equal(t, log.State().KeepFromIndex, c.State().KeepFromIndex)

	last := m.Files[len(m.Files)-1]
	for _, r := range []wire.SnapshotReadRequest{
		{File: uint32(len(m.Files)), Length: 1}, {File: 1<<32 - 1, Length: 1}, {Offset: 1<<64 - 1, Length: 1}, {Offset: 1 << 63, Length: 1},
		{File: uint32(len(m.Files) - 1), Offset: last.Size - 1, Length: 2},
	} {
		p.Send(r)
		p.Refused(wire.CodeInvalidMessage)
	}
}

// If the disk cannot read a part of a segment, the client gets zeros, and the session continues.
func TestBackupOfAFileThatCannotBeRead(t *testing.T) {
	t.Parallel()
	addr, s, log := servertest.Start(t, storage.Options{SegmentBytes: 64 << 10})
	for range 40 {
		s.Append(t, storage.Record{Value: make([]byte, 5000)}) // compressed
	}
	for len(log.Sealed()) == 0 {
		body := make([]byte, 20_000)
		_, _ = rand.Read(body)
		s.Append(t, storage.Record{Value: body})
	}
	p := servertest.NewPeer(t, addr)
	m := p.Snapshot()
	read := wire.SnapshotReadRequest{Length: uint32(m.Files[0].Size)}
	p.Send(read)
	whole := p.Frame()
	require.Equal(t, wire.TypeSnapshotReadResponse, whole.Type)
	want := append([]byte(nil), whole.Payload...)
	clear(want[len(want)/2:])

	snap, err := log.Snapshot(core.BackupState)
	require.NoError(t, err)
	snap.Release()
	require.NoError(t, os.Truncate(snap.Path(0), int64(len(want)/2)))
	p.Send(read)
	require.True(t, bytes.Equal(want, p.Frame().Payload))
}

func TestServerEndsBackups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tight atomic.Bool
		connect, s := servertest.StartInBubble(t, func(s *broker.Options) {
			s.Limits.Timeouts.BackupIdle, s.DiskTight = 200*time.Millisecond, tight.Load
		})
		s.Append(t, storage.Record{Value: []byte("v")})
		read := wire.SnapshotReadRequest{Length: 8}

		p := servertest.PeerOn(t, connect())
		p.Snapshot()
		for range 8 { // reading keeps it alive
			time.Sleep(50 * time.Millisecond)
			p.Send(read)
			require.Equal(t, wire.TypeSnapshotReadResponse, p.Frame().Type)
		}
		require.Eventually(t, func() bool { return s.Admin.Monitor.Usage(1).Backups == 0 }, time.Minute, 10*time.Millisecond)
		p.Send(read)
		require.Contains(t, p.Refused(wire.CodeOverloaded), "has read nothing for 200ms")

		p.Snapshot()
		tight.Store(true)
		require.Eventually(t, func() bool { return s.Admin.Monitor.Usage(1).Backups == 0 }, time.Minute, 10*time.Millisecond)
		p.Send(read)
		require.Contains(t, p.Refused(wire.CodeOverloaded), "almost full")
		p.Send(wire.SnapshotRequest{})
		require.Contains(t, p.Refused(wire.CodeLogFull), "almost full")
	})
}

func TestBackupsAreBounded(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	var peers []*servertest.Peer
	for range admin.MaxBackups {
		p := servertest.NewPeer(t, addr)
		p.Snapshot()
		peers = append(peers, p)
	}
	p := servertest.NewPeer(t, addr)
	p.Send(wire.SnapshotRequest{})
	require.Contains(t, p.Refused(wire.CodeOverloaded), "4 backups")
	require.NoError(t, peers[0].Conn.Close())
	require.Eventually(t, func() bool { return s.Admin.Monitor.Usage(1).Backups < admin.MaxBackups }, time.Minute,
		10*time.Millisecond)
	p.Snapshot()
	require.EqualValues(t, admin.MaxBackups, s.Admin.Monitor.Usage(1).Backups)
}
