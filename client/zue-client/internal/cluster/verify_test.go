package cluster

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/harness/tiered"
)

// A node may move records to tiered storage after verify has chosen its range and has read them from another node. They
// are then not missing. Two single servers stand in for those nodes.
func TestVerifySkipsRecordsThatAreTieredMeanwhile(t *testing.T) {
	const tieredRecords, end = 3, 4
	ctx := t.Context()
	dial := func(m *server.Member) *client.Client {
		c, err := client.Dial(ctx, []string{m.Addr().String()}, client.Options{})
		require.NoError(t, err)
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	var o server.MemberOptions
	before := dial(member.Start(t, o))
	for range end {
		_, err := before.Append(ctx, nil, []byte("value"))
		require.NoError(t, err)
	}
	o.Backup.Bucket = bucket.Dir{Path: t.TempDir()}
	after := dial(tiered.Start(t, o, tieredRecords))
	require.NoError(t, after.CreateTopics(ctx, 1, "local"))
	local, err := after.Topic(ctx, "local")
	require.NoError(t, err)
	_, err = local.Partitions()[0].Append(ctx, nil, []byte("another value"))
	require.NoError(t, err)

	a := &app{&cli.App{Stderr: io.Discard, Timeout: harness.Timeout}}
	v := &verification{To: end, hashedFrom: end, Nodes: []uint16{1, 2}, clients: []*client.Client{before, after}}
	require.NoError(t, a.compareRecords(ctx, v))
	require.Equal(t, new(uint64(tieredRecords)), v.Offset, "only the last record differs: %s", v.text())
	require.EqualValues(t, tieredRecords, v.From)
	require.Zero(t, v.Removed)
}
