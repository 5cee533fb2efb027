package server_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A single server serves all records of its log as soon as it has started.
func TestRecordsAreVisibleAfterStart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	l, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	_, err = l.Append(storage.Record{Value: []byte("v")})
	require.NoError(t, errors.Join(err, l.Close()))
	for range 2 {
		m := servertest.StartSingle(t, harness.Listen(t).(*net.TCPListener), dir,
			storage.Options{Sync: storage.SyncNever()})
		require.EqualValues(t, 1, m.Status().EndOffset)
		require.NoError(t, m.Stop(t.Context()))
	}
}

// If its state file is damaged, a server cannot know whether it is the only node, and changes nothing.
func TestSingleServerWithDamagedState(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t,
		servertest.StartSingle(t, harness.Listen(t).(*net.TCPListener), dir, storage.Options{}).Stop(t.Context()))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "state"), bytes.Repeat([]byte{1}, 8704), 0o666))
	_, err := server.StartMember(server.MemberOptions{Dir: dir, Listener: harness.Listen(t).(*net.TCPListener)})
	require.ErrorIs(t, err, storage.ErrCorrupt)
	require.ErrorContains(t, err, "start the node again with --join or its cluster.conf")
	require.DirExists(t, dir)
}

// The server would serve an empty log, and further backups would be refused.
func TestServerRefusesADirectoryOfBackups(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, "base"), 0o777))
	_, err := server.StartMember(server.MemberOptions{Dir: dir, Listener: harness.Listen(t).(*net.TCPListener)})
	require.ErrorContains(t, err, "zue-server restore "+dir)
	files, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, files, 1)
}

func TestShutdownEndsIdleAndHalfSentConnections(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	idle, half := servertest.Dial(t, addr), servertest.Dial(t, addr)
	servertest.SendHex(t, half, "0a000000 01 ffffffff 01000000 76 0a0000")
	servertest.ExpectHex(t, half, "09000000 02 0000000000000000")
	servertest.SendHex(t, idle, "09000000 03 0000000000000000")
	servertest.ExpectHex(t, idle, "0a000000 04 ffffffff 01000000 76")
	require.NoError(t, s.Member.Stop(context.Background()))
	for _, c := range []net.Conn{idle, half} {
		_, err := c.Read(make([]byte, 1))
		require.Error(t, err)
	}
}

// Shutdown does not wait longer than its context for a client that reads no responses.
func TestShutdownWithSlowClient(t *testing.T) {
	t.Parallel()
	var log harness.Output
	addr, s, _ := servertest.Start(t, storage.Options{Logger: slog.New(slog.NewTextHandler(&log, nil))})
	s.Append(t, storage.Record{Value: make([]byte, 8<<20)})
	c := servertest.Dial(t, addr)
	for range 16 {
		_, err := c.Write(wire.ReadRequest{Offset: 0}.AppendTo(nil))
		require.NoError(t, err)
	}
	require.Eventually(t, func() bool {
		_, err := c.Read(make([]byte, 1)) // a part of the first response
		return err == nil
	}, time.Minute, time.Millisecond)
	ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
	defer cancel()
	require.NoError(t, s.Member.Stop(ctx))
	require.Contains(t, log.String(), "connections closed with requests unanswered")
}

// The server stops while many requests are on their way. It answers each request that it has carried out, and the
// connection ends with EOF, not with a reset.
func TestShutdownAnswersArrivedRequests(t *testing.T) {
	t.Parallel()
	addr, s, log := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	servertest.SendHex(t, c, "0a000000 01 ffffffff 01000000 76")
	servertest.ExpectHex(t, c, "09000000 02 0000000000000000") // the connection was accepted
	var in []byte
	const n = 2000
	for range n {
		in = append(in, servertest.Unhex(t, "0a000000 01 ffffffff 01000000 76")...)
	}
	_, err := c.Write(in)
	require.NoError(t, err)
	require.NoError(t, s.Member.Stop(context.Background()))
	out, err := io.ReadAll(c)
	require.NoError(t, err)
	require.Zero(t, len(out)%13)
	require.EqualValues(t, log.EndOffset(), 1+len(out)/13)
	require.Equal(t, n, len(out)/13)
}
