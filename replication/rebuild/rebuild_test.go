package rebuild

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// server is a single server without a network.
type server struct {
	*testing.T
	*core.Core
	log        *storage.Log
	background *executor.Manual
}

// now is the time since 1970. Each tick adds a second.
var now = 60 * 365 * 24 * time.Hour

// start starts a server with the log in the directory dir.
func start(t *testing.T, fsys vfs.FS, dir string) *server { return startNode(t, fsys, dir, 3) }

func startNode(t *testing.T, fsys vfs.FS, dir string, id core.NodeID) *server {
	background := executor.NewManual(time.Now())
	log, err := storage.Open(dir, storage.Options{
		FS: fsys, Executor: background, ManualCommit: true, SegmentBytes: storage.MinSegmentBytes,
	})
	require.NoError(t, err)
	s := &server{T: t, log: log, background: background}
	s.Core, err = core.New(core.Config{
		Self: id, Nodes: []core.Node{{ID: id}}, Preferred: id, ElectionTicks: 10, ReportTicks: 10, TimeoutTicks: 100, RetentionTicks: 2,
		SegmentBytes: storage.MinSegmentBytes, CheckpointBytes: 10_000, Log: log, Rand: rand.New(rand.NewPCG(rand.Uint64(), 1)),
		Now: func() (unix, uptime time.Duration) { return now, now },
	})
	require.NoError(t, err)
	s.settle()
	s.tick(3)
	return s
}

// settle does all work of the core and the log.
func (s *server) settle() {
	for {
		s.background.Advance(0) // seals segments; the core allows cleaning only of sealed ones
		out := s.Ready()
		require.NoError(s, s.Err())
		if len(out.Writes) == 0 {
			return
		}
		for _, w := range out.Writes {
			require.NoError(s, w.Begin(s.log))
			s.Written(w, w.Finish(s.log))
		}
	}
}

func (s *server) tick(n int) {
	for range n {
		now += time.Second
		s.Tick()
		s.settle()
	}
}

func (s *server) do(a *core.Append) *core.Append {
	s.Core.Append(a)
	s.settle()
	require.NoError(s, a.Err)
	return a
}

func (s *server) create(name string, partitions uint32) {
	a := s.do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: name, Partitions: partitions}))
	require.NoError(s, errors.Join(a.ChangeErrors...))
}

// write appends n records of 1 KB to each partition, and returns the offset of the last one.
func (s *server) write(n int, partitions ...uint32) (last uint64) {
	for i := range n {
		for _, p := range partitions {
			body := batch.Append(nil, []batch.Record{{Value: fmt.Appendf(nil, "%d in %d %01000d", i, p, 0), Timestamp: now.Milliseconds()}}, 0)
			a := core.NewAppend([]core.Batch{{Partition: p, Checksum: batch.Checksum(body)}}, body)
			last = s.do(&a).Batches[0].BaseOffset
		}
	}
	return last
}

func (s *server) producer() int64 {
	return s.Catalog().Producers().ID(s.do(core.NewControl(catalog.IssueProducerID())).Index)
}

// stop stops the server.
func (s *server) stop() {
	s.Close()
	s.settle()
	require.NoError(s, s.log.Close())
}

// records returns all records by their global offsets, and the ends of all partitions.
func (s *server) records() string {
	var b strings.Builder
	it, err := s.log.Iterate(s.log.FirstOffset())
	require.NoError(s, err)
	defer it.Close()
	for it.Next() {
		fmt.Fprintf(&b, "%d %.20s\n", it.Record().Offset, it.Record().Value)
	}
	require.NoError(s, it.Err())
	for _, t := range s.Catalog().List("", 100) {
		for _, n := range t.Partitions {
			u, err := s.Catalog().Usage(n)
			require.NoError(s, err)
			fmt.Fprintln(&b, t.Name, n, u.Start, u.End)
		}
	}
	return b.String()
}

// old is where the tests keep a log that they replace.
const old = "data/old/before"

// contents returns the names and contents of all files in a directory, without its subdirectories.
func contents(t *testing.T, fsys vfs.FS, dir string) map[string]string {
	names, err := fsys.List(dir)
	require.NoError(t, err)
	files := map[string]string{}
	for _, name := range names {
		if _, err := fsys.List(filepath.Join(dir, name)); err == nil {
			continue
		}
		f, err := fsys.Open(filepath.Join(dir, name), false)
		require.NoError(t, err)
		size, err := f.Size()
		require.NoError(t, err)
		b := make([]byte, size)
		if _, err := f.ReadAt(b, 0); !errors.Is(err, io.EOF) {
			require.NoError(t, err)
		}
		require.NoError(t, f.Close())
		files[name] = string(b)
	}
	return files
}

