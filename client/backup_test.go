package client

import (
	"bytes"
	"context"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/wiretest"
)

// backupServer returns a server with a snapshot of two files. Each of their bytes is the position of the file. read
// returns the response to a request for a part, or nil for the right one.
func backupServer(t *testing.T, stall time.Duration, read func(wire.SnapshotReadRequest) *wiretest.Action) *Client {
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeSnapshotRequest {
			m := wire.SnapshotResponse{
				End: 7, Files: []wire.SnapshotFile{{Name: "a", Size: 9 << 20, ID: 3}, {Name: "b", Size: 1}},
			}
			return &wiretest.Action{Reply: m.AppendTo(nil)}
		}
		r, err := wire.Parse[wire.SnapshotReadRequest](f.Payload)
		if err != nil {
			t.Error(err)
		}
		if a := read(r); a != nil {
			return a
		}
		return &wiretest.Action{Reply: wire.SnapshotReadResponse{Data: bytes.Repeat([]byte{byte(r.File)}, int(r.Length))}.AppendTo(nil)}
	}})
	return dialClient(t, Options{StallTimeout: stall}, s.Address())
}

func right(wire.SnapshotReadRequest) *wiretest.Action { return nil }

func TestBackup(t *testing.T) {
	t.Parallel()
	b, err := backupServer(t, 0, right).Backup(t.Context())
	require.NoError(t, err)
	defer b.Close()
	require.EqualValues(t, 7, b.EndOffset())
	require.Equal(t, []storage.SnapshotFile{{Name: "a", Size: 9 << 20, ID: 3}, {Name: "b", Size: 1}}, b.Files())
	for range 2 {
		got := bytes.Repeat([]byte{9}, 9<<20)
		require.NoError(t, b.ReadAt(t.Context(), 1, got[:1], 0))
		require.NoError(t, b.ReadAt(t.Context(), 0, got[1:], 1))
		require.EqualValues(t, 1, got[0])
		require.Equal(t, 9<<20-1, bytes.Count(got, []byte{0}))
	}
}

func TestBackupOfManyFiles(t *testing.T) {
	t.Parallel()
	full := wire.SnapshotResponse{Files: slices.Repeat([]wire.SnapshotFile{{Name: "a", Size: 1}}, wire.MaxSnapshotFiles)}
	first := full.AppendTo(nil)
	full.Files[wire.MaxSnapshotFiles-1].Name = "state"
	s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
		return &wiretest.Action{Reply: full.AppendTo(first)}
	}})
	b, err := dialClient(t, Options{}, s.Address()).Backup(t.Context())
	require.NoError(t, err)
	defer b.Close()
	require.Equal(t, 2*wire.MaxSnapshotFiles, len(b.Files()))
}

func TestBackupFails(t *testing.T) {
	t.Parallel()
	later := func(r wire.SnapshotReadRequest, a *wiretest.Action) *wiretest.Action {
		if r.Offset < 8<<20 {
			return nil
		}
		return a
	}
	for name, c := range map[string]struct {
		response *wiretest.Action
		want     error
	}{
		"too short":    {&wiretest.Action{Reply: wire.SnapshotReadResponse{Data: make([]byte, 5)}.AppendTo(nil)}, ErrProtocol},
		"wrong type":   {&wiretest.Action{Reply: wire.AppendResponse{}.AppendTo(nil)}, ErrProtocol},
		"huge frame":   {&wiretest.Action{Reply: []byte{0xff, 0xff, 0xff, 0xff, byte(wire.TypeSnapshotReadResponse)}}, ErrProtocol},
		"empty frame":  {&wiretest.Action{Reply: []byte{0, 0, 0, 0, 0}}, ErrProtocol},
		"ended":        {wiretest.Refuse(wire.CodeOverloaded, "the disk is almost full"), ErrElsewhere},
		"disconnected": {&wiretest.Action{Hang: true}, nil},
		"stalled":      {&wiretest.Action{Ignore: true}, ErrStalled},
	} {
		t.Run(name, func(t *testing.T) {
			stall := time.Duration(0) // the default
			if c.want == ErrStalled {
				stall = time.Second
			}
			b, err := backupServer(t, stall, func(r wire.SnapshotReadRequest) *wiretest.Action { return later(r, c.response) }).Backup(t.Context())
			require.NoError(t, err)
			defer b.Close()
			err = b.ReadAt(t.Context(), 0, make([]byte, 9<<20), 0)
			var op *OpError
			require.ErrorAs(t, err, &op)
			require.Equal(t, opBackup, op.Op)
			if c.want != nil {
				require.ErrorIs(t, err, c.want)
			}
		})
	}
	b, err := backupServer(t, 0, right).Backup(t.Context())
	require.NoError(t, err)
	defer b.Close()
	ctx, cancel := context.WithCancel(t.Context())
	require.NoError(t, b.ReadAt(ctx, 0, make([]byte, 10), 0))
	cancel()
	require.ErrorIs(t, b.ReadAt(ctx, 0, make([]byte, 10), 10), context.Canceled)
}

func TestBackupIsRefused(t *testing.T) {
	t.Parallel()
	for want, response := range map[error]*wiretest.Action{
		ErrElsewhere: wiretest.Refuse(wire.CodeOverloaded, "too many backups"),
		ErrProtocol:  {Reply: wire.SnapshotResponse{Files: []wire.SnapshotFile{{Name: "a", Size: math.MaxUint64}}}.AppendTo(nil)},
	} {
		s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action { return response }})
		_, err := dialClient(t, Options{}, s.Address()).Backup(t.Context())
		require.ErrorIs(t, err, want)
	}
}
