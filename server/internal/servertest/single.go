package servertest

import (
	"context"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// Patience is how long a test waits for something that must happen.
const Patience = harness.Timeout

// Start starts a single server with a new log, and stops it when the test ends. tune changes the broker before it
// starts.
func Start(
	t testing.TB, o storage.Options, tune ...func(*broker.Options),
) (addr string, s *Instance, log *storage.Log) {
	t.Helper()
	l := harness.Listen(t).(*net.TCPListener)
	m := StartSingle(t, l, t.TempDir(), o, tune...)
	t.Cleanup(func() {
		require.NoError(t, m.Stop(context.Background()))
	})
	s = InstanceOf(m)
	return l.Addr().String(), s, s.Log
}

// StartSingle starts a single server on a listener and a data directory. The caller stops it.
func StartSingle(
	t testing.TB, l server.Listener, dir string, o storage.Options, tune ...func(*broker.Options),
) *server.Member {
	t.Helper()
	options := server.MemberOptions{Dir: dir, Listener: l, Storage: o}
	TuneBroker(&options, tune...)
	m, err := server.StartMember(options)
	require.NoError(t, err)
	return m
}