func options(fsys vfs.FS, seed uint64) Options {
	return Options{
		FS: fsys, SegmentBytes: storage.MinSegmentBytes, Rand: rand.New(rand.NewPCG(seed, 1)),
		Executor: executor.NewManual(time.Unix(1, 0)), // so that the operations of the disk have a fixed order
	}
}

// requireSkipped checks that the log has skipped the ids of the former log, which has issued this id.
func (s *server) requireSkipped(former int64) {
	for index := range uint64(1000) {
		require.NotEqual(s.T, former, s.Catalog().Producers().ID(index), "a producer id is issued again")
	}
}

// example returns a file system with a log in the directory "data", and what records returns for it.
func example(t *testing.T) (*vfs.Mem, string, int64) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	s.write(10, 0)
	s.create("orders", 2)
	s.write(20, 0, 1, 2)
	producer := s.producer()
	s.write(1, 2)
	want := s.records()
	s.stop()
	return disk, want, producer
}

func TestReplace(t *testing.T) {
	disk, want, producer := example(t)
	before := contents(t, disk, "data")
	src, err := Open(context.Background(), "data", options(disk, 1))
	require.NoError(t, err)
	require.EqualValues(t, 3, src.Peer.Node())
	require.True(t, src.Alone)
	require.Empty(t, src.Damage)
	require.EqualValues(t, 71, src.End.Offset)
	require.Less(t, int64(1_000_000), src.MaxTimestamp.Unix())
	_, err = storage.Open("data", storage.Options{FS: disk, ManualCommit: true})
	require.ErrorIs(t, err, vfs.ErrLocked)
	id, err := src.Replace(context.Background(), "data", old)
	require.NoError(t, err)
	require.NotEqual(t, src.Cluster, id.Cluster)
	require.NotEqual(t, src.Peer, id.Peer)
	require.Equal(t, before, contents(t, disk, old), "the old log has not changed")

	s := start(t, disk, "data")
	require.Equal(t, want, s.records())
	require.Equal(t, id.Peer, s.Status().Self)
	s.requireSkipped(producer)
	require.EqualValues(t, 22, s.write(2, 2))
	s.create("more", 1)
	require.EqualValues(t, 0, s.write(1, 3), "a new partition")
	want = s.records()
	s.stop()
	require.Equal(t, before, contents(t, disk, old), "the new log does not write to the files of the old one")

	// Two lives that begin with the same log give different ids.
	ids := map[int64]bool{}
	for seed := range uint64(3) {
		src, err := Open(context.Background(), "data", options(disk, seed))
		require.NoError(t, err)
		dir := fmt.Sprint("copy", seed)
		_, err = src.Install(context.Background(), dir)
		require.NoError(t, err)
		s := start(t, disk, dir)
		require.Equal(t, want, s.records())
		ids[s.producer()] = true
		s.stop()
	}
	require.Len(t, ids, 3)
	require.Zero(t, disk.InUse())
}

// TestPowerFailure cuts the power before each operation of the disk. The log then is the old one or the new one, or
// Resume makes it the new one.
func TestPowerFailure(t *testing.T) {
	original, want, producer := example(t)
	off := errors.New("power is off")
	found := map[string]int{}
	for count := 1; ; count++ {
		rng := rand.New(rand.NewPCG(uint64(count), 2))
		disk, left := original.Crash(nil), count
		disk.Inject(func(op vfs.Op, _ string) error {
			if op != vfs.OpRead && op != vfs.OpOpen && op != vfs.OpMap {
				left--
			}
			if left <= 0 {
				return off
			}
			return nil
		})
		src, err := Open(context.Background(), "data", options(disk, 1))
		require.NoError(t, err)
		if _, err = src.Replace(context.Background(), "data", old); err != nil {
			require.ErrorIs(t, err, off)
		}
		done := err == nil
		disk = disk.Crash(rng)
		resumed, err := Resume(disk, "data")
		require.NoError(t, err)
		_, err = disk.List(old)
		switch {
		case resumed:
			found["resumed"]++
		case err == nil:
			found["new"]++
		default:
			found["old"]++
			src, err := Open(context.Background(), "data", options(disk, 1))
			require.NoError(t, err)
			_, err = src.Replace(context.Background(), "data", old)
			require.NoError(t, err)
		}
		s := start(t, disk, "data")
		require.Equal(t, want, s.records(), "power failure before operation %d", count)
		s.requireSkipped(producer)
		s.stop()
		if done {
			break
		}
	}
	require.Greater(t, found["old"], 50)
	require.Positive(t, found["resumed"])
	require.Positive(t, found["new"])
}
