//go:build faults

package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
)

// stream appends numbered records to partition 0 of a topic, and remembers them. The number of a record is its offset.
type stream struct {
	t     testing.TB
	topic *client.Topic
	pause time.Duration // between two groups of 16 records
	keys  int           // in use at a time; 0: the records have no keys
	held  *atomic.Bool  // run appends nothing while it is set

	mu   sync.Mutex
	sent []time.Time

	followed atomic.Uint64 // the offset that follow waits for
}

const groupRecords = 16

// keyRecords is the number of records of each key. Then other keys follow, so that the last records of most keys are in
// cleaned segments.
const keyRecords = 20

// record returns the record with this number. Each 23rd one deletes its key, which also has records with values.
func (s *stream) record(n int) (r client.Record) {
	if s.keys > 0 {
		r.Key = []byte(strconv.Itoa(n/(keyRecords*s.keys)*s.keys + n%s.keys))
	}
	if s.keys == 0 || n%23 != 0 {
		r.Value = fmt.Appendf(nil, "%-1000d", n)
	}
	return r
}

// number returns the number of a record.
func number(t testing.TB, r client.Record) int {
	t.Helper()
	n, err := strconv.Atoi(strings.TrimSpace(string(r.Value)))
	require.NoError(t, err)
	return n
}

// run appends records until ctx ends. None may fail.
func (s *stream) run(ctx context.Context) {
	p, err := s.topic.Partitions()[0].Producer(client.ProducerOptions{Idempotent: true, Timeout: clusterTimeout})
	if err != nil {
		s.t.Error(err)
		return
	}
	for n := 0; ctx.Err() == nil; <-time.After(s.pause) {
		if s.held.Load() {
			continue
		}
		for range groupRecords {
			s.mu.Lock()
			s.sent = append(s.sent, time.Now())
			s.mu.Unlock()
			want := uint64(n)
			err := p.Send(s.t.Context(), s.record(n), func(offset uint64, err error) {
				if err != nil || offset != want {
					s.t.Errorf("%s: record %d got offset %d: %v", s.topic.Name(), want, offset, err)
				}
			})
			if err != nil {
				s.t.Error(err)
				return
			}
			n++
		}
	}
	if err := p.Close(); err != nil {
		s.t.Error(err)
	}
}

// follow reads all records as they arrive, until ctx ends. gaps says that some may have been removed before.
func (s *stream) follow(ctx context.Context, gaps bool) {
	tail := s.topic.Tail([]uint64{0}, client.TailOptions{})
	defer tail.Close()
	for tail.Next(ctx) {
		want, r := s.followed.Load(), tail.Record()
		if r.Offset < want || !gaps && r.Offset > want {
			s.t.Errorf("%s: read offset %d instead of %d", s.topic.Name(), r.Offset, want)
		}
		for n := int(want); s.keys > 0 && n < int(r.Offset); n++ {
			if last := n/s.keys%keyRecords == keyRecords-1; last && s.record(n).Value != nil {
				s.t.Errorf("%s: skipped offset %d, the last value of its key", s.topic.Name(), n)
			}
		}
		s.followed.Store(r.Offset + 1)
	}
	if ctx.Err() == nil {
		s.t.Errorf("follow %s: %v", s.topic.Name(), tail.Err())
	}
}

// records returns the records that a node has.
func (s *stream) records(n *node) (all []client.Record) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), clusterTimeout)
	defer cancel()
	topic, err := n.client().Topic(ctx, s.topic.Name())
	require.NoError(s.t, err)
	usage, err := topic.Usage(ctx)
	require.NoError(s.t, err)
	require.EqualValues(s.t, len(s.sent), usage[0].End, "node %d, %s", n.ID, topic.Name())
	tail := topic.Tail([]uint64{usage[0].First}, client.TailOptions{To: []uint64{usage[0].End}})
	defer tail.Close()
	for tail.Next(ctx) {
		r := tail.Record()
		if r.Value != nil {
			require.EqualValues(s.t, r.Offset, number(s.t, r))
		}
		all = append(all, client.Record{Offset: r.Offset, Key: r.Key, Value: r.Value})
	}
	require.NoError(s.t, tail.Err(), "node %d, %s", n.ID, topic.Name())
	return all
}

// cleaning reports whether a cleaned segment is being written, by the cleaner or by a node that copies entries.
func (n *node) cleaning() bool {
	files, _ := filepath.Glob(filepath.Join(n.Dir, "segment-*.tmp"))
	return slices.ContainsFunc(files, isCleaned)
}

// isCleaned reports whether a file has the header of a cleaned segment, or no header yet.
func isCleaned(name string) bool {
	f, err := os.Open(name)
	if err != nil {
		return false
	}
	defer f.Close()
	b := make([]byte, 64)
	n, _ := f.ReadAt(b, 0)
	return n == 0 || n == len(b) && b[60] == 1
}

