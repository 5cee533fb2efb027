// Package tiered starts a test server that has records in tiered storage. It is separate from package member to avoid
// an import cycle, because the tests of package client import member.
package tiered

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

// Start runs a server in the test process, and appends records to the default topic with tiered storage enabled. It
// returns when each record is in its own object in o.Backup.Bucket, and the continuous backup has caught up.
func Start(t testing.TB, o server.MemberOptions, records int) *server.Member {
	t.Helper()
	// Allow very short retention deadlines, and back up often, so that the test does not wait long.
	o.Deadlines.Min, o.Backup.Interval = 100*time.Millisecond, 100*time.Millisecond
	m := member.Start(t, o)
	c, err := client.Dial(t.Context(), []string{m.Addr().String()}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	settings := client.Settings{"remote.storage.enable": "true", "local.retention.ms": "1", "segment.ms": "1"}
	require.NoError(t, c.AlterTopics(t.Context(), settings, "default"))
	for i := range records {
		_, err := c.Append(t.Context(), nil, []byte("value"))
		require.NoError(t, err)
		harness.Eventually(t, "an object", func() error {
			st, err := c.Status(t.Context())
			if err == nil && (st.Bucket.Tier.Objects <= i || st.Bucket.LagSeconds > 0) {
				return fmt.Errorf("%+v", st.Bucket)
			}
			return err
		})
	}
	return m
}
