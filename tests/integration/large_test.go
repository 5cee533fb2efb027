//go:build faults

package integration

import (
	"flag"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// The tests in this file measure the figures in docs/explanations/large.md.
var (
	largeSegments = flag.Int("large.segments", 200_000, "number of segments in TestManySegments")
	largeDir      = flag.String("large.dir", "", "directory that keeps the logs of TestManySegments for the next run")
	largeCold     = flag.Bool("large.cold", false,
		"also measure after emptying the machine's page cache, which needs root")
	largeCopy = flag.Bool("large.copy", false, "also measure a scrub, a backup and the copy to a new node")
)

// quietBatches is the number of batches of the quiet partition, which are spread evenly over the log.
const quietBatches = 20

// usage describes what the server's process holds.
func (n *largeNode) usage() string {
	dir := fmt.Sprintf("/proc/%d/", n.Process.Cmd.Process.Pid)
	read := func(name string) string {
		b, err := os.ReadFile(dir + name)
		require.NoError(n.t, err)
		return string(b)
	}
	memory, _ := strconv.Atoi(regexp.MustCompile(`RssAnon:\s*(\d+)`).FindStringSubmatch(read("status"))[1])
	files, err := os.ReadDir(dir + "fd")
	require.NoError(n.t, err)
	stat := strings.Fields(read("stat"))
	user, _ := strconv.Atoi(stat[13])
	system, _ := strconv.Atoi(stat[14])
	return fmt.Sprintf("%d MiB of memory, %d mappings, %d descriptors, %.1f s of processor time", memory>>10,
		strings.Count(read("maps"), "\n"), len(files), float64(user+system)/100)
}

// sizes describes the files of the log.
func (n *largeNode) sizes() string {
	files, err := os.ReadDir(n.Dir)
	require.NoError(n.t, err)
	count, bytes := map[string]int{}, map[string]int64{}
	for _, f := range files {
		if info, err := f.Info(); err == nil {
			count[filepath.Ext(f.Name())]++
			bytes[filepath.Ext(f.Name())] += info.Size()
		}
	}
	var parts []string
	for _, ext := range []string{".log", ".index", ".partitions", ".summary"} {
		parts = append(parts, fmt.Sprintf("%d %s with %.1f MiB", count[ext], ext, float64(bytes[ext])/(1<<20)))
	}
	return strings.Join(parts, ", ")
}

// measureStarts restarts the running server in each way, and calls first after each start.
func (n *largeNode) measureStarts(first func()) {
	restart := func(how string) time.Duration {
		took := n.start()
		n.t.Logf("start %s: %v; %s", how, took, n.usage())
		n.t.Logf("  first read: %v", median(1, first))
		return took
	}
	n.Kill()
	assert.Less(n.t, restart("after a kill"), 5*time.Second)
	n.Stop()
	assert.Less(n.t, restart("after a stop"), 5*time.Second)
	if *largeCold {
		n.Stop()
		syscall.Sync()
		require.NoError(n.t, os.WriteFile("/proc/sys/vm/drop_caches", []byte("3"), 0))
		restart("with an empty page cache")
	}
}

// measureCopies measures all that reads the whole log, and stops the server.
func (n *largeNode) measureCopies() {
	t, ctx := n.t, n.t.Context()
	t.Logf("backup: %v; %s", median(1, func() {
		backup, err := n.c.Backup(ctx)
		require.NoError(t, err)
		defer backup.Close()
		var data []byte
		for i, f := range backup.Files() {
			data = slices.Grow(data[:0], int(f.Size))[:f.Size]
			require.NoError(t, backup.ReadAt(ctx, i, data, 0))
		}
	}), n.usage())
	n.Stop()
	log, err := storage.Open(n.Dir, storage.Options{ReadOnly: true, ManualCommit: true})
	require.NoError(t, err)
	t.Logf("scrub without a limit: %v", median(1, func() {
		report, err := log.Verify(ctx, nil)
		require.NoError(t, err)
		require.Empty(t, report.Damage)
	}))
	require.NoError(t, log.Close())
	n.start()
	other := newLargeNode(t, filepath.Join(t.TempDir(), "data"), append(slices.Clone(n.Flags), "--join", "2")...)
	other.Start("/bin/sh", "-c", `ulimit -n 1024; exec "$@"`, "sh")
	other.Await(`msg=listening`)
	t.Logf("copy to a new node, which has %[2]s: %[1]v", median(1, func() {
		result := harness.RunClient(t, nil, "cluster", "add", "--force", "--nodes", n.Address(), "2", other.Address())
		require.Contains(t, result.Stdout, "has all records", result.Stderr)
	}), other.usage())
	require.NoError(t, n.c.Remove(ctx, 2))
}

// median returns the median time of n calls of do.
func median(n int, do func()) time.Duration { return timesOf(n, do)[n/2] }

// timesOf returns the times of n calls of do, the shortest first.
func timesOf(n int, do func()) []time.Duration {
	times := make([]time.Duration, n)
	for i := range times {
		began := time.Now()
		do()
		times[i] = time.Since(began)
	}
	slices.Sort(times)
	return times
}

// The records in a log of fillSegments are dated from epoch on, one in each second.
var epoch = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)

