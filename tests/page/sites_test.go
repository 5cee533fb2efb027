//go:build console

package page

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

func dial(t *testing.T, m *server.Member) *client.Client {
	c, err := client.Dial(t.Context(), []string{m.Addr().String()}, client.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func appendRecords(t *testing.T, c *client.Client, count int) {
	for range count {
		_, err := c.Append(t.Context(), nil, []byte("a"))
		require.NoError(t, err)
	}
}

func TestNewestStandby(t *testing.T) {
	first := member.Start(t, server.MemberOptions{})
	c := dial(t, first)
	staleOptions := server.MemberOptions{Join: true, Self: 2, Dir: t.TempDir()}
	stale, newest := member.Start(t, staleOptions), member.Start(t, server.MemberOptions{Join: true, Self: 3})
	for i, m := range []*server.Member{stale, newest} {
		require.NoError(t, c.AddNode(t.Context(), api.NewNode{Node: uint16(i + 2), Address: m.Addr().String(), Standby: true, Force: true}))
	}
	awaitRecords := func(m *server.Member, count uint64) {
		harness.Eventually(t, "a complete standby", func() error {
			if st := m.Status(); st.Standby == nil || st.Standby.CompleteUpTo.IsZero() || st.CommittedOffset < count {
				return fmt.Errorf("%+v, %d records", st.Standby, st.CommittedOffset)
			}
			return nil
		})
	}
	appendRecords(t, c, 100)
	awaitRecords(stale, 100)
	address := stale.Addr().String()
	member.Stop(t, stale)
	appendRecords(t, c, 510)
	awaitRecords(newest, 610)
	member.Stop(t, first)

	b := newBrowser(t, newest.Addr().String(), "")
	b.click("Standbys")
	b.see("#taking-over", "cluster promote 3", "Standby 2 does not respond, so it may have newer records")

	listener, err := net.Listen("tcp", address)
	require.NoError(t, err)
	staleOptions.Listener = listener.(server.Listener)
	member.Start(t, staleOptions)
	b.seeColumn("Records", "100", "610")
	b.seeColumn("Log", "complete", "complete newest")
	b.see(cells("Complete up to"), "UTC+5:30")
	b.seeColumn("Last contact", "unknown", "unknown")
	b.see("#taking-over", "cluster promote 3 --nodes "+newest.Addr().String())
	b.checkLayout("lost-site")
	b.click("Overview")
	b.see("#warnings", "standby 3 has the newest log")
}

// startWithBackup starts a server that has uploaded a base backup to the returned directory.
func startWithBackup(t *testing.T) (*server.Member, string) {
	dir := t.TempDir()
	m := member.Start(t, server.MemberOptions{Backup: replication.Backup{Bucket: bucket.Dir{Path: dir}, Interval: time.Second}})
	harness.AwaitCount(t, "a base backup", 1, func() int64 { return max(m.Status().Bucket.NewestBaseBackup.Unix(), 0) })
	return m, dir
}

func TestMissingArchivedSegment(t *testing.T) {
	m, dir := startWithBackup(t)
	c := dial(t, m)
	for range 2 {
		appendRecords(t, c, 1)
		harness.AwaitCount(t, "uploaded records", m.Status().EndOffset, func() uint64 { return m.Status().Bucket.EndOffset })
	}
	segments, err := filepath.Glob(dir + "/log/*/*")
	require.NoError(t, err)
	require.NoError(t, os.Remove(segments[len(segments)-2]))

	b := newBrowser(t, m.Addr().String(), "")
	b.click("Backups")
	b.see("#warnings", "Urgent", "missing")
	b.see("#bucket .bad", "Damaged")
	b.click("Overview")
	b.see("#warnings", "is damaged")
	require.Contains(t, m.Status().Bucket.Damage, "missing")
}

func TestRestorableTimes(t *testing.T) {
	m, dir := startWithBackup(t)
	b := newBrowser(t, m.Addr().String(), "")
	b.click("Backups")
	for _, selector := range []string{cells("From"), cells("Time"), "#windows p code"} {
		b.see(selector)
		shown := evaluate[string](b, visible+`[0].innerText`, selector)
		restore := exec.Command(harness.Server, "restore", dir, filepath.Join(t.TempDir(), "restored"),
			"--until", strings.TrimPrefix(shown, "--until "))
		output, err := restore.CombinedOutput()
		require.NoError(t, err, "%s: %s", shown, output)
	}
}

func TestServingNodeStops(t *testing.T) {
	c := startCluster(t)
	b := c.browse("root")
	b.see(".tiles", "3 of 3")
	c.Crash(c.follower)
	b.see("#headline", "this node does not respond", "Open the console of")
	b.see(".tiles", "Nodes\nunknown")
	b.click("Nodes")
	b.seeColumn("Status", "unknown", "unknown", "unknown")
	var others []string
	for i, address := range c.Addrs() {
		if i+1 != c.follower {
			others = append(others, "http://"+address+"/#/nodes")
		}
	}
	b.until(visible+`.map((e) => e.href).join() === %s`, "#headline a", strings.Join(others, ","))
	b.checkLayout("serving-node-stopped")
	b.click(fmt.Sprint("node ", c.follower%3+1))
	b.logIn("root", password)
	b.see("#nodes", "unreachable")
}

// These states are slow to produce with a real cluster, so the test changes the responses in the browser.
func TestBadgesAgreeWithDoctor(t *testing.T) {
	m, _ := startWithBackup(t)
	b := newBrowser(t, m.Addr().String(), "")
	b.click("Backups")
	b.see("#bucket", "Up to date")
	evaluate[bool](b, `((real) => (window.fetch = async (url, options) => {
		const response = await real(url, options);
		if (!url.pathname?.endsWith("/cluster")) return response;
		const cluster = await response.json();
		window.edit?.(cluster, cluster.nodes[0].status);
		return Response.json(cluster);
	}, true))(fetch)`)
	edit := func(statements string) {
		evaluate[bool](b, `(window.edit = (cluster, status) => {`+statements+`}, true)`)
	}
	for _, state := range [][2]string{
		{`status.bucket.lag_seconds = 1.5`, "Lagging"},
		{`status.bucket.tier = { damage: "gone" }`, "Damaged"},
		{`status.bucket.uploading = false`, "Unknown"},
		{`status.bucket.tier = { direct: { damage: "gone" } }`, "Damaged"},
	} {
		edit(state[0])
		b.see("#bucket .badge", state[1])
	}
	b.click("Nodes")
	edit(`status.cluster.damaged = 1; cluster.nodes.push({ node: 2, status }); cluster.problems = [{ urgent: true, problem: "damage" }]`)
	b.seeColumn("Status", "damaged")
	b.see("#headline", "2 of 2 nodes reachable, 1 warning")
}
