package main

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// systemd receives the messages of a service with this timeout of its watchdog.
func systemd(t *testing.T, watchdog time.Duration) (next func() string) {
	dir, err := os.MkdirTemp("", "zue") // the name of a socket is short, and that of t.TempDir may be long
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	address := net.UnixAddr{Name: filepath.Join(dir, "notify"), Net: "unixgram"}
	socket, err := net.ListenUnixgram("unixgram", &address)
	require.NoError(t, err)
	t.Cleanup(func() { _ = socket.Close() })
	t.Setenv("NOTIFY_SOCKET", address.Name)
	t.Setenv("WATCHDOG_PID", strconv.Itoa(os.Getpid()))
	t.Setenv("WATCHDOG_USEC", strconv.FormatInt(watchdog.Microseconds(), 10))
	return func() string {
		require.NoError(t, socket.SetReadDeadline(time.Now().Add(time.Minute)))
		b := make([]byte, 100)
		n, err := socket.Read(b)
		require.NoError(t, err)
		return string(b[:n])
	}
}

// A node that waits for the other nodes of its cluster is ready and alive.
func TestNotifySystemd(t *testing.T) {
	next := systemd(t, 40*time.Millisecond)
	ports := harness.FreePorts(t, 2)
	file := filepath.Join(t.TempDir(), "cluster.conf")
	text := "node 1 127.0.0.1 " + strconv.Itoa(ports[0]) + " leader\nnode 2 127.0.0.1 " + strconv.Itoa(ports[1]) + " follower\n"
	require.NoError(t, os.WriteFile(file, []byte(text), 0o600))

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	code := make(chan int, 1)
	go func() {
		code <- run(ctx, []string{strconv.Itoa(ports[0]), t.TempDir(), file, "1"}, io.Discard, io.Discard)
	}()
	require.Equal(t, "READY=1", next())
	conn, err := net.Dial("tcp", "127.0.0.1:"+strconv.Itoa(ports[0]))
	require.NoError(t, err)
	require.NoError(t, conn.Close())
	for range 3 {
		require.Equal(t, "WATCHDOG=1", next())
	}
	stop()
	last := next()
	for last == "WATCHDOG=1" {
		last = next()
	}
	require.Equal(t, "STOPPING=1", last)
	require.Zero(t, <-code)
}

// The watchdog gets no reports while the server is not alive.
func TestWatchdog(t *testing.T) {
	next := systemd(t, time.Millisecond)
	var dead atomic.Bool
	checks := make(chan struct{})
	stopping := notifySystemd(slog.New(slog.DiscardHandler), func() error {
		<-checks
		if dead.Load() {
			return errors.New("the disk is stuck")
		}
		return nil
	})
	require.Equal(t, "READY=1", next())
	checks <- struct{}{}
	require.Equal(t, "WATCHDOG=1", next())
	dead.Store(true)
	for range 3 {
		checks <- struct{}{}
	}
	close(checks)
	stopping()
	require.Equal(t, "STOPPING=1", next())
}