// fillSegments returns a running server with this many segments. Each has one batch of the topic busy, and one of the
// topic future.
func fillSegments(t *testing.T, segments int) *largeNode {
	dir := *largeDir
	if dir == "" {
		dir = t.TempDir()
	}
	n := newLargeNode(t, filepath.Join(dir, strconv.Itoa(segments)), "--segment-size", "16KiB")
	_, missing := os.Stat(n.Dir)
	n.start()
	if missing != nil {
		anyTime := client.Settings{"message.timestamp.after.max.ms": strconv.Itoa(math.MaxInt64)}
		require.NoError(t, n.c.CreateTopicsWith(t.Context(), 1, anyTime, "busy", "future", "quiet"))
	}
	busy, future, quiet := n.partitions("busy")[0], n.partitions("future")[0], n.partitions("quiet")[0]
	filled, err := busy.EndOffset(t.Context())
	require.NoError(t, err)
	if int(filled) == segments {
		return n
	}
	began, from := time.Now(), int(filled)
	for i := from; i < segments; i++ {
		at := epoch.Add(time.Duration(i) * time.Second)
		batches := []client.PartitionBatch{
			{Partition: busy, Batch: n.batch(8000, at)}, {Partition: future, Batch: n.batch(10, at.AddDate(50, 0, 0))},
		}
		if i%(segments/quietBatches) == 1 {
			batches = append(batches, client.PartitionBatch{Partition: quiet, Batch: n.batch(100, at)})
		}
		_, err := n.c.AppendAtomic(t.Context(), batches...)
		require.NoError(t, err)
		if (i+1)%(segments/4) == 0 {
			t.Logf("%d segments: %v for each; %s", i+1, time.Since(began)/time.Duration(i+1-from), n.usage())
			began, from = time.Now(), i+1
		}
	}
	<-time.After(12 * time.Second) // until the last segments have a summary
	return n
}

// measureReads returns the best time of a read of the quiet partition by the storage library, without the network's
// noise. It stops the server.
func (n *largeNode) measureReads(segments int) (read time.Duration) {
	t, ctx := n.t, n.t.Context()
	busy, quiet, i := n.partitions("busy")[0], n.partitions("quiet")[0], uint64(0)
	t.Logf("%d segments, through the server: read %v, search by time %v, status %v", segments, median(2000, func() {
		i++
		_, err := quiet.Read(ctx, i%quietBatches)
		require.NoError(t, err)
	}), median(200, func() {
		offset, err := busy.OffsetForTime(ctx, epoch.Add(time.Duration(segments-10)*time.Second))
		require.NoError(t, err)
		require.EqualValues(t, segments-10, offset)
	}), median(200, func() {
		_, err := n.c.Status(ctx)
		require.NoError(t, err)
	}))
	n.Stop()
	log, err := storage.Open(n.Dir, storage.Options{ManualCommit: true, SegmentBytes: 16 << 10})
	require.NoError(t, err)
	defer log.Close()
	<-time.After(time.Second) // until the segments without a file have a summary, too
	var batches []storage.PartitionBatch
	read = timesOf(50_000, func() {
		for offset := range uint64(quietBatches) {
			var lease storage.Lease
			if batches, lease, err = log.ReadPartition(batches[:0], quiet.Number(), offset, quietBatches, storage.Limit{}); len(batches) != 1 {
				t.Fatal(offset, err)
			}
			lease.Release()
		}
	})[0] / quietBatches
	t.Logf("%d segments, in the library: read %v", segments, read)
	return read
}

