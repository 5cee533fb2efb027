//go:build faults

package replication

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness"
)

// backups are backups of a cluster, in one directory.
type backups struct {
	*streams
	dir string
}

// start starts a backup of a node.
func (b *backups) start(n *node, to string) (cmd *exec.Cmd, stdout, stderr *harness.Output) {
	b.t.Helper()
	cmd = exec.Command(harness.Client, "backup", "--nodes", n.Address(), to, "--json")
	stdout, stderr = &harness.Output{}, &harness.Output{}
	cmd.Stdout, cmd.Stderr = stdout, stderr
	require.NoError(b.t, cmd.Start())
	return cmd, stdout, stderr
}

// begun returns the number of backups that have begun to write segments.
func (b *backups) begun() int {
	paths, err := filepath.Glob(filepath.Join(b.dir, "segments", "*"))
	require.NoError(b.t, err)
	return len(paths)
}

// interrupted reports whether the directory has files of an unfinished backup.
func (b *backups) interrupted() bool {
	unfinished, err := filepath.Glob(filepath.Join(b.dir, "segments", "*", "*"+bucket.Unfinished+"*"))
	require.NoError(b.t, err)
	c, err := repository.List(b.t.Context(), bucket.Dir{Path: b.dir}, repository.Transfer{})
	require.NoError(b.t, err)
	return len(unfinished) > 0 || c.Interrupted()
}

// during starts a backup of a node, calls do as soon as files are being written, and returns the path of the backup, or
// "" if it has failed.
func (b *backups) during(n *node, do func(cmd *exec.Cmd)) string {
	b.t.Helper()
	before := b.begun()
	cmd, stdout, stderr := b.start(n, b.dir)
	b.eventually("a backup", func() error {
		if b.begun() > before || stdout.String() != "" {
			return nil
		}
		return errors.New("it does not begin")
	})
	do(cmd)
	if err := cmd.Wait(); err != nil {
		b.t.Logf("backup: %v, %s", err, stderr)
		return ""
	}
	var result struct{ Path string }
	require.NoError(b.t, json.Unmarshal([]byte(stdout.String()), &result))
	return result.Path
}

// restore restores a backup, starts a server with it, and checks its records. Those before the offsets in least must be
// there, because they were acknowledged before the backup.
func (b *backups) restore(path string, least map[*stream]uint64) {
	b.t.Helper()
	verified, err := exec.Command(harness.Server, "verify", path).CombinedOutput()
	require.NoError(b.t, err, "%s", verified)
	n := &node{b.cluster, harness.NewNode(b.t, 1)}
	out, err := exec.Command(harness.Server, "restore", path, n.Dir).CombinedOutput()
	require.NoError(b.t, err, "%s", out)
	n.Start()
	defer n.Kill()
	b.eventually("the restored server", func() error {
		c, err := client.Dial(b.t.Context(), []string{n.Address()}, client.Options{NoRetry: true})
		if err == nil {
			_, err = c.Append(b.t.Context(), nil, []byte("new"))
			_ = c.Close()
		}
		return err
	})
	for one, end := range least {
		one.checkRestored(n, end)
	}
}

// checkRestored checks the records of a restored server, which ends at offset least or later.
func (s *stream) checkRestored(n *node, least uint64) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), clusterTimeout)
	defer cancel()
	topic, err := n.client().Topic(ctx, s.topic.Name())
	require.NoError(s.t, err)
	usage, err := topic.Usage(ctx)
	require.NoError(s.t, err)
	first, end := usage[0].First, usage[0].End
	require.GreaterOrEqual(s.t, end, least, s.topic.Name())
	tail := topic.Tail([]uint64{first}, client.TailOptions{To: []uint64{end}})
	defer tail.Close()
	found := map[uint64]bool{}
	for tail.Next(ctx) {
		r := tail.Record()
		want := s.record(int(r.Offset))
		require.Equal(s.t, want.Key, r.Key, "%s, offset %d", s.topic.Name(), r.Offset)
		require.True(s.t, bytes.Equal(want.Value, r.Value) && (want.Value == nil) == (r.Value == nil), "%s, offset %d",
			s.topic.Name(), r.Offset)
		found[r.Offset] = true
	}
	require.NoError(s.t, tail.Err())
	last := map[string]uint64{} // by key: only these must be in a compacted topic
	for i := first; i < end; i++ {
		last[string(s.record(int(i)).Key)] = i
	}
	for i := first; i < end; i++ {
		r := s.record(int(i))
		if s.keys == 0 || r.Value != nil && last[string(r.Key)] == i {
			require.True(s.t, found[i], "%s does not contain offset %d", s.topic.Name(), i)
		}
	}
	s.t.Logf("%s: offsets %d to %d, %d records", s.topic.Name(), first, end, len(found))
}

// TestBackupUnderLoad backs up a follower while clients append, and records expire and are compacted. It kills the
// leader during a backup, and the client, and restores all backups.
func TestBackupUnderLoad(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, "heartbeat 200\ntimeout 20000\n", "--segment-size", "1MiB", "--clean-interval", "300ms",
		"--max-downtime", "2s")
	c.waitHealthy()
	f := c.startFlood(t, "much", client.Settings{})
	harness.AwaitCount(t, "records of 1 KB", 100_000, f.acked.Load)
	f.end()
	b := &backups{c.startStreams(), filepath.Join(t.TempDir(), "backups")}
	least := map[string]map[*stream]uint64{} // by the path of a backup
	now := func() map[*stream]uint64 {
		ends := map[*stream]uint64{}
		for _, one := range []*stream{b.all, b.recent, b.trimmed, b.compacted} {
			ends[one] = one.followed.Load()
		}
		return ends
	}
	follower := func() *node { return c.nodes[c.leader().ID%3] }

	killed := false
	for range 20 { // kill the client before the first backup is complete
		if b.during(follower(), func(cmd *exec.Cmd) { _ = cmd.Process.Kill() }) == "" && b.interrupted() {
			killed = true
			break
		}
	}
	require.True(t, killed)

	ends := now()
	path := b.during(follower(), func(*exec.Cmd) {})
	require.NotEmpty(t, path)
	require.False(t, b.interrupted(), "the killed one was removed")
	least[path] = ends

	<-time.After(retentionAge + time.Second) // so that records expire
	ends, leader := now(), c.leader()
	path = b.during(follower(), func(*exec.Cmd) { leader.Kill() })
	require.NotEmpty(t, path)
	least[path] = ends
	leader.Start()
	c.waitHealthy()

	archive := filepath.Join(t.TempDir(), "backup.tar")
	ends = now()
	cmd, _, stderr := b.start(follower(), archive)
	require.NoError(t, cmd.Wait(), "%s", stderr)
	least[archive] = ends
	b.stop()
	b.appending.Wait()
	require.Len(t, least, 3)
	for path, ends := range least {
		b.restore(path, ends)
	}
	require.NoError(t, os.RemoveAll(b.dir))
}