// checkpointing reports whether the last checkpoint in the log is incomplete.
func (n *node) checkpointing() (unfinished bool) {
	n.t.Helper()
	require.NoError(n.t, inspect.Walk(vfs.OS{}, n.Dir, inspect.Options{}, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Kind == storage.KindControl && e.Entry.Body[0] == 0x12 {
			unfinished = e.Entry.Body[1]&1 == 0 // the other bits have the format level
		}
		return nil
	}))
	return unfinished
}

// killDuring kills a node while it does something, and starts it again. next returns the node.
func (c *cluster) killDuring(next func() *node, does func(*node) bool) {
	c.t.Helper()
	for range 20 {
		n := next()
		c.eventually("a step", func() error {
			if _, err := n.status(); err != nil {
				return err // it has not removed old temporary files yet
			}
			for range 1000 {
				if does(n) {
					return nil
				}
				<-time.After(time.Millisecond)
			}
			return errors.New("it does not begin")
		})
		n.Kill()
		hit := does(n)
		n.Start()
		if hit {
			return
		}
	}
	c.t.Fatal("the step was always over when the node was killed")
}

// retentionAge is the retention.ms of a topic.
const retentionAge = 2 * time.Second

// streams are topics with all policies, and programs that append to them and follow them.
type streams struct {
	*cluster
	all, recent, trimmed, compacted *stream
	appending, following            sync.WaitGroup
	stop, stopFollowing             context.CancelFunc
	held                            atomic.Bool
}

// waitCaughtUp waits for a healthy cluster. After a while it holds the appends back, because on a busy machine a node
// may copy records more slowly than the streams append them.
func (s *streams) waitCaughtUp() {
	s.t.Helper()
	hold := time.AfterFunc(clusterTimeout/6, func() { s.held.Store(true) })
	s.waitHealthy()
	hold.Stop()
	s.held.Store(false)
}

// startStreams starts the programs.
func (c *cluster) startStreams() *streams {
	c.t.Helper()
	s := &streams{cluster: c}
	cl := c.dial()
	ctx, stop := context.WithCancel(c.t.Context())
	followCtx, stopFollowing := context.WithCancel(c.t.Context())
	s.stop, s.stopFollowing = stop, stopFollowing
	c.t.Cleanup(func() {
		stop()
		stopFollowing()
		s.appending.Wait()
		s.following.Wait()
	})
	start := func(name string, pause time.Duration, keys int, settings client.Settings) *stream {
		settings["retention.bytes"] = "-1"
		require.NoError(c.t, cl.CreateTopicsWith(ctx, 1, settings, name))
		topic, err := cl.Topic(ctx, name)
		require.NoError(c.t, err)
		one := &stream{t: c.t, topic: topic, pause: pause, keys: keys, held: &s.held}
		s.appending.Go(func() { one.run(ctx) })
		s.following.Go(func() { one.follow(followCtx, name != "all") })
		return one
	}
	s.all = start("all", 30*time.Millisecond, 0, client.Settings{})
	s.recent = start("recent", 5*time.Millisecond, 0,
		client.Settings{"retention.ms": strconv.Itoa(int(retentionAge.Milliseconds()))})
	s.trimmed = start("trimmed", 20*time.Millisecond, 0, client.Settings{})
	s.compacted = start("compacted", 5*time.Millisecond, 100,
		client.Settings{"cleanup.policy": "compact", "delete.retention.ms": "1000"})
	s.appending.Go(func() { s.trimmed.trim(ctx) })
	s.appending.Go(func() { s.recent.watch(ctx) })
	return s
}

// TestKillWhileRemoving kills nodes while they clean their logs, copy what is left of a cleaned log, and write
// checkpoints. In the end, readers of all nodes find the records that must be left, and the disk space is free again.
func TestKillWhileRemoving(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, "heartbeat 200\ntimeout 20000\n", "--segment-size", "1MiB", "--retention-size", "4MiB", "--clean-interval", "300ms",
		"--max-downtime", "2s", "--catch-up-rate", "16MiB")
	c.waitHealthy()
	// Long names make the checkpoints so long that they have several parts.
	var names []string
	for i := range 500 {
		names = append(names, fmt.Sprintf("%0240d", i))
	}
	require.NoError(t, c.dial().CreateTopics(t.Context(), 1, names...))
	s := c.startStreams()
	leader := func() *node { return c.leader() }
	follower := func() *node { return c.nodes[c.leader().ID%3] }
	c.killDuring(leader, (*node).cleaning)
	c.killDuring(follower, (*node).cleaning)
	c.killDuring(leader, (*node).checkpointing)
	s.waitCaughtUp()

	lost := follower()
	lost.Kill()
	lost.Wipe()
	lost.Start()
	c.killDuring(func() *node { return lost }, (*node).cleaning) // it copies
	s.waitCaughtUp()

	c.stayAway(follower())
	s.waitCaughtUp()
	s.stop()
	s.appending.Wait()
	c.waitEqual()
	s.check()
}

