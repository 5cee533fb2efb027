//go:build upgrade

package upgrade

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// contents is what a node has of the workload's data.
type contents struct {
	topics          map[string][]record // sorted by partition and offset, without aborted records
	ends            map[string][]uint64 // the end offsets of each topic
	finishedOffsets map[string]int      // by group
	tenants         map[string]string
}

type record struct {
	position
	key, value string
}

// checker compares a part of the contents with what the workload has done.
type checker struct {
	name  string
	check func(*contents) error
}

func (w *workload) addChecker(name string, check func(*contents) error) {
	w.checkers = append(w.checkers, checker{name, check})
}

// checkNodes runs all checkers on each node of a cluster, which is the workload's or a restored one. The workload must
// be paused.
func (w *workload) checkNodes(c *cluster, description string) {
	w.t.Helper()
	for _, n := range c.nodes {
		contents := w.readContents(c, n)
		var errs []error
		for _, checker := range w.checkers {
			if err := checker.check(contents); err != nil {
				errs = append(errs, fmt.Errorf("%s: %w", checker.name, err))
			}
		}
		require.NoError(w.t, errors.Join(errs...), "%s, node %d, %s version", description, n.ID, n.version.name)
	}
}

// readContents reads the records from one node. Some of the other contents are known only to the leader.
func (w *workload) readContents(c *cluster, n *node) *contents {
	w.t.Helper()
	ctx, cancel := context.WithTimeout(w.t.Context(), 5*harness.Timeout)
	defer cancel()
	admin, err := client.Dial(ctx, []string{n.Address()}, c.clientOptions(adminUser))
	require.NoError(w.t, err)
	defer admin.Close()
	reader := c.dialOnly(ctx, n)
	defer reader.Close()

	found := &contents{topics: map[string][]record{}, ends: map[string][]uint64{}, finishedOffsets: map[string]int{}}
	for name := range w.topics {
		topic, err := reader.Topic(ctx, name)
		require.NoError(w.t, err)
		found.topics[name], found.ends[name], err = readTopic(ctx, topic)
		require.NoError(w.t, err, "topic %s on node %d", name, n.ID)
	}
	for group := range w.groups {
		found.finishedOffsets[group], err = finishedOffsets(ctx, admin, group)
		require.NoError(w.t, err)
	}
	found.tenants, err = readTenants(ctx, admin)
	require.NoError(w.t, err)
	return found
}

// readTopic returns all records of a topic that were acknowledged before the call, and the end offsets.
func readTopic(ctx context.Context, topic *client.Topic) (records []record, ends []uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, harness.Timeout)
	defer cancel()
	ends, err = topic.EndOffsets(ctx)
	if err != nil {
		return nil, nil, err
	}
	tail := topic.Tail(nil, client.TailOptions{To: ends})
	defer tail.Close()
	for tail.Next(ctx) {
		r := tail.Record()
		records = append(records, record{position{tail.Partition().Index(), r.Offset}, string(r.Key), string(r.Value)})
	}
	slices.SortStableFunc(records, func(a, b record) int { return cmp.Compare(a.Partition, b.Partition) })
	return records, ends, tail.Err()
}

// awaitUpload waits until the bucket has everything that is committed. The workload must be paused.
func (w *workload) awaitUpload() {
	w.t.Helper()
	// The backup's progress is an offset, which some changes do not advance, so a record has to follow them.
	harness.Eventually(w.t, "an append", func() error {
		_, err := w.admin.Append(w.t.Context(), nil, []byte("end of the changes"))
		return err
	})
	end, err := w.admin.Log().EndOffset(w.t.Context())
	require.NoError(w.t, err)
	harness.Eventually(w.t, "the upload", func() error {
		status, err := w.status(w.awaitHealthy())
		if err == nil && (status.Bucket.EndOffset < end || status.Bucket.NeedsBaseBackup) {
			return fmt.Errorf("the log ends at %d, but the bucket has the status %+v", end, *status.Bucket)
		}
		return err
	})
}

// takeBackup backs up a node with the zue-client of the node's version, and returns the backup's directory.
func (w *workload) takeBackup(n *node) string {
	w.t.Helper()
	dir := filepath.Join(w.t.TempDir(), "backup")
	_, err := w.runClient(n.version, []*node{n}, "", "backup", dir)
	require.NoError(w.t, err)
	return dir
}

// checkRestore has a version verify and restore a backup or the bucket, and runs all checkers on the result. The
// workload must not have changed anything since the backup.
func (w *workload) checkRestore(v *version, location string) {
	w.t.Helper()
	mustRun(w.t, exec.Command(v.server, "verify", location, "--bucket", w.bucket()))
	restored := newCluster(w.t, 1, v, "--former-bucket", w.bucket())
	n := restored.nodes[0]
	mustRun(w.t, exec.Command(v.server, "restore", location, n.Dir, "--node-id", "1"))
	n.Start()
	restored.awaitHealthy()
	w.checkNodes(restored, "restored from "+location)
	n.Stop()
}

// checkEverything ends a test. It checks the running nodes, their files once they have stopped, and a restore from the
// bucket. The workload must be paused.
func (w *workload) checkEverything() {
	w.t.Helper()
	w.checkNodes(w.cluster, "at the end")
	leader := w.awaitHealthy()
	_, err := w.runClient(leader.version, w.nodes, "", "cluster", "verify")
	require.NoError(w.t, err)
	w.awaitUpload()
	for _, n := range append(w.others(leader), leader) {
		n.Stop()
		mustRun(w.t, exec.Command(n.version.server, "verify", n.Dir))
	}
	w.checkRestore(leader.version, w.bucket())
}
