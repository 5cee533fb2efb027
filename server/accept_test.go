package server_test

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
)

// lazyListener accepts no connection until its deadline is set, like a listener on a busy machine.
type lazyListener struct {
	*net.TCPListener
	once sync.Once
	stop chan struct{}
}

func (l *lazyListener) SetDeadline(at time.Time) error {
	err := l.TCPListener.SetDeadline(at)
	if !at.IsZero() {
		l.once.Do(func() { close(l.stop) })
	}
	return err
}

func (l *lazyListener) Accept() (net.Conn, error) {
	<-l.stop
	return l.TCPListener.Accept()
}

func listenLazily(t *testing.T) *lazyListener {
	return &lazyListener{TCPListener: harness.Listen(t).(*net.TCPListener), stop: make(chan struct{})}
}

// Clients that have connected but were not accepted yet get their responses when the server stops. If their connections
// were reset, they could not know whether their records were appended.
func TestStopAnswersWaitingConnections(t *testing.T) {
	t.Parallel()
	l := listenLazily(t)
	m := servertest.StartSingle(t, l, t.TempDir(), storage.Options{})
	gone := servertest.Dial(t, l.Addr().String()) // disconnects before it is accepted
	require.NoError(t, gone.SetLinger(0))
	require.NoError(t, gone.Close())
	var clients []net.Conn
	for range 10 {
		c := servertest.Dial(t, l.Addr().String())
		servertest.SendHex(t, c, "09000000 01 00000000 00000000")
		clients = append(clients, c)
	}
	stopped := make(chan error, 1)
	go func() { stopped <- m.Stop(context.Background()) }()
	for _, c := range clients {
		servertest.ExpectHex(t, c, "09000000 02")
	}
	require.NoError(t, <-stopped)
	require.EqualValues(t, len(clients), servertest.InstanceOf(m).Log.EndOffset())
	_, err := net.Dial("tcp", l.Addr().String())
	require.Error(t, err, "the port is closed")
}

// Connections that are waiting when an instance ends wait for the next instance.
func TestWaitingConnectionsOutliveAnInstance(t *testing.T) {
	t.Parallel()
	l := listenLazily(t)
	defer l.Close()
	s := conn.NewServer([]server.Listener{l},
		conn.Options{Limits: limit.New(limit.Plan{}), Descriptors: server.FileLimitMinus(0)})
	s.Start()
	c := servertest.Dial(t, l.Addr().String())
	s.StopAccepting()
	require.NoError(t, s.Shutdown(context.Background()))
	require.NoError(t, l.TCPListener.SetDeadline(time.Now().Add(time.Minute)))
	next, err := l.TCPListener.Accept()
	require.NoError(t, err)
	defer next.Close()
	require.Equal(t, c.LocalAddr().String(), next.RemoteAddr().String())
}

// The same for a node of a cluster.
func TestNodeStopAnswersWaitingConnections(t *testing.T) {
	t.Parallel()
	parsed, err := conf.Parse("cluster.conf", []byte("node 1 127.0.0.1 1 leader"))
	require.NoError(t, err)
	l := listenLazily(t)
	m, err := server.StartMember(server.MemberOptions{
		Dir: filepath.Join(t.TempDir(), "data"), Conf: parsed, Self: 1, Listener: l,
	})
	require.NoError(t, err)
	p := servertest.NewPeer(t, l.Addr().String())
	p.Send(servertest.CallOf(api.GetStatus, api.None{}))
	stopped := make(chan error, 1)
	go func() { stopped <- m.Stop(context.Background()) }()
	require.Equal(t, wire.TypeCallResponse, p.Frame().Type)
	require.NoError(t, <-stopped)
	_, err = net.Dial("tcp", l.Addr().String())
	require.Error(t, err, "the port is closed")
}

// When the time to stop is up, the server closes all connections. No client gets a response that belongs to another
// request, and Stop returns.
func TestStopTimeoutKeepsResponsesInOrder(t *testing.T) {
	t.Parallel()
	for range 20 {
		m := servertest.StartSingle(t, harness.Listen(t).(*net.TCPListener), t.TempDir(), storage.Options{})
		var clients sync.WaitGroup
		answered := make(chan struct{}, 4)
		for range 4 {
			p := servertest.NewPeer(t, m.Addr().String())
			var b []byte
			for range 1000 {
				b, _ = wire.AppendRequest{Value: []byte("v")}.AppendTo(b)
				b = wire.ReadRequest{}.AppendTo(b)
			}
			clients.Go(func() {
				for err := error(nil); err == nil; _, err = p.Conn.Write(b) {
				}
			})
			clients.Go(func() {
				for n := 0; ; {
					f, ok, err := p.Decoder.Next()
					if err == nil && !ok {
						err = p.Decoder.Fill()
					}
					if err != nil {
						return
					}
					if !ok {
						continue
					}
					if want := [2]wire.Type{wire.TypeAppendResponse, wire.TypeReadResponse}[n%2]; f.Type != want {
						t.Errorf("response %d is %v, not %v", n, f.Type, want)
						return
					}
					if n++; n == 100 {
						answered <- struct{}{}
					}
				}
			})
		}
		select {
		case <-answered:
		case <-time.After(time.Minute):
			t.Fatal("timed out waiting for responses")
		}
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Millisecond)
		_ = m.Stop(ctx) // closes the connections
		cancel()
		clients.Wait()
	}
}

// fullDisk fails to create files.
type fullDisk struct{ vfs.OS }

func (fullDisk) Create(string) (vfs.File, error) { return nil, syscall.ENOSPC }

// A server that starts for the first time on a full disk answers reads. It is in no cluster yet, but if its log is
// damaged, it does not start with an empty one.
func TestFirstStartOnAFullDisk(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log, err := storage.Open(dir, storage.Options{SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	value := strings.Repeat("a", 100)
	_, err = log.Append(storage.Record{Value: []byte(value)})
	require.NoError(t, errors.Join(err, log.Close()))
	o := storage.Options{SegmentBytes: storage.MinSegmentBytes, FS: fullDisk{}}
	log, err = storage.Open(dir, o)
	require.NoError(t, err)
	for size := 30_000; size > 0; {
		if _, err := log.Append(storage.Record{Value: make([]byte, size)}); err != nil {
			require.True(t, storage.IsFull(err), "%v", err)
			size /= 2
		}
	}
	require.NoError(t, log.Close())
	m := servertest.StartSingle(t, harness.Listen(t).(*net.TCPListener), dir, o)
	require.Equal(t, value, servertest.NewPeer(t, m.Addr().String()).Value(0))
	require.NoError(t, m.Stop(t.Context()))

	damageHeader(t, dir)
	_, err = server.StartMember(server.MemberOptions{
		Dir:      dir,
		Listener: harness.Listen(t).(*net.TCPListener),
		Storage:  storage.Options{SegmentBytes: storage.MinSegmentBytes},
	})
	require.ErrorIs(t, err, storage.ErrCorrupt)
	require.ErrorContains(t, err, "zue-server salvage "+dir)
}