// stayAway stops a node until the others have cleaned entries that it does not have. Then it kills the node while it
// copies the log.
func (c *cluster) stayAway(away *node) {
	c.t.Helper()
	before, err := away.status()
	require.NoError(c.t, err)
	away.Kill()
	c.eventually("cleaning without the node", func() error {
		if st, err := c.leader().status(); err != nil || st.FirstHashOffset <= before.EndOffset {
			return fmt.Errorf("the log begins at %d, but the node ends at %d: %v", st.FirstHashOffset,
				before.EndOffset, err)
		}
		return nil
	})
	logged := len(away.Log.String())
	away.Start()
	c.eventually("copying", func() error {
		if !strings.Contains(away.Log.String()[logged:], "role=joining") {
			return errors.New("the node does not copy")
		}
		return nil
	})
	c.killDuring(func() *node { return away }, (*node).cleaning)
}

// trim removes all but the last records, again and again.
func (s *stream) trim(ctx context.Context) {
	p := s.topic.Partitions()[0]
	for ; ctx.Err() == nil; <-time.After(100 * time.Millisecond) {
		end, err := p.EndOffset(ctx)
		if err != nil || end < 100 {
			continue
		}
		if first, err := p.Trim(ctx, end-100); err == nil && first != end-100 {
			s.t.Errorf("trimmed before %d, but the first offset is %d", end-100, first)
		}
	}
}

// watch checks that records do not expire too early.
func (s *stream) watch(ctx context.Context) {
	for ; ctx.Err() == nil; <-time.After(100 * time.Millisecond) {
		usage, err := s.topic.Usage(ctx)
		if err != nil || usage[0].First == 0 {
			continue
		}
		s.mu.Lock()
		age := time.Since(s.sent[usage[0].First-1])
		s.mu.Unlock()
		if age < retentionAge {
			s.t.Errorf("record %d has expired after %v", usage[0].First-1, age)
		}
	}
}

// check checks what is left on all nodes when nothing more is appended.
func (s *streams) check() {
	s.t.Helper()
	for _, one := range []*stream{s.all, s.recent, s.trimmed, s.compacted} {
		harness.AwaitCount(s.t, "records of "+one.topic.Name(), uint64(len(one.sent)), one.followed.Load)
		require.EqualValues(s.t, len(one.sent), one.followed.Load(), one.topic.Name())
	}
	for _, n := range s.nodes {
		require.Len(s.t, s.all.records(n), len(s.all.sent), "node %d", n.ID)
		require.GreaterOrEqual(s.t, len(s.trimmed.records(n)), 100, "node %d", n.ID)
		s.compacted.checkLast(n)
		s.eventually("expiry", func() error {
			if left := s.recent.records(n); len(left) > 0 {
				return fmt.Errorf("node %d still has %d records, from %d on", n.ID, len(left), left[0].Offset)
			}
			return nil
		})
		s.eventually("free disk space", func() error {
			return n.checkSpace(int64(len(s.all.sent)+len(s.compacted.sent)/keyRecords) * 1100)
		})
	}
}

// checkLast checks that a node has the last record of each key.
func (s *stream) checkLast(n *node) {
	s.t.Helper()
	const deleted = -1
	want, got := map[string]int{}, map[string]int{}
	for i := range s.sent {
		r := s.record(i)
		want[string(r.Key)] = i
		if r.Value == nil {
			want[string(r.Key)] = deleted
		}
	}
	for key, at := range want {
		if at == deleted {
			got[key] = deleted // the record without a value may be gone
		}
	}
	for _, r := range s.records(n) {
		got[string(r.Key)] = int(r.Offset)
		if r.Value == nil {
			got[string(r.Key)] = deleted
		}
	}
	require.Equal(s.t, want, got, "node %d", n.ID)
}

// usedSpace returns the bytes of disk space that the node's files take.
func (n *node) usedSpace() (used int64, err error) {
	files, err := os.ReadDir(n.Dir)
	for _, f := range files {
		if info, err := f.Info(); err == nil {
			used += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
	}
	return used, err
}

// checkSpace returns an error if a node uses much more disk space than its live records need. Mapped files that were
// removed count, too.
func (n *node) checkSpace(live int64) error {
	used, err := n.usedSpace()
	if err != nil {
		return err
	}
	maps, _ := os.ReadFile(fmt.Sprintf("/proc/%d/maps", n.Cmd.Process.Pid))
	if deleted := strings.Count(string(maps), "(deleted)"); deleted > 0 || used > live*3/2+8<<20 {
		return fmt.Errorf("node %d uses %d bytes for %d, and %d removed files", n.ID, used, live, deleted)
	}
	return nil
}