// TestManySegments measures a server with many small segments. Filling takes six syncs for each, so use a directory in
// memory.
func TestManySegments(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	few, many := fillSegments(t, 100), fillSegments(t, *largeSegments)
	t.Log(many.sizes())
	many.measureStarts(func() {
		_, err := many.partitions("quiet")[0].Read(t.Context(), quietBatches/2)
		require.NoError(t, err)
	})
	<-time.After(40 * time.Second) // the cleaner looks at all segments once
	t.Logf("40 s later: %s", many.usage())
	<-time.After(20 * time.Second)
	t.Logf("60 s later: %s", many.usage())
	assert.Less(t, many.measureReads(*largeSegments), 2*few.measureReads(100))
	if *largeCopy {
		many.start()
		many.measureCopies()
	}
}

// TestManyPartitions measures a server with 200,000 partitions and 2 GiB. Batches of 1 KiB go to the partitions in
// turn, so no segment has two batches of one partition. That is the worst case for summaries.
func TestManyPartitions(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	n := newLargeNode(t, filepath.Join(t.TempDir(), "data"), "--max-partitions", "200001") // one is the default topic
	n.start()
	var all []*client.Partition
	for i := range 20 {
		require.NoError(t, n.c.CreateTopics(t.Context(), 10_000, strconv.Itoa(i)))
		all = append(all, n.partitions(strconv.Itoa(i))...)
	}
	t.Logf("%d empty partitions: %s", len(all), n.usage())
	b := n.batch(1024, time.Now())
	for range 10 {
		for part := range slices.Chunk(all, 1000) {
			batches := make([]client.PartitionBatch, len(part))
			for i, p := range part {
				batches[i] = client.PartitionBatch{Partition: p, Batch: b}
			}
			_, err := n.c.AppendAtomic(t.Context(), batches...)
			require.NoError(t, err)
		}
	}
	<-time.After(12 * time.Second) // until the last segments have a summary
	t.Logf("filled: %s; %s", n.usage(), n.sizes())
	n.measureStarts(func() {
		_, err := all[12345].Via(n.c).Read(t.Context(), 3)
		require.NoError(t, err)
	})
	if *largeCopy {
		n.measureCopies()
	}
}

// TestLargeApply times an apply of 10,000 topics and 10,000 ACLs to three nodes, and an undelete among those topics.
func TestLargeApply(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	sh := newShell(t)
	ports := harness.FreePorts(t, 3)
	nodes := fmt.Sprintf("127.0.0.1:%d,127.0.0.1:%d,127.0.0.1:%d", ports[0], ports[1], ports[2])
	sh.run(0, `umask 077; echo 0123456789abcdef0123456789abcdef >secret; echo long password >admin.password
{
	echo 'scope: ["t*"]'; echo topics:; seq -f '- {name: t%g, settings: {retention.ms: 1d}}' 10000
	echo users:
	for u in $(seq 0 99); do
		printf -- '- name: team%s\n  acls:\n' $u
		seq -f '  - {permission: read, on: t%g}' $((u * 100 + 1)) $((u * 100 + 100))
	done
} >all.yaml`)
	for id := 1; id <= 3; id++ {
		sh.serve(fmt.Sprintf("zue-server --peers %s --node-id %d --data-dir data%[2]d --cluster-secret-file secret "+
			"--admin-password-file admin.password", nodes, id), "msg=listening")
	}
	sh.env = []string{"ZUE_NODES=" + nodes, "ZUE_USER=admin", "ZUE_PASSWORD_FILE=admin.password"}
	awaitFirstUser(sh)
	for _, c := range []struct {
		command, want string
		limit         time.Duration
	}{
		{"config apply all.yaml", "made 20100 changes", 10 * time.Second},
		{"config apply all.yaml", "no changes", 10 * time.Second},
		{"topic delete t5 --yes", "deleted topic t5", time.Second},
		{"topic undelete t5", "undeleted topic t5", time.Second},
	} {
		began := time.Now()
		require.Contains(t, sh.run(0, "zue-client "+c.command+" | tail -n 1"), c.want)
		took := time.Since(began)
		t.Logf("%s: %s", c.command, took)
		require.Less(t, took, c.limit)
	}
}
