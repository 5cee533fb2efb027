package kafka_test

import (
	"io"
	"net"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/tests/harness"
)

// A panic in a request ends its connection, and the server continues.
func TestPanicEndsOneConnection(t *testing.T) {
	defer kafka.PlantPanic(kmsg.DescribeCluster)()
	m, err := server.StartMember(server.MemberOptions{Dir: t.TempDir(), Listener: harness.Listen(t).(server.Listener)})
	require.NoError(t, err)
	defer m.Stop(t.Context())
	c, err := net.Dial("tcp", m.Addr().String())
	require.NoError(t, err)
	defer c.Close()
	_, err = c.Write(kmsg.NewRequestFormatter().AppendRequest(nil, &kmsg.DescribeClusterRequest{}, 1))
	require.NoError(t, err)
	response, err := io.ReadAll(c)
	require.NoError(t, err)
	require.Empty(t, response)
	panics := slices.IndexFunc(m.Status().Limits, func(l api.LimitStatus) bool { return l.Name == "panic" })
	require.EqualValues(t, 1, m.Status().Limits[panics].Count)
}
