package records_test

import (
	"bytes"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// A single server logs the damage that its scrub finds, and warns of it.
func TestScrubLogsDamage(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log, err := storage.Open(dir, storage.Options{SegmentBytes: 1 << 20}) // all records fit in one segment
	require.NoError(t, err)
	for range 10 {
		_, err := log.Append(storage.Record{Value: bytes.Repeat([]byte("v"), 1000)})
		require.NoError(t, err)
	}
	require.NoError(t, log.Close())
	require.NoError(t, rebuild.Convert(t.Context(), dir, filepath.Join(dir, rebuild.OldDir, "library"), rebuild.Options{}))
	files, err := filepath.Glob(filepath.Join(dir, "*.log"))
	require.NoError(t, err)
	f, err := os.OpenFile(files[0], os.O_RDWR, 0)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("x"), 3000)
	require.NoError(t, err)
	require.NoError(t, f.Close())

	var out harness.Output
	m, err := server.StartMember(server.MemberOptions{
		Dir: dir, Listener: harness.Listen(t).(*net.TCPListener),
		Server: server.Options{ScrubInterval: time.Millisecond, Logger: slog.New(slog.NewTextHandler(&out, nil))},
	})
	require.NoError(t, err)
	require.Eventually(t, func() bool { return bytes.Contains([]byte(out.String()), []byte("damaged=1")) }, time.Minute,
		time.Millisecond, "%s", &out)
	require.Contains(t, out.String(), "scrub found damage")
	require.Contains(t, strings.Join(m.Status().Warnings, "\n"), "zue-server salvage")
	require.Equal(t, 1, m.Status().Cluster.Damaged)
	require.NoError(t, m.Stop(t.Context()))
}

// A node of a cluster repairs the damage that its scrub finds.
func TestScrubRepairsDamage(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Server.ScrubInterval = 10 * time.Millisecond })
	p := c.Leader().Dial()
	for range 100 {
		p.Append(strings.Repeat("a", 1000))
	}
	c.AwaitWhole(100)
	n := c.Followers(c.Leader())[0]
	servertest.Damage(t, n.Dir)
	require.Eventually(t, func() bool { st := n.Status(); return st.Cluster.Repaired > 0 && st.Cluster.Damaged == 0 },
		time.Minute, 5*time.Millisecond)
}

// The status reports damage of which no running node has a good copy.
func TestFailedRepairIsReported(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Conf.ElectionTimeout = time.Second })
	led := c.Leader()
	led.Dial().Append(strings.Repeat("a", 1000))
	c.AwaitWhole(1)
	for _, n := range c.Followers(led) {
		n.Shutdown()
	}
	servertest.Damage(t, led.Dir)
	led.Instance().Admin.Monitor.Scrub()
	require.Eventually(t, func() bool { return led.Status().Cluster.Damaged == 0 && led.Instance().Node.Damage() == 0 },
		servertest.Patience, 5*time.Millisecond)
	require.Contains(t, strings.Join(led.Status().Warnings, "\n"), "could not repair")
}
