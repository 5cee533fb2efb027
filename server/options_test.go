package server_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
)

// The default of the connections follows from the memory, from TLS, and from the limit on open files.
func TestDefaultConnections(t *testing.T) {
	t.Parallel()
	small := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.Server.MaxMemory = 128 << 20 })
	require.Equal(t, 5000, small.Nodes[0].Status().MaxConnections)
	require.EqualValues(t, min(20_000, server.MaxFiles()-500),
		servertest.StartSecure(t, 1, false).Led.Status().MaxConnections)
	require.Equal(t, 5000, servertest.StartSecure(t, 1, true).Led.Status().MaxConnections)
}

// A short deadline shortens the default interval of cleaning. An operator's interval applies, because it keeps a
// restored log whole.
func TestCleanIntervalFollowsDeadlines(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		o    server.MemberOptions
		want time.Duration
	}{
		{server.MemberOptions{}, server.DefaultCleanInterval},
		{server.MemberOptions{Deadlines: server.Deadlines{SegmentAge: 3 * time.Second}}, 500 * time.Millisecond},
		{server.MemberOptions{CleanInterval: 24 * time.Hour}, 24 * time.Hour},
	} {
		test.o.SetDefaults()
		require.Equal(t, test.want, test.o.CleanInterval)
	}
}
