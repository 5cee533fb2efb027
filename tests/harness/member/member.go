// Package member runs a server inside the test process, with options that package zuetest does not offer. It is
// separate from package harness to avoid an import cycle, because the tests of package server import harness.
package member

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
)

// Start runs a server until the test ends. By default, it has a new data directory, and a port of [harness.Listen].
func Start(t testing.TB, o server.MemberOptions) *server.Member {
	t.Helper()
	if o.Dir == "" {
		o.Dir = t.TempDir()
	}
	if o.Listener == nil {
		o.Listener = harness.Listen(t).(server.Listener)
	}
	m, err := server.StartMember(o)
	require.NoError(t, err)
	t.Cleanup(func() { Stop(t, m) })
	return m
}

// Stop stops a server, and closes the connections of its clients at once. Further calls have no effect.
func Stop(t testing.TB, m *server.Member) {
	t.Helper()
	// An already cancelled context gives the clients no grace period.
	now, cancel := context.WithCancel(context.Background())
	cancel()
	require.NoError(t, m.Stop(now))
}
